"""The supervisor's view of one attempt, or one handler or function process, from start request to outcome.

The shim does the work. This side handles what needs root (the cgroup), and takes over if the shim fails.

A process goes through setup (the shim prepares files and packages), the command itself, and delivery (the shim uploads
the results). A shim is overdue if it has not reported an outcome in time after a kill or timeout.
"""

import contextlib
import math
import time
import traceback
from collections.abc import Callable, Iterator
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from taskd.core.tasks.spec import DIRECTORY_GONE, ErrorInfo, Outcome, Report, encode, error_info
from taskd.files.directory_query import DirectoryId
from taskd.files.leftover_files import NO_USAGE, DiskUsage
from taskd.protocol.messages import NO_PROGRESS, AttemptProgress, SnapshotStatus
from taskd.util.ipc.frames import close_all
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.cache import WorkerCache
from taskd.worker.supervisor.cgroups import Cgroup, CgroupTree
from taskd.worker.supervisor.delivery import STALL_TIMEOUT_S, Delivery
from taskd.worker.supervisor.disk_space import FULL_DISK_S, DiskSpaceMonitor
from taskd.worker.supervisor.machine_check import MACHINE_ERROR
from taskd.worker.supervisor.scratch_directories import ScratchDirectories, scratch_name
from taskd.worker.supervisor.setup_progress import STARTING_STEP, SetupProgress
from taskd.worker.supervisor.shim_pool import ShimHandle, ShimKey, ShimPool

# A shim is considered hung, and is killed, if it has not reported its command's exit this long after the command was
# due to be killed.
OVERDUE_S = 5.0
# A shim that is silent for this long is blocked, usually on a disk. It is reported rather than killed, because its
# command may have run for days.
SILENT_S = 10.0
BLOCKED = AttemptProgress(None, "receives no reports from the process that monitors the task", "blocked")
WAITING_FOR_DIRECTORY = AttemptProgress(
    None, "waits for its directory, which an earlier attempt, `taskd exec` or `taskd fetch` still uses", "starting"
)
WAITING_FOR_SPACE = AttemptProgress(None, "waits for disk space until earlier results are uploaded", "starting")
_DISK_ERRORS = ("DiskFull", "OutputLost")
READER_SILENT_S = 120.0  # A shim that only reads a directory is killed after this time without progress.
DIRECTORY_GONE_ERROR = error_info(DIRECTORY_GONE, "the directory of the earlier task was removed")
RESUME_DIRECTORY_LOST_ERROR = error_info(
    MACHINE_ERROR, "the directory in which the task was to resume can no longer be used"
)
OTHER_USER_ERROR = error_info(
    "OtherUser", "the directory belongs to the system user from an earlier [worker] task_user setting"
)
DISK_STARVATION_ERROR = error_info(
    MACHINE_ERROR, "the task failed while the files of other tasks were filling the disk"
)


class _CachePaths(NamedTuple):
    """The cache paths for one process. See `shim_msg.Assign` for their meanings."""

    directories: dict[msg.CacheKey, str]
    unpacked_parts: dict[str, str]
    uv: str = ""
    data_view: str = ""


_NO_CACHE_PATHS = _CachePaths(directories={}, unpacked_parts={})


