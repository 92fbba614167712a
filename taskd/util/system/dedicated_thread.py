"""Runs a call that may never return, such as a DNS lookup or a file access on a network disk."""

import threading
from collections.abc import Callable
from concurrent.futures import Future


def run_in_new_thread[Result](call: Callable[[], Result]) -> Future[Result]:
    """Start `call` in a new daemon thread. In a thread pool, a hung call would delay other work and process exit.

    The future cannot be cancelled, so several callers can wait for it. It fails with OSError if the thread cannot
    start.
    """
    future = Future[Result]()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(call())
        except Exception as error:  # Propagated through the future.
            future.set_exception(error)

    try:
        threading.Thread(target=run, daemon=True).start()
    except RuntimeError as error:
        future.set_exception(OSError(str(error)))
    return future
