"""Reads the calls of one `map`, sends them in batches, and yields their values in order."""

import math
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent import futures
from typing import Any

from taskd.client.futures.batch_size import BatchSizer
from taskd.client.futures.batches import CallBatch, PickledCall
from taskd.client.futures.manager_thread import ManagerThread
from taskd.client.futures.outcomes import Outcomes

HELD_BYTES_MAX = 256 << 20  # Reading blocks while the pickles of unfinished calls use more memory than this.


class MapCalls:
    """The calls of one `map`.

    Each item is pickled as it is read, so an iterator may reuse its objects. Only the caller's thread reads items.
    """

    def __init__(
        self,
        items: Iterator[tuple[Any, ...]],
        pickle_call: Callable[[tuple[Any, ...]], PickledCall],
        manager: ManagerThread,
        sizer: BatchSizer,
        timeout_s: float | None,
    ) -> None:
        self._items = items
        self._pickle_call = pickle_call
        self._manager = manager
        self._sizer = sizer
        self._deadline = None if timeout_s is None else time.monotonic() + timeout_s
        self._error: BaseException | None = None  # from an item that could not be pickled; no item is read after it
        self._batch_finished = threading.Condition(manager.lock)  # Its lock guards the attributes below.
        self._unsent_calls: deque[PickledCall] = deque()
        self._batches: deque[CallBatch] = deque()  # batches whose values were not yielded yet
        self._running_batch_count = 0
        self._held_bytes = 0
        self._is_reading = False
        self._is_stopped = False

    def read(self, count: float = math.inf) -> None:
        """Take up to `count` more items from the input of `map`, pickle them, and submit them in batches.

        For backpressure, this blocks until a batch finishes if the pickles take too much memory. Raises what the input
        iterator raises, and TimeoutError.
        """
        self._is_reading = True
        try:
            while count > 0 and not self._is_stopped:
                call = self._next_call()
                if call is None:
                    break
                count -= 1
                with self._batch_finished:
                    self._unsent_calls.append(call)
                    self._held_bytes += call.new_bytes
                    self._send()
                    while self._held_bytes > HELD_BYTES_MAX and self._running_batch_count >= self._sizer.tasks_max:
                        if not self._batch_finished.wait(self._time_left_s()):
                            raise TimeoutError
        except BaseException:
            self._stop()
            raise
        with self._batch_finished:
            self._is_reading = False
            self._send()

    def values(self) -> Iterator[Any]:
        """Yield the results of `Executor.map` in input order. Closing early cancels the remaining calls.

        Each consumed batch is replaced by as many new input items. Raises the exception of the first call that failed,
        and TimeoutError.
        """
        try:
            while (batch := self._next_batch()) is not None:
                outcomes = batch.result(self._time_left_s())
                self._batches.popleft()
                count = len(outcomes)
                while outcomes:
                    yield outcomes.pop()
                self.read(count)
            if self._error is not None:
                raise self._error
        finally:
            self._stop()

    def _next_call(self) -> PickledCall | None:
        """Read and pickle the next item. None at the end, or after a pickling error, which `values` raises later."""
        arguments = next(self._items, None)
        if arguments is None:
            self._items = iter(())  # Another `next` on a `zip` would take more items from its longer iterables.
            return None
        try:
            return self._pickle_call(arguments)
        except (Exception, SystemExit) as error:  # An object that cannot be pickled may raise anything.
            self._error = error
            self._items = iter(())
            return None

    def _next_batch(self) -> CallBatch | None:
        """Return the oldest batch whose values have not been yielded yet, or None if no calls are left."""
        with self._batch_finished:
            # A batch gets its result just before its callback sends the next one.
            self._batch_finished.wait_for(lambda: self._batches or not self._unsent_calls)
            return self._batches[0] if self._batches else None

    def _send(self) -> None:
        """Submit the unsent calls in batches, up to the limit on running batches. The caller holds the lock."""
        while self._unsent_calls and self._running_batch_count < self._sizer.tasks_max:
            size = self._sizer.next_size(len(self._unsent_calls))
            if self._is_reading and len(self._unsent_calls) < size:
                return  # More items are coming, so wait for a full batch.
            batch = CallBatch(self._sizer, self._manager.cancel)
            while self._unsent_calls and batch.add(self._unsent_calls[0], size):
                self._unsent_calls.popleft()
            self._manager.send(batch)
            self._running_batch_count += 1
            self._batches.append(batch)
            batch.add_done_callback(self._on_batch_finished)

    def _on_batch_finished(self, batch: futures.Future[Outcomes]) -> None:
        """Send more batches now that one has finished, and wake the reader. A cancelled batch stops the whole `map`."""
        assert isinstance(batch, CallBatch)
        with self._batch_finished:
            self._running_batch_count -= 1
            self._held_bytes -= batch.new_bytes
            if batch.cancelled():
                self._is_stopped = True
                self._unsent_calls.clear()
            self._send()
            self._batch_finished.notify_all()

    def _stop(self) -> None:
        """Abandon the `map`: drop the calls that were not sent yet, and cancel the submitted batches."""
        with self._batch_finished:
            self._is_stopped = True
            self._unsent_calls.clear()
            for batch in self._batches:
                batch.cancel()

    def _time_left_s(self) -> float | None:
        return None if self._deadline is None else self._deadline - time.monotonic()
