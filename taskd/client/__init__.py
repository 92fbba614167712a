"""The Python client: Client, AsyncClient, and the errors they raise. Each is loaded when it is first used, so that the
command line starts quickly."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from taskd.client.async_client import AsyncClient, AsyncHandle
    from taskd.client.client import Client, Handle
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
    from taskd.client.models import Result
    from taskd.client.submission import Options

_HOMES = {
    "models": ("Result",),
    "async_client": ("AsyncClient", "AsyncHandle"),
    "client": ("Client", "Handle"),
    "errors": (
        "ApiError", "ConnectionLost", "NoDaemon", "TaskCancelled", "TaskError", "TaskExpired", "TaskFailed",
        "TaskTimedOut",
    ),
    "submission": ("Options",),
}  # fmt: skip

__all__ = [
    "ApiError", "AsyncClient", "AsyncHandle", "Client", "ConnectionLost", "Handle", "NoDaemon", "Options", "Result",
    "TaskCancelled", "TaskError", "TaskExpired", "TaskFailed", "TaskTimedOut",
]  # fmt: skip


def __getattr__(name: str) -> object:
    home = next((home for home, names in _HOMES.items() if name in names), None)
    if home is None:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    value: object = getattr(import_module(f"{__name__}.{home}"), name)
    globals()[name] = value
    return value
