"""taskd turns the machines on a LAN into one reliable task service.

The public names (`task`, `TaskHandler`, `Client`, `AsyncClient`, `Executor`, ...) are imported lazily on first use.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from taskd.version import VERSION

if TYPE_CHECKING:
    from taskd.client import AsyncClient, Client
    from taskd.client.futures.executor import Executor
    from taskd.client.handler.declaration import Retry, TaskHandler, around_calls, current, task

__version__ = VERSION
__all__ = [
    "AsyncClient",
    "Client",
    "Executor",
    "Retry",
    "TaskHandler",
    "__version__",
    "around_calls",
    "current",
    "task",
]

_LAZY_EXPORTS = {
    "AsyncClient": "taskd.client",
    "Client": "taskd.client",
    "Executor": "taskd.client.futures.executor",
    "Retry": "taskd.client.handler",
    "around_calls": "taskd.client.handler",
    "TaskHandler": "taskd.client.handler",
    "current": "taskd.client.handler",
    "task": "taskd.client.handler",
}


def __getattr__(name: str) -> Any:
    module_name = _LAZY_EXPORTS.get(name)
    if module_name is None:
        raise AttributeError(f"module 'taskd' has no attribute {name!r}")
    return getattr(import_module(module_name), name)


def __dir__() -> list[str]:
    """Return the public names, including those not yet imported."""
    return sorted(__all__)
