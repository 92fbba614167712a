"""Wires up a worker's runners and builds its offer: the slots, resources, labels and task types it advertises."""

import asyncio
import importlib.metadata
import os
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from taskd.api.restrictions import RestrictedUsers
from taskd.client.handler.declaration import LoadFailure
from taskd.config.settings import WorkerSection
from taskd.core import events as ev
from taskd.core.effects import LaunchRequest
from taskd.core.tasks.constraints import EXEC_LABEL, EXEC_OFF, FILES_LABEL, PYTHON_LABEL
from taskd.core.tasks.privilege_guards import SUBMITTERS_LABEL, privilege_guard_labels
from taskd.daemon.files import Files
from taskd.daemon.logs import log
from taskd.daemon.worker.availability import Availability
from taskd.daemon.worker.capacity import build_offer
from taskd.daemon.worker.devices import Devices
from taskd.daemon.worker.directories import DirectoryQueryHandler
from taskd.daemon.worker.evictor import Evictor
from taskd.daemon.worker.gpus import GpuMonitor
from taskd.daemon.worker.health import WorkerHealth
from taskd.daemon.worker.inputs import InputFetcher
from taskd.daemon.worker.registrations import Registrations
from taskd.daemon.worker.services import Services
from taskd.daemon.worker.software import Software
from taskd.daemon.worker.thread_counts import with_thread_counts
from taskd.daemon.worker.unpacked_data import UnpackedData
from taskd.daemon.worker.usage import UsageMeter
from taskd.errors import ConfigError
from taskd.protocol.messages import EMPTY_OFFER, AttemptEnded, AttemptStarted, Offer
from taskd.util.formats.limits import HANDLER_ENTRY_POINTS
from taskd.util.formats.problem import Problem
from taskd.util.system import paths, user_pool
from taskd.util.system.socket_group import DEFAULT_TASK_USER
from taskd.util.system.user_directory import UserDirectory
from taskd.version import VERSION
from taskd.worker.journal.journal import Journal
from taskd.worker.runner.base import WorkerContext, base_environment
from taskd.worker.runner.commands import CommandRunner
from taskd.worker.runner.handlers.pool import HandlerPool
from taskd.worker.runner.http import HttpRunner
from taskd.worker.runner.http_client import DirectCalls
from taskd.worker.runner.http_processes import CallsAsTaskUser
from taskd.worker.runner.output.output import Output
from taskd.worker.runner.output.retention import Stream
from taskd.worker.runner.python import PythonRunner
from taskd.worker.runner.runner import Runner
from taskd.worker.runner.secrets import Secrets
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.cgroups import set_up_delegated_tree
from taskd.worker.supervisor.main import SUBMITTER, SupervisorSettings
from taskd.worker.supervisor.messages import Configure, Connect, FreeSpaceRequest

SELF = "self"  # A value of task_user: all tasks run as the daemon's own user.


