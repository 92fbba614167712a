"""Simulates memory and slot shortages, in which tasks are OOM-killed or preempted for other users.

These tasks run alongside other faults, and again after healing, when the following must hold:

39. Two users never alternate in preempting each other.
40. Nothing is preempted unless the waiting task then starts, and no more than it needs.
41. Each task finishes. One that fits into the memory of a worker succeeds without a retry.
"""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from msgspec.structs import replace

from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import ArraySpec, FilesSpec, TaskSpec, TaskState, to_milli_units
from taskd.protocol.messages import AttemptKey, TaskRow
from tests.sim.deliveries import draw_deliveries
from tests.sim.rows import key_of, record_of
from tests.sim.sweeps import new_array
from tests.sim.trace_format import short
from tests.sim.violation import Violation
from tests.sim.work import MEMORY_BYTES, Plan

if TYPE_CHECKING:
    from taskd.core.settings import SchedulerSettings
    from tests.sim.world import World

WATCHED_S = 25.0
LONG = Plan((WATCHED_S + 10, WATCHED_S, 1.0))  # No task finishes while contention is observed.
SWEEP_S = 120.0
TRAINING = TaskSpec("command", owner="ann", files=FilesSpec(fetch=("ckpt",), resume=True), grace_s=0.2)


def with_quick_preemption(settings: SchedulerSettings) -> SchedulerSettings:
    return replace(settings, preemption=True, preemption_wait_s=1.0, preemption_exempt_s=2.0)


class Shortages:
    """Generates shortages, using a separate random generator, and checks preemption and OOM handling."""

    def __init__(self, world: World) -> None:
        self.is_connected = False
        self._world = world
        self._random = Random(world.seed ^ 0x5407)
        self.stopped: dict[AttemptKey, str] = {}  # The owner of each preempted attempt.

    def on_row(self, row: TaskRow) -> None:
        for attempt in record_of(row.record).attempts:
            if attempt.preemption_reason and key_of(row, attempt) not in self.stopped:
                self.stopped[key_of(row, attempt)] = row.owner
                self._world.count_fault("gave_way")

    def draw(self, length_s: float) -> None:
        """Add contending and memory-hungry tasks to the simulation."""
        self.is_connected = True
        random = self._random
        for owner, latest_s in (("ann", length_s / 3), ("bob", length_s)):
            plans = [Plan((random.uniform(5, 15), 1.0), obeys_term=random.random() < 0.7) for _ in range(8)]
            spec = replace(TRAINING, owner=owner)
            self._world.engine.at(random.uniform(0, latest_s), self._world.placement.submit, spec, plans)
        self._world.engine.at(random.uniform(0, length_s), self._submit_sweep, self._draw_needs())
        draw_deliveries(self._world, length_s)

    def judge(self) -> None:
        """Run one of the scenarios after healing."""
        settings = self._world.schedulers[0].settings
        if settings.min_replicas or settings.queued_max < 1000:
            return  # Tasks may be rejected.
        if self._random.random() < 0.5:
            self.sweep(self._draw_needs())
        else:
            self.quarrel(fixed=self._random.choice((0, 1, 3)), cpus=self._random.choice((1, 1, 2, 3)))

    def quarrel(self, fixed: int, cpus: int) -> None:
        """Fill all slots with Ann's tasks, `fixed` of them non-resumable, then submit Bob's tasks that need `cpus`
        each.
        """
        world = self._world
        submit = world.placement.submit
        slots = [host.offer.slots for host in world.members if host.is_worker]
        cpus = min(cpus, max(slots))
        # Use a separate queue, so that earlier short tasks do not cause these to be prefetched.
        training = replace(TRAINING, queue="quarrel")
        anns = submit(replace(training, files=None), [LONG] * min(fixed, sum(slots)))
        world.placement.run_until(lambda: all(map(world.checker.begun_count, anns)), 3.0)
        anns += submit(training, [LONG] * (sum(slots) - len(anns)))
        if not world.placement.run_until(lambda: all(map(world.checker.begun_count, anns)), 3.0):
            return
        bobs = submit(replace(training, owner="bob", resources={"cpus": to_milli_units(cpus)}), [LONG] * 2)
        world.placement.run_until(lambda: False, WATCHED_S)
        owners = [owner for key, owner in self.stopped.items() if key.task_id in (*anns, *bobs)]
        if len(set(owners)) > 1:
            raise Violation(
                "39", f"tasks of these users were preempted, although none has finished: {', '.join(owners)}"
            )
        used = cpus * sum(map(world.checker.begun_count, bobs))
        if len(owners) > used:
            raise Violation("40", f"{len(owners)} tasks were preempted, but the waiting tasks use only {used} cpus")
        world.placement.run_until(lambda: all(it in world.checker.told for it in (*anns, *bobs)), 6 * WATCHED_S)

    def sweep(self, needs: list[float]) -> None:
        """Run an array whose tasks use these fractions of a worker's memory without reserving any."""
        told = self._world.checker.told
        entries = self._submit_sweep(needs)
        self._world.placement.run_until(lambda: all(entry in told for entry in entries), SWEEP_S)
        for entry, need in zip(entries, needs, strict=True):
            if entry not in told or (told[entry][0] == TaskState.SUCCEEDED) != (need <= 1):
                raise Violation("41", f"{short(entry)} needs {need:.0%} of a worker's memory: {told.get(entry)}")

    def _draw_needs(self) -> list[float]:
        return self._random.choices((0.01, 0.3, 0.45, 0.6, 0.95, 1.2), k=8)

    def _submit_sweep(self, needs: list[float]) -> list[bytes]:
        world = self._world
        array = new_array(world, TaskSpec("command", submitted_s=world.utc_s), ArraySpec(((1, len(needs)),)))
        plans = {
            array_task_id(array.id, number): Plan(
                (self._random.uniform(0.5, 2),), memory_bytes=int(need * MEMORY_BYTES)
            )
            for number, need in enumerate(needs, 1)
        }
        world.plans.update(plans)
        world.clients.submit_as([array])
        return list(plans)
