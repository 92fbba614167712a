"""Decides when to snapshot the directory of a `resume` command. files/snapshots/capture.py takes the snapshots.

This is the shim's only background thread. The main thread must keep reading the command's output, or the command would
block during each upload. All times are monotonic.

The thread regularly samples the directory's activity: how many files are open for writing or were just modified. The
program is quiet when its activity is below its baseline, so it is probably not in the middle of a save. Snapshots and
SIGTERM both wait for that.
"""

import contextlib
import errno
import math
import os
import threading
import time
from collections.abc import Callable, Mapping
from typing import NoReturn

from taskd.core.tasks.checkpoints import SnapshotId
from taskd.errors import DiskFull, TaskdError, describe
from taskd.files.results import State
from taskd.files.snapshots.activity import ActivityHistory, measure_activity
from taskd.files.snapshots.capture import DirectoryCapture
from taskd.files.snapshots.chunks import ChunkSet, SnapshotStore, SpoolFull
from taskd.files.snapshots.index import SnapshotIndex
from taskd.files.staging import FileTransfer
from taskd.files.upload import DeliveryProgress, SnapshotUpload, StoreConnection, Wait
from taskd.protocol.messages import DirectorySnapshot
from taskd.util.formats.sizes import format_size
from taskd.util.formats.values import format_duration
from taskd.util.system.time_scale import scaled
from taskd.worker.supervisor import process_tree
from taskd.worker.supervisor.shim.pause import PauseController
from taskd.worker.supervisor.shim.task_files import AttemptDirectory

SNAPSHOT_INTERVAL_S = 60.0  # Minimum time between snapshots, and before the first.
RETRY_S = 10.0
QUIET_WAIT_S = 300.0  # How long a snapshot waits for the program to be quiet.
OVERDUE_S = 900.0  # A snapshot that is this late is reported as a problem.
STORE_SPACE_WAIT_S = 45.0  # How long an unsuccessful attempt waits for space in the file store.
SAMPLE_INTERVAL_S = 0.25
# The fractions of the program's time that samples and snapshots may cost, counting both pauses and our CPU time. The
# rest of the 5% budget is for the worker's file server, which forwards the snapshots.
SAMPLE_SHARE = 0.005
SNAPSHOT_SHARE = 0.033


