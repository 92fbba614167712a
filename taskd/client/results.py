"""Orders task results for `map` and `wait`, and defines the base class of handles. No I/O."""

from collections import deque
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from taskd.client.arrays import is_array
from taskd.client.endpoints import Chunk
from taskd.client.responses import Result

# Maximum in-flight tasks per `map`: enough to keep a cluster busy, few enough to save memory.
WINDOW_TASKS_MAX = 8000
BUFFERED_RESULTS_MAX = 20_000  # Results waiting for an earlier result. Above this, no more tasks are submitted.


class TaskReference[Client]:
    """The base class of Handle and AsyncHandle."""

    __slots__ = ("_client", "id", "known_result")

    def __init__(self, client: Client, task_id: str) -> None:
        self._client = client
        self.id = task_id
        self.known_result: Result | None = None  # set by the first wait that sees the task finish

    @property
    def ended(self) -> str:
        """A value for the `after` option: the dependent task starts once this task has finished, even if it failed."""
        return f"any:{self.id}"

    @property
    def on_failure(self) -> str:
        """A value for the `after` option: the dependent task starts only if this task finishes unsuccessfully."""
        return f"failed:{self.id}"

    def __repr__(self) -> str:
        state = f" {self.known_result.state}" if self.known_result is not None else ""
        return f"<{type(self).__name__} {self.id}{state}>"


def cached_final_result(handle: TaskReference[Any]) -> Result | None:
    """Return the cached result of a handle, or None if the daemon must be queried.

    For a sweep this clears the cache and returns None, because a retry may have reopened the sweep.
    """
    if handle.known_result is not None and is_array(handle.id):
        handle.known_result = None
    return handle.known_result


class DoneAndPending[AnyHandle: "TaskReference[Any]"](NamedTuple):
    """What `wait` returns: the tasks that have finished, and those that have not."""

    done: list[AnyHandle]
    pending: list[AnyHandle]

    @classmethod
    def partition(cls, handles: Sequence[AnyHandle]) -> DoneAndPending[AnyHandle]:
        """Divide handles by whether their result is known."""
        done = [handle for handle in handles if handle.known_result is not None]
        pending = [handle for handle in handles if handle.known_result is None]
        return DoneAndPending(done, pending)


class MapWindow:
    """Limits how many tasks of a `map` are in flight, and orders the results.

    With `is_ordered`, results are in submission order. Otherwise they are in completion order.
    """

    def __init__(self, chunks: Iterator[Chunk], is_ordered: bool) -> None:
        self._chunks = chunks
        self._is_ordered = is_ordered
        self._in_flight_count = 0
        self._is_exhausted = False
        self._pending_ids: deque[str] = deque()  # IDs whose result has not been returned yet, in order
        self._reorder_buffer: dict[str, Result] = {}
        self._call_counts: dict[str, int] | None = None  # the number of calls in each task, if there are several

    @property
    def has_capacity(self) -> bool:
        """Whether another chunk can be submitted."""
        return (
            not self._is_exhausted
            and self._in_flight_count < WINDOW_TASKS_MAX
            and len(self._reorder_buffer) < BUFFERED_RESULTS_MAX
        )

    @property
    def is_done(self) -> bool:
        """Whether all tasks have been submitted and all results have arrived."""
        return self._is_exhausted and not self._in_flight_count

    def next_chunk(self) -> Chunk | None:
        """Return the next tasks to submit, or None if there are no more."""
        chunk = next(self._chunks, None)
        if chunk is None:
            self._is_exhausted = True
            return None
        self._in_flight_count += len(chunk.ids)
        self._call_counts = chunk.calls or self._call_counts
        if self._is_ordered:
            self._pending_ids.extend(chunk.ids)
        return chunk

    def on_results(self, results: list[Result]) -> list[Result]:
        """Take newly arrived task results, and return those that `map` can yield now.

        An ordered map holds back results until the earlier ones arrive. If each task runs a chunk of calls, its result
        is split into one result per call.
        """
        ready = self._release_in_order(results)
        if self._call_counts is None:
            return ready
        call_results: list[Result] = []
        for result in ready:
            call_count = self._call_counts.pop(result.id)
            call_results += result.each(call_count)
        return call_results

    def _release_in_order(self, results: list[Result]) -> list[Result]:
        """Count these tasks as finished, and return the results that are ready for the caller.

        With `is_ordered`, a result is held until those of all earlier tasks have arrived.
        """
        self._in_flight_count -= len(results)
        if not self._is_ordered:
            return results
        self._reorder_buffer.update((result.id, result) for result in results)
        ready = []
        while self._pending_ids and self._pending_ids[0] in self._reorder_buffer:
            ready.append(self._reorder_buffer.pop(self._pending_ids.popleft()))
        return ready
