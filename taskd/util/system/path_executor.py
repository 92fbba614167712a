"""Accesses user-specified paths off the event loop, because they may be on a hung network disk.

See docs/decisions/0048-content-addressed-tar-archives.md.
"""

import asyncio
import threading
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from taskd.errors import DiskUnresponsive
from taskd.util.formats.problem import Problem
from taskd.util.system.dedicated_thread import run_in_new_thread

HANG_TIMEOUT_S = 15.0  # Long enough to read a few small files, even on a busy machine or if a disk has to spin up.
IDLE_TIMEOUT_S = 1.0  # The thread lingers this long for another call, because starting a thread per call would be slow.


class PathExecutor:
    """Runs the calls that access one path sequentially, so that a hung disk blocks only one thread.

    Args:
        description: Describes the path in messages, after the words "the disk of".
        consequence: Describes what stops working while the disk hangs.
    """

    def __init__(self, description: str, consequence: str) -> None:
        """Prepare to run blocking calls on a disk that may hang.

        For the error message, `description` names what is on that disk, and `consequence` what a hang prevents.
        """
        self.on_recovered: Callable[[], object] = lambda: None  # called when a timed-out call finally returns
        self._description = description
        self._hang_message = f"{consequence}, because the disk of {description} is not responding"
        self._queued_calls: OrderedDict[Future[Any], Callable[[], Any]] = OrderedDict()
        self._has_thread = False
        self._changed = threading.Condition()  # protects the two attributes above
        self._running_call: Future[Any] | None = None
        self._hanging_call: asyncio.Future[Any] | None = None  # the call that was running when a caller timed out

    async def run[Result](self, call: Callable[[], Result]) -> Result:
        """Run `call` in the executor's thread, so that a hung disk cannot block the event loop.

        Raises DiskUnresponsive after HANG_TIMEOUT_S, OSError, or whatever `call` raises.
        """
        future = Future[Result]()
        try:
            self._submit(future, call)
            async with asyncio.timeout(HANG_TIMEOUT_S):
                return await asyncio.wrap_future(future)
        except TimeoutError:
            if future.done() and not future.cancelled():  # This process may have been suspended.
                return future.result()
            running = self._running_call  # Read once, because the thread changes it.
            if self._hanging_call is None and running is not None and not running.done():
                self._hanging_call = asyncio.wrap_future(running)
                self._hanging_call.add_done_callback(self._on_hanging_call_done)
            raise DiskUnresponsive(self._hang_message) from None
        finally:
            with self._changed:
                self._queued_calls.pop(future, None)

    def problems(self) -> list[Problem]:
        """Report a disk problem from the time a call times out until that call returns."""
        if self._hanging_call is None:
            return []
        return [
            Problem(
                "disk",
                self._hang_message,
                "check that disk or its server: sudo dmesg | tail",
                subject=self._description,
            )
        ]

    def _on_hanging_call_done(self, call: asyncio.Future[Any]) -> None:
        call.exception()  # The caller is gone. Retrieve the exception so that asyncio does not log it.
        self._hanging_call = None
        self.on_recovered()

    def _submit[Result](self, future: Future[Result], call: Callable[[], Result]) -> None:
        """Queue a call, and start the thread if it is not running. Raises OSError if no thread can be started."""
        with self._changed:
            if not self._has_thread:
                thread = run_in_new_thread(self._serve)
                if thread.done():
                    thread.result()  # Raises if the thread failed to start.
                self._has_thread = True
            self._queued_calls[future] = call
            self._changed.notify()

    def _serve(self) -> None:
        """Run queued calls in order, and exit after being idle for IDLE_TIMEOUT_S. Runs in the worker thread."""
        while True:
            with self._changed:
                if not self._changed.wait_for(lambda: self._queued_calls, IDLE_TIMEOUT_S):
                    self._has_thread = False
                    return
                future, call = self._queued_calls.popitem(last=False)
            if future.set_running_or_notify_cancel():
                self._running_call = future
                try:
                    future.set_result(call())
                except Exception as error:  # Propagated through the future.
                    future.set_exception(error)
                self._running_call = None
