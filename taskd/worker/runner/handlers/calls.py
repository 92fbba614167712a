"""Executes calls in a handler process and records their outcomes.

Whatever a handler raises or returns affects only its own attempt. A simple call takes a few microseconds. Rarely needed
modules are imported lazily.
"""

import os
import time
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

import msgspec
from msgspec.structs import replace

from taskd.client.handler.declaration import Handler, LoadFailure, set_current, set_secrets
from taskd.core.tasks.spec import DIRECTORY_NOT_FOUND, ErrorInfo, Outcome, Report, encode, error_info
from taskd.util.formats.json_form import to_json
from taskd.worker.runner.handlers.forks import ForkGuard
from taskd.worker.runner.handlers.hooks import await_handler, entered_hooks, fresh_connections, has_hooks
from taskd.worker.runner.handlers.leftovers import LeftoverProcesses, LeftoverTasks, processes_warning, tasks_warning
from taskd.worker.runner.handlers.messages import Call
from taskd.worker.runner.handlers.outcomes import (
    Terminated,
    UnusableResult,
    check_result_size,
    describe_error,
    describe_failure,
    is_exit_request,
    result_json,
)
from taskd.worker.runner.handlers.streams import StandardStreams
from taskd.worker.runner.handlers.task_log import TaskLog
from taskd.worker.runner.output.memory_capture import MemoryCapture

if TYPE_CHECKING:
    import asyncio

SPAWN_S_MIN = 50e-6  # A shorter call cannot have started a process, so no-op calls need no check for leftovers.
_NOT_CALLED = ErrorInfo("NotCalled", "an earlier call in its chunk exited the process with SystemExit")

_decode_list = msgspec.json.Decoder(list[msgspec.Raw]).decode
_encode_calls = msgspec.json.Encoder().encode