class SupervisedProcess:
    """One supervised task process.

    `on_finished` is called exactly once. The descriptors in `files` are either closed or passed to the shim.
    """

    def __init__(
        self,
        start: msg.StartProcess,
        files: list[int],
        shims: ShimPool,
        directories: ScratchDirectories,
        disk_space: DiskSpaceMonitor,
        on_started: Callable[[msg.ProcessStarted], None],
        on_finished: Callable[[SupervisedProcess, msg.ProcessExited], None],
    ) -> None:
        self.start = start
        self.started_utc = 0.0  # 0 until the process is assigned to a shim
        self.shim: ShimHandle | None = None
        self._open_files = files
        self._shims = shims
        self._directories = directories
        self._disk_space = disk_space
        self._started_at = 0.0  # monotonic
        self._free_at_start = NO_USAGE
        self._is_out_of_space = False  # This and the next field come from AssignmentFinished.
        self._free_bytes_needed = 0
        self._has_result_files = False
        self._directory_name = self._find_directory()
        self._directory_waits = 0  # how many times the directory was found in use
        self._directory_path = ""  # the scratch directory's path, while this process uses it
        self._should_retain = False  # whether the command may have left something there
        self._directory_usage: DiskUsage | None = None  # of that directory, if the shim has measured it
        self._on_started = on_started
        self._on_finished = on_finished
        self._cgroup: Cgroup | None = None
        self._has_freezer = False
        self._timeout_overdue_at = math.inf  # monotonic
        self._kill_overdue_at = math.inf
        self._stop_requested_at = math.inf
        self._progress: AttemptProgress | None = None  # as last reported
        self._snapshot_status: SnapshotStatus | None = None  # None until a command with `resume` has started
        self._memory_peak_bytes = 0  # the last peak that the shim reported
        self._last_message_at = 0.0  # when the shim last sent a message
        self._progress_before_block = NO_PROGRESS
        self._slot_freed_utc = 0.0  # when the command exited, if its delivery was reported; usage stops there
        self._metrics: dict[str, float] = {}  # included in every progress report
        self._setup: SetupProgress | None = None  # set only during setup
        self._delivery: Delivery | None = None
        self._drop_files_reason = ""
        self._is_preempted = False
        self._kill_reason: ErrorInfo | None = None  # why the supervisor killed the process
        self._is_finishing = False  # Once set, the shim no longer decides the outcome.

    @property
    def is_directory_missing(self) -> bool:
        """Whether the process needs an earlier attempt's directory that no longer exists."""
        if not self.start.reuses_directory:
            return False
        return (
            self._directories.state(self._directories.resolve_name(self._directory_id(self.start.directory))) == "gone"
        )

    def _directory_id(self, fence: str) -> DirectoryId:
        return DirectoryId(self.start.owner, self.start.origin, fence)

    def _find_directory(self) -> str:
        """Return the name of this process's scratch directory, or "" if it gets none that can be retained.

        With `resume`, the directory is named after the retry chain, so that all attempts share it.
        """
        if self.start.chain:
            return scratch_name(self._directory_id(self.start.chain))
        return self._directories.resolve_name(self._directory_id(self.start.directory)) if self.start.directory else ""

    @property
    def _is_resumable(self) -> bool:
        return bool(self.start.chain) or self._directory_name in self._directories.holders

    def must_wait_for_directory(self) -> bool:
        """Whether this command must wait for another process to release its `resume` directory. Reports any wait."""
        if self._is_finishing or self.is_directory_missing:
            return False
        if not (self.start.is_command and self._is_resumable):
            return False
        if not self._directories.is_in_use(self._directory_name):
            return False
        self._directory_waits += 1
        self._report_progress(replace(WAITING_FOR_DIRECTORY, activity=self._directory_waits))
        return True

    def must_wait_for_space(self) -> bool:
        """Whether this command must wait for earlier result uploads to free disk space. Reports any wait.

        The report shows activity only while those uploads advance, so the worker requeues the attempt if they stall.
        """
        if self._is_finishing or not self.start.is_command or self.start.is_exec:
            return False
        awaited = self._disk_space.blocking_deliveries(self.start)
        if awaited:
            self._report_progress(replace(WAITING_FOR_SPACE, activity=sum(delivery.activity for delivery in awaited)))
        return bool(awaited)

    def renew_directory(self) -> None:
        """Update the last-use time of a running `resume` command's directory."""
        if self._snapshot_status is not None and self._delivery is None:
            self._directories.holders.renew(self._directory_name)

    @property
    def written_directories(self) -> list[str]:
        """The directories that this process can fill, which are measured to find what is filling the disk."""
        if self.shim is None or self.start.is_reader:
            return []
        if self._directory_path:
            return [self.shim.directory, self._directory_path]
        return [self.shim.directory]

    @property
    def is_delivering(self) -> bool:
        return self._delivery is not None

    def to_held_process(self) -> msg.HeldProcess:
        """Describe this attempt for a newly connected worker."""
        return msg.HeldProcess(self.start.name, self.start.note, self.started_utc)

    def launch(self, key: ShimKey, cgroups: CgroupTree | None, cache: WorkerCache) -> None:
        """Prepare the scratch directory, cache and cgroup, and assign the process to a shim.

        The process is rejected if any of them is unavailable. Does nothing if the process was already stopped.
        """
        if self._is_finishing:
            return
        if self.is_directory_missing:
            self.reject_missing_directory()
            return
        if self.start.reuses_directory and not self._directories.belongs_to(self._directory_name, key.user):
            self._reject_other_users_directory()
            return

        start = self.start
        needs_cgroup = start.limits is not None or start.chain  # `resume` tasks are frozen during snapshots.
        with self._abort_on_error():
            try:
                if self._directory_name:
                    self._directory_path = self._directories.acquire(self._directory_name, is_read_only=start.is_reader)
                    if not start.reuses_directory:
                        self._directories.create(self._directory_name, key.user, protects_displaced=start.is_fallback)
                cache_paths = self._acquire_cache_paths(key, cache) if start.cached else _NO_CACHE_PATHS
                if cgroups is not None and needs_cgroup:
                    self._create_cgroup(key, cgroups)
                self.shim = self._shims.acquire(key, self)
            except OSError as error:
                self.reject(error_info(MACHINE_ERROR, f"the worker cannot start the process: {error}"))
                return
            self._assign_to(self.shim, cache_paths, cgroups)

    def _reject_other_users_directory(self) -> None:
        """Reject the start because the earlier attempt's directory belongs to another system user."""
        if self.start.chain:
            with contextlib.suppress(OSError):
                self._directories.displace(self._directory_name)  # The next attempt starts from a snapshot.
            self.reject(RESUME_DIRECTORY_LOST_ERROR)
        else:
            self.reject(OTHER_USER_ERROR)

    def _acquire_cache_paths(self, key: ShimKey, cache: WorkerCache) -> _CachePaths:
        """Reserve the cache directories for this process's data and environment. Raises OSError."""
        start = self.start
        directories = cache.acquire(start.name, start.cached, key)
        needs_uv = any(cache_key.kind == "environment" for cache_key in directories)
        return _CachePaths(
            directories,
            unpacked_parts=cache.find_parts(start.cached, key),
            uv=cache.ensure_uv() if needs_uv else "",
            data_view=cache.create_stable_data_path(start.name, self._directory_name, key)
            if self._is_resumable
            else "",
        )

    def _create_cgroup(self, key: ShimKey, cgroups: CgroupTree) -> None:
        """Create the cgroup, and open the files that the shim uses to join and freeze it. Raises OSError."""
        limits = self.start.limits or msg.ProcessLimits()
        self._cgroup = cgroups.create_for_attempt(
            self.start.name, limits, key.process_environment.settings.cpus_are_shared
        )
        self._open_files.append(self._cgroup.open_for_joining())
        if self.start.chain and (freezer := self._cgroup.open_freezer()) is not None:
            self._open_files.append(freezer)
            self._has_freezer = True

    def _assign_to(self, shim: ShimHandle, cache_paths: _CachePaths, cgroups: CgroupTree | None) -> None:
        """Record the start, and send the command and its open files to the shim."""
        start = self.start
        self.started_utc = time.time()
        self._started_at = time.monotonic()
        self._free_at_start = self._disk_space.measure().free
        self._setup = SetupProgress(shim.pid, time.monotonic())
        self._start_timeout()

        memory_bytes = start.limits.memory_bytes if start.limits is not None else None
        memory_group = ""
        if cgroups is not None:
            cgroup = self._cgroup or cgroups.group_for_shim(shim.pid)
            memory_group = str(cgroup.path)
            if "memory" in cgroups.controllers:
                memory_bytes = None  # The kernel enforces the limit, so the shim need not.
        assignment = shim_msg.Assign(
            start,
            has_cgroup=self._cgroup is not None,
            memory_bytes=memory_bytes,
            cached=cache_paths.directories,
            unpacked_parts=cache_paths.unpacked_parts,
            uv=cache_paths.uv,
            sandbox_root=self._directory_path,
            memory_group=memory_group,
            has_freezer=self._has_freezer,
            is_resumable=self._is_resumable,
            data_view=cache_paths.data_view,
        )
        shim.send(assignment, self._open_files)
        self._open_files = []
        self.start = replace(start, command=b"")  # Avoid leaking its secrets to shims forked later.

    @property
    def _overdue_s(self) -> float:
        """How long the shim may take to report a killed command's exit before it is killed too.

        This is longer if files would be lost with the shim, because a command with a lot of memory takes many seconds
        to die.
        """
        sends_files = self.start.returns_files or bool(self.start.chain)
        return STALL_TIMEOUT_S if sends_files and not self._drop_files_reason else OVERDUE_S

    @property
    def _has_filled_disk(self) -> bool:
        return self._kill_reason is not None and self._kill_reason.type == "DiskFull"

    def _start_timeout(self) -> None:
        """Set the deadline by which the shim must have enforced the task's time limit."""
        if self.start.timeout_s:
            until_kill_s = self.start.timeout_s + self.start.term_delay_s + self.start.grace_s
            self._timeout_overdue_at = time.monotonic() + until_kill_s + self._overdue_s

    def reject_missing_directory(self) -> None:
        """Reject a start that was to reuse an earlier attempt's directory, because that directory is gone.

        For a `resume` task, this is a machine error, so that the task gets another attempt that starts from a snapshot.
        """
        self.reject(RESUME_DIRECTORY_LOST_ERROR if self.start.chain else DIRECTORY_GONE_ERROR)

    def reject(self, error: ErrorInfo) -> None:
        """Finish with SPAWN_FAILED because the process cannot be started."""
        self._abort(Outcome.SPAWN_FAILED, Report(error=error))

    def report_start(self) -> None:
        """Report the start to the worker, unless the process has already finished."""
        if self.started_utc and not self._is_finishing:
            self._on_started(msg.ProcessStarted(self.start.name, self.started_utc))

    def resend_status(self) -> None:
        """Send the worker the process's current progress, snapshot status and peak memory, if it has any.

        A worker that missed the end of setup would otherwise abandon the attempt.
        """
        has_reported = self._progress is not None or self._snapshot_status is not None or self._memory_peak_bytes
        if has_reported and not self._is_finishing:
            self._on_started(
                msg.ProcessStarted(
                    self.start.name, self.started_utc, self._progress, self._snapshot_status, self._memory_peak_bytes
                )
            )

    def _report_progress(self, progress: AttemptProgress) -> None:
        self._progress = replace(progress, metrics=self._metrics)
        self._on_started(msg.ProcessStarted(self.start.name, self.started_utc, self._progress))

    @property
    def _is_blocked(self) -> bool:
        return self._progress is not None and self._progress.phase == BLOCKED.phase

    # -- Signals and limits --------------------------------------------------------------------------------------------

    def terminate(self) -> None:
        """Send SIGTERM to the process and its descendants."""
        self._signal(msg.TerminateProcess(self.start.name))

    def preempt(self) -> None:
        """Send SIGTERM because the supervisor is stopping. The task runs again unless its command already exited."""
        self._is_preempted = self._is_preempted or self._delivery is None
        self.terminate()

    def kill(self, error: ErrorInfo | None = None, *, drop_files_reason: str = "") -> None:
        """Kill the process and its descendants.

        Args:
            error: The reason to report if the worker did not request the kill.
            drop_files_reason: If set, a command's result files are not uploaded, for this reason.
        """
        self._kill_reason = self._kill_reason or error
        self._drop_files_reason = self._drop_files_reason or drop_files_reason
        overdue_s = self._overdue_s if self._setup is None else OVERDUE_S
        self._kill_overdue_at = min(self._kill_overdue_at, time.monotonic() + overdue_s)
        self._signal(msg.KillProcess(self.start.name))
        if self._cgroup is not None:
            self._cgroup.kill()

    def pass_to_shim(self, message: msg.ShimRequest) -> None:
        if self.shim is not None and not self._is_finishing:
            self.shim.send(message)

    def check_deadlines(self, now: float) -> None:
        """Abort the attempt if its shim is overdue at the monotonic time `now`, and report the phase's progress."""
        if self._is_finishing:
            return
        if self._delivery is not None:
            self._check_delivery(self._delivery, now)
        elif now >= min(self._timeout_overdue_at, self._kill_overdue_at):
            outcome = Outcome.TIMEOUT if now >= self._timeout_overdue_at else Outcome.SIGNAL
            message = "the task did not exit in time, and its results are lost"
            self._abort(outcome, Report(signal=9, error=error_info("Overdue", message)))
        elif self._setup is not None:
            if self._setup.is_report_due(now):
                self._report_progress(self._setup.build_report(now))
        elif self.shim is not None and self.start.is_reader and now >= self._last_message_at + READER_SILENT_S:
            self._abort(Outcome.TIMEOUT, Report(error=error_info("Overdue", "timed out reading the directory")))
        elif self.shim is not None and not self._is_blocked and now >= self._last_message_at + SILENT_S:
            self._progress_before_block = self._progress or NO_PROGRESS
            self._report_progress(BLOCKED)

    def _check_delivery(self, delivery: Delivery, now: float) -> None:
        """Report a result upload's progress if a report is due, or abort the upload if it stalled or was cancelled.

        A command that succeeded but loses its files normally runs again. It fails instead if it filled the disk itself.
        """
        progress = delivery.poll_report(now)
        if progress is None:
            return
        if reason := self._drop_files_reason or delivery.stall_reason(self._stop_requested_at, now):
            result = delivery.command_result
            if (self.start.returns_files and result.report.files is None) or delivery.is_snapshot:
                result = delivery.result_without_files(reason)
            is_task_at_fault = self._has_filled_disk and result.outcome is Outcome.PREEMPTED
            self._abort(Outcome.EXCEPTION if is_task_at_fault else result.outcome, result.report, result.ended_utc)
        else:
            self._slot_freed_utc = self._slot_freed_utc or delivery.command_result.ended_utc
            self._report_progress(progress)

    def _signal(self, message: msg.TerminateProcess | msg.KillProcess) -> None:
        """Ask the shim to send SIGTERM or SIGKILL. A process with no shim yet finishes immediately, as preempted."""
        self._stop_requested_at = min(self._stop_requested_at, time.monotonic())
        if self.shim is None:
            self._abort(Outcome.PREEMPTED, Report())  # Still waiting for its user, directory or disk space.
        elif not self._is_finishing:
            self.shim.send(message)

    # -- Shim messages -------------------------------------------------------------------------------------------------

    def on_shim_message(self, message: shim_msg.FromShim) -> None:
        """Handle a shim message, and forward progress to the worker. Any message shows that the shim is not blocked."""
        self._last_message_at = time.monotonic()
        with self._abort_on_error():
            if self._is_blocked:
                self._report_progress(self._progress_before_block)
            if isinstance(message, shim_msg.ProgressRead):
                self._report_progress(AttemptProgress(message.fraction, message.text))
            elif isinstance(message, shim_msg.MetricsRead):
                self._metrics = message.metrics
                self._report_progress(self._progress or NO_PROGRESS)
            elif isinstance(message, shim_msg.SnapshotStatusChanged):
                if self._snapshot_status is None:  # The command has started, and the leader will be notified.
                    fence = self.start.name
                    self._directories.holders.set_holder(
                        self._directory_name, scratch_name(self._directory_id(fence)), fence
                    )
                self._snapshot_status = message.status
                self.resend_status()
            elif isinstance(message, shim_msg.MemoryChanged):
                self._memory_peak_bytes = message.size_bytes
                self.resend_status()
            elif isinstance(message, shim_msg.DeliveryStarted):
                assert self.shim is not None
                self._delivery = Delivery(message.result, self.shim.pid, time.monotonic(), self.start.owner)
                self._disk_space.deliveries[self.start.name] = self._delivery
            elif isinstance(message, shim_msg.DeliveryAdvanced):
                assert self._delivery is not None
                self._delivery.record_progress(message.progress, time.monotonic())
                self._has_result_files |= message.progress.files > 0
                self.check_deadlines(time.monotonic())
            elif isinstance(message, shim_msg.AssignmentFinished):
                self.shim = None  # The shim is free for the next assignment.
                self._directory_usage = message.retained_usage
                self._should_retain = message.retained_usage is not None
                self._is_out_of_space = message.is_out_of_space
                self._free_bytes_needed = message.free_bytes_needed
                self._finish(message.outcome, message.report, self._slot_freed_utc or message.ended_utc)
            elif self._setup is not None:
                self._on_setup_message(self._setup, message)

    def _on_setup_message(self, setup: SetupProgress, message: shim_msg.FromShim) -> None:
        """Track the setup steps until the command starts. The time limit is suspended during these steps."""
        if isinstance(message, shim_msg.SetupStep):
            self._timeout_overdue_at = math.inf
            setup.start_step(message, self._last_message_at)
            if not self.start.is_command:  # The worker enforces a call's time limit and must suspend it now.
                self._report_progress(setup.build_report(self._last_message_at))
        elif isinstance(message, shim_msg.SetupAdvanced):
            setup.unpacked_bytes = message.size_bytes
        elif isinstance(message, shim_msg.SetupFinished):
            self._start_timeout()
            setup.start_step(STARTING_STEP, self._last_message_at)
        elif isinstance(message, shim_msg.CommandStarting):
            self._setup = None
            if message.is_in_scratch_directory:
                self._should_retain = True
                self._directories.on_command_started(self._directory_name)
                if not self.start.is_exec_session:
                    self._directories.set_task(self._directory_name, self.start.task)
            if self._progress is not None:
                self._report_progress(NO_PROGRESS)

    def on_shim_lost(self, cause: str) -> None:
        """Finish the attempt as lost because its shim died. It gets no new shim, since its command may have run."""
        self._abort(Outcome.LOST, Report(error=error_info("ShimLost", f"the process that monitored the task {cause}")))

    # -- Finishing -----------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def _abort_on_error(self) -> Iterator[None]:
        """Abort the attempt if the block raises, so that a bug in taskd cannot leave it running forever."""
        try:
            yield
        except Exception as error:
            traceback.print_exc()
            internal_error = error_info(
                "SupervisorFailed", f"taskd failed while running this task: {error!r}", traceback.format_exc()
            )
            self._abort(Outcome.EXCEPTION, Report(error=internal_error))

    def _abort(self, outcome: Outcome, report: Report, ended_utc: float = 0.0) -> None:
        """Finish the attempt without its shim's help. `ended_utc` is when its command exited, if known."""
        if self._is_finishing:
            return
        self._is_finishing = True

        def on_killed(are_gone: bool) -> None:
            if not are_gone:
                self._kill_reason = error_info("Unkillable", "the task's processes were killed but have not exited")
            self._finish(outcome, report, ended_utc or time.time())

        if self._cgroup is not None:
            self._cgroup.kill()
        if self.shim is None:
            on_killed(are_gone=True)
        else:
            self._shims.destroy(self.shim, on_killed)

    def _finish(self, outcome: Outcome, report: Report, ended_utc: float) -> None:
        """Release the descriptors, cgroup and scratch directory, and then report the outcome."""
        files = self._open_files
        self._open_files = []
        close_all(files)
        group = self._cgroup
        self._cgroup = None
        if group is not None:
            report = replace(report, cpu_s=group.cpu_s() or report.cpu_s)
            group.kill()  # Kill any processes that the shim could not.
            group.remove()
        if outcome is not Outcome.OK and self._kill_reason is not None:
            report = replace(report, error=self._kill_reason)
        is_retained = bool(self._directory_path) and self._retain_or_remove_directory(outcome, report, ended_utc)
        self._disk_space.remove_delivery(self.start.name, is_kept=is_retained)
        self._free_space_and_report(outcome, report, ended_utc)

    def _free_space_and_report(self, outcome: Outcome, report: Report, ended_utc: float) -> None:
        """Report the outcome, first asking the worker to free space if the attempt ran out or leaves the disk low.

        The response shows whether other files starved the attempt of space. If so, it is reported as lost instead of
        failed. The worker does not evict this attempt's inputs in the meantime, so the next attempt finds them.
        """
        disk_space = self._disk_space
        since = max(self._started_at, time.monotonic() - FULL_DISK_S)
        task_usage = self._directory_usage or NO_USAGE
        has_large_leftovers = self._directory_usage is not None and disk_space.should_request_space(task_usage)
        if not (has_large_leftovers or self._free_bytes_needed or self._ran_out_of_space(outcome, report, since)):
            self._report_finished(outcome, report, ended_utc)
            return
        disk = disk_space.measure()
        need = DiskUsage(self._free_bytes_needed)

        def on_space_freed() -> None:
            """Arrange space for the next attempt, and report the outcome once any further space request completes."""
            was_starved = False
            if disk_space.is_about_to_be_free(need):
                disk_space.delay_owner(self.start.owner, need)
            elif self._ran_out_of_space(outcome, report, since):
                was_starved = disk_space.free_space_for_retry(
                    self.start.owner, self._free_at_start, disk, since=since, task_usage=task_usage
                )
            if was_starved and outcome is not Outcome.SPAWN_FAILED:
                disk_space.after_response(
                    partial(
                        self._report_finished, Outcome.LOST, replace(report, error=DISK_STARVATION_ERROR), ended_utc
                    )
                )
            else:
                disk_space.after_response(partial(self._report_finished, outcome, report, ended_utc))

        self._is_finishing = True
        disk_space.request_space(need)
        disk_space.after_response(on_space_freed)

    def _ran_out_of_space(self, outcome: Outcome, report: Report, since: float) -> bool:
        """Whether the attempt ran out of disk space without knowing how much it needed.

        The supervisor's measurements must confirm this, because the task's error may concern another disk or be made
        up. For a failed command, those since the monotonic time `since` count. The result is exact only once the
        removals in progress have finished.
        """
        if self._is_out_of_space:  # An installer removes its files when it fails, so the disk was full only briefly.
            return not self._free_bytes_needed and self._disk_space.was_low_on_space(self._started_at)
        has_disk_error = report.error is not None and report.error.type in _DISK_ERRORS
        has_failed = self.start.is_command and (outcome is Outcome.EXIT_NONZERO or has_disk_error)
        return has_failed and (self._has_filled_disk or self._disk_space.was_full(since))

    def _report_finished(self, outcome: Outcome, report: Report, ended_utc: float) -> None:
        """Add the supervisor's information to the outcome and report, and pass them to `on_finished`."""
        if report.leftover is not None and self._directories.state(self._directory_name) == "gone":
            report = replace(report, leftover=replace(report.leftover, is_lost=True))
        if self._snapshot_status is not None:
            report = replace(report, snapshots=self._snapshot_status)
        started_utc = 0.0 if outcome is Outcome.SPAWN_FAILED else self.started_utc
        if outcome is not Outcome.OK and self._is_preempted:
            outcome = Outcome.PREEMPTED
        exit_event = msg.ProcessExited(self.start.name, int(outcome), started_utc, ended_utc, encode(report))
        self._is_finishing = True
        self._on_finished(self, exit_event)

    def _retain_or_remove_directory(self, outcome: Outcome, report: Report, ended_utc: float) -> bool:
        """Retain or remove the scratch directory. Return whether it is retained."""
        self._directory_path = ""
        is_retained = self._should_retain
        if is_retained:
            ran_s = max(0.0, ended_utc - self.started_utc)
            self._directories.retain(
                self._directory_name,
                self._directory_usage,
                ran_s,
                is_unsaved=self._leaves_unsaved_work(outcome, report),
            )
        elif self.start.owns_directory(has_resumed=self._snapshot_status is not None):
            self._directories.mark_for_removal(self._directory_name)
        self._directories.release(self._directory_name)
        return is_retained

    def _leaves_unsaved_work(self, outcome: Outcome, report: Report) -> bool:
        """Whether the directory holds work that exists nowhere else, and so must not be evicted.

        That means results that were not uploaded, the state of a `resume` task with no final snapshot, or changes that
        `taskd exec` made to such state.
        """
        has_results = self._has_result_files or (self.start.returns_files and report.exit_code == 0)
        if has_results and outcome is not Outcome.OK and report.files is None:
            return True
        if self._snapshot_status is not None:
            latest = self._snapshot_status.newest
            return outcome is not Outcome.OK and (latest is None or not latest.is_final)
        is_repair = self.start.is_exec_session and self._is_resumable and not report.has_no_file_changes
        return is_repair or self._directories.is_unsaved(self._directory_name)
