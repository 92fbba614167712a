"""Futures for calls, and the batches in which calls are sent. Each batch is one task."""

import threading
from collections.abc import Callable
from concurrent import futures
from typing import Any

from msgspec import Struct

from taskd.client.errors import TaskFailed
from taskd.client.futures.batch_size import BatchSizer
from taskd.client.futures.blobs import Blob
from taskd.client.futures.main_program import VariableSnapshot
from taskd.client.futures.outcomes import Outcomes
from taskd.client.futures.serialization import BUFFERS_MAX, Pickled

BYTES_MAX = 16 << 20  # Total size of the calls in one batch. The first call may be any size.
BLOBS_MAX = 1 + BUFFERS_MAX  # A batch may have as many blobs as a single call can have.


class PickledCall(Struct, frozen=True, gc=False):
    """A call, pickled at the time of submission."""

    name: str  # the function's name, shown in task lists
    function: Pickled
    arguments: Pickled  # positional and keyword arguments
    variables: VariableSnapshot
    new_bytes: int  # memory used by the call, excluding what it shares with earlier calls


class CallBatch(futures.Future[Outcomes]):
    """A batch of calls to one function. Calls can be added until it is sent."""

    def __init__(self, sizer: BatchSizer, on_cancel: Callable[[CallBatch], None]) -> None:
        """`on_cancel` stops the task of a cancelled batch."""
        super().__init__()
        self.sizer = sizer
        self.task_id = ""
        self.submissions = 0
        self.new_bytes = 0
        # Hold the blobs until the task finishes, so that their files are not released.
        self.task_blobs: list[Blob] = []
        self._on_cancel = on_cancel
        self._lock = threading.Lock()  # guards the attributes below
        # Keep the calls until the task finishes, because it may have to be resubmitted.
        self._calls: list[PickledCall] = []
        self._futures: list[Future[Any]] = []  # one per call, except in a `map`
        self._cancelled: set[Future[Any]] = set()  # futures that were cancelled after the batch was sent
        self._blobs: set[Blob] = set()
        self._is_closed = False

    def add(self, call: PickledCall, size_max: int, future: Future[Any] | None = None) -> bool:
        """Add a call. Return False if the batch is closed or full, or the call is incompatible with the others."""
        with self._lock:
            if self._is_closed or (self._calls and not self._can_add(call, size_max)):
                return False
            self._calls.append(call)
            self._blobs.update(call.arguments.blobs())
            self.new_bytes += call.new_bytes
            if future is not None:
                future.batch = self
                self._futures.append(future)
                self.sizer.unfinished_calls += 1
        return True

    def _can_add(self, call: PickledCall, size_max: int) -> bool:
        """Whether a call has the same function and global variables as the others, and fits the batch's limits."""
        first = self._calls[0]
        if call.function != first.function or call.variables is not first.variables:
            return False
        if len(self._calls) >= size_max or self.new_bytes + call.new_bytes > BYTES_MAX:
            return False
        blobs = call.arguments.blobs()
        return not blobs or len(self._blobs.union(blobs)) <= BLOBS_MAX

    def close(self) -> list[PickledCall]:
        """Return the calls to send. No calls can be added from now on."""
        with self._lock:
            self._is_closed = True
            return self._calls

    def remove(self, future: Future[Any]) -> None:
        """Remove a cancelled call. If the batch was already sent, its task is stopped when all calls are cancelled."""
        with self._lock:
            is_removed = not self._is_closed and future in self._futures
            if is_removed:
                position = self._futures.index(future)
                del self._futures[position], self._calls[position]
                self.sizer.unfinished_calls -= 1
            elif self._is_closed and future in self._futures:
                self._cancelled.add(future)
            is_fully_cancelled = bool(self._futures) and len(self._cancelled) == len(self._futures)
        if is_removed:
            future.set_running_or_notify_cancel()
        if is_fully_cancelled:
            self.cancel()

    def cancel(self) -> bool:
        """Cancel the batch's task. Return False if it has already finished."""
        is_cancelled = super().cancel()
        if is_cancelled:
            self._on_cancel(self)
        return is_cancelled

    def finish(self, outcome: Outcomes | BaseException | None) -> None:
        """Resolve this batch and the futures of its calls, and release their pickles.

        `outcome` is the calls' outcomes, one error for all of them, or None if the task was cancelled.
        """
        with self._lock:
            self._is_closed = True
            if self._calls and isinstance(outcome, TaskFailed):
                self._calls[0].variables.has_failed = True
            pending_futures = self._futures
            self._futures = []
            self._cancelled = set()
            self._calls = []
            self._blobs = set()
            self.task_blobs = []
            self.sizer.unfinished_calls -= len(pending_futures)
        if outcome is None:
            futures.Future.cancel(self)  # Our override of `cancel` would try to stop the task again.
        elif isinstance(outcome, Outcomes):
            self.sizer.on_finished(len(outcome), outcome.duration_s, outcome.output_bytes)
        if self.set_running_or_notify_cancel():
            if isinstance(outcome, Outcomes):
                self.set_result(outcome)
            else:
                self.set_exception(outcome)
        for future in pending_futures:
            self._finish_call(future)

    def _finish_call(self, future: Future[Any]) -> None:
        """Resolve a call's future with the next outcome of the batch. A cancelled call still consumes its outcome."""
        if self.cancelled():
            futures.Future.cancel(future)
        try:
            value = self.result().pop()
        except BaseException as error:  # The user's function may have raised anything.
            if future.set_running_or_notify_cancel():
                future.set_exception(error.with_traceback(None))
        else:
            if future.set_running_or_notify_cancel():
                future.set_result(value)


class Future[Value](futures.Future[Value]):
    """The future of one call, as returned by `Executor.submit`.

    `result`, `exception` and `add_done_callback` work as in `concurrent.futures.Future`, with timeouts in seconds.
    `result` raises the function's exception, or one of these: BrokenProcessPool if the process crashed or the
    initializer failed, TimeoutError if the call exceeded the `timeout` option, or a TaskdError if the cluster could not
    run the task.
    """

    batch: CallBatch | None = None

    @property
    def task_id(self) -> str:
        """The ID of the call's task, for `taskd show` and `taskd logs`. Empty until the call is sent."""
        return self.batch.task_id if self.batch else ""

    def cancel(self) -> bool:
        """Cancel the call, even if it is running. A task with several calls is stopped when all of them are cancelled.

        Returns:
            False if the call has already finished with a result or an exception.
        """
        is_cancelled = super().cancel()
        if is_cancelled and self.batch is not None:
            self.batch.remove(self)
        return is_cancelled
