"""Decides when to snapshot the directory of a `resume` command. files/copies/capture.py takes the snapshots.

This is the shim's only background thread. The main thread must keep reading the command's output, or the command would
block during each upload. All times are monotonic.

The thread regularly samples the directory's activity: how many files are open for writing or were just modified. The
program is quiet when its activity is lower than usual, so it is probably not in the middle of a save. Snapshots and
SIGTERM both wait for that.
"""

from __future__ import annotations

import contextlib
import errno
import math
import os
import threading
import time
from collections.abc import Callable, Mapping
from typing import NoReturn

from taskd.core.tasks.checkpoints import CopyId
from taskd.errors import DiskFull, TaskdError, describe
from taskd.files.copies.activity import ActivityHistory, activity_of
from taskd.files.copies.capture import DirectoryCapture
from taskd.files.copies.chunks import ChunkSet, CopyStore, SpoolFull
from taskd.files.copies.index import CopyIndex
from taskd.files.results import State
from taskd.files.staging import FileTransfer
from taskd.files.upload import CopyUpload, DeliveryProgress, StoreConnection, Wait
from taskd.protocol.messages import CheckpointCopy
from taskd.util.formats.sizes import format_size
from taskd.util.formats.values import format_duration
from taskd.worker.supervisor import process_tree
from taskd.worker.supervisor.shim.pause import Pauses
from taskd.worker.supervisor.shim.task_files import AttemptDirectory

COPY_S = 60.0  # Minimum time between snapshots, and before the first.
RETRY_S = 10.0
QUIET_WAIT_S = 300.0  # How long a snapshot waits for the program to be quiet.
OVERDUE_S = 900.0  # A snapshot that is this late is reported as a problem.
ROOM_WAIT_S = 45.0  # How long an unsuccessful attempt waits for space in the file store.
LOOK_S = 0.25
# The fractions of the program's time that samples and snapshots may cost, counting both pauses and our CPU time. The
# rest of the 5% budget is for the worker's file server, which forwards the snapshots.
LOOK_SHARE = 0.005
COPY_SHARE = 0.033


