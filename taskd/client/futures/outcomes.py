"""Decodes the outcomes of a task's calls: their values, exceptions and warnings."""

import pickle
import re
import warnings
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures.process import BrokenProcessPool, _RemoteTraceback
from functools import partial
from io import BytesIO
from linecache import getline
from typing import Any

from cloudpickle import cloudpickle

from taskd.client.errors import TaskFailed
from taskd.client.responses import Result

# worker/runner/python_program.py writes these three forms.
WireError = tuple[bytes, str, str, str]  # pickle (or empty), type, message, traceback
WireWarning = tuple[bytes, str, str, int, str]  # pickle (or empty), text, file, line, module
WireOutcome = tuple[bytes | WireError, list[WireWarning]]  # has the pickled value if the call returned

READ_ONLY_NOTE = (
    "taskd: if this array is a memmap or in shared memory, a call on another machine cannot write to it. "
    "Return the values instead, or write to array.copy()."
)

_FRAME_WITHOUT_CODE = re.compile(r'(?m)^  File "(.+)", line (\d+), in .+$(?!\n    )')
# The `warnings` registry for each source file, which tracks the warnings already shown.
_shown_warnings: dict[str, dict[Any, Any]] = {}


class WorkerCrashed(BrokenProcessPool):
    """A call's process crashed, exited or used too much memory. Other calls continue."""


class InitializerRaised(BrokenProcessPool):
    """The initializer raised an exception."""


class Outcomes:
    """The outcomes of one task's calls, in order. `duration_s` is their total run time."""

    def __init__(self, task_id: str, duration_s: float, calls: Iterable[WireOutcome], output_bytes: int = 0) -> None:
        self.duration_s = duration_s
        self.output_bytes = output_bytes
        self._task_id = task_id
        self._calls = deque(calls)

    def __len__(self) -> int:
        return len(self._calls)

    def pop(self) -> Any:
        """Return the next remote call's value or raise its exception, after reissuing its Python warnings here."""
        outcome, call_warnings = self._calls.popleft()
        for warning in call_warnings:
            _issue_warning(*warning)
        if not isinstance(outcome, bytes):
            raise self._rebuild_exception(*outcome)
        try:
            return _load(outcome)
        except (Exception, SystemExit) as error:  # SystemExit would only kill the thread that reads results.
            raise BrokenProcessPool(f"the result cannot be read here: {error!r}") from error

    def _rebuild_exception(self, pickled: bytes, type_name: str, message: str, traceback: str) -> BaseException:
        """Rebuild a call's exception, with the worker's traceback as its cause. TaskFailed if unpickling fails."""
        traceback = _FRAME_WITHOUT_CODE.sub(_with_source_line, traceback)
        try:
            error: BaseException = _load(pickled)
        except Exception, SystemExit:  # The user's exception class may raise anything.
            error = TaskFailed(
                f"{type_name}: {message}",
                self._task_id,
                error_type=type_name,
                error_message=message,
                traceback=traceback,
            )
        if type(error) is ValueError and message.endswith("is read-only"):
            error.add_note(READ_ONLY_NOTE)
        error.__cause__ = _RemoteTraceback(f'\n"""\n{traceback}"""')  # type: ignore[arg-type]  # It takes text.
        return error


def make_task_error(result: Result) -> Exception:
    """Return the error for all calls of a task that left no per-call results, as after a timeout or a crash."""
    error = result.exception()
    assert error is not None
    if result.state == "timed_out":
        return TimeoutError(error.message)
    error_classes = {"InitializerFailed": InitializerRaised, "ProcessEnded": WorkerCrashed}
    error_class = error_classes.get(result.error.type if result.error else "")
    return error if error_class is None else error_class(error.message)


def _with_source_line(frame: re.Match[str]) -> str:
    """Add the source line to a traceback frame. Workers do not have the source of scripts and notebooks."""
    return f"{frame[0]}\n    {getline(frame[1], int(frame[2])).strip()}".rstrip()


def _issue_warning(pickled: bytes, text: str, file: str, line: int, module: str) -> None:
    """Reissue a worker's warning. The local warning filters decide whether it is shown, ignored or raised."""
    try:
        warning = _load(pickled)
    except Exception:  # The user's warning class may raise anything.
        warning = UserWarning(text)
    warnings.warn_explicit(warning, type(warning), file, line, module, _shown_warnings.setdefault(file, {}))


def _load(pickled: bytes) -> Any:
    return _ResultUnpickler(BytesIO(pickled)).load()  # This trusts the worker: see docs/explanation/security.md.


class _ResultUnpickler(pickle.Unpickler):
    """An unpickler that leaves this process's existing classes untouched.

    A local class comes back by value. cloudpickle would recognize it and overwrite its attributes with the copies.
    """

    _known_classes: set[type] | None = None

    def find_class(self, module: str, name: str) -> Any:
        """Look up a global as usual, but wrap cloudpickle's class builders so that they skip existing classes."""
        target = super().find_class(module, name)
        if module != cloudpickle.__name__:
            return target
        if self._known_classes is None:
            self._known_classes = set()
        if name in ("_make_skeleton_class", "_make_skeleton_enum"):
            return partial(_find_or_make_class, self._known_classes, target)
        if name == "_class_setstate":
            return partial(_fill_new_class, self._known_classes, target)
        return target


def _find_or_make_class(known: set[type], make: Callable[..., type], *arguments: Any) -> type:
    """Return this program's own class if cloudpickle tracks it, or else create one with cloudpickle's `make`.

    A reused class is added to `known`, so that the pickle's attributes do not overwrite its own.
    """
    tracking_id = arguments[-2]
    existing: type | None = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_ID.get(tracking_id)
    if existing is None:
        return make(*arguments)
    known.add(existing)
    return existing


def _fill_new_class(known: set[type], set_state: Callable[..., object], cls: type, state: object) -> None:
    """Set the attributes of an unpickled class, unless it is one of this program's own `known` classes."""
    if cls not in known:
        set_state(cls, state)
