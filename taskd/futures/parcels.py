"""Calls as bytes, and bytes as the results of calls."""

from __future__ import annotations

import pickle
import re
import sys
from base64 import b64decode, b64encode
from collections import ChainMap
from collections.abc import Callable
from concurrent.futures.process import BrokenProcessPool, _RemoteTraceback
from io import BytesIO
from linecache import getline
from types import CodeType
from typing import Any, ClassVar, NamedTuple

from taskd.client.answers import Result
from taskd.client.errors import TaskFailed

try:
    import cloudpickle
except ImportError:
    raise ImportError('taskd.Executor needs cloudpickle: pip install "taskd-cluster[futures]"') from None

PROTOCOL = 5  # Of pickle: Python 3.9 reads it.
FUNCTION_BYTES_MAX = 8 << 10  # In the task itself. More is a file, which each machine fetches once.
CALLS_BYTES_MAX = 256 << 10

is_name = re.compile("[0-9a-f]{64}").fullmatch  # of a file. The base64 of a pickle begins with a g.
_FRAME_WITHOUT_CODE = re.compile(r'(?m)^  File "(.+)", line (\d+), in .+$(?!\n    )')


class WorkerCrashed(BrokenProcessPool):
    """The process of a call crashed, ended itself or used too much memory. Other calls continue."""


class InitializerRaised(BrokenProcessPool):
    """The initializer raised an error."""


class Outcomes(NamedTuple):
    """How the calls of one task ended, the last one first: whether it returned, and its value or what is known of its
    error."""

    task_id: str
    took_s: float
    calls: list[tuple[bool, Any]]

    def pop(self) -> Any:
        """The value of the next call, which is forgotten here. Raises its error."""
        has_returned, value = self.calls.pop()
        if has_returned:
            return value
        raise self._error(*value)

    def _error(self, pickled: bytes, kind: str, message: str, traceback: str) -> BaseException:
        # Workers do not have the text of scripts and notebooks.
        traceback = _FRAME_WITHOUT_CODE.sub(
            lambda it: f"{it[0]}\n    {getline(it[1], int(it[2])).strip()}".rstrip(), traceback
        )
        try:
            error: BaseException = pickle.loads(pickled)  # noqa: S301  # docs/security.md says whom users trust here
        except Exception:  # Whatever the user's class does.
            error = TaskFailed(
                f"{kind}: {message}", self.task_id, error_type=kind, error_message=message, traceback=traceback
            )
        error.__cause__ = _RemoteTraceback(f'\n"""\n{traceback}"""')  # type: ignore[arg-type]  # It takes text.
        return error


def dumps(value: object, *, shares_globals: bool = False) -> bytes:
    """The pickle of a value. With `shares_globals`, all functions of the main program have the same global variables in
    a process, so they see what an initializer has set. Raises whatever objects raise that cannot be pickled."""
    pickler = _Pickler(file := BytesIO(), PROTOCOL)
    if shares_globals:
        pickler.globals_ref[id(vars(sys.modules["__main__"]))] = _MainGlobals()
    pickler.dump(value)
    return file.getvalue()


class _MainGlobals:
    def __reduce__(self) -> tuple[Any, ...]:
        return eval, ("vars(__import__('__main__'))",)


def pack(data: bytes, bytes_max: int, store: Callable[[bytes], str]) -> str:
    """A pickle as text for a task or, if it is large, the name of a stored file."""
    return store(data) if len(data) > bytes_max else b64encode(data).decode()


def _reduce_code(code: CodeType) -> tuple[Any, ...]:
    make, arguments = cloudpickle.Pickler.dispatch_table[CodeType](code)
    return make, tuple(code.co_filename if it == "<dynamic-code>" else it for it in arguments)


class _Pickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no types
    """Keeps the names of the files with functions, because tracebacks show them."""

    dispatch_table: ClassVar = ChainMap(
        {**cloudpickle.Pickler.dispatch_table.maps[0], CodeType: _reduce_code},
        *cloudpickle.Pickler.dispatch_table.maps[1:],
    )


def unpack(result: Result, fetch: Callable[[str], bytes]) -> Outcomes:
    """The outcomes of the calls of a task. Raises an error that concerns all of them."""
    if result.result is None:
        raise _error_of(result)
    text = result.result["calls"]
    data = fetch(text) if is_name(text) else b64decode(text)
    try:
        return Outcomes(result.id, result.result["took"], pickle.loads(data)[::-1])  # noqa: S301  # the same
    except BaseException as error:  # Even SystemExit would only end the thread that reads results.
        raise BrokenProcessPool(f"the result cannot be read here: {error!r}") from error


def _error_of(result: Result) -> Exception:
    error = result.exception()
    assert error is not None
    if result.state == "timed_out":
        return TimeoutError(error.message)
    kinds = {"InitializerFailed": InitializerRaised, "ProcessEnded": WorkerCrashed}
    kind = kinds.get(result.error.type if result.error else "")
    return error if kind is None else kind(error.message)
