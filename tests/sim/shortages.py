"""Simulates memory and slot shortages, in which tasks are OOM-killed or preempted for other users.

These tasks run alongside other faults, and again after healing, when the following must hold:

39. Two users never alternate in preempting each other.
40. Nothing is preempted unless the waiting task then starts, and no more than it needs.
41. Each task finishes. One that fits into the memory of a worker succeeds without a retry.
"""

from random import Random
from typing import TYPE_CHECKING

from msgspec.structs import replace

from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import ArraySpec, FilesSpec, TaskSpec, TaskState, to_milli_units
from taskd.protocol.messages import AttemptKey, TaskRow
from tests.sim.deliveries import draw_deliveries
from tests.sim.processes import MEMORY_BYTES, Plan
from tests.sim.rows import key_of, record_of
from tests.sim.sweeps import new_array
from tests.sim.trace_format import short
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from taskd.core.settings import SchedulerSettings
    from tests.sim.simulation import Simulation

WATCHED_S = 25.0
LONG = Plan((WATCHED_S + 10, WATCHED_S, 1.0))  # No task finishes while contention is observed.
SWEEP_S = 120.0
TRAINING = TaskSpec("command", owner="ann", files=FilesSpec(fetch=("ckpt",), resume=True), grace_s=0.2)


def with_quick_preemption(settings: SchedulerSettings) -> SchedulerSettings:
    return replace(settings, preemption=True, preemption_wait_s=1.0, preemption_exempt_s=2.0)


class Shortages:
    """Generates shortages, using a separate random generator, and checks preemption and OOM handling."""

    def __init__(self, sim: Simulation) -> None:
        self.is_enabled = False
        self._sim = sim
        self._random = Random(sim.seed ^ 0x5407)
        self.stopped: dict[AttemptKey, str] = {}  # The owner of each preempted attempt.

    def on_row(self, row: TaskRow) -> None:
        for attempt in record_of(row.record).attempts:
            if attempt.preemption_reason and key_of(row, attempt) not in self.stopped:
                self.stopped[key_of(row, attempt)] = row.owner
                self._sim.count_fault("preempted")

    def draw(self, length_s: float) -> None:
        """Add contending and memory-hungry tasks to the simulation."""
        self.is_enabled = True
        random = self._random
        for owner, latest_s in (("ann", length_s / 3), ("bob", length_s)):
            plans = [Plan((random.uniform(5, 15), 1.0), exits_on_sigterm=random.random() < 0.7) for _ in range(8)]
            spec = replace(TRAINING, owner=owner)
            self._sim.engine.at(random.uniform(0, latest_s), self._sim.placement.submit, spec, plans)
        self._sim.engine.at(random.uniform(0, length_s), self._submit_sweep, self._draw_needs())
        draw_deliveries(self._sim, length_s)

    def run_scenario(self) -> None:
        """Run one of the scenarios after healing."""
        settings = self._sim.schedulers[0].settings
        if settings.min_replicas or settings.queued_max < 1000:
            return  # Tasks may be rejected.
        if self._random.random() < 0.5:
            self.run_oom_sweep(self._draw_needs())
        else:
            self.run_contention_scenario(fixed=self._random.choice((0, 1, 3)), cpus=self._random.choice((1, 1, 2, 3)))

    def run_contention_scenario(self, fixed: int, cpus: int) -> None:
        """Fill all slots with Ann's tasks, `fixed` of them non-resumable, then submit Bob's tasks that need `cpus`
        each.
        """
        sim = self._sim
        submit = sim.placement.submit
        slots = [host.offer.slots for host in sim.members if host.is_worker]
        cpus = min(cpus, max(slots))
        # Use a separate queue, so that earlier short tasks do not cause these to be prefetched.
        training = replace(TRAINING, queue="quarrel")
        ann_tasks = submit(replace(training, files=None), [LONG] * min(fixed, sum(slots)))
        sim.placement.run_until(lambda: all(map(sim.checker.launch_count, ann_tasks)), 3.0)
        ann_tasks += submit(training, [LONG] * (sum(slots) - len(ann_tasks)))
        if not sim.placement.run_until(lambda: all(map(sim.checker.launch_count, ann_tasks)), 3.0):
            return
        bob_tasks = submit(replace(training, owner="bob", resources={"cpus": to_milli_units(cpus)}), [LONG] * 2)
        sim.placement.run_until(lambda: False, WATCHED_S)
        owners = [owner for key, owner in self.stopped.items() if key.task_id in (*ann_tasks, *bob_tasks)]
        if len(set(owners)) > 1:
            raise Violation(
                "39", f"tasks of these users were preempted, although none has finished: {', '.join(owners)}"
            )
        used = cpus * sum(map(sim.checker.launch_count, bob_tasks))
        if len(owners) > used:
            raise Violation("40", f"{len(owners)} tasks were preempted, but the waiting tasks use only {used} cpus")
        sim.placement.run_until(
            lambda: all(it in sim.checker.announced for it in (*ann_tasks, *bob_tasks)), 6 * WATCHED_S
        )

    def run_oom_sweep(self, needs: list[float]) -> None:
        """Run an array whose tasks use these fractions of a worker's memory without reserving any."""
        announced = self._sim.checker.announced
        array_tasks = self._submit_sweep(needs)
        self._sim.placement.run_until(lambda: all(task_id in announced for task_id in array_tasks), SWEEP_S)
        for task_id, need in zip(array_tasks, needs, strict=True):
            if task_id not in announced or (announced[task_id][0] == TaskState.SUCCEEDED) != (need <= 1):
                raise Violation(
                    "41", f"{short(task_id)} needs {need:.0%} of a worker's memory: {announced.get(task_id)}"
                )

    def _draw_needs(self) -> list[float]:
        return self._random.choices((0.01, 0.3, 0.45, 0.6, 0.95, 1.2), k=8)

    def _submit_sweep(self, needs: list[float]) -> list[bytes]:
        sim = self._sim
        array = new_array(sim, TaskSpec("command", submitted_s=sim.utc_s), ArraySpec(((1, len(needs)),)))
        plans = {
            array_task_id(array.id, number): Plan(
                (self._random.uniform(0.5, 2),), memory_bytes=int(need * MEMORY_BYTES)
            )
            for number, need in enumerate(needs, 1)
        }
        sim.plans.update(plans)
        sim.clients.submit_tasks([array])
        return list(plans)
