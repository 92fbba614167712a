"""Django support for handler processes. Django is never imported unless the application uses it."""

import os
import sys
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from importlib import import_module
from typing import Any


def set_up() -> None:
    """Set Django up if DJANGO_SETTINGS_MODULE is set, so that modules with handlers can import models."""
    if os.environ.get("DJANGO_SETTINGS_MODULE"):
        import_module("django").setup()


def is_in_use() -> bool:
    """Whether Django has been set up, by `set_up` or by the application."""
    return "django.db" in sys.modules and "django.apps" in sys.modules and sys.modules["django.apps"].apps.ready


def close_old_connections() -> None:
    """Close database connections that are broken or too old, as Django does before and after each request."""
    sys.modules["django.db"].reset_queries()
    sys.modules["django.db"].close_old_connections()


@asynccontextmanager
async def isolated_connections() -> AsyncIterator[None]:
    """Give an async call its own thread for queries, and so its own connections, as Django does for an ASGI request."""
    asgiref = import_module("asgiref.sync")
    async with asgiref.ThreadSensitiveContext():
        try:
            yield
        finally:
            await asgiref.sync_to_async(sys.modules["django.db"].connections.close_all)()


def run_in_test(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Run a coroutine whose queries use this thread's connections, and so see the transaction of a TestCase."""

    async def wait() -> Any:
        return await coroutine

    return import_module("asgiref.sync").async_to_sync(wait)()