class Copier:
    """Takes the snapshots of one attempt.

    Create it after the files are staged and before the command starts. The constructor raises OSError.

    Args:
        index: The known state of the directory.
        installed: See DirectoryCapture.
        read_output: Returns a msgpack-encoded CopiedOutput. Called from both threads.
    """

    def __init__(
        self,
        directory: AttemptDirectory,
        transfer: FileTransfer,
        index: CopyIndex,
        installed: Mapping[bytes, State],
        pauses: Pauses,
        read_output: Callable[[], bytes],
    ) -> None:
        assert transfer.resume is not None
        self.pauses = pauses
        self.newest: CheckpointCopy | None = None
        self._id = CopyId(transfer.resume.chain, index.fence, 0)
        self._top = directory.top
        self._transfer = transfer
        self._read_output = read_output
        self._chunks = ChunkSet(directory.path, index.packs)
        self._capture = DirectoryCapture(
            self._top, index, self._chunks, installed, self._inodes_being_written, self._on_bytes
        )
        self._activity_history = ActivityHistory()
        self._last_sample_cpu_s = 0.0
        self._all_samples_cpu_s = 0.0
        self._started_at = time.monotonic()
        self._copied_at = self._started_at
        # A program can redo its last minute, but not a manual repair.
        self._first_due_at = self._started_at + (0.0 if transfer.resume.is_repaired else COPY_S)
        self._why_delayed = ""  # why the last snapshot failed, or why the next one must wait
        self._is_sending = False
        self._largest_part_text = ""  # describes the largest part of the directory
        self._upload: CopyUpload | None = None  # set while a snapshot is in progress
        self._quiet_wait_window: tuple[float, float] | None = (
            None  # (start, deadline) of a stop's wait for the program to be quiet
        )
        self._may_begin = threading.Event()  # Until the command has started, a pause would miss its first process.
        self._is_ending = threading.Event()  # Once set, the thread takes no more snapshots.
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
        self._may_begin.set()

    def check(self) -> None:
        """End an overlong pause, and abort a snapshot whose spool file leaves too little free disk space.

        The main thread calls this once a second, because the snapshot thread may be blocked on a disk or the network.
        """
        self.pauses.end_if_overdue()
        with contextlib.suppress(OSError):
            if self._chunks.is_disk_too_full:
                self._abort_upload(SpoolFull("the worker's disk is nearly full"))

    def problem(self) -> str:
        """Return why the next snapshot is long overdue, or "" if it is not."""
        if time.monotonic() < self._copied_at + COPY_S + OVERDUE_S:
            return ""
        reason = self._why_delayed or ("the upload is slow" if self._is_sending else "reading its files is slow")
        duration = format_duration(OVERDUE_S)
        return f"its directory could not be snapshotted for over {duration}{self._largest_part_text}: {reason}"

    def is_quiet_for_stop(self, wait_s: float) -> bool:
        """Stop taking snapshots, and return whether the program is quiet enough for SIGTERM. Call this repeatedly.

        The first call tells the thread to wait at most `wait_s` for the program to be quiet, and then exit.
        """
        if self._quiet_wait_window is None:
            self._quiet_wait_window = time.monotonic(), time.monotonic() + wait_s
        self._end_copies()
        return not self._thread.is_alive()

    def close(self) -> None:
        """Tell the thread to exit soon. The program will not be paused again."""
        self._is_closed.set()
        self._end_copies()

    def join(self) -> None:
        """Close, and wait for the thread to exit."""
        while self._thread.is_alive():
            self.close()
            self._thread.join(LOOK_S)

    def copy_last(self, on_progress: Callable[[DeliveryProgress], object], wait: Wait) -> None:
        """Snapshot the final state. Call after `join`, once no process is left. Raises OSError or TaskdError."""
        ended_at = time.monotonic()
        store = self._upload = CopyUpload(StoreConnection(self._transfer, self._next_id), on_progress, wait)
        try:
            self._chunks.review_packs(store)
            self._capture.capture(overflow=store)
            self._store(store, ended_at, is_final=True)
        finally:
            self._chunks.drop_spool()

    def result_id(self, *, is_success: bool) -> CopyId:
        """Return the ID under which the attempt's results are uploaded.

        If the ID includes the task's retry chain, the results may reclaim the space of the task's snapshots in the
        store. Only a successful attempt may do that, because it no longer needs the snapshots.
        """
        return self._id if is_success else self._id._replace(chain="")

    def _end_copies(self) -> None:
        """Tell the thread to take no more snapshots, and abort its current pause and upload."""
        self._is_ending.set()
        self._may_begin.set()
        self.pauses.forbid()
        if self._thread.is_alive():
            self._abort_upload(TaskdError("the attempt is stopping"))

    def _abort_upload(self, error: TaskdError) -> None:
        if (upload := self._upload) is not None:
            upload.abort(error)

    # -- Snapshot thread -----------------------------------------------------------------------------------------------

    def _run(self) -> None:
        """Take snapshots until the attempt stops, spaced to cost at most SNAPSHOT_SHARE of the program's time."""
        self._may_begin.wait()
        due_at = self._first_due_at
        while self._sample_until(due_at):
            began_at = time.monotonic()
            cost_before_s = self._cost_s()
            is_copied = self._try_copy()
            # The first snapshot reads everything, such as a downloaded data set. That should not delay the second.
            is_first = is_copied and self.newest is not None and self.newest.number == 1
            cost_s = self.pauses.total_s if is_first else self._cost_s() - cost_before_s
            affordable_at = began_at + cost_s / COPY_SHARE
            due_at = max(affordable_at, self._copied_at + COPY_S if is_copied else time.monotonic() + RETRY_S)
            if is_copied and due_at > self._copied_at + OVERDUE_S - QUIET_WAIT_S:
                self._note_obstacle("more frequent snapshots would cost more than 5% of its time")
        if self._quiet_wait_window is not None:
            self._wait_for_quiet_stop(*self._quiet_wait_window)

    def _cost_s(self) -> float:
        """Return the cost of all snapshots so far: pauses, plus this thread's CPU time outside pauses and samples."""
        return self.pauses.total_s + time.thread_time() - self.pauses.cpu_s - self._all_samples_cpu_s

    def _try_copy(self) -> bool:
        """Take one snapshot and return whether it succeeded. Failures are recorded for `overdue_reason`."""
        store = self._upload = CopyUpload(StoreConnection(self._transfer, self._next_id), lambda _: None, _never_wait)
        try:
            self._copy(store)
        except Exception as error:  # No error here may stop the command or go unnoticed.
            self._chunks.drop_spool()
            if not self._is_ending.is_set():
                self._note_obstacle(describe(error))
                with contextlib.suppress(OSError, TaskdError):
                    self._capture.forget_unused(store)
            return False
        finally:
            self._upload = None
            self._is_sending = False
        self._why_delayed = ""
        return True

    def _copy(self, store: CopyUpload) -> None:
        """Wait for the program to be quiet, capture the directory while it is paused, and upload the snapshot.

        Changed files are read before the pause to keep it short.
        """
        began_at = time.monotonic()

        def is_quiet(activity: int) -> bool:
            return self._activity_history.is_quiet(activity, (time.monotonic() - began_at) / QUIET_WAIT_S)

        self._chunks.review_packs(store)
        while True:
            cost_before_s = self._cost_s()
            if is_quiet(self._sample_activity()):
                self._capture.read_ahead(store)
                cost_before_s = self._cost_s()
                with self.pauses.paused():
                    # Check again while paused, since a save may have started after the sample.
                    if is_quiet(activity_of(self._top, self._inodes_being_written())):
                        taken_at = time.monotonic()
                        self._capture.capture()
                        self._capture.require_unchanged()
                        break
            wasted_s = self._cost_s() - cost_before_s
            if self._is_ending.wait(max(self._sample_interval_s, wasted_s / COPY_SHARE)):
                raise TaskdError("the attempt is stopping")
            store.on_bytes(0)  # Raises if the upload was aborted meanwhile.
        self._is_sending = True
        self._store(store, taken_at, is_final=False)

    def _store(self, store: CopyStore, taken_at: float, *, is_final: bool) -> None:
        """Upload the captured files and the output tail, and record them as the newest snapshot."""
        output = self._read_output()
        stored = self._capture.store(store)
        output_name = store.put(len(output), lambda file: file.write(output))
        self.newest = CheckpointCopy(
            number=self._next_id.number,
            index=stored.index_name,
            packs=stored.packs,
            output=output_name,
            size_bytes=stored.size_bytes,
            taken_utc=max(0.0, time.time() - (time.monotonic() - taken_at)),
            ran_s=taken_at - self._started_at,
            is_final=is_final,
        )
        self._copied_at = taken_at

    @property
    def _next_id(self) -> CopyId:
        return self._id._replace(number=self.newest.number + 1 if self.newest is not None else 1)

    def _on_bytes(self, size_bytes: int) -> None:
        """Count bytes read by the capture. Raises TaskdError if the pause expired or the upload was aborted."""
        assert self._upload is not None
        self.pauses.check()
        self._upload.on_bytes(size_bytes)

    def _note_obstacle(self, reason: str) -> None:
        """Record why snapshots are delayed, and the largest part of the directory, for `overdue_reason`."""
        name, size_bytes = self._capture.largest_part()
        self._largest_part_text = f" (its largest part is {name[:60]}, with {format_size(size_bytes)})"
        self._why_delayed = reason

    # -- Activity sampling ---------------------------------------------------------------------------------------------

    def _sample_until(self, moment: float) -> bool:
        """Sample the activity until `deadline` to learn the program's baseline. Return False if the attempt stops."""
        while not self._is_ending.wait(min(self._sample_interval_s, max(0.0, moment - time.monotonic()))):
            if time.monotonic() >= moment:
                return True
            self._sample_activity()
        return False

    def _wait_for_quiet_stop(self, began_at: float, until: float) -> None:
        """Wait for the program to be quiet before SIGTERM. More activity is tolerated as `until` approaches."""
        while not self._is_closed.is_set() and (now := time.monotonic()) < until:
            if self._activity_history.is_quiet(self._sample_activity(), (now - began_at) / (until - began_at)):
                return
            self._is_closed.wait(LOOK_S)

    @property
    def _sample_interval_s(self) -> float:
        return max(LOOK_S, self._last_sample_cpu_s / LOOK_SHARE)

    def _sample_activity(self) -> int:
        """Measure the directory's activity, add it to the history, and return it.

        An error counts as no activity, because the next snapshot will report it.
        """
        cpu_before_s = time.thread_time()
        activity = 0
        with contextlib.suppress(OSError):
            activity = activity_of(self._top, self._inodes_being_written())
        self._activity_history.add(activity, time.monotonic())
        self._last_sample_cpu_s = time.thread_time() - cpu_before_s
        self._all_samples_cpu_s += self._last_sample_cpu_s
        return activity

    def _inodes_being_written(self) -> set[int]:
        return process_tree.inodes_open_for_writing(process_tree.descendants(), os.path.realpath(self._top))


def briefly_for_room(wait: Wait) -> Wait:
    """Wrap an upload's retry callback `wait` so that it gives up on a full store after STORE_SPACE_WAIT_S.

    Giving up loses nothing: the worker retains the files, and the task can resume there.
    """
    full_since = math.inf

    def wait_or_give_up(error: TaskdError) -> None:
        nonlocal full_since
        if isinstance(error, DiskFull):
            full_since = min(full_since, time.monotonic())
            if time.monotonic() > full_since + ROOM_WAIT_S:
                raise error
        wait(error)

    return wait_or_give_up


def _never_wait(error: TaskdError) -> NoReturn:
    """A `Wait` that fails an upload on its first error instead of retrying."""
    raise error
