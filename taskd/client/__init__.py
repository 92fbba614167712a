"""The Python client: Client, AsyncClient, their options, and the errors that they raise.

Each name is imported lazily, so that the CLI starts quickly.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from taskd.client.async_client import AsyncClient, AsyncHandle
    from taskd.client.client import Client, Handle
    from taskd.client.endpoints import Filters
    from taskd.client.errors import (
        ApiError,
        ConnectionLost,
        NoDaemon,
        TaskCancelled,
        TaskError,
        TaskExpired,
        TaskFailed,
        TaskTimedOut,
    )
    from taskd.client.responses import Result
    from taskd.client.schedules import Times
    from taskd.client.submission import ArrayOptions, HttpOptions, Options

_NAMES_BY_MODULE = {
    "responses": ("Result",),
    "async_client": ("AsyncClient", "AsyncHandle"),
    "client": ("Client", "Handle"),
    "endpoints": ("Filters",),
    "errors": (
        "ApiError",
        "ConnectionLost",
        "NoDaemon",
        "TaskCancelled",
        "TaskError",
        "TaskExpired",
        "TaskFailed",
        "TaskTimedOut",
    ),
    "schedules": ("Times",),
    "submission": ("ArrayOptions", "HttpOptions", "Options"),
}

__all__ = [
    "ApiError",
    "ArrayOptions",
    "AsyncClient",
    "AsyncHandle",
    "Client",
    "ConnectionLost",
    "Filters",
    "Handle",
    "HttpOptions",
    "NoDaemon",
    "Options",
    "Result",
    "TaskCancelled",
    "TaskError",
    "TaskExpired",
    "TaskFailed",
    "TaskTimedOut",
    "Times",
]


def __getattr__(name: str) -> object:
    """Import a public name from its submodule on first use, so that importing the package stays fast."""
    module_name = next((module_name for module_name, names in _NAMES_BY_MODULE.items() if name in names), None)
    if module_name is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value: object = getattr(import_module(f"{__name__}.{module_name}"), name)
    globals()[name] = value
    return value
