"""Simulates large tasks and broken workers.

They run once alongside other faults, and again after healing. The second run checks limits: how long a task may wait
behind an endless stream of small ones, and how many array tasks a broken worker may fail. Uses separate random
generators, so that other simulations are unaffected.
"""

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.groups import FAILURE_THRESHOLD
from taskd.core.tasks.spec import NOTIFY, NOTIFYING_MAX, ArraySpec, Backoff, TaskSpec, TaskState, encode, to_milli_units
from taskd.protocol.messages import Offer
from taskd.scheduler.leader.stalls import stalled_tasks
from tests.sim.processes import MEMORY_BYTES, Plan
from tests.sim.sweeps import new_array
from tests.sim.trace_format import short
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

MEMORY = to_milli_units(MEMORY_BYTES)  # Per worker.
GPUS = ("0", "1")  # Per worker, in simulations with large tasks.
GPU_QUANTITIES = (0, 0.3, 0.5, 0.6, 0.6, 1)
SMALL_TASK_S = 1.5  # At most.
START_S = 20.0  # The wait limit for a large task: a few small tasks, plus one prefetch and recall.
SWEEP_S = 50.0  # Less than the time until the first probe.
ARRAY_TASKS = 20


class Placement:
    """Generates large tasks and broken workers, and checks placement."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.random = Random(sim.seed ^ 0x91ACE)
        self._gpu_random = Random(sim.seed ^ 0x6B05)
        self._has_gpus = False
        self.is_enabled = False
        self.broken: set[int] = set()  # Node IDs of the workers that cannot start programs.

    @property
    def _workers(self) -> list[Host]:
        return [host for host in self.sim.members if host.is_worker]

    # -- Alongside other faults ----------------------------------------------------------------------------------------

    def draw(self, length_s: float) -> None:
        """Add large tasks and broken workers to the simulation."""
        self.is_enabled = True
        self.add_gpus()
        for _ in range(self.random.choice((0, 1, 2))):
            self.sim.engine.at(self.random.uniform(0.0, length_s), self._break_one)
        times = Random(self.sim.seed ^ 0x707F1)
        for _ in range(times.choice((0, 0, 2))):
            self.sim.engine.at(times.uniform(0.0, length_s), self._notify, times.choice((1, 7)))

    def add_gpus(self) -> None:
        """Give GPUs to all workers, including future ones. Call this before the workers start."""
        self._has_gpus = True
        for host in self._workers:
            host.offer = self.with_gpus(host.offer)

    def with_gpus(self, offer: Offer) -> Offer:
        """Add GPUs to a worker's offer, if this simulation has GPUs."""
        if not self._has_gpus:
            return offer
        return replace(offer, capacity=offer.capacity | {"gpus": to_milli_units(len(GPUS))}, devices={"gpus": GPUS})

    def _notify(self, count: int) -> list[bytes]:
        return self.submit(TaskSpec(NOTIFY, owner="ann", queue=NOTIFY), [Plan((SMALL_TASK_S,))] * count)

    def _break_one(self) -> None:
        node_id = self.random.choice(self._workers).node_id
        self.broken.add(node_id)
        self.sim.count_fault("broken_worker")
        self.sim.engine.after(self.random.choice((2.0, 10.0, 20.0)), self.broken.discard, node_id)

    def vary_spec(self, spec: TaskSpec) -> TaskSpec:
        """Randomly add a memory or GPU request, exclusivity or a parent task to the spec."""
        if not self.is_enabled:
            return spec
        memory = self.random.choice((0, MEMORY // 3, MEMORY))
        earlier = self.sim.clients.ids[-5:]
        parent = self.random.choice(earlier) if earlier and self.random.random() < 0.3 else b""
        if len(self.sim.clients.ids) % 11 == 7:
            return replace(spec, resources={"cpus": to_milli_units(1)}, exclusive=True, parent=parent)
        quantities = {"memory": memory, "gpus": to_milli_units(self._gpu_random.choice(GPU_QUANTITIES))}
        return replace(spec, resources={name: amount for name, amount in quantities.items() if amount}, parent=parent)

    def check_no_stall(self, *, are_workers_healthy: bool) -> None:
        """Check that no task is waiting while a worker has capacity for it."""
        for host in self.sim.leaders():
            scheduler = host.node.scheduler
            if scheduler is None or scheduler.leader is None:
                continue
            for stalled in stalled_tasks(scheduler.leader, host.utc()):
                if stalled.symptom == "not_sent" or (are_workers_healthy and stalled.symptom == "not_begun"):
                    raise Violation("26", f"{short(stalled.task)} waits although {stalled.worker} has capacity for it")

    # -- After healing -------------------------------------------------------------------------------------------------

    def run_scenario(self) -> None:
        """Run one of the scenarios that check limits."""
        settings = self.sim.schedulers[0].settings
        if settings.min_replicas or settings.queued_max < 1000:
            return  # Tasks may be rejected.
        self.broken.clear()
        if self.random.random() < 0.5:
            self.run_starvation_scenario(is_short=self.random.random() < 0.3)
        elif not self.awaits_retired_worker():
            self.run_broken_worker_sweep(retries=self.random.choice((0, 1)))

    def awaits_retired_worker(self) -> bool:
        """Whether a leader knows of a retired worker only through another scheduler.

        An array waits five minutes for such a worker before it uses a broken one.
        """
        retired = {host.node_id for host in self.sim.hosts if host.is_retired}
        schedulers = (host.node.scheduler for host in self.sim.leaders())
        return any(
            worker.info is None and worker.node_id in retired
            for scheduler in schedulers
            if scheduler is not None and scheduler.leader is not None
            for worker in scheduler.leader.registry
        )

    def run_starvation_scenario(self, *, is_short: bool) -> None:
        """Check that tasks needing a whole worker start while small tasks keep all workers full.

        With `is_short`, the large tasks are short enough for the second one to be prefetched.
        """
        sim = self.sim
        random = self.random
        slots = sum(host.offer.slots for host in self._workers)
        largest = max(host.offer.capacity["cpus"] for host in self._workers)
        small = TaskSpec("command", owner="ann", resources={"memory": MEMORY // 3})
        large = TaskSpec(
            "command",
            owner=random.choice(("ann", "bob")),
            resources=random.choice(({"memory": MEMORY}, {"cpus": largest})),
        )
        waiting: list[bytes] = []

        def keep_full() -> None:
            waiting[:] = [task_id for task_id in waiting if not sim.checker.launch_count(task_id)]
            plans = [Plan((random.uniform(0.3, SMALL_TASK_S),)) for _ in range(2 * slots - len(waiting))]
            waiting.extend(self.submit(small, plans))

        warm_at = sim.engine.now + SMALL_TASK_S
        self.run_until(lambda: sim.engine.now > warm_at, START_S, keep_full)
        for _ in range(2):
            (task_id,) = self.submit(large, [Plan((0.01 if is_short else 1.2,))])
            if not self.run_until(lambda id=task_id: id in sim.checker.announced, START_S, keep_full):
                raise Violation("24", f"{short(task_id)} fits a worker, but small tasks starve it for {START_S:.0f} s")

    def run_notify_scenario(self) -> None:
        """Check that more `notify` tasks than the workers can run concurrently finish while all slots are busy."""
        sim = self.sim
        slots = sum(host.offer.slots for host in self._workers)
        long = self.submit(TaskSpec("command", owner="bob"), [Plan((2 * START_S,))] * slots)
        self.run_until(lambda: all(map(sim.checker.launch_count, long)), START_S)
        ids = self._notify(2 * NOTIFYING_MAX * len(self._workers) + 1)
        if not self.run_until(lambda: all(task_id in sim.checker.announced for task_id in ids), START_S):
            raise Violation("27", "a notify task waits because all slots are busy")

    def run_broken_worker_sweep(self, retries: int) -> None:
        """Run an array while one worker cannot start programs, and check how many of its tasks fail."""
        sim = self.sim
        broken = self.random.choice(self._workers)
        self.broken.add(broken.node_id)
        sim.count_fault("broken_worker")
        spec = TaskSpec("command", submitted_s=sim.utc_s, retries=retries, backoff=Backoff(initial_s=0.05))
        array = new_array(sim, spec, ArraySpec(((1, ARRAY_TASKS),)))
        array_tasks = [array_task_id(array.id, number) for number in range(1, ARRAY_TASKS + 1)]
        sim.plans.update(dict.fromkeys(array_tasks, Plan((self.random.choice((0.005, 0.5)),))))
        sim.clients.submit_tasks([array])
        if not self.run_until(lambda: array.id in sim.checker.announced, SWEEP_S):
            raise Violation("24", f"{short(array.id)} does not finish while {broken.name} is broken")
        self.broken.clear()
        failed = sum(sim.checker.announced[task_id][0] != TaskState.SUCCEEDED for task_id in array_tasks)
        allowed = 0 if retries else FAILURE_THRESHOLD - 1 + broken.offer.slots
        if len(self._workers) > 1 and failed > allowed:
            raise Violation("25", f"{failed} array tasks with {retries} retries fail because {broken.name} is broken")

    def submit(self, spec: TaskSpec, plans: list[Plan]) -> list[bytes]:
        spec = replace(spec, submitted_s=self.sim.utc_s)
        tasks = [ev.NewTask(self.sim.new_id(), spec, encode(spec)) for _ in plans]
        ids = [task.id for task in tasks]
        self.sim.plans.update(zip(ids, plans, strict=True))
        if tasks:
            self.sim.clients.submit_tasks(tasks)
        return ids

    def run_until(self, is_done: Callable[[], bool], timeout_s: float, step: Callable[[], None] | None = None) -> bool:
        engine = self.sim.engine
        end = engine.now + timeout_s
        while not is_done() and engine.now < end:
            if step is not None:
                step()
            engine.run_until(engine.now + 0.25)
            self.check_no_stall(are_workers_healthy=True)
        return is_done()
