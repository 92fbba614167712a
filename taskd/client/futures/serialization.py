"""Pickles functions and arguments for the processes on workers.

Functions and classes of the main program are pickled by name, as in the standard pool. main_program.py sends the
objects that these names refer to. Lambdas, nested functions and local classes are pickled by value, with cloudpickle.
"""

import builtins
import dis
import functools
import mmap
import operator
import pickle
import re
import sys
import types
import typing
import weakref
from annotationlib import Format, ForwardRef, call_evaluate_function, get_annotations
from collections import ChainMap
from collections.abc import Callable, Iterator
from io import BytesIO
from types import CodeType, FunctionType
from typing import Any, ClassVar

import cloudpickle
from msgspec import Struct

from taskd.client.futures import rebuild
from taskd.client.futures.blobs import Blob, BlobCache
from taskd.files.archive import Sink

PROTOCOL = 5  # Python 3.9 can read protocol 5, which keeps array data out of band.
FUNCTION_BYTES_MAX = 8 << 10  # The largest pickle that is repeated in each task. A larger pickle is sent as a file.
# A pickle or array used by only one task is sent as a file if it is larger than this.
ARGUMENTS_BYTES_MAX = 256 << 10
BUFFERS_MAX = 8  # Maximum arrays per pickle that are sent as files, because a task has a limited number of files.

# Library objects that must not be copied, by module and name: the per-process generators behind functions such as
# `random.gauss`, and sentinels that are compared by identity.
SINGLETONS = (
    ("random", "_inst"),
    ("numpy.random.mtrand", "_rand"),
    ("torch", "default_generator"),
    ("dataclasses", "MISSING"),
)

NOTEBOOK_PACKAGES = ("IPython", "ipykernel")

CachedFunction = type(functools.cache(abs))
Reduced = Any  # What `__reduce__` returns, or NotImplemented for default pickling.
WirePickle = tuple[bytes | str, tuple[str, ...]]  # (data or file name, file names of the buffers)

# Types that were added in Python 3.15. On 3.14 they are empty tuples, of which nothing is an instance.
_LAZY_IMPORT: Any = getattr(types, "LazyImportType", ())
_SENTINEL: Any = getattr(builtins, "sentinel", ())
_PICKLED_ONLY_BY_NAME = (CachedFunction, typing.NewType, typing.TypeAliasType, _SENTINEL)

_GLOBAL_OPERATIONS = {"LOAD_GLOBAL", "STORE_GLOBAL", "DELETE_GLOBAL", "LOAD_NAME", "LOAD_FROM_DICT_OR_GLOBALS"}
# As in `globals()["rate"]` and `frame.query("a > @limit")`.
_DYNAMIC_LOOKUP_NAMES = {"globals", "eval", "exec", "query"}
_IDENTIFIER = re.compile(r"[^\W\d]\w*")

cloudpickle.register_pickle_by_value(rebuild)


class Pickled(Struct, frozen=True, gc=False):
    """A pickled value with its out-of-band buffers."""

    data: bytes | Blob
    buffers: tuple[Blob, ...] = ()

    def blobs(self) -> tuple[Blob, ...]:
        """Return the files that a process needs to load this pickle."""
        return self.buffers if isinstance(self.data, bytes) else (self.data, *self.buffers)

    def to_wire(self) -> WirePickle:
        """Return the format that worker/runner/python_program.py reads."""
        data = self.data if isinstance(self.data, bytes) else self.data.name
        return data, tuple([buffer.name for buffer in self.buffers])


class PickleOutput:
    """Collects what a pickler writes. Large parts become blobs."""

    def __init__(self, blobs: BlobCache) -> None:
        self.file = BytesIO()
        self.new_bytes = 0  # additional memory in use because of this pickle
        self._blobs = blobs
        self._buffers: list[Blob] = []

    def on_buffer(self, buffer: pickle.PickleBuffer) -> bool:
        """Move a large buffer, such as a NumPy array's data, out of the pickle into a separate blob.

        This is the pickler's `buffer_callback`, so it returns True if the data stays inside the pickle.
        """
        data = buffer.raw()
        if len(data) <= ARGUMENTS_BYTES_MAX or len(self._buffers) == BUFFERS_MAX:
            return True
        self._buffers.append(self._make_blob(data))
        return False

    def finish(self, inline_bytes_max: int) -> Pickled:
        """Return the finished pickle, as a blob if it is larger than `inline_bytes_max`."""
        data = self.file.getvalue()
        if len(data) > inline_bytes_max:
            return Pickled(self._make_blob(data), tuple(self._buffers))
        self.new_bytes += len(data)
        return Pickled(data, tuple(self._buffers))

    def _make_blob(self, data: bytes | memoryview) -> Blob:
        blob, is_new = self._blobs.get(data)
        if is_new:
            self.new_bytes += len(data)
        return blob


