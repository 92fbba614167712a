"""Handler process startup: loads the application's modules and describes their handlers."""

import contextlib
import gc
import os
import sys
from collections.abc import Callable

from taskd.client.handler.declaration import Handler, LoadFailure, load
from taskd.core.tasks.spec import escape_surrogates
from taskd.protocol.messages import HandlerBackoff, HandlerInfo
from taskd.worker.runner.handlers.messages import Setup
from taskd.worker.runner.handlers.task_log import lower_root_level


def load_application(setup: Setup, on_step: Callable[[str], object]) -> tuple[dict[str, Handler], list[LoadFailure]]:
    """Prepare this process for the application and import its modules. Return the handlers and load problems.

    `on_step` is called with the name of each loading step, so that the pool knows which one crashed or hung.
    """
    # A deploy may repoint a symlink to the next release. This process must keep importing from its own release.
    path = [os.path.realpath(directory) for directory in setup.path]
    sys.path[:0] = path
    if path:  # Applications look for files such as .env in their working directory.
        with contextlib.suppress(OSError):
            os.chdir(path[0])
    lower_root_level()
    handlers, problems = load(setup.modules, setup.skipped, on_step)
    # The loaded objects live as long as the process, so the garbage collector can skip them.
    gc.collect()
    gc.freeze()
    return handlers, [LoadFailure(*map(escape_surrogates, problem)) for problem in problems]


def describe_handlers(handlers: dict[str, Handler]) -> tuple[HandlerInfo, ...]:
    """Return the handler descriptions that the worker advertises, sorted by type."""
    return tuple(_describe_handler(handler) for _, handler in sorted(handlers.items()))


def _describe_handler(handler: Handler) -> HandlerInfo:
    """Return the description of a handler that the worker advertises: its params schema and task defaults."""
    backoff = None
    if (declared := handler.backoff) is not None:
        backoff = HandlerBackoff(declared["initial"], declared["factor"], declared["max"], declared["jitter"])
    return HandlerInfo(
        handler.type,
        handler.parameters.schema,
        escape_surrogates(handler.summary),
        escape_surrogates(handler.version),
        handler.retries,
        timeout_s=handler.timeout_s,
        queue=handler.queue,
        backoff=backoff,
        concurrency=handler.concurrency,
    )
