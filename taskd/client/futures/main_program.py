"""Snapshots the main program's globals: its functions, its classes and the data that they use.

A process in the standard pool has a copy of the main program. A process on a worker instead gets a snapshot of the
variables that its calls need, and loads it into its own `__main__`. It keeps them across calls, until the main program
changes one of them or calls need more.

The variables that the initializer needs are sent once and never replaced, because that would undo its work.
"""

import copy
import hashlib
import pickle
import threading
from collections.abc import Mapping, Set
from contextlib import suppress
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any

from msgspec import Struct

from taskd.client.futures.blobs import BlobCache
from taskd.client.futures.module_upload import loaded_user_modules
from taskd.client.futures.serialization import (
    FUNCTION_BYTES_MAX,
    CallPickler,
    Pickled,
    PickleOutput,
    Reduced,
    is_reserved,
    main_globals,
    name_in_main,
)

SMALL_BYTES_MAX = 64 << 10  # A variable up to this size is compared with its snapshot at each `submit`.

_UNDEFINED = object()  # the value of a name that the main program does not define, such as `len`
_LOCKS = {type(threading.Lock()): "Lock", type(threading.RLock()): "RLock"}


class Variable(Struct, frozen=True):
    """A global variable at the time of a snapshot."""

    value: object
    digest: bytes  # hash of the variable's contents, to detect in-place changes
    is_small: bool


class VariableSnapshot(Struct, eq=False):
    """A set of global variables. `pickled` is a series of dictionaries from one pickler, terminated by None."""

    pickled: Pickled | None = None
    names: frozenset[str] = frozenset()  # the global names that calls can use with this snapshot
    variables: dict[str, Variable] = {}
    has_failed: bool = False  # Workers may be unable to load one of its variables, which other calls may not need.


NO_VARIABLES = VariableSnapshot()


class MainProgram:
    """The variable snapshots of one Executor. Thread-safe."""

    def __init__(self, blobs: BlobCache) -> None:
        self._blobs = blobs
        self._lock = threading.RLock()
        self._current_snapshot = NO_VARIABLES
        self._initializer_variables: dict[str, object] = {}
        self._redefined_names: set[str] = set()  # functions and classes of the initializer that were redefined

    def snapshot_for_initializer(self, names: Set[str]) -> VariableSnapshot:
        """Pickle the globals `names` that the executor's initializer uses, for each process to load first.

        Later snapshots omit these variables, because sending them again would undo the initializer's work. Raises
        pickle.PicklingError.
        """
        with self._lock:
            snapshot = self._take_snapshot(names)
            self._initializer_variables = {name: variable.value for name, variable in snapshot.variables.items()}
            return snapshot

    def check_for_changes(self, *, in_large_variables: bool) -> None:
        """Discard the cached pickle of the main program's globals if stale, so that later calls get a new one.

        It is stale if one of its variables changed, or a task that used it failed. Reassignment is always detected.
        In-place changes are detected by hashing, which is done for large variables only if `in_large_variables` is set.
        """
        with self._lock:
            if self._current_snapshot.has_failed:
                self._current_snapshot = NO_VARIABLES
            current_globals = main_globals()
            for name, value in list(self._initializer_variables.items()):
                if isinstance(value, FunctionType | type) and current_globals.get(name, value) is not value:
                    del self._initializer_variables[name]  # A notebook cell was rerun.
                    self._redefined_names.add(name)
                    self._current_snapshot = NO_VARIABLES
            for name, variable in self._current_snapshot.variables.items():
                value = current_globals.get(name, _UNDEFINED)
                is_compared = variable.is_small or in_large_variables
                if value is not variable.value or (is_compared and _fingerprint(value).digest != variable.digest):
                    self._current_snapshot = NO_VARIABLES
                    break

    def snapshot_with(self, names: Set[str]) -> VariableSnapshot:
        """Return a snapshot of the `__main__` globals that includes `names`. Raises pickle.PicklingError."""
        with self._lock:
            if not names <= self._current_snapshot.names:
                self._current_snapshot = self._take_snapshot(
                    self._current_snapshot.names | self._redefined_names | names
                )
            return self._current_snapshot

    def _take_snapshot(self, names: Set[str]) -> VariableSnapshot:
        """Pickle these globals and all that they use, except the initializer's. Raises pickle.PicklingError.

        One pickler writes all variables, so objects that they share stay shared.
        """
        current_globals = main_globals()
        output = PickleOutput(self._blobs)
        pickler = _VariablePickler(output, self._initializer_variables)
        pickler.names.update(names)
        values: dict[str, object] = {}
        try:
            # Pickling a function adds the names that it uses.
            while missing := sorted(pickler.names - values.keys() - self._initializer_variables.keys()):
                values |= {name: current_globals.get(name, _UNDEFINED) for name in missing}
                pickler.dump({name: values[name] for name in missing if values[name] is not _UNDEFINED})
            pickler.dump(None)
        except Exception as error:  # An object that cannot be pickled may raise anything.
            raise pickle.PicklingError(
                _describe_pickling_error(error, pickler.names - self._initializer_variables.keys())
            ) from error
        variables = {name: _fingerprint(value) for name, value in values.items()}
        return VariableSnapshot(output.finish(FUNCTION_BYTES_MAX), frozenset(pickler.names), variables)