class Snapshotter:
    """Takes the snapshots of one attempt.

    Create it after the files are staged and before the command starts. The constructor raises OSError.

    Args:
        index: The known state of the directory.
        installed: See DirectoryCapture.
        read_output: Returns a msgpack-encoded SnapshotOutput. Called from both threads.
    """

    def __init__(
        self,
        directory: AttemptDirectory,
        transfer: FileTransfer,
        index: SnapshotIndex,
        installed: Mapping[bytes, State],
        pauses: PauseController,
        read_output: Callable[[], bytes],
    ) -> None:
        assert transfer.resume is not None
        self.pauses = pauses
        self.latest: DirectorySnapshot | None = None
        self._id = SnapshotId(transfer.resume.chain, index.fence, 0)
        self._sandbox_root = directory.sandbox_root
        self._transfer = transfer
        self._read_output = read_output
        self._chunks = ChunkSet(directory.path, index.packs)
        self._capture = DirectoryCapture(
            self._sandbox_root, index, self._chunks, installed, self._inodes_being_written, self._on_progress
        )
        self._activity_history = ActivityHistory()
        self._last_sample_cpu_s = 0.0
        self._all_samples_cpu_s = 0.0
        self._started_at = time.monotonic()
        self._last_snapshot_at = self._started_at
        # A program can redo its last minute, but not a manual repair.
        self._first_due_at = self._started_at + (0.0 if transfer.resume.is_repaired else scaled(SNAPSHOT_INTERVAL_S))
        self._delay_reason = ""  # why the last snapshot failed, or why the next one must wait
        self._is_uploading = False
        self._largest_part_text = ""  # describes the largest part of the directory
        self._upload: SnapshotUpload | None = None  # set while a snapshot is in progress
        self._quiet_wait_window: tuple[float, float] | None = (
            None  # (start, deadline) of a stop's wait for the program to be quiet
        )
        self._can_start = threading.Event()  # Until the command has started, a pause would miss its first process.
        self._is_stopping = threading.Event()  # Once set, the thread takes no more snapshots.
        self._is_closed = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    # -- Main thread ---------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the thread, which waits for `on_command_started`. Raises OSError if the user has too many processes."""
        try:
            self._thread.start()
        except RuntimeError:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN)) from None

    def on_command_started(self) -> None:
        self._can_start.set()

    def check(self) -> None:
        """End an overlong pause, and abort a snapshot whose spool file leaves too little free disk space.

        The main thread calls this once a second, because the snapshot thread may be blocked on a disk or the network.
        """
        self.pauses.unpause_if_overdue()
        with contextlib.suppress(OSError):
            if self._chunks.is_disk_too_full:
                self._abort_upload(SpoolFull("the worker's disk is nearly full"))

    def overdue_reason(self) -> str:
        """Return why the next snapshot is long overdue, or "" if it is not."""
        if time.monotonic() < self._last_snapshot_at + scaled(SNAPSHOT_INTERVAL_S + OVERDUE_S):
            return ""
        reason = self._delay_reason or ("the upload is slow" if self._is_uploading else "reading its files is slow")
        duration = format_duration(OVERDUE_S)
        return f"the task's directory could not be snapshotted for over {duration}{self._largest_part_text}: {reason}"

    def is_quiet_for_stop(self, wait_s: float) -> bool:
        """Stop taking snapshots, and return whether SIGTERM can be sent without interrupting a save. Call this
        repeatedly.

        The first call makes the snapshot thread wait at most `wait_s` for the program's write activity to drop, and
        then exit.
        """
        if self._quiet_wait_window is None:
            self._quiet_wait_window = time.monotonic(), time.monotonic() + wait_s
        self._stop_snapshots()
        return not self._thread.is_alive()

    def close(self) -> None:
        """Tell the thread to exit soon. The program will not be paused again."""
        self._is_closed.set()
        self._stop_snapshots()

    def join(self) -> None:
        while self._thread.is_alive():
            self.close()
            self._thread.join(SAMPLE_INTERVAL_S)

    def take_final_snapshot(self, on_progress: Callable[[DeliveryProgress], object], wait: Wait) -> None:
        """Snapshot the final state. Call after `join`, once no process is left. Raises OSError or TaskdError."""
        exited_at = time.monotonic()
        store = self._upload = SnapshotUpload(StoreConnection(self._transfer, self._next_id), on_progress, wait)
        try:
            self._chunks.discard_stale_packs(store)
            self._capture.capture(overflow=store)
            self._upload_snapshot(store, exited_at, is_final=True)
        finally:
            self._chunks.drop_spool()

    def result_id(self, *, is_success: bool) -> SnapshotId:
        """Return the ID under which the attempt's results are uploaded.

        If the ID includes the task's retry chain, the results may reclaim the space of the task's snapshots in the
        store. Only a successful attempt may do that, because it no longer needs them.
        """
        return self._id if is_success else self._id._replace(chain="")

    def _stop_snapshots(self) -> None:
        """Tell the background thread to take no more snapshots, and abort its current pause and upload."""
        self._is_stopping.set()
        self._can_start.set()
        self.pauses.forbid()
        if self._thread.is_alive():
            self._abort_upload(TaskdError("the attempt is stopping"))

    def _abort_upload(self, error: TaskdError) -> None:
        if (upload := self._upload) is not None:
            upload.abort(error)

    # -- Snapshot thread -----------------------------------------------------------------------------------------------

    def _run(self) -> None:
        """Take snapshots until the attempt stops, spaced to cost at most SNAPSHOT_SHARE of the program's time."""
        self._can_start.wait()
        due_at = self._first_due_at
        while self._sample_until(due_at):
            started_at = time.monotonic()
            cost_before_s = self._cost_s()
            has_succeeded = self._try_snapshot()
            # The first snapshot reads everything, such as a downloaded data set. That should not delay the second.
            is_first = has_succeeded and self.latest is not None and self.latest.number == 1
            cost_s = self.pauses.total_s if is_first else self._cost_s() - cost_before_s
            affordable_at = started_at + scaled(cost_s / SNAPSHOT_SHARE)
            if has_succeeded:
                due_at = max(affordable_at, self._last_snapshot_at + scaled(SNAPSHOT_INTERVAL_S))
            else:
                due_at = max(affordable_at, time.monotonic() + scaled(RETRY_S))
            if has_succeeded and due_at > self._last_snapshot_at + scaled(OVERDUE_S - QUIET_WAIT_S):
                self._record_delay("more frequent snapshots would cost more than 5% of the task's time")
        if self._quiet_wait_window is not None:
            self._wait_for_quiet_stop(*self._quiet_wait_window)

    def _cost_s(self) -> float:
        """Return the cost of all snapshots so far: pauses, plus this thread's CPU time outside pauses and samples."""
        return self.pauses.total_s + time.thread_time() - self.pauses.cpu_s - self._all_samples_cpu_s

    def _try_snapshot(self) -> bool:
        """Take one snapshot and return whether it succeeded. Failures are recorded for `overdue_reason`."""
        store = self._upload = SnapshotUpload(
            StoreConnection(self._transfer, self._next_id), lambda _: None, _never_wait
        )
        try:
            self._take_snapshot(store)
        except Exception as error:  # No error here may stop the command or go unnoticed.
            self._chunks.drop_spool()
            if not self._is_stopping.is_set():
                self._record_delay(describe(error))
                with contextlib.suppress(OSError, TaskdError):
                    self._capture.release_unused_chunks(store)
            return False
        finally:
            self._upload = None
            self._is_uploading = False
        self._delay_reason = ""
        return True

    def _take_snapshot(self, store: SnapshotUpload) -> None:
        """Wait until the program is not saving, capture the directory while it is paused, and upload the snapshot.

        Changed files are read before the pause to keep it short.
        """
        started_at = time.monotonic()

        def is_quiet(activity: int) -> bool:
            return self._activity_history.is_quiet(activity, (time.monotonic() - started_at) / scaled(QUIET_WAIT_S))

        self._chunks.discard_stale_packs(store)
        while True:
            cost_before_s = self._cost_s()
            if is_quiet(self._sample_activity()):
                self._capture.read_ahead(store)
                cost_before_s = self._cost_s()
                with self.pauses.paused():
                    # Check again while paused, since a save may have started after the sample.
                    if is_quiet(measure_activity(self._sandbox_root, self._inodes_being_written())):
                        taken_at = time.monotonic()
                        self._capture.capture()
                        self._capture.require_unchanged()
                        break
            wasted_s = self._cost_s() - cost_before_s
            if self._is_stopping.wait(max(self._sample_interval_s, scaled(wasted_s / SNAPSHOT_SHARE))):
                raise TaskdError("the attempt is stopping")
            store.on_bytes_read(0)  # Raises if the upload was aborted meanwhile.
        self._is_uploading = True
        self._upload_snapshot(store, taken_at, is_final=False)

    def _upload_snapshot(self, store: SnapshotStore, taken_at: float, *, is_final: bool) -> None:
        """Upload the captured files and the output tail, and record them as the latest snapshot."""
        output = self._read_output()
        stored = self._capture.store(store)
        output_name = store.put(len(output), lambda file: file.write(output))
        self.latest = DirectorySnapshot(
            number=self._next_id.number,
            index=stored.index_name,
            packs=stored.packs,
            output=output_name,
            size_bytes=stored.size_bytes,
            taken_utc=max(0.0, time.time() - (time.monotonic() - taken_at)),
            ran_s=taken_at - self._started_at,
            is_final=is_final,
        )
        self._last_snapshot_at = taken_at

    @property
    def _next_id(self) -> SnapshotId:
        return self._id._replace(number=self.latest.number + 1 if self.latest is not None else 1)

    def _on_progress(self, size_bytes: int) -> None:
        """Count bytes read by the capture. Raises TaskdError if the pause expired or the upload was aborted."""
        assert self._upload is not None
        self.pauses.check()
        self._upload.on_bytes_read(size_bytes)

    def _record_delay(self, reason: str) -> None:
        """Record why snapshots are delayed, and the largest part of the directory, for `overdue_reason`."""
        name, size_bytes = self._capture.largest_entry()
        self._largest_part_text = f" (its largest part is {name[:60]}, with {format_size(size_bytes)})"
        self._delay_reason = reason

    # -- Activity sampling ---------------------------------------------------------------------------------------------

    def _sample_until(self, deadline: float) -> bool:
        """Sample write activity until `deadline` to learn the program's baseline. Return False if the attempt stops."""
        while not self._is_stopping.wait(min(self._sample_interval_s, max(0.0, deadline - time.monotonic()))):
            if time.monotonic() >= deadline:
                return True
            self._sample_activity()
        return False

    def _wait_for_quiet_stop(self, started_at: float, until: float) -> None:
        """Delay SIGTERM until the program's write activity drops, so that it does not interrupt a save.

        More activity is tolerated as the deadline `until` approaches.
        """
        while not self._is_closed.is_set() and (now := time.monotonic()) < until:
            if self._activity_history.is_quiet(self._sample_activity(), (now - started_at) / (until - started_at)):
                return
            self._is_closed.wait(SAMPLE_INTERVAL_S)

    @property
    def _sample_interval_s(self) -> float:
        return max(SAMPLE_INTERVAL_S, self._last_sample_cpu_s / SAMPLE_SHARE)

    def _sample_activity(self) -> int:
        """Measure the directory's write activity, add it to the history, and return it.

        Snapshots and SIGTERM wait for low activity, to avoid catching the program in the middle of a save. An error
        counts as no activity, because the next snapshot will report it.
        """
        cpu_before_s = time.thread_time()
        activity = 0
        with contextlib.suppress(OSError):
            activity = measure_activity(self._sandbox_root, self._inodes_being_written())
        self._activity_history.add(activity, time.monotonic())
        self._last_sample_cpu_s = time.thread_time() - cpu_before_s
        self._all_samples_cpu_s += self._last_sample_cpu_s
        return activity

    def _inodes_being_written(self) -> set[int]:
        return process_tree.inodes_open_for_writing(process_tree.descendants(), os.path.realpath(self._sandbox_root))


def with_full_store_timeout(wait: Wait) -> Wait:
    """Wrap an upload's retry callback `wait` so that it gives up on a full store after STORE_SPACE_WAIT_S.

    Giving up loses nothing: the worker retains the files, and the task can resume there.
    """
    full_since = math.inf

    def wait_or_give_up(error: TaskdError) -> None:
        nonlocal full_since
        if isinstance(error, DiskFull):
            full_since = min(full_since, time.monotonic())
            if time.monotonic() > full_since + STORE_SPACE_WAIT_S:
                raise error
        wait(error)

    return wait_or_give_up


def _never_wait(error: TaskdError) -> NoReturn:
    """A `Wait` that fails an upload on its first error instead of retrying."""
    raise error