class CallRunner:
    """Runs this process's handlers, one call at a time."""

    def __init__(
        self,
        handlers: dict[str, Handler],
        problems: list[LoadFailure],
        output_capture: MemoryCapture,
        log: TaskLog,
        fork_guard: ForkGuard,
    ) -> None:
        self.current_call = 0  # The call number while handler code is running, otherwise 0.
        self.terminated_call = 0  # The number of the last call that was asked to stop while running.
        # Set when a call was interrupted, raised SystemExit, left something running or closed a stream.
        self.must_exit = False
        self.processes = LeftoverProcesses()
        self._handlers = handlers
        self._problems = problems
        self._output_capture = output_capture
        self._streams = StandardStreams()
        self._streams.flush()
        self._log = log
        self._fork_guard = fork_guard
        self._has_hooks = has_hooks()
        self._asyncio_runner: asyncio.Runner | None = None
        self._task: asyncio.Task[Any] | None = None
        self._leftover_tasks: LeftoverTasks | None = None
        self._has_used_loop = False  # whether the current call has used the event loop
        self._started_at = 0.0  # when the current call started, monotonic
        if any(handler.is_async for handler in handlers.values()):
            self._ensure_loop()

    def run(self, call: Call) -> tuple[Outcome, bytes]:
        """Run a call. Return its outcome and its msgpack-encoded Report."""
        handler = self._handlers.get(call.type)
        if handler is None:
            return self._fail_without_handler(call)
        if call.env or call.cwd or call.secrets:
            return self._run_in_environment(handler, call)
        return self._run_handler(handler, call)

    def _run_handler(self, handler: Handler, call: Call) -> tuple[Outcome, bytes]:
        """Run the handler and clean up after it. Return the outcome and the encoded report."""
        set_current(call.current)
        self._started_at = time.monotonic()
        self.current_call = call.number
        first_error = None  # only set for a task with many calls
        try:
            if call.many:
                value, first_error = self._call_for_each_item(handler, call.params)
            else:
                value = self._call(handler, call.params)
            self.current_call = 0
        except BaseException as error:  # SystemExit and KeyboardInterrupt also fail only this call.
            self.current_call = 0
            self.must_exit |= self.terminated_call == call.number or is_exit_request(error)
            return self._fail_with_exception(error, handler)
        if self.terminated_call == call.number:  # The handler swallowed the exception, but its work is incomplete.
            return self._fail_with_exception(Terminated(), handler)
        try:
            result = check_result_size(_encode_calls(value)) if call.many else result_json(value)
        except UnusableResult as error:
            return self._fail_with_exception(error, handler)
        warnings = self._clean_up_leftovers(has_failed=first_error is not None)
        report = Report(result=result, error=first_error, warnings=warnings, **self._output_capture.take()._asdict())
        return Outcome.OK if first_error is None else Outcome.EXCEPTION, encode(report)

    def _call(self, handler: Handler, params: bytes) -> Any:
        """Call the handler once, inside the application's hooks if there are any."""
        if not self._has_hooks:
            return self._call_function(handler, params)
        with entered_hooks(), fresh_connections():
            return self._call_function(handler, params)

    def _call_function(self, handler: Handler, params: bytes) -> Any:
        """Call a handler with its JSON params, and return its value. A coroutine is run to completion."""
        # Binding may run user code, such as `__post_init__` of a dataclass.
        arguments, keywords = handler.parameters.bind(params)
        with self._fork_guard:
            value = handler.function(*arguments, **keywords)
            # A sync function that wraps an async function also returns a coroutine.
            return self._run_coroutine(value) if isinstance(value, Coroutine) else value

    def _call_for_each_item(self, handler: Handler, params: bytes) -> tuple[dict[str, Any], ErrorInfo | None]:
        """Call the handler once per item in a list of params. Return the task's result and the first error.

        The result has one pair per call: (True, value) or (False, error).
        """
        started_at = time.perf_counter()
        results: list[tuple[bool, msgspec.Raw | ErrorInfo]] = []
        first_error = None
        for item_params in _decode_list(params):
            if self.terminated_call == self.current_call:  # The previous call swallowed the exception.
                raise Terminated
            if self.must_exit:
                results.append((False, _NOT_CALLED))
                continue
            try:
                result = to_json(self._call(handler, bytes(item_params)), "result", is_result=True)
                results.append((True, msgspec.Raw(result)))
            except Terminated:
                raise
            except BaseException as error:
                if self.terminated_call == self.current_call:
                    raise
                self.must_exit |= is_exit_request(error)
                info = describe_error(error)
                first_error = first_error or info
                results.append((False, info))
        return {"took": time.perf_counter() - started_at, "calls": results}, first_error

    def cancel(self, number: int, grace_s: float) -> bool:
        """Mark a call as terminated, from another thread. If it is a running async call, cancel it.

        Returns False if it was not cancelled, in which case the caller must interrupt the handler with SIGTERM.
        """
        self.terminated_call = number
        task = self._task
        if task is None or self.current_call != number:
            return False
        task.get_loop().call_soon_threadsafe(self._cancel, task, grace_s)
        return True

    def close(self) -> None:
        """Cancel any asyncio tasks that async handlers left behind, and close the event loop."""
        if self._asyncio_runner is not None:
            self._asyncio_runner.close()

    # -- Outcomes and cleanup ------------------------------------------------------------------------------------------

    def _finish_failure(self, failure: Report) -> bytes:
        """Clean up after a failed call, and return its encoded report with its output and warnings added."""
        return encode(
            replace(
                failure, warnings=self._clean_up_leftovers(has_failed=True), **self._output_capture.take()._asdict()
            )
        )

    def _clean_up_leftovers(self, *, has_failed: bool) -> tuple[str, ...]:
        """Clean up whatever the call left running, and return warnings. Child processes are killed when we exit."""
        is_interrupted = self.must_exit
        warnings = self._clean_up_tasks(has_failed=has_failed) if self._has_used_loop else ()
        warnings += self._streams.flush()
        self.must_exit |= self._streams.are_closed
        if is_interrupted:
            return ()  # The handler had no chance to wait for anything.
        if time.monotonic() - self._started_at > SPAWN_S_MIN and (names := self.processes.names()):
            self.must_exit = True
            warnings += (processes_warning(names),)
        return warnings

    def _clean_up_tasks(self, *, has_failed: bool) -> tuple[str, ...]:
        """Handle the asyncio tasks that the call left running, and return a warning if there are any.

        They may keep running if the call succeeded and they all belong to libraries, such as a connection pool.
        Otherwise they are cancelled, and this process must exit.
        """
        assert self._leftover_tasks is not None
        self._has_used_loop = False
        tasks = self._leftover_tasks.find(has_failed=has_failed)
        if not tasks:
            return ()
        should_keep = not has_failed and all(map(self._leftover_tasks.is_library_task, tasks))
        warning = tasks_warning(tasks, should_keep=should_keep)
        if should_keep:
            self._leftover_tasks.keep(tasks)
        else:
            self.must_exit = True
            self._leftover_tasks.cancel(tasks)
        return (warning,)

    def _fail(self, type: str, message: str, *, outcome: Outcome = Outcome.EXCEPTION) -> tuple[Outcome, bytes]:
        return outcome, self._finish_failure(Report(error=error_info(type, message)))

    def _fail_with_exception(self, error: BaseException, handler: Handler) -> tuple[Outcome, bytes]:
        """Fail the current call with this exception, and return its outcome and encoded report.

        If the call was terminated, this process must exit afterward.
        """
        outcome, report = describe_failure(error, handler)
        self._log.report_failure(report)
        if isinstance(error, Terminated):
            self.must_exit = True
        elif self._has_used_loop:
            _release_locals(error)
        return outcome, self._finish_failure(report)

    def _fail_without_handler(self, call: Call) -> tuple[Outcome, bytes]:
        details = "".join(f"; {problem}" for problem in self._problems)
        return self._fail("NoHandler", f"this process has no handler for {call.type!r}{details}")

    # -- Slow paths ----------------------------------------------------------------------------------------------------

    def _run_in_environment(self, handler: Handler, call: Call) -> tuple[Outcome, bytes]:
        """Run a call that has its own environment variables, secrets or working directory."""
        environment = _CallEnvironment()
        try:
            environment.enter(call.env, call.cwd, call.secrets)
        except (OSError, ValueError) as error:
            message = f"cannot start in {call.cwd or '.'!r}: {error}"
            error_type = DIRECTORY_NOT_FOUND if call.cwd and isinstance(error, OSError) else type(error).__name__
            result = self._fail(error_type, message, outcome=Outcome.SPAWN_FAILED)
        else:
            result = self._run_handler(handler, call)
        self.must_exit |= not environment.restore()
        return result

    def _run_coroutine(self, value: Coroutine[Any, Any, Any]) -> Any:
        """Run the coroutine returned by an async handler, and return its result."""
        loop = self._ensure_loop()
        self._has_used_loop = True
        self._task = loop.create_task(await_handler(value))
        try:
            return loop.run_until_complete(self._task)
        finally:
            self._task = None
            value.close()  # The coroutine may never have started.

    def _ensure_loop(self) -> asyncio.AbstractEventLoop:
        """Return the event loop shared by all async calls in this process, creating it on first use."""
        if self._asyncio_runner is None:
            self._asyncio_runner = new_asyncio_runner()
            packages = {handler.function.__module__.partition(".")[0] for handler in self._handlers.values()}
            self._leftover_tasks = LeftoverTasks(self._asyncio_runner.get_loop(), packages)
        return self._asyncio_runner.get_loop()

    def _cancel(self, task: asyncio.Task[Any], grace_s: float) -> None:
        """Cancel a call's asyncio task, unless the call has finished since `cancel` scheduled this."""
        if self._task is task:
            self.processes.terminate_and_wait(grace_s)
            task.cancel()