def _describe_pickling_error(error: Exception, names: Set[str]) -> str:
    """Return the message for a pickling error in these globals, listing those that cannot be pickled."""
    current_globals = main_globals()
    defined = sorted(name for name in names if name in current_globals)
    culprits = [repr(name) for name in defined if not _fingerprint(current_globals[name]).digest]
    subject = f"the global variable {', '.join(culprits)}" if culprits else "a global variable"
    return (
        f"{subject} of the main program cannot be sent to other machines: {error}. Create it inside the function or in "
        "an `initializer`, or put it into a module"
    )


class _VariablePickler(CallPickler):
    """Pickles the functions and classes of the main program by value, and the initializer's variables by name."""

    def __init__(self, output: PickleOutput, initializer_variables: Mapping[str, object]) -> None:
        super().__init__(output.file, output.on_buffer)
        self._initializer_variables = initializer_variables
        self._references: dict[int, object] = {**_imported_objects()}
        self._references |= {id(value): name for name, value in initializer_variables.items()}

    def persistent_id(self, value: object) -> object:
        """Pickle hook: return a reference to an object that the remote process already has, or None."""
        return self._references.get(id(value))

    def pickles_value_of(self, name: str) -> bool:
        """Whether a global's value is pickled with a function that uses it: yes, unless it is the initializer's.

        The function may run before the snapshot has finished loading, as `__init_subclass__` does.
        """
        return name not in self._initializer_variables

    def reducer_override(self, value: Any) -> Reduced:
        """Pickle an object of the main program by value, since a worker cannot import it from `__main__`.

        A lock becomes a new, unlocked one. That is enough, because a global lock only protects the variables of its own
        process.
        """
        if type(value) in _LOCKS:
            return getattr(threading, _LOCKS[type(value)]), ()
        if name := name_in_main(value):
            self.names.add(name)  # Results can then refer to the object by its name.
        return self.reduce_by_value(value)


class _DigestPickler(CallPickler):
    """Pickles a variable without the definitions that it refers to, which is quick."""

    def reducer_override(self, value: Any) -> Reduced:
        """Pickle a lock as an empty tuple, so that a variable with a lock still gets a digest."""
        return (tuple, ()) if type(value) in _LOCKS else super().reducer_override(value)


class _Digest:
    """A sink for a pickle and its buffers that keeps only their hash and size."""

    def __init__(self) -> None:
        self.hash = hashlib.sha256()
        self.size = 0

    def write(self, data: bytes | memoryview, /) -> None:
        self.hash.update(data)
        self.size += len(data)

    def on_buffer(self, buffer: pickle.PickleBuffer) -> bool:
        """The pickler's `buffer_callback`: hash an array's data. False keeps that data out of the pickle."""
        self.write(buffer.raw())
        return False


def _fingerprint(value: object) -> Variable:
    """Hash a global variable, so that later in-place changes can be detected. The digest is empty if it cannot be
    pickled.
    """
    if value is _UNDEFINED or isinstance(value, ModuleType):
        return Variable(value, b"no contents", is_small=True)
    digest = _Digest()
    try:
        if (contents := _mutable_parts(value)) is not None:
            _DigestPickler(digest, digest.on_buffer).dump(contents)
    except Exception:  # An object that cannot be pickled may raise anything.
        return Variable(value, b"", is_small=True)
    return Variable(value, digest.hash.digest(), digest.size <= SMALL_BYTES_MAX)


def _mutable_parts(value: Any) -> object:
    """Return what to hash to detect in-place changes to a global, or None if nothing in it can change.

    That is the value itself, except for functions and classes of the main program, of which pickle would write only the
    name. Methods are compared by identity.
    """
    if not name_in_main(value):
        return value
    if isinstance(value, FunctionType):
        parts = value.__closure__, value.__defaults__, value.__kwdefaults__, vars(value)
        return parts if any(parts) else None
    contents = {}
    for name, attribute in vars(value).items():
        if is_reserved(name):
            continue
        if isinstance(attribute, type) and attribute.__qualname__ == f"{value.__qualname__}.{name}":
            contents[name] = _mutable_parts(attribute)
        elif hasattr(type(attribute), "__get__"):
            contents[name] = id(attribute)
        else:
            contents[name] = attribute
    return contents


def _imported_objects() -> dict[int, tuple[str, str, object]]:
    """Find the objects that the main program shares with the user's modules, as after `from settings import CONFIG`.

    Returns the module, the name and a shallow copy of each, by `id`. On a worker, the module's own object is filled
    with the contents of the copy, so that it stays shared there too.
    """
    in_main = {id(value) for value in main_globals().values()}
    modules = loaded_user_modules()
    shared: dict[int, tuple[str, str, object]] = {}
    for module_name, module in modules.items():
        for name, value in list(vars(module).items()):
            if id(value) not in in_main or id(value) in shared:
                continue
            if not is_reserved(name) and _has_simple_state(value, modules):
                # An object that cannot be copied cannot be pickled either. That is reported if a call needs it.
                with suppress(Exception):
                    shared[id(value)] = module_name, name, copy.copy(value)
    return shared


def _has_simple_state(value: object, user_modules: Mapping[str, ModuleType]) -> bool:
    """Whether an object's whole state is in its items or `__dict__`, so that a worker can restore it in place."""
    value_type = type(value)
    if value_type in (dict, list, set, object, SimpleNamespace):
        return True
    for cls in value_type.__mro__[:-1]:  # The last class is `object`.
        if cls.__module__ not in user_modules or "__slots__" in vars(cls):
            return False
    return not hasattr(value_type, "__setstate__")
