"""Runs a call that may never return, such as the look-up of a name, or of a file on a network disk."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

Result = TypeVar("Result")


def in_own_thread(call: Callable[[], Result]) -> Future[Result]:
    """Start the call in a new thread. In a pool it would delay other work, and the exit of the process.

    The future cannot be cancelled, so several callers can wait for it. It has an OSError if no thread can be started.
    """
    future = Future[Result]()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(call())
        except Exception as error:  # The caller gets it from the future.
            future.set_exception(error)

    try:
        threading.Thread(target=run, daemon=True).start()
    except RuntimeError as error:
        future.set_exception(OSError(str(error)))
    return future
