"""The supervisor: starts a worker's task processes through shims, and outlives that worker.

Its list of attempts is the authoritative record of what runs on this machine. A finished attempt stays in the list
until a worker has journaled it. The worker and its leader decide what happens next.
"""

import contextlib
import os
import time
from collections.abc import Callable

from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.spec import NO_SUCH_USER, error_info
from taskd.files.directory_query import DirectoryState, LastUse, StateQuery, UseQuery
from taskd.files.leftover_files import DiskUsage
from taskd.files.snapshots.chunks import SPOOL
from taskd.util.formats.problem import Problem
from taskd.util.ipc.frames import close_all
from taskd.util.ipc.loop import Loop
from taskd.util.system.user_pool import Lease
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor.cache import WorkerCache
from taskd.worker.supervisor.cgroups import CgroupTree
from taskd.worker.supervisor.children import ChildProcesses
from taskd.worker.supervisor.disk_guard import DiskGuard, files_per_attempt, measure_directories
from taskd.worker.supervisor.disk_pressure import DirectorySize, DiskReserve, pressure_problem
from taskd.worker.supervisor.disk_space import DiskSpaceMonitor, measure_disk
from taskd.worker.supervisor.gpus.check import GpuChecker
from taskd.worker.supervisor.largest_home import LargestHomeCheck
from taskd.worker.supervisor.machine_check import MACHINE_ERROR, SupervisorCheck
from taskd.worker.supervisor.owner_users import OwnerUsers
from taskd.worker.supervisor.scratch_directories import ScratchDirectories
from taskd.worker.supervisor.shim_messages import ProcessEnvironment
from taskd.worker.supervisor.shim_pool import ShimKey, ShimPool
from taskd.worker.supervisor.start_ticket import acquire_ticket
from taskd.worker.supervisor.supervised import SupervisedProcess
from taskd.worker.supervisor.user_lookup import UserLookup
from taskd.worker.supervisor.users import TaskIdentity
from taskd.worker.supervisor.workdirs import Workdirs

NICE_MAX = 19
START_REPORT_DELAY_S = 0.01  # If a process exits sooner, only its exit is reported.
MONITOR_S = 0.25
HOUSEKEEPING_S = 10.0
LISTING_POLL_S = 0.01
STOP_GRACE_S = 10.0  # Delay from SIGTERM to SIGKILL when the supervisor itself is stopped.


class _FinishedProcess(Struct, frozen=True):
    held: msg.HeldProcess
    exit_event: msg.ProcessExited