class WorkerRunners:
    """A worker's runners, stored output, and offer."""

    def __init__(
        self,
        directory: Path,
        store_id: bytes,
        socket: str,
        settings: WorkerSection,
        journal: Journal,
        *,
        files: Files,
        name: str,
        holds_scheduler_key: bool,
        scheduler_directory: Path,
        restricted_users: RestrictedUsers,
    ) -> None:
        """Construct and connect the worker's components. `settings.task_user` comes from `resolve_task_user`."""
        self._name = name
        self.journal = journal
        self.files = files
        self._post_event: Callable[[ev.Event], None] | None = None  # None until `connect`
        self.availability = Availability(directory / "pause.json")
        self._current_settings = settings  # The offer is built from these. A reload replaces them.
        self.holds_scheduler_key = holds_scheduler_key
        self._settings = settings
        is_for_submitters = settings.task_user == SUBMITTER
        context = WorkerContext(directory, socket, store_id.hex(), is_for_submitters)
        registrations_path = directory / "services.json"
        self.supervisor = _create_supervisor_client(
            context, settings, files.access.store.bytes_max, scheduler_directory
        )
        socket_and_secret = (files.server.socket, files.server.secret)
        self.directories = DirectoryQueryHandler(context, self.supervisor, socket_and_secret)
        self._devices = Devices(settings)
        self.software = Software(settings, name)
        self.gpus = GpuMonitor(
            settings.gpus,
            self._devices,
            self.supervisor,
            on_change=self._on_gpus_checked,
            restart_handlers=self.reload_handlers,
        )
        self._offered_gpus = EMPTY_OFFER  # the GPU part of the last offer
        tasks_directory = Path(user_pool.DIRECTORY).parent if self.supervisor.is_service else directory
        self.usage = UsageMeter(tasks_directory, self.gpus.usage)
        self._accepts_all_users = settings.task_user != "" or self.supervisor.is_service
        self.output = Output(directory)
        slots = build_offer(settings, ()).slots
        self.pool = HandlerPool(
            context,
            self._on_progress,
            self.supervisor,
            processes=settings.handler_processes or slots,
            modules=settings.handlers,
            path=settings.handler_path,
            calls_max=settings.handler_calls_max,
            memory_max=settings.handler_memory_max,
        )
        path = base_environment(settings.environment)["PATH"]
        self.python = PythonRunner(context, self._on_progress, self.supervisor, socket_and_secret, slots, path)
        self.python.path_disk.on_recovered = self.report_offer
        self._secrets = Secrets(Path(settings.secrets_dir or paths.secrets_directory()))
        directory = Path(os.environ.get("CACHE_DIRECTORY", directory))
        self.unpacked_data = UnpackedData(files, self.supervisor)
        self.inputs = InputFetcher(
            directory / f"inputs-{context.worker}",
            self._on_progress,
            files.access,
            self._secrets,
            self._start_with_inputs,
            self.unpacked_data,
            self.supervisor,
        )
        self.evictor = Evictor(
            files, self.inputs.task_archives, self.output.archive, self.supervisor, settings.output_bytes_max
        )
        files.access.wait_for_space = self.evictor.reclaim_for_download
        self.supervisor.on_space_request = self._on_space_requested
        calls = CallsAsTaskUser(context, self.supervisor) if self.supervisor.runs_tasks_as_other_user else DirectCalls()
        self.services = Services(calls, self.report_offer)
        self.registrations = Registrations(registrations_path, self.services, name)
        self.registrations.configure(settings.services, restricted_users)
        self.runner = Runner(
            self.output,
            self.supervisor,
            CommandRunner(context, self._on_progress, self.output, self.supervisor, socket_and_secret),
            HttpRunner(self._on_progress, self.services),
            self.python,
            self.pool,
            self.inputs,
            on_progress=self._on_progress,
            steps=(self.services.apply_to, with_thread_counts, self.software.apply_to, self._devices.assign_to),
            prefetch=self.inputs.task_archives.prefetch,
        )
        writable_directories = (context.directory, context.directory / "running", directory)
        self.health = WorkerHealth(
            writable_directories, self.supervisor, lambda ended: self._release_and_report([], ended)
        )

    def connect(self, post_event: Callable[[ev.Event], None]) -> None:
        """Start reporting to the node, beginning with the state that the previous daemon left.

        This is a separate step because the node is constructed from `offer`, which needs open runners.
        """
        self._post_event = post_event
        self.output.archive.on_added = self.evictor.on_output_kept
        post_event(self._load_journal())
        self._report_gpu_names()

    def report_offer(self) -> None:
        """Send the current offer to the node. Before `connect` the node does not exist, and needs no update."""
        if self._post_event is not None:
            self._post_event(ev.OfferChanged(self.offer()))

    def on_handlers_changed(self) -> None:
        self.registrations.set_handler_types(handler.type for handler in self.pool.handlers)
        self.report_offer()

    def _start_with_inputs(self, request: LaunchRequest, archives: list[int]) -> None:
        """Start an attempt whose files have arrived, unless its GPUs have become unavailable meanwhile."""
        if failure := self._devices.gpu_start_failure(request):  # The download may have taken hours.
            self.runner.reject(request.key, failure)
        else:
            self.runner.start_with_inputs(request, archives)

    def _on_progress(self, started: list[AttemptStarted], ended: list[AttemptEnded]) -> None:
        """Report the attempts that started or finished, except for start failures that await a health check."""
        self.inputs.task_archives.on_ended(ended)
        self._release_and_report(started, self.health.defer_start_failures(ended))

    def _release_and_report(self, started: list[AttemptStarted], ended: list[AttemptEnded]) -> None:
        """Free the inputs and devices that attempts no longer need, and post their progress to the node."""
        assert self._post_event is not None  # Attempts are started or resumed only after `connect`.
        if self.inputs.downloads_in_use:
            for attempt in ended:
                self.inputs.downloads_in_use.pop(attempt.key, None)
        if self._devices.held:
            # An attempt that is only sending its results needs no devices.
            deliveries = [it.key for it in started if it.progress is not None and it.progress.is_delivery]
            for key in (*deliveries, *(attempt.key for attempt in ended)):
                self._devices.release(key)
            if self._devices.unoffered_amount:
                self._report_offer_if_gpus_changed()  # before the node starts other attempts in the freed slots
        self._post_event(ev.Progressed(started, ended))

    def _on_space_requested(self, request: FreeSpaceRequest) -> None:
        self.evictor.on_space_requested(request)
        if request.is_low:
            self.health.suspect_disk_pressure()

    def _on_gpus_checked(self) -> None:
        self._report_gpu_names()
        self._report_offer_if_gpus_changed()

    def _report_gpu_names(self) -> None:
        """Report the current GPU names of running attempts to the node, because GPUs can be renumbered."""
        if self._post_event is not None and self._devices.held:
            self._post_event(ev.GpusRenumbered({key: picked.names for key, picked in self._devices.held.items()}))

    def _report_offer_if_gpus_changed(self) -> None:
        """Send a new offer if the GPUs or their labels changed.

        Redundant offers are avoided, because each one requeues the attempts that are waiting here.
        """
        if self._with_gpus(EMPTY_OFFER) != self._offered_gpus:
            self.report_offer()

    def _with_gpus(self, offer: Offer) -> Offer:
        return self._devices.apply_to(replace(offer, labels=self.gpus.inventory.labels() | offer.labels))

    def _load_journal(self) -> ev.JournalLoaded:
        """Load the previous daemon's journal, and adopt the attempts that are still running."""
        held = self.runner.resume()
        if held:
            log("info", "tasks continue", tasks=len(held))
        for attempt in held:
            self._devices.recover_allocation(attempt.key, attempt.spec)
        return replace(self.journal.load(), held=held)

    def apply_settings(self, settings: WorkerSection, restricted_users: RestrictedUsers) -> None:
        """Apply reloaded worker settings to the devices, GPUs, software and services, without a restart."""
        self._current_settings = settings
        self._devices.apply_settings(settings)
        self.gpus.apply_setting(settings.gpus)
        self._report_gpu_names()
        self.software.apply_settings(settings)
        self.registrations.configure(settings.services, restricted_users)
        self.services.reset_failures()

    async def check_settings(self) -> None:
        """Check which of the configured software and services can be offered. Returns within a second."""
        await asyncio.gather(self.software.check(), self.services.check())

    def stop_starting(self) -> None:
        """Requeue the attempts that are waiting for their files or a handler process. Running attempts continue."""
        self.inputs.requeue_waiting()
        self.pool.stop_launching()
        self.health.stop_holding()

    def on_health_changed(self) -> None:
        """Send the new offer, then requeue unstarted attempts if unavailable, or else retry the handlers."""
        reason = self.availability.unhealthy_reason = self.health.unavailable_reason
        self.availability.is_only_low_on_disk = self.health.is_only_low_on_disk
        self.report_offer()
        if self.health.is_only_low_on_disk:
            # A task's inputs may have caused the pressure. Requeuing it would evict them and clear the pressure, and
            # the cycle would repeat.
            return
        if reason:
            self.inputs.requeue_waiting()
            self.pool.requeue_waiting()
            self.supervisor.withdraw_starts(f"the worker is {reason}")
        else:
            self.pool.retry_now()

    def offer(self) -> Offer:
        """Build the current offer from the settings, handlers, services, software and GPUs."""
        handlers = tuple(handler for handler in self.pool.handlers if handler.type not in self.services)
        result = build_offer(self._current_settings, handlers)
        result = replace(result, services=self.services.offered, task_user=self.supervisor.user)
        result = self.availability.apply_to(result, self._current_settings.hours)
        pythons = {PYTHON_LABEL + version: "yes" for version in self.python.pythons}
        result = replace(result, labels={"node": self._name} | result.labels | pythons | self.software.labels)
        result = self._with_gpus(result)
        self._offered_gpus = self._with_gpus(EMPTY_OFFER)
        if self.files.server.leader_probe.is_reachable:
            result = replace(result, labels={**result.labels, FILES_LABEL: "yes"})
        if not self._current_settings.allow_exec:
            result = replace(result, labels={**result.labels, EXEC_LABEL: EXEC_OFF})
        if self._settings.task_user == SUBMITTER:
            result = replace(result, labels={**result.labels, SUBMITTERS_LABEL: "yes"})
        if self._accepts_all_users:
            return result
        # Tasks run as the daemon's own user here. These labels exclude tasks that could abuse its key or privileges.
        guard_labels = privilege_guard_labels(holds_scheduler_key=self.holds_scheduler_key, is_root=os.geteuid() == 0)
        return replace(result, labels=result.labels | guard_labels)

    def problems(self) -> list[Problem]:
        """Return the problems that prevent this worker from running some or all tasks."""
        return [
            *self.health.problems(),
            *self.handler_problems(),
            *self.services.problems,
            *self.registrations.problems(),
            *self.software.problems,
            *self._secrets.disk.problems(),
            *self.python.path_disk.problems(),
            *self.gpus.inventory.problems(),
        ]

    def handler_problems(self) -> list[Problem]:
        """Report handlers that cannot be loaded, or whose type is taken by a service.

        A worker without handlers also starts a process to look for them, but a failure of that process is harmless.
        """
        if not self._has_handlers:
            return []
        problems = [_handler_problem(failed, "problem with handlers: ") for failed in self.pool.problems]
        problems += [_type_conflict(handler.type) for handler in self.pool.handlers if handler.type in self.services]
        consequence = "the old handlers still run" if self.pool.handlers else "no handlers run"
        return problems + [
            _handler_problem(failed, f"{consequence}, because their new code cannot be loaded: ")
            for failed in self.pool.broken_code
            if failed not in self.pool.problems
        ]

    @property
    def _has_handlers(self) -> bool:
        return bool(self._current_settings.handlers) or _has_installed_handlers()

    async def reload_handlers(self) -> None:
        """Replace the handler processes without interrupting a call."""
        if self._has_handlers or self.pool.handlers:
            await self.pool.reload(self._current_settings.handlers, self._current_settings.handler_path)

    async def read_output(
        self, task_id: bytes, attempt: int, stream: str, offset: int, follow: bool
    ) -> AsyncIterator[tuple[int, bytes]]:
        """Yield the output of an attempt as (offset, bytes), whether it is a command or a call of a handler."""
        name: Stream = "stderr" if stream == "stderr" else "stdout"
        # Only one of the two knows the attempt.
        async with aclosing(self.output.stream(task_id, attempt, name, offset, follow)) as parts:
            async for part in parts:
                yield part
        async with aclosing(self.pool.stream_output(task_id, attempt, name, offset, follow=follow)) as parts:
            async for part in parts:
                yield part


