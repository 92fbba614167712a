"""Tracks workers that recently stopped accepting a task type and may be back soon."""

from collections.abc import Iterator
from typing import NamedTuple

from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

RETURN_WINDOW_S = 300.0  # Longer than a reboot.


class _Availability(NamedTuple):
    types: frozenset[str]  # the types that a worker accepts
    since: float  # monotonic


class Departures:
    """Samples once a second which types each worker accepts. A new leader counts from its own start."""

    def __init__(self, registry: WorkerRegistry) -> None:
        self._registry = registry
        self._availabilities: dict[int, _Availability] = {}  # by node ID
        self._now = 0.0  # the time of the last tick, monotonic

    def tick(self, now: float) -> None:
        self._now = now
        self._availabilities = {worker.node_id: self._current_availability(worker) for worker in self._registry}

    def recent(self, type: str) -> Iterator[KnownWorker]:
        """Yield the workers that do not accept this task type now, but changed recently and so may be about to return.

        A change is a new set of accepted types, a disconnect or a drain, within RETURN_WINDOW_S.
        """
        for worker in self._registry:
            availability = self._current_availability(worker)
            if type not in availability.types and self._now < availability.since + RETURN_WINDOW_S:
                yield worker

    def _current_availability(self, worker: KnownWorker) -> _Availability:
        """Return the types that a worker accepts now, and since when that set has been unchanged."""
        types = worker.types if worker.is_available else frozenset()
        known = self._availabilities.get(worker.node_id)
        if known is not None and known.types == types:
            return known
        return _Availability(types, self._now)