def main_globals() -> dict[str, Any]:
    return vars(sys.modules["__main__"])


def name_in_main(value: object) -> str:
    """Return the name of the `__main__` global through which pickle finds a function or class, or ""."""
    if not isinstance(value, (FunctionType, type, _PICKLED_ONLY_BY_NAME)) or value.__module__ != "__main__":
        return ""
    return _qualified_name(value).partition(".")[0] if _is_found_by_name(value) else ""


def _qualified_name(value: object) -> str:
    return getattr(value, "__qualname__", None) or getattr(value, "__name__", "")


def _is_found_by_name(value: Any) -> bool:
    """Whether looking up the value's module and qualified name, as pickle does, resolves to this same object."""
    found: object = sys.modules.get(value.__module__)
    for part in _qualified_name(value).split("."):
        found = getattr(found, part, None)
    return found is value


def _reduce_code(code: CodeType) -> Reduced:
    """Pickle code with the name of its file, which tracebacks show."""
    make, arguments = cloudpickle.Pickler.dispatch_table[CodeType](code)
    return make, tuple(code.co_filename if argument == "<dynamic-code>" else argument for argument in arguments)


def _reduce_weak_dictionary(dictionary: Any) -> Reduced:
    """Pickle a weak dictionary, such as the cache of `functools.singledispatch`."""
    return type(dictionary), (dict(dictionary),)


class CallPickler(cloudpickle.Pickler):  # type: ignore[misc]  # cloudpickle has no types
    """Pickles a function or arguments. Afterwards, `names` has the variables of the main program that they need.

    `dump` propagates any exception from an unpicklable object.
    """

    dispatch_table: ClassVar = ChainMap(
        {
            **cloudpickle.Pickler.dispatch_table.maps[0],
            CodeType: _reduce_code,
            weakref.WeakKeyDictionary: _reduce_weak_dictionary,
            weakref.WeakValueDictionary: _reduce_weak_dictionary,
        },
        *cloudpickle.Pickler.dispatch_table.maps[1:],
    )

    def __init__(self, file: Sink, on_buffer: Callable[[pickle.PickleBuffer], bool]) -> None:
        super().__init__(file, PROTOCOL, on_buffer)
        self.names: set[str] = set()

    def reducer_override(self, value: Any) -> Reduced:
        """Pickle a function or class of the main program by name. Pass anything else to `reduce_by_value`.

        The name is added to `names`, so that its definition can be sent separately. Pickle calls this for each object
        that is not of a basic type.
        """
        if name := name_in_main(value):
            self.names.add(name)
            return NotImplemented
        return self.reduce_by_value(value)

    def pickles_value_of(self, name: str) -> bool:
        """Whether this global is pickled along with a function that uses it. Never here: the snapshot has its value."""
        return False

    def reduce_by_value(self, value: Any) -> Reduced:
        """Reduce an object by value, adding special cases to cloudpickle. Importable objects still go by name."""
        if isinstance(value, FunctionType) and value.__globals__ is main_globals():
            return self._reduce_main_function(value)
        if isinstance(value, _PICKLED_ONLY_BY_NAME):
            return _reduce_named_object(value)
        if isinstance(value, _LAZY_IMPORT):
            return operator.getitem, ([value.resolve()], 0)
        if isinstance(value, ForwardRef):
            return ForwardRef, (value.__forward_arg__,)  # without its namespace, which has all globals
        for module, name in SINGLETONS:
            if module in sys.modules and value is vars(sys.modules[module]).get(name):
                return getattr, (sys.modules[module], name)
        if _is_notebook_warning(value):
            # An empty class of the same name is enough, because nothing on a worker issues this warning.
            return type, (value.__name__, (Warning,), {"__module__": value.__module__})
        if _is_shared_array(value):
            return _read_only_view(value).__reduce_ex__(PROTOCOL)
        reduced = super().reducer_override(value)
        return _reduce_class(value, reduced) if issubclass(type(value), type) else reduced

    def _reduce_main_function(self, function: FunctionType) -> Reduced:
        """Pickle a function of the main program by value, so that its globals are the worker's `__main__`.

        All such functions then share their global variables, as they do here. The names that the function uses are
        added to `names`.
        """
        self.names.update(_global_names(function.__code__))
        self.globals_ref[id(function.__globals__)] = _MainGlobals()
        reduced = self._dynamic_function_reduce(function)
        _, attributes = reduced[2]
        values = attributes["__globals__"]
        attributes["__globals__"] = {name: value for name, value in values.items() if self.pickles_value_of(name)}
        return reduced

    def _dynamic_function_reduce(self, function: FunctionType) -> Reduced:
        """Reduce a copy with evaluated annotations, because cloudpickle fails on hints that have undefined names."""
        copy = FunctionType(
            function.__code__,
            function.__globals__,
            argdefs=function.__defaults__,
            closure=function.__closure__,
            kwdefaults=function.__kwdefaults__,
        )
        for name in ("__module__", "__name__", "__qualname__", "__doc__", "__dict__"):
            setattr(copy, name, getattr(function, name))
        copy.__annotations__ = get_annotations(function, format=Format.FORWARDREF)
        return super()._dynamic_function_reduce(copy)