class _CallEnvironment:
    """Applies a call's environment variables, secrets and working directory for its duration."""

    def __init__(self) -> None:
        self._previous_cwd_fd = -1
        self._previous_variables: dict[str, str | None] = {}

    def enter(self, env: dict[str, str], cwd: str, secrets: dict[str, str]) -> None:
        """Set one handler call's environment variables, working directory and secrets, until `restore` undoes them.

        Raises OSError or ValueError, in which case `restore` must still be called.
        """
        set_secrets(secrets)
        self._previous_cwd_fd = os.open(".", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        for name, value in env.items():
            self._previous_variables[name] = os.environ.get(name)
            os.environ[name] = value
        if cwd:
            os.chdir(cwd)

    def restore(self) -> bool:
        """Undo a call's environment variables, secrets and working directory after it finishes.

        Returns False if the working directory cannot be restored, in which case the process must not run more calls.
        """
        set_secrets({})
        for name, value in self._previous_variables.items():
            if value is not None:
                os.environ[name] = value
            else:
                os.environ.pop(name, None)
        try:
            os.fchdir(self._previous_cwd_fd)
            os.close(self._previous_cwd_fd)
        except OSError:
            return False
        return True


def new_asyncio_runner() -> asyncio.Runner:
    import asyncio  # noqa: PLC0415  # only for async handlers

    try:
        import uvloop  # noqa: PLC0415 # not available on every platform

        return asyncio.Runner(loop_factory=uvloop.new_event_loop)
    except ImportError:
        return asyncio.Runner()


def _release_locals(error: BaseException) -> None:
    """Clear the local variables in a traceback's frames, so that any async generators among them are closed now."""
    import traceback  # noqa: PLC0415

    traceback.clear_frames(error.__traceback__)
