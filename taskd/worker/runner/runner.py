"""Dispatches each attempt to the runner for its task type."""

from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack

from msgspec.structs import replace

from taskd.core.effects import AbortDelivery, CacheArchives, ConnectStream, LaunchRequest, RecallCalls, SendSignal
from taskd.core.events import RunningAttempt
from taskd.core.tasks.spec import NOTIFY, ErrorInfo
from taskd.protocol.messages import AttemptEnded, AttemptKey
from taskd.worker.runner.base import OnProgress, OutcomeBuffer, TaskRunner, spawn_failed
from taskd.worker.runner.commands import CommandRunner, load_recovery_notes
from taskd.worker.runner.handlers.pool import HandlerPool
from taskd.worker.runner.notify import as_command
from taskd.worker.runner.output.output import Output
from taskd.worker.runner.python import PythonRunner
from taskd.worker.runner.supervisor_client import SupervisorClient

Step = Callable[[LaunchRequest], LaunchRequest | ErrorInfo]


class Runner:
    """A facade over all of a worker's runners.

    Commands, HTTP calls and `python` tasks have dedicated runners, a `notify` task runs as a command, and all other
    types go to handlers. The runners must have been created with the same `on_progress`, `output` and `supervisor`.
    """

    def __init__(
        self,
        output: Output,
        supervisor: SupervisorClient,
        command: CommandRunner,
        http: TaskRunner,
        python: PythonRunner,
        handlers: HandlerPool,
        inputs: TaskRunner,
        *,
        on_progress: OnProgress,
        steps: Sequence[Step] = (),
        prefetch: Callable[[Sequence[str]], object] = lambda _: None,
    ) -> None:
        """`steps` are applied in order, and each can modify or reject an attempt.

        `inputs` fetches an attempt's files, secrets and dependency results, and then calls `start_with_inputs`.
        """
        self._rejection_buffer = OutcomeBuffer(on_progress)
        self._steps = steps
        self._prefetch = prefetch
        self._output = output
        self._supervisor = supervisor
        command.should_keep_tasks = True  # Commands must survive an error in the daemon.
        self._commands = command
        self._python = python
        self._runners_by_type: dict[str, TaskRunner] = {"command": command, "python": python}
        self._http = http
        self._handlers = handlers
        self._inputs = inputs
        self._runners: tuple[TaskRunner, ...] = (command, http, python, handlers, inputs)
        self._exit_stack = AsyncExitStack()

    async def open(self) -> None:
        """Open the supervisor connection and all runners.

        Raises OSError, or ConfigError if tasks cannot be started as configured.
        """
        async with AsyncExitStack() as stack:
            await self._supervisor.open()
            stack.push_async_callback(self._supervisor.close)
            stack.callback(self._rejection_buffer.close)
            await self._output.open([note.key for note, _ in load_recovery_notes(self._supervisor).values()])
            for runner in self._runners:
                await runner.open()
                stack.push_async_callback(runner.close)
            self._exit_stack = stack.pop_all()

    def resume(self) -> list[RunningAttempt]:
        """Adopt and return the commands started by a previous daemon. They are reported normally when they finish."""
        return self._commands.resume()

    def kill_tasks_on_close(self) -> None:
        """Make `close` kill running commands. By default they keep running."""
        self._commands.should_keep_tasks = False

    def on_journaled(self, finished: list[AttemptEnded]) -> None:
        """Notify the runners that the outcomes of these attempts have been journaled."""
        self._commands.on_journaled(finished)

    def start(self, requests: list[LaunchRequest]) -> None:
        """Start attempts, first fetching the dependency results, files and secrets of those that need them.

        Each is eventually reported as finished exactly once, even if it cannot start.
        """
        ready: list[LaunchRequest] = []
        for request in self._apply_steps(requests):
            spec = request.spec
            if spec.http is not None:  # HTTP calls get neither dependency results nor files.
                spec = replace(spec, after=(), files=None)
            if spec.after or spec.files is not None or spec.secrets:
                self._inputs.start([LaunchRequest(request.key, spec)])  # Continues in `start_with_inputs`.
            else:
                ready.append(request)
        self._start_prepared(ready)

    def start_with_inputs(self, request: LaunchRequest, input_fds: Sequence[int]) -> None:
        """Start an attempt whose files and secrets have been fetched. The caller closes `input_fds`."""
        if request.spec.type == "command":
            self._commands.start_with_files(request, input_fds)
        elif request.spec.type == NOTIFY:  # It always has inputs.
            self._commands.start_with_files(as_command(request), input_fds)
        elif request.spec.type == "python":
            self._python.start_with_files(request, input_fds)
        else:
            self._start_prepared([request])

    def reject(self, key: AttemptKey, error: ErrorInfo) -> None:
        """Report an attempt as finished with `error`, without starting it."""
        self._rejection_buffer.add(spawn_failed(key, error))

    def _start_prepared(self, requests: list[LaunchRequest]) -> None:
        """Pass attempts that need no more inputs to their runners, in one batch per runner."""
        by_runner: dict[TaskRunner, list[LaunchRequest]] = {}
        for request in requests:
            runner = (
                self._runners_by_type.get(request.spec.type, self._handlers)
                if request.spec.http is None
                else self._http
            )
            by_runner.setdefault(runner, []).append(request)
        for runner, batch in by_runner.items():
            runner.start(batch)

    def _apply_steps(self, requests: list[LaunchRequest]) -> list[LaunchRequest]:
        """Run launch requests through the pre-launch `steps`, each of which may modify or reject them.

        Returns the accepted requests, and reports the others as rejected.
        """
        for step in self._steps:
            accepted = []
            for request in requests:
                prepared = step(request)
                if isinstance(prepared, ErrorInfo):
                    self.reject(request.key, prepared)
                else:
                    accepted.append(prepared)
            requests = accepted
        return requests

    def recall_calls(self, effect: RecallCalls) -> None:
        """Recall calls that are still queued in handler processes. Other attempts are ignored."""
        self._handlers.recall(set(effect.keys))

    def terminate(self, key: AttemptKey, grace_s: float) -> None:
        """Stop an attempt gracefully, `grace_s` before it is killed. Unknown attempts are ignored."""
        for runner in self._runners:  # Broadcasting is cheaper than tracking the runner of each attempt.
            if runner is self._handlers:
                self._handlers.terminate(key, grace_s)
            else:
                runner.terminate(key)

    def kill(self, key: AttemptKey) -> None:
        """Kill an attempt. An unknown attempt is ignored."""
        for runner in self._runners:
            runner.kill(key)

    def end_delivery(self, effect: AbortDelivery) -> None:
        """Stop waiting for a command's result upload. Other attempts are ignored."""
        self._commands.end_delivery(effect)

    def send_signal(self, effect: SendSignal) -> None:
        """Send a signal to a running command. Any other attempt is ignored."""
        self._commands.send_signal(effect)

    def connect_stream(self, effect: ConnectStream) -> None:
        """Connect a running command to a stream. Any other attempt is ignored."""
        self._commands.connect_stream(effect)

    def cache_archives(self, effect: CacheArchives) -> None:
        """Prefetch archives into the worker's cache before an attempt needs them."""
        self._prefetch(effect.names)

    async def close(self) -> None:
        """Kill and report running attempts, except commands that outlive the daemon, and release all resources."""
        await self._exit_stack.aclose()
