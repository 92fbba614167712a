"""The handlers of staged.py, each as an async handler with a `concurrency`."""

import importlib
from collections.abc import Callable
from functools import wraps
from typing import Any

from taskd.client.handler.declaration import _registry

importlib.import_module("staged")


def _as_async(function: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(function)
    async def call(*arguments: Any, **keywords: Any) -> Any:
        return function(*arguments, **keywords)

    return call


for handler in _registry.values():
    if not handler.is_async:
        handler.function = _as_async(handler.function)
    handler.is_async = True
    handler.concurrency = 4
