"""What handler processes do for Django. Django is never imported unless the application uses it."""

from __future__ import annotations

import os
import sys
from importlib import import_module


def set_up() -> None:
    """Set Django up if DJANGO_SETTINGS_MODULE is set, so that modules with handlers can import models."""
    if os.environ.get("DJANGO_SETTINGS_MODULE"):
        import_module("django").setup()


def is_in_use() -> bool:
    """Whether Django has been set up, by `set_up` or by the application."""
    return "django.db" in sys.modules and "django.apps" in sys.modules and sys.modules["django.apps"].apps.ready


def close_old_connections() -> None:
    """Close database connections that are broken or too old, as Django does before and after each request."""
    sys.modules["django.db"].close_old_connections()


async def aclose_old_connections() -> None:
    """The same for the thread in which Django runs the queries of async code."""
    await import_module("asgiref.sync").sync_to_async(close_old_connections)()
