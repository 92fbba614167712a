"""Dispatches each attempt to the runner for its task type."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack

from msgspec.structs import replace

from taskd.core.effects import Begin, CacheArchives, ConnectStream, EndDelivery, SendSignal, TakeBack
from taskd.core.events import RunningAttempt
from taskd.core.tasks.spec import NOTIFY, ErrorInfo
from taskd.protocol.messages import AttemptEnded, AttemptKey
from taskd.worker.runner.base import EndBuffer, OnProgress, TaskRunner, not_started
from taskd.worker.runner.commands import CommandRunner, held_notes
from taskd.worker.runner.handlers.pool import HandlerPool
from taskd.worker.runner.notify import as_command
from taskd.worker.runner.output.output import Output
from taskd.worker.runner.python import PythonRunner
from taskd.worker.runner.supervisor_client import SupervisorClient

Step = Callable[[Begin], Begin | ErrorInfo]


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
        download_ahead: Callable[[Sequence[str]], object] = lambda _: None,
    ) -> None:
        """`steps` are applied in order, and each can modify or reject an attempt.

        `inputs` fetches an attempt's files, secrets and dependency results, and then calls `start_with_inputs`.
        """
        self._refusal_buffer = EndBuffer(on_progress)
        self._steps = steps
        self._download_ahead = download_ahead
        self._output = output
        self._supervisor = supervisor
        command.keeps_tasks = True  # Commands must survive an error in the daemon.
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
        async with AsyncExitStack() as opened:
            await self._supervisor.open()
            opened.push_async_callback(self._supervisor.close)
            opened.callback(self._refusal_buffer.close)
            await self._output.open([note.key for note, _ in held_notes(self._supervisor).values()])
            for runner in self._runners:
                await runner.open()
                opened.push_async_callback(runner.close)
            self._exit_stack = opened.pop_all()

    def resume(self) -> list[RunningAttempt]:
        """Adopt and return the commands started by a previous daemon. They are reported normally when they finish."""
        return self._commands.resume()

    def end_tasks(self) -> None:
        """Make `close` kill running commands. By default they keep running."""
        self._commands.keeps_tasks = False

    def written_down(self, ended: list[AttemptEnded]) -> None:
        """Notify the runners that the outcomes of these attempts have been journaled."""
        self._commands.written_down(ended)

    def start(self, begins: list[Begin]) -> None:
        """Start the attempts. Each is reported as finished exactly once."""
        ready: list[Begin] = []
        for begin in self._apply_steps(begins):
            spec = begin.spec
            if spec.http is not None:  # HTTP calls get neither dependency results nor files.
                spec = replace(spec, after=(), files=None)
            if spec.after or spec.files is not None or spec.secrets:
                self._inputs.start([Begin(begin.key, spec)])  # Continues in `start_with_inputs`.
            else:
                ready.append(begin)
        self._start_prepared(ready)

    def start_with_inputs(self, begin: Begin, stored: Sequence[int]) -> None:
        """Start an attempt whose files and secrets have been fetched. The caller closes `input_fds`."""
        if begin.spec.type == "command":
            self._commands.start_with_files(begin, stored)
        elif begin.spec.type == NOTIFY:  # It always has inputs.
            self._commands.start_with_files(as_command(begin), stored)
        elif begin.spec.type == "python":
            self._python.start_with_files(begin, stored)
        else:
            self._start_prepared([begin])

    def refuse(self, key: AttemptKey, error: ErrorInfo) -> None:
        """Report an attempt as finished with `error`, without starting it."""
        self._refusal_buffer.add(not_started(key, error))

    def _start_prepared(self, begins: list[Begin]) -> None:
        """Pass attempts that need no more inputs to their runners, in one batch per runner."""
        by_runner: dict[TaskRunner, list[Begin]] = {}
        for begin in begins:
            runner = (
                self._runners_by_type.get(begin.spec.type, self._handlers) if begin.spec.http is None else self._http
            )
            by_runner.setdefault(runner, []).append(begin)
        for runner, its_begins in by_runner.items():
            runner.start(its_begins)

    def _apply_steps(self, begins: list[Begin]) -> list[Begin]:
        """Apply the preparation steps and return the accepted attempts. The others are reported as rejected."""
        for step in self._steps:
            passed = []
            for begin in begins:
                prepared = step(begin)
                if isinstance(prepared, ErrorInfo):
                    self.refuse(begin.key, prepared)
                else:
                    passed.append(prepared)
            begins = passed
        return begins

    def take_back(self, effect: TakeBack) -> None:
        """Recall calls that are still queued in handler processes. Other attempts are ignored."""
        self._handlers.take_back(set(effect.keys))

    def terminate(self, key: AttemptKey) -> None:
        """Stop an attempt gracefully. Unknown attempts are ignored."""
        for runner in self._runners:  # Broadcasting is cheaper than tracking the runner of each attempt.
            runner.terminate(key)

    def kill(self, key: AttemptKey) -> None:
        """Kill an attempt. An unknown attempt is ignored."""
        for runner in self._runners:
            runner.kill(key)

    def end_delivery(self, effect: EndDelivery) -> None:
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
        self._download_ahead(effect.names)

    async def close(self) -> None:
        """Kill and report running attempts, except commands that outlive the daemon, and release all resources."""
        await self._exit_stack.aclose()
