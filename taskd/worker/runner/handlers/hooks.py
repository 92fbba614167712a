"""Wrappers around each handler call: `@around_calls` hooks and Django connection management."""

from collections.abc import Coroutine, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from taskd.client.handler import django_support
from taskd.client.handler.declaration import current, hooks


def has_hooks() -> bool:
    """Whether anything must run around each call: an application hook or Django cleanup."""
    return bool(hooks) or django_support.is_in_use()


@contextmanager
def entered_hooks() -> Iterator[None]:
    """Run a handler call inside all the application's `@around_calls` context managers.

    An exception from the block propagates even if a hook suppresses it.
    """
    failure: BaseException | None = None
    with ExitStack() as stack:
        for hook in hooks.values():
            stack.enter_context(hook(current()))
        try:
            yield
        except BaseException as error:
            failure = error
            raise
    if failure is not None:
        raise failure


@contextmanager
def fresh_connections() -> Iterator[None]:
    """Close Django's stale connections before and after a call that runs in this thread."""
    if not django_support.is_in_use():
        yield
        return
    django_support.close_old_connections()
    try:
        yield
    finally:
        django_support.close_old_connections()


async def await_handler(coroutine: Coroutine[Any, Any, Any]) -> Any:
    """Await an async handler, with dedicated database connections if the application uses Django.

    This function's frame also marks where the handler's traceback starts.
    """
    if not django_support.is_in_use():
        return await coroutine
    async with django_support.isolated_connections():
        return await coroutine