class Supervisor:
    """Manages the task processes of one worker. Raises OSError.

    Args:
        send: Sends a message to the worker, if one is connected.
        directory: Where the tasks' scratch directories are created.
        cache_directory: Where data and environments are cached, on the same file system.
        task_user: Runs handlers, and all tasks if the worker specifies it or there is no user pool.
        owner_users: The user pool.
        submitters: The group whose members' tasks may run as their submitters.
        processes_max: The highest per-user process limit that a worker can configure.
    """

    def __init__(
        self,
        loop: Loop,
        send: Callable[[msg.FromSupervisor], None],
        directory: str,
        task_user: TaskIdentity,
        owner_users: OwnerUsers | None,
        cgroups: CgroupTree | None,
        *,
        cache_directory: str,
        submitters: str,
        processes_max: int,
    ) -> None:
        children = ChildProcesses(loop)
        self._loop = loop
        self._send = send
        self._task_user = task_user
        self._owner_users = owner_users
        self._has_configured_user = False  # whether the worker's settings specify the task user
        self._cgroups = cgroups
        self._processes_max = processes_max
        self._users = UserLookup(children, submitters)
        workdirs = Workdirs(children, directory)
        self._shims = ShimPool(loop, children, workdirs, cgroups)
        self._cache = WorkerCache(cache_directory, workdirs)
        self._scratch_directories = ScratchDirectories(children, workdirs, directory)
        self._workdirs = workdirs
        self._cache_directory = cache_directory
        self._disk_space = DiskSpaceMonitor(loop, directory, cache_directory, send)
        self._machine_check = SupervisorCheck(children, workdirs, directory, task_user)
        self._largest_home = LargestHomeCheck(children, owner_users.leases) if owner_users is not None else None
        self._gpus = GpuChecker(children, task_user, processes_max, send)
        self._directory = directory
        self._disk_reserve = DiskReserve(directory)
        self._disk_reserve.fill()
        self._disk_guard = DiskGuard(directory)
        self._process_environment = ProcessEnvironment({}, msg.Configure(processes_max=processes_max))
        self._processes: dict[str, SupervisedProcess] = {}
        self._finished_processes: dict[str, _FinishedProcess] = {}
        self._is_stopping = False
        if cgroups is not None:
            cgroups.clear()
        self._monitor_once()
        loop.every(MONITOR_S, self._monitor_once)
        loop.every(HOUSEKEEPING_S, self._tidy_once)

    @property
    def has_processes(self) -> bool:
        return bool(self._processes)

    @property
    def is_idle(self) -> bool:
        """Whether nothing is running and the worker has recorded every outcome."""
        return not self._processes and not self._finished_processes

    @property
    def held(self) -> tuple[msg.HeldProcess, ...]:
        """The running and unrecorded attempts to hand over to a newly connected worker."""
        running = (process.to_held_process() for process in self._processes.values() if process.start.is_command)
        return (*running, *(finished.held for finished in self._finished_processes.values()))

    # -- Worker connections --------------------------------------------------------------------------------------------

    def on_connect(self, message: msg.Connect) -> None:
        """Adopt a newly connected worker's environment, and send it the unrecorded outcomes and process statuses."""
        self._process_environment = replace(
            self._process_environment, variables={**message.environment, "TASKD_WORKER": message.worker}
        )
        self._has_configured_user = bool(message.user)
        for finished in self._finished_processes.values():
            self._send(msg.News(exited=(finished.exit_event,)))
        for process in self._processes.values():
            process.resend_status()
        self._disk_space.on_new_worker()

    def on_disconnect(self) -> None:
        """Kill handler and function processes, because no worker would read their results."""
        for process in list(self._processes.values()):
            if not process.start.is_command:
                process.kill()

    def forget_all(self) -> None:
        """Kill all attempts and discard their outcomes, because they belong to a previous worker."""
        self._finished_processes.clear()
        self._kill_all("the task's worker was replaced")

    def stop(self) -> None:
        """Stop all attempts with SIGTERM, then SIGKILL after STOP_GRACE_S. They are reported as preempted."""
        self._is_stopping = True
        for process in list(self._processes.values()):
            process.preempt()
        reason = "the task supervisor on its machine was stopped"
        self._loop.call_later(STOP_GRACE_S, lambda: self._kill_all(reason))

    def close(self) -> None:
        """Let the idle shims exit, and remove their directories."""
        self._shims.retire_idle(0.0)
        self._scratch_directories.clean_up()
        self._scratch_directories.save_index()

    def _kill_all(self, reason: str) -> None:
        for process in list(self._processes.values()):
            process.kill(drop_files_reason=reason)

    # -- Worker requests -----------------------------------------------------------------------------------------------

    def on_configure(self, message: msg.Configure) -> None:
        """Apply settings to processes started from now on. A worker can only tighten the supervisor's limits."""
        processes_max = max(1, min(message.processes_max, self._processes_max))  # -1 would mean no limit
        settings = replace(message, processes_max=processes_max, nice=max(0, min(message.nice, NICE_MAX)))
        self._process_environment = replace(self._process_environment, settings=settings)
        self._gpus.configure(message.gpus)

    def on_start(self, message: msg.StartProcess, files: list[int]) -> None:
        """Start a process once pending space requests complete, unless the request is withdrawn or a duplicate.

        The last of `files` is the start ticket (see start_ticket.py).
        """
        is_withdrawn = not acquire_ticket(files.pop())
        if is_withdrawn or message.name in self._processes or message.name in self._finished_processes:
            close_all(files)
            return
        process = SupervisedProcess(
            message,
            files,
            self._shims,
            self._scratch_directories,
            self._disk_space,
            self._on_started,
            self._on_finished,
        )
        self._processes[message.name] = process
        self._disk_space.after_response(lambda: self._start(process))

    def _start(self, process: SupervisedProcess) -> None:
        """Choose the system user for a process, and start it once its directory and enough disk space are free."""
        message = process.start

        def launch_as(user: TaskIdentity | str | OSError) -> None:
            """Launch the process as `user`, now or after a wait. A string or an error is why no user is available."""
            if isinstance(user, OSError):
                process.reject(error_info(MACHINE_ERROR, f"the task's user cannot be looked up: {user.strerror}"))
                return
            if isinstance(user, str):
                reason = f"tasks of {message.user!r} cannot run as this user here: {user}" if message.user else user
                process.reject(error_info(NO_SUCH_USER, reason))
                return
            if process.must_wait_for_directory() or process.must_wait_for_space():
                self._loop.call_later(MONITOR_S, lambda: launch_as(user))
                return
            if message.is_exec or message.is_reader:
                self._disk_reserve.release_if_full()
            key = ShimKey(self._gpus.with_gpu_groups(user), message.owner, message.origin, self._process_environment)
            process.launch(key, self._cgroups, self._cache)
            self._loop.call_later(START_REPORT_DELAY_S, process.report_start)

        if self._is_stopping:
            process.preempt()
        elif process.is_directory_missing:  # Check this first, to avoid leasing a pool user needlessly.
            process.reject_missing_directory()
        elif message.user:
            self._users.find(message.user, launch_as)
        # Handlers have no origin.
        elif message.origin and self._owner_users is not None and not self._has_configured_user:
            launch_as(self._owner_users.get_or_lease_user(Lease(message.owner, message.origin)))
        else:
            launch_as(self._task_user)

    def on_terminate(self, message: msg.TerminateProcess) -> None:
        """Send SIGTERM to a process and its descendants."""
        if (process := self._processes.get(message.name)) is not None:
            process.terminate()

    def on_kill(self, message: msg.KillProcess) -> None:
        """Kill a process and its descendants."""
        if (process := self._processes.get(message.name)) is not None:
            process.kill(drop_files_reason=message.drop_files_reason)

    def pass_to_shim(self, message: msg.ShimRequest) -> None:
        if (process := self._processes.get(message.name)) is not None:
            process.pass_to_shim(message)

    def on_query_gpus(self, message: msg.QueryGpus) -> None:
        """Check the GPUs with the tasks' environment, because the task user must not see the supervisor's."""
        self._gpus.query(self._process_environment.variables, message.time_max_s)

    def check_machine(self, margin: int, on_done: Callable[[list[Problem]], None]) -> None:
        """Run a health check, and call `on_done` with the problems that block task starts or explain a full disk.

        Any eviction request is completed first, so that reclaimable space is not reported as missing. `margin`
        multiplies the amount of each resource that must be free.
        """
        home_problems = self._largest_home.problems() if self._largest_home is not None else []

        def on_checked(problems: list[Problem]) -> None:
            on_done(self._pressure_problems() + problems + home_problems)

        def check() -> None:
            self._machine_check.run(margin, self._process_environment.settings.processes_max, on_checked)

        self._disk_space.check()
        self._disk_space.after_response(check)

    def _pressure_problems(self) -> list[Problem]:
        """Return a problem that lists the largest task directories if eviction cannot free enough space,
        otherwise [].
        """
        disk = self._disk_space.measure()
        if not self._disk_space.has_pressure:
            return []
        commands = (it for it in self._processes.values() if it.start.is_command and not it.start.is_exec_session)
        running = {process.start.task: process.written_directories for process in commands}
        sizes = dict(self._scratch_directories.sizes_by_task())
        sizes |= measure_directories(running, files_per_attempt(len(running)))
        directories = (DirectorySize(size_bytes, task, task in running) for task, size_bytes in sizes.items())
        return [pressure_problem(self._directory, disk, directories)]

    def unpacked_parts(self, parts: msg.DataParts) -> list[str]:
        """Return the archives in `parts` that are already unpacked in the cache, or [] on error."""
        try:
            return self._cache.unpacked_parts(parts)
        except OSError:
            return []

    def check_directories(self, query: StateQuery) -> list[DirectoryState]:
        """Return the state of each queried scratch directory, such as "kept" or "gone".

        With `query.should_remove`, also remove those that are retained and unused. With `query.should_protect`, mark
        them as unsaved work instead, so that they are kept for a retry that depends on them.
        """
        states: list[DirectoryState] = []
        to_protect = []
        for name in map(self._scratch_directories.resolve_name, query.directories):
            states.append(self._scratch_directories.state(name))
            if query.should_remove and states[-1] == "kept":
                self._scratch_directories.remove(name)
            elif query.should_protect and states[-1] != "gone":
                to_protect.append(name)
        self._scratch_directories.protect(to_protect)
        return states

    def last_uses(self, query: UseQuery) -> list[LastUse | None]:
        """Return the last use of each queried `resume` directory, or None for one that is gone."""
        free_bytes = self._disk_space.measure().free.size_bytes
        uses = map(self._scratch_directories.last_use, map(self._scratch_directories.resolve_name, query.directories))
        return [None if use is None else replace(use, free_bytes=free_bytes) for use in uses]

    def on_disk_message(self, message: msg.ListStored | msg.RemoveStored | msg.FreeSpaceResponse) -> None:
        """Handle an eviction message. The supervisor owns the directories, but the worker decides what to evict."""
        if isinstance(message, msg.FreeSpaceResponse):
            self._disk_space.on_response(message)
        elif isinstance(message, msg.RemoveStored):
            self._disk_space.on_eviction(message)
            self._scratch_directories.evict(item for item in message.items if item.kind == "directory")
            with contextlib.suppress(OSError):  # The worker continues with other items.
                self._cache.evict(item for item in message.items if item.kind == "cache entry")
        else:
            self._scratch_directories.clean_up()
            self._list_stored(message, self._changing_directories(), time.monotonic() + msg.LISTING_S_MAX)

    def _changing_directories(self) -> set[str]:
        """Return the directories that are being removed or measured."""
        return self._workdirs.being_removed | self._scratch_directories.unmeasured

    def _list_stored(self, request: msg.ListStored, awaited: set[str], deadline: float) -> None:
        """Send the worker the list of retained and cached directories, from which it chooses what to evict.

        The response waits until the `awaited` directories are removed or measured, so that its sizes are accurate. If
        that does not happen by `deadline`, no response is sent.
        """
        if not awaited.isdisjoint(self._changing_directories()):
            if time.monotonic() < deadline:
                self._loop.call_later(LISTING_POLL_S, lambda: self._list_stored(request, awaited, deadline))
            return
        in_transit = self._disk_space.pending_upload_usage.plus(DiskUsage(self._spooled_bytes()))
        contents = [
            msg.DiskContent(self._disk_space.measure(), self._scratch_directories.list_items(request.needs), in_transit)
        ]
        with contextlib.suppress(OSError):  # The cache may not exist yet.
            contents.append(msg.DiskContent(measure_disk(self._cache_directory), self._cache.list_items(request.needs)))
        self._send(msg.StoredListed(request.call, contents))

    def on_forget(self, message: msg.Forget) -> None:
        """Drop the attempts whose outcomes the worker has journaled."""
        for name in message.names:
            self._finished_processes.pop(name, None)

    # -- Processes -----------------------------------------------------------------------------------------------------

    def _on_started(self, start_event: msg.ProcessStarted) -> None:
        self._send(msg.News(started=(start_event,)))

    def _on_finished(self, process: SupervisedProcess, exit_event: msg.ProcessExited) -> None:
        """Report a process's exit. A command's outcome is also retained until a worker has recorded it."""
        del self._processes[exit_event.name]
        self._cache.release(exit_event.name)
        if process.start.is_command:
            self._finished_processes[exit_event.name] = _FinishedProcess(process.to_held_process(), exit_event)
        self._send(msg.News(exited=(exit_event,)))

    def _monitor_once(self) -> None:
        """Check for overdue shims, idle shims, low disk space and runaway writers."""
        now = time.monotonic()
        for process in list(self._processes.values()):
            process.check_deadlines(now)
        self._shims.retire_idle()
        self._scratch_directories.clean_up()
        self._disk_space.check(has_too_many_directories=self._scratch_directories.is_over_limit)
        if self._disk_space.has_pending_request:
            return
        writers = (process for process in self._processes.values() if not process.is_delivering)
        directories = {process.start.name: paths for process in writers if (paths := process.written_directories)}
        for name, error in self._disk_guard.find_runaway(
            directories, self._process_environment.settings.scheduler_directory
        ):
            self._processes[name].kill(error)

    def _spooled_bytes(self) -> int:
        """Return the disk space used by the spool files in which shims buffer snapshots."""
        total_bytes = 0
        for process in self._processes.values():
            if process.start.chain and process.shim is not None:
                with contextlib.suppress(OSError):
                    total_bytes += os.lstat(f"{process.shim.directory}/{SPOOL}").st_blocks * 512
        return total_bytes

    def _tidy_once(self) -> None:
        """Update scratch directory records, and remove unused cgroups and directories."""
        for process in self._processes.values():
            process.renew_directory()
        if self._cgroups is not None:
            self._cgroups.remove_unused()
        self._workdirs.retry_removals()
        self._scratch_directories.save_index()
        self._disk_reserve.fill()
        with contextlib.suppress(OSError):  # The next round tries again.
            self._cache.trim(self._process_environment.settings.data_bytes_max)
