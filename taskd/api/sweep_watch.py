"""Waits for tasks and sweeps to finish. A retry can extend a sweep during the wait."""

import asyncio

from taskd.api.service import Service, Watch
from taskd.api.sweeps import Sweeps
from taskd.api.task_views import change_from_row
from taskd.api.unmaterialized_tasks import watch_with_unmaterialized
from taskd.core.effects import Change
from taskd.core.tasks.arrays import is_array


async def watch_all(ids: list[bytes], service: Service) -> Watch:
    """Watch for these tasks to finish. An array is reported under its own ID once its whole sweep has finished."""
    watch = await watch_with_unmaterialized(ids, service)
    return _SweepWatch(watch, ids, service) if any(map(is_array, ids)) else watch


class _SweepWatch:
    """A Watch that reports an array only when its whole sweep has finished, including all retries."""

    def __init__(self, watch: Watch, ids: list[bytes], service: Service) -> None:
        self._watch = watch
        self._service = service
        self._awaited_ids = {task_id: [task_id] for task_id in ids}  # watched ID -> caller IDs waiting on it

    async def next(self, timeout_s: float) -> list[Change]:
        """Return the tasks and sweeps that finished since the last call, or an empty list on timeout.

        If an array finishes while another array in its sweep is unfinished, that other array is watched instead.
        """
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout_s
        finished: list[Change] = []
        while changes := await self._watch.next(0 if finished else max(0.0, deadline - clock())):
            postponed: dict[bytes, bytes] = {}  # awaited array -> unfinished array to watch instead
            sweeps = Sweeps(self._service)
            for change in changes:
                awaited_ids = self._awaited_ids.pop(change.id, [])
                if is_array(change.id):
                    finished += await self._finished_sweeps(awaited_ids, sweeps, postponed)
                elif awaited_ids:
                    finished.append(change)
            if not postponed:
                break
            for array_id, unfinished in postponed.items():
                self._awaited_ids.setdefault(unfinished, []).append(array_id)
            self._watch.close()
            self._watch = await watch_with_unmaterialized(list(self._awaited_ids), self._service)
        return finished

    async def _finished_sweeps(
        self, arrays: list[bytes], sweeps: Sweeps, postponed: dict[bytes, bytes]
    ) -> list[Change]:
        """Return a final Change for each of `arrays` whose whole sweep, including retries, has finished.

        The other arrays are added to `postponed`, each mapped to the unfinished array of its sweep to wait for next.
        """
        finished = []
        for array_id in arrays:
            sweep = await sweeps.of_array(array_id)
            if sweep.unfinished:
                postponed[array_id] = sweep.unfinished[0].id
            else:
                finished += [
                    change_from_row(await sweeps.with_sweep_state(sweep_array.row))
                    for sweep_array in sweep.arrays
                    if sweep_array.id == array_id
                ]
        return finished

    @property
    def open(self) -> int:
        return self._watch.open

    def close(self) -> None:
        self._watch.close()
