"""Rebuilds classes and cached functions in the process of a call, where cloudpickle alone would change them.

These functions are pickled by value, because that process does not have taskd.
"""

import abc
import functools
import types
from collections.abc import Callable
from typing import Any

from cloudpickle import cloudpickle


def make_cached(function: Callable[..., Any], parameters: dict[str, Any]) -> Any:
    """Wrap the function in a new, empty `functools.lru_cache`."""
    return functools.lru_cache(**parameters)(function)


def make_sentinel(sentinel_class: Any, name: str, module: str) -> Any:
    """Create a sentinel that pickle finds under its name in `module`."""
    sentinel = sentinel_class(name)
    sentinel.__module__ = module
    return sentinel


def make_class(
    metaclass: Any, name: str, bases: tuple[Any, ...], namespace: dict[str, Any], tracking_id: str, _: object
) -> Any:
    """Create an empty class for unpickling, without running the user's own metaclass or `__init_subclass__`.

    Those already ran on the client, and their effects arrive with the attributes. Running them again would, for
    example, register the class twice. This replaces cloudpickle's `_make_skeleton_class`.
    """
    by_value_classes = cloudpickle._DYNAMIC_CLASS_TRACKER_BY_CLASS  # the user's classes, which were pickled by value
    resolved = types.resolve_bases(bases)
    if resolved is not bases:
        namespace["__orig_bases__"] = bases
    library_metaclass = next(cls for cls in metaclass.__mro__ if issubclass(cls, type) and cls not in by_value_classes)
    if library_metaclass not in (type, abc.ABCMeta):
        namespace.pop("__slots__", None)  # Other metaclasses make their own `__slots__`.
    parents = {parent for base in resolved for parent in base.__mro__ if parent in by_value_classes}
    hooks = {parent: vars(parent)["__init_subclass__"] for parent in parents if "__init_subclass__" in vars(parent)}
    for parent in hooks:
        delattr(parent, "__init_subclass__")
    try:
        if library_metaclass is metaclass:
            return cloudpickle._make_skeleton_class(metaclass, name, bases, namespace, tracking_id, None)
        new_class = library_metaclass.__new__(metaclass, name, resolved, namespace)
        return cloudpickle._lookup_class_or_track(tracking_id, new_class)
    finally:
        for parent, hook in hooks.items():
            parent.__init_subclass__ = hook


def fill_enum(enum: Any, state: tuple[Any, dict[str, dict[str, Any]]]) -> None:
    """Finish unpickling an enum class: restore its methods, and the attributes `__init__` set on each member."""
    class_state, attributes_by_member = state
    cloudpickle._class_setstate(enum, class_state)
    for name, attributes in attributes_by_member.items():
        vars(enum[name]).update(attributes)