class _MainGlobals:
    """Unpickles as the globals of `__main__` in the loading process."""

    def __reduce__(self) -> Reduced:
        return vars, (sys.modules["__main__"],)


@functools.lru_cache(maxsize=4096)
def _global_names(code: CodeType) -> frozenset[str]:
    """Return the globals that a function reads or writes, including its nested functions and classes."""
    return frozenset(_find_global_names(code))


def _find_global_names(code: CodeType) -> Iterator[str]:
    """Yield the global names in the bytecode. If it uses `eval` or the like, also every word in its constants."""
    for instruction in dis.get_instructions(code):
        if instruction.opname in _GLOBAL_OPERATIONS:
            yield instruction.argval
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _find_global_names(constant)
        elif _DYNAMIC_LOOKUP_NAMES.intersection(code.co_names):
            yield from _IDENTIFIER.findall(str(constant))


def _reduce_named_object(value: Any) -> Reduced:
    """Pickle a cached function, NewType, type alias or sentinel by value, unless a worker can import it."""
    if value.__module__ != "__main__" and _is_found_by_name(value):
        return NotImplemented
    if isinstance(value, typing.NewType):
        return typing.NewType, (value.__name__, value.__supertype__), vars(value)
    if isinstance(value, typing.TypeAliasType):
        make_alias = functools.partial(typing.TypeAliasType, type_params=value.__type_params__)
        return make_alias, (value.__name__, call_evaluate_function(value.evaluate_value, Format.FORWARDREF))
    if isinstance(value, _SENTINEL):
        return rebuild.make_sentinel, (_SENTINEL, value.__name__, value.__module__)
    return rebuild.make_cached, (value.__wrapped__, value.cache_parameters())


def _reduce_class(cls: Any, reduced: Reduced) -> Reduced:
    """Patch how cloudpickle reduces a class, to preserve hints, `__slots__`, enum aliases and member attributes."""
    if reduced is NotImplemented:
        return reduced
    make, arguments, *rest = reduced
    if make is cloudpickle.cloudpickle._make_skeleton_class:
        if annotations := get_annotations(cls, format=Format.FORWARDREF):
            attributes, _ = rest[0]
            attributes["__annotations__"] = annotations
        is_named_tuple = typing.NamedTuple in vars(cls).get("__orig_bases__", ())  # It rejects explicit `__slots__`.
        if "__slots__" in vars(cls) and not is_named_tuple:
            arguments[3]["__slots__"] = cls.__slots__  # This argument is the namespace of the class.
        return rebuild.make_class, arguments, *rest
    if make is cloudpickle.cloudpickle._make_skeleton_enum:
        attributes, _ = class_state = rest[0]
        attributes_by_member = {}
        for name, member in cls.__members__.items():
            arguments[3][name] = member.value  # This argument has the members of the enum.
            attributes.pop(name, None)
            attributes_by_member[name] = {key: item for key, item in vars(member).items() if not is_reserved(key)}
        return make, arguments, (class_state, attributes_by_member), None, None, rebuild.fill_enum
    return reduced


def is_reserved(attribute: str) -> bool:
    """Whether Python keeps its own data under this name, such as `__slotnames__` or the `_value_` of an enum."""
    return (attribute.startswith("_") and attribute.endswith("_")) or attribute == "_abc_impl"


def _is_notebook_warning(value: Any) -> bool:
    """Whether this is a warning category of the notebook kernel.

    scikit-learn sends all warning filters with each call, and the kernel's filters reference packages that a worker may
    not have.
    """
    is_category = issubclass(type(value), type) and issubclass(value, Warning)
    return is_category and value.__module__.partition(".")[0] in NOTEBOOK_PACKAGES


def _is_shared_array(value: Any) -> bool:
    """Whether this is a NumPy array in a mapped file or in shared memory, where other processes see what is written."""
    numpy = sys.modules.get("numpy")
    if numpy is None or type(value) not in (numpy.ndarray, numpy.memmap):
        return False
    while isinstance(value, numpy.ndarray | memoryview):
        value = value.obj if isinstance(value, memoryview) else value.base
    is_raw_array = type(getattr(value, "_wrapper", None)).__module__ == "multiprocessing.heap"
    return isinstance(value, mmap.mmap) or is_raw_array


def _read_only_view(array: Any) -> Any:
    """Return a read-only view of a shared array. A call gets a copy, so its writes would be silently lost."""
    numpy = sys.modules["numpy"]
    view = numpy.asarray(array, order=None if array.flags.f_contiguous else "C").view()
    view.flags.writeable = False
    return view
