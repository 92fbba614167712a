"""Makes the calls of a handler process, and puts down how each ended.

Whatever a handler raises or returns costs one attempt and nothing else. A plain call takes a few microseconds here;
what is seldom needed is imported where it is needed.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Coroutine
from typing import TYPE_CHECKING, Any

import msgspec

from taskd import handler as declaring
from taskd import hints
from taskd.core.tasks.spec import RESULT_BYTES_MAX, ErrorInfo, Outcome, Report, encode, error_info
from taskd.handler import Handler, enter, enter_secrets
from taskd.hints import InvalidParams
from taskd.json_form import class_name, to_json
from taskd.runner.handlers.messages import Call
from taskd.runner.handlers.printed import Printed

if TYPE_CHECKING:
    import asyncio

FRAMES_MAX = 100  # Of a traceback: the last ones.
_OWN_FILES = (__file__, declaring.__file__, hints.__file__)  # Which call the handler's code.

_decode_list = msgspec.json.Decoder(list[msgspec.Raw]).decode
_encode_calls = msgspec.json.Encoder().encode


class Terminated(BaseException):
    """The task was to end: cancelled, or out of time. Raised in whatever the handler was doing."""

    def __str__(self) -> str:
        return "the handler was told to end while it did this"


class CallRunner:
    """The handlers of this process, and the one call that is being made."""

    def __init__(self, handlers: dict[str, Handler], problems: list[str], printed: Printed) -> None:
        self.running = 0  # The number of the call while code of the handler's runs.
        self.told_to_end = 0  # The number of the last call that was asked to end while it ran.
        self.must_leave = False  # A call was broken off: what it left half done must not meet another.
        self._handlers = handlers
        self._problems = problems
        self._printed = printed
        self._runner: asyncio.Runner | None = None
        self._task: asyncio.Task[Any] | None = None
        if any(handler.is_async for handler in handlers.values()):
            self._runner = _new_runner()

    def make(self, call: Call) -> tuple[Outcome, bytes]:
        """Make a call; returns how it ended, and the msgpack of a Report."""
        handler = self._handlers.get(call.type)
        if handler is None:
            return self._failed_to_start(call)
        if call.env or call.cwd or call.secrets:
            return self._make_elsewhere(handler, call)
        return self._make(handler, call)

    def _make(self, handler: Handler, call: Call) -> tuple[Outcome, bytes]:
        enter(call.current)
        self.running = call.number
        failed = None  # the first of many calls that has
        try:
            if call.many:
                value, failed = self._call_each(handler, call.params)
            else:
                value = self._call(handler, call.params)
            self.running = 0
        except BaseException as error:  # SystemExit and KeyboardInterrupt, too, are the handler's affair.
            self.running = 0
            return self._raised(error)
        if self.told_to_end == call.number:  # The handler has caught the exception, and its work is not complete.
            return self._raised(Terminated())
        try:
            result = _encode_calls(value) if call.many else to_json(value, "result")
        except Exception as error:  # Whatever an object does when it is looked at.
            problem = f"the handler returned {class_name(type(value))}, which cannot be sent: {_text_of(error)}"
            return self._failed(type(error).__name__, problem)
        if len(result) > RESULT_BYTES_MAX:
            problem = f"the handler returned {len(result)} bytes of JSON; {RESULT_BYTES_MAX} are allowed"
            return self._failed("ResultTooLarge", problem)
        return Outcome.OK if failed is None else Outcome.EXCEPTION, self._report(result=result, error=failed)

    def _call(self, handler: Handler, params: bytes) -> Any:
        # This may run code of the user's: what dataclasses do when they are made.
        arguments, keywords = handler.parameters.bind(params)
        value = handler.function(*arguments, **keywords)
        # Also of a plain function that wraps an async one.
        return self._wait_for(value) if isinstance(value, Coroutine) else value

    def _call_each(self, handler: Handler, params: bytes) -> tuple[dict[str, Any], ErrorInfo | None]:
        """The result of a task with many calls, and the first error. Each call has its result, or its error."""
        began_at = time.perf_counter()
        ended: list[tuple[bool, msgspec.Raw | ErrorInfo]] = []
        failed = None
        for each in _decode_list(params):
            try:
                ended.append((True, msgspec.Raw(to_json(self._call(handler, bytes(each)), "result"))))
            except Terminated:
                raise
            except BaseException as error:
                info = _error_of(error)
                failed = failed or info
                ended.append((False, info))
        return {"took": time.perf_counter() - began_at, "calls": ended}, failed

    def cancel(self, number: int) -> bool:
        """End this call, from another thread, if it is an async one that waits or will wait; whether it is."""
        task = self._task
        if task is None or self.running != number:
            return False
        self.told_to_end = number
        task.get_loop().call_soon_threadsafe(self._cancel, task)
        return True

    def close(self) -> None:
        """End what async handlers have left on their loop."""
        if self._runner is not None:
            self._runner.close()

    # -- How it ended --------------------------------------------------------------------------------------------------

    def _report(self, *, result: bytes = b"", error: ErrorInfo | None = None, signal: int | None = None) -> bytes:
        return encode(Report(result=result, error=error, signal=signal, **self._printed.take()._asdict()))

    def _failed(self, type: str, message: str, *, outcome: Outcome = Outcome.EXCEPTION) -> tuple[Outcome, bytes]:
        return outcome, self._report(error=error_info(type, message))

    def _raised(self, error: BaseException) -> tuple[Outcome, bytes]:
        if isinstance(error, Terminated):
            self.must_leave = True
            return Outcome.SIGNAL, self._report(error=_error_of(error), signal=signal.SIGTERM)
        return Outcome.EXCEPTION, self._report(error=_error_of(error))

    def _failed_to_start(self, call: Call) -> tuple[Outcome, bytes]:
        why = "".join(f"; {problem}" for problem in self._problems)
        return self._failed("NoHandler", f"this process has no handler for {call.type!r}{why}")

    # -- Seldom needed -------------------------------------------------------------------------------------------------

    def _make_elsewhere(self, handler: Handler, call: Call) -> tuple[Outcome, bytes]:
        """Make a call that brings variables, secrets or a working directory of its own."""
        surroundings = _Surroundings()
        try:
            surroundings.enter(call.env, call.cwd, call.secrets)
        except (OSError, ValueError) as error:
            problem = f"cannot start in {call.cwd or '.'!r}: {error}"
            ending = self._failed(type(error).__name__, problem, outcome=Outcome.SPAWN_FAILED)
        else:
            ending = self._make(handler, call)
        self.must_leave |= not surroundings.leave()
        return ending

    def _wait_for(self, value: Coroutine[Any, Any, Any]) -> Any:
        """The result of what an async handler has returned."""
        if self._runner is None:
            self._runner = _new_runner()
        loop = self._runner.get_loop()
        self._task = loop.create_task(_awaited(value))
        try:
            return loop.run_until_complete(self._task)
        finally:
            self._task = None
            value.close()  # It may never have begun.

    def _cancel(self, task: asyncio.Task[Any]) -> None:
        if self._task is task:
            task.cancel()


async def _awaited(value: Coroutine[Any, Any, Any]) -> Any:
    return await value  # With a frame of ours above the handler's, so that its traceback can be told from the loop's.


class _Surroundings:
    """The variables, secrets and the working directory of one call, while it runs."""

    def __init__(self) -> None:
        self._home = -1
        self._before: dict[str, str | None] = {}

    def enter(self, env: dict[str, str], cwd: str, secrets: dict[str, str]) -> None:
        """Raises OSError, ValueError; `leave` is called all the same."""
        enter_secrets(secrets)
        self._home = os.open(".", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        for name, value in env.items():
            self._before[name] = os.environ.get(name)
            os.environ[name] = value
        if cwd:
            os.chdir(cwd)

    def leave(self) -> bool:
        """Whether all is as it was before."""
        enter_secrets({})
        for name, value in self._before.items():
            if value is not None:
                os.environ[name] = value
            else:
                os.environ.pop(name, None)
        try:
            os.fchdir(self._home)
            os.close(self._home)
        except OSError:
            return False
        return True


def _new_runner() -> asyncio.Runner:
    import asyncio  # noqa: PLC0415  # only for async handlers

    try:
        import uvloop  # noqa: PLC0415  # not on every platform

        return asyncio.Runner(loop_factory=uvloop.new_event_loop)
    except ImportError:
        return asyncio.Runner()


def _error_of(error: BaseException) -> ErrorInfo:
    traceback = "" if isinstance(error, InvalidParams) else _traceback_of(error)
    return error_info(type(error).__name__, _text_of(error), traceback)


def _traceback_of(error: BaseException) -> str:
    """The traceback from the handler's first frame on: what is above it, event loop and all, ends with one of ours."""
    import traceback  # noqa: PLC0415

    frames = frame = error.__traceback__
    while frame is not None:
        if frame.tb_frame.f_code.co_filename in _OWN_FILES:
            frames = frame.tb_next
        frame = frame.tb_next
    try:
        return "".join(traceback.format_exception(type(error), error, frames, limit=-FRAMES_MAX))
    except Exception:  # An exception of the user's that cannot say what it is.
        return ""


def _text_of(error: BaseException) -> str:
    try:
        return str(error)
    except Exception:
        return "(the error cannot be shown)"