async def resolve_task_user(settings: WorkerSection, users: UserDirectory) -> str:
    """Return the user that runs tasks. A root daemon defaults to the user that the packages create, if it exists."""
    if settings.task_user or os.geteuid() != 0:
        return settings.task_user
    return DEFAULT_TASK_USER if await users.has_user(DEFAULT_TASK_USER) else ""


@cache
def _has_installed_handlers() -> bool:
    return bool(importlib.metadata.entry_points(group=HANDLER_ENTRY_POINTS))


def _handler_problem(failed: LoadFailure, prefix: str) -> Problem:
    """Build the problem for a handler module. Its error may contain secrets, so it goes in the private detail."""
    advice = "correct it, then run on that machine: taskd reload"
    return Problem("handlers", prefix + failed.step, advice, subject=failed.step, detail=failed.error)


def _type_conflict(type: str) -> Problem:
    text = f"the handler {type!r} gets no tasks, because [worker.services] has the same type"
    return Problem("handlers", text, "remove one of them, then run on that machine: taskd reload", subject=type)


def _create_supervisor_client(
    context: WorkerContext, settings: WorkerSection, files_max: int, scheduler_directory: Path
) -> SupervisorClient:
    """Create the supervisor client, including how to start a supervisor if no service does. Raises ConfigError."""
    user = "" if settings.task_user == SELF else settings.task_user
    connect = Connect(VERSION, context.worker, base_environment(settings.environment), user)
    configure = Configure(
        cpus_are_shared=settings.cpu_limit == "share",
        processes_max=settings.task_processes_max,
        nice=settings.nice,
        output_bytes_max=settings.output_stream_bytes_max,
        data_bytes_max=files_max,
        scheduler_directory=str(scheduler_directory.absolute()),
    )
    supervisor_settings = SupervisorSettings(
        str(context.directory.absolute()), user, processes_max=settings.task_processes_max
    )
    supervisor = SupervisorClient(context.directory, connect, configure, supervisor_settings)
    if supervisor.is_service:
        return supervisor
    if user == SUBMITTER:
        raise ConfigError(
            "only the installed service can run tasks as the users who submitted them: "
            "see docs/how-to/users-and-permissions.md",
            field="worker.task_user",
        )
    if user and os.geteuid() != 0:
        raise ConfigError(
            f"tasks are configured to run as {user!r}, which only root can start: "
            "install taskd as a service with the package, or run the worker as root",
            field="worker.task_user",
        )
    set_up_delegated_tree()  # The supervisor starts in the cgroup that we move to, and creates its cgroups next to it.
    if user:
        for ancestor in (context.directory, context.directory.parent):
            ancestor.chmod(ancestor.stat().st_mode | 0o111)  # The task user can traverse the directory but not list it.
    return supervisor
