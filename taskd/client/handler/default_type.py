"""Derives the default type of an unnamed handler. Submitters and workers must derive the same one."""

import inspect
import os
import sys
from collections.abc import Callable, Mapping
from typing import Any

_SCRIPT_NAMES = ("__main__", "__mp_main__")  # multiprocessing runs the script again under the second name.


def default_type(function: Callable[..., Any]) -> str:
    """Return `module.function`, as in Celery. A script counts as the module that a worker would import."""
    module = function.__module__ or "__main__"
    if module in _SCRIPT_NAMES:
        # The function's own globals come first, because under a profiler the main module is the profiler.
        variables = getattr(inspect.unwrap(function), "__globals__", None) or vars(sys.modules[module])
        module = _import_name(variables)
    return f"{module}.{function.__name__}"


def _import_name(script_variables: Mapping[str, Any]) -> str:
    """Return the dotted name under which a script can be imported, given its globals, or else "__main__"."""
    spec = script_variables.get("__spec__")
    if spec is not None and spec.name not in _SCRIPT_NAMES:  # python -m shop.tasks
        return str(spec.name)
    path = os.path.realpath(script_variables.get("__file__") or "")
    name = inspect.getmodulename(path)
    if name is None or not os.path.isfile(path):  # A worker cannot import a notebook or `python -c` code.
        return "__main__"
    directory = os.path.dirname(path)
    while _is_package(directory):
        directory, package = os.path.split(directory)
        name = f"{package}.{name}"
    return name.removesuffix(".__init__")


def _is_package(directory: str) -> bool:
    return os.path.basename(directory).isidentifier() and os.path.isfile(os.path.join(directory, "__init__.py"))
