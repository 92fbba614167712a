"""Simulates streams of short tasks with failing workers, bad inputs and sudden slowdowns.

They run once alongside other faults, where only the general invariants apply. After healing, one scenario checks
limits. Uses a separate random generator.

55. A worker never has more open calls to a service than its `max_concurrent`.
56. While calls wait, every instance with free slots reaches its `max_concurrent`, also after a failover.
"""

from __future__ import annotations

from collections import Counter
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.groups import FAILURE_THRESHOLD
from taskd.core.tasks.retry import UNAVAILABLE_S_MAX
from taskd.core.tasks.spec import ArraySpec, Backoff, Outcome, TaskSpec, TaskState
from taskd.protocol.messages import Offer, ServiceInfo
from taskd.scheduler.leader.breakers import PROBE_PAUSE_S_MAX
from taskd.scheduler.leader.prefetch import RECALL_WAITED_S
from tests.sim.sweeps import new_array
from tests.sim.trace_format import short
from tests.sim.violation import Violation
from tests.sim.work import Plan

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.world import World

# Each phase has a separate owner, so that it starts with closed breakers.
AMONG_FAULTS = TaskSpec("http", owner="shop", backoff=Backoff(initial_s=0.05))
CALL = replace(AMONG_FAULTS, owner="web")
SHOP = ServiceInfo("shop", ("shop.mail", "shop.invoice"), max_concurrent=1)
BAD_INPUT = Plan((0.001,), (Outcome.EXCEPTION,))
INSTANT = Plan((0.005,))
TASKS = 120
PROBES_MAX = 4  # Per scenario.
BAD_CALLS = 40
BAD_CALLS_S = 10.0  # One at a time, on slow disks and links. With probes alone they would take hours.
SCENE_S = 120.0
LATENCY_S = 0.6  # for the gap between two recalls, their commit, and the network


class Start(NamedTuple):
    at: float
    node_id: int
    task: bytes


class Services:
    """Generates service calls and outages, and checks how the leader handles them."""

    def __init__(self, world: World) -> None:
        self.is_connected = False
        self._world = world
        self._random = Random(world.seed ^ 0x5E41CE)
        self._answers: dict[int, Outcome] = {}  # The outcome of every task on a broken worker, by node ID.
        self._starts: list[Start] = []
        self._most_open: Counter[tuple[int, str]] = Counter()  # by node ID and service

    @property
    def _workers(self) -> list[Host]:
        return [host for host in self._world.members if host.is_worker]

    def on_begun(self, host: Host, begin: fx.LaunchRequest) -> Outcome | None:
        """Record a launch. If the worker is broken for this task, return the outcome that it fails with immediately."""
        self._check_capacity(host, begin.spec)
        if begin.spec.owner not in (AMONG_FAULTS.owner, CALL.owner):
            return None
        self._starts.append(Start(self._world.engine.now, host.node_id, begin.key.task_id))
        return self._answers.get(host.node_id)

    def _check_capacity(self, host: Host, spec: TaskSpec) -> None:
        service = next((it for it in host.offer.services if spec.type in it.types), None)
        if service is None:
            return
        open_calls = 1 + sum(it.begin.spec.type in service.types for it in host.processes.running.values())
        if open_calls > service.max_concurrent:
            raise Violation("55", f"{host.name} opens call {open_calls} to a service for {service.max_concurrent}")
        key = (host.node_id, service.name)
        self._most_open[key] = max(self._most_open[key], open_calls)

    def with_services(self, offer: Offer) -> Offer:
        """Add a service to a worker's offer, if this simulation has services."""
        return replace(offer, services=(SHOP,)) if self.is_connected else offer

    # -- Alongside other faults ----------------------------------------------------------------------------------------

    def draw(self, length_s: float) -> None:
        """Add calls and broken services to the simulation."""
        self.is_connected = True
        random = self._random
        engine = self._world.engine
        for _ in range(3):
            at = random.uniform(0.0, length_s)
            spec = replace(AMONG_FAULTS, priority=random.choice((0, 5)), retries=random.choice((0, 1)))
            plans = random.choices((INSTANT, BAD_INPUT, Plan((1.5,))), (7, 2, 1), k=12)
            engine.at(at, self._world.placement.submit, spec, plans)
            engine.at(at + random.choice((0.0, 0.02, 1.0)), self._break_for_a_while)
            for type in SHOP.types:
                engine.at(at, self._world.placement.submit, replace(spec, type=type), plans[:6])
        for host in self._workers:
            host.offer = self.with_services(host.offer)

    def _break_for_a_while(self) -> None:
        node_id = self._random.choice(self._workers).node_id
        self._answers[node_id] = self._random.choice((Outcome.EXCEPTION, Outcome.UNAVAILABLE))
        self._world.count_fault("broken_service")
        self._world.engine.after(self._random.choice((0.5, 5.0)), self._answers.pop, node_id, None)

    # -- After healing -------------------------------------------------------------------------------------------------

    def judge(self) -> None:
        """Run one of the scenarios that check limits."""
        settings = self._world.schedulers[0].settings
        if settings.min_replicas or settings.queued_max < 1000 or self._world.placement.awaits_retired_worker():
            return  # Tasks may be rejected, or have to wait for minutes.
        self._answers.clear()
        random = self._random
        scene = random.choice(("jump", "jump", "breakdown", "breakdown", "bad_row", "bad_calls", "maintenance"))
        if scene == "jump":
            self.jump(urgent_after_s=random.choice((0.0, 0.3, 1.2)), long_s=random.choice((0.4, 0.9, 2.0)))
        elif scene == "breakdown" and len(self._workers) > 1:
            self.breakdown(is_sweep=random.random() < 0.5, bad_inputs=random.choice((0, 0, 5)))
        elif scene == "bad_calls" and len(self._workers) > 1:
            self.bad_calls(retries=random.choice((0, 1)))
        elif scene == "maintenance":
            self.maintenance(random.choice((3.0, 20.0)))
        else:
            self.bad_row()

    def jump(self, urgent_after_s: float, long_s: float) -> None:
        """Check that an urgent call overtakes prefetched calls that turned out to be slow."""
        world = self._world
        slots = sum(host.offer.slots for host in self._workers)
        self._finish(self._submit([INSTANT] * 2 * slots))
        ordinary = self._submit([Plan((long_s,))] * 7 * slots)
        world.engine.run_until(world.engine.now + urgent_after_s)
        (urgent,) = self._submit([INSTANT], priority=9)
        world.placement.run_until(lambda: any(urgent in host.database.rows for host in world.leaders()), SCENE_S)
        accepted_at = world.engine.now
        self._finish([urgent, *ordinary])
        started_at = next(start.at for start in self._starts if start.task == urgent)
        for start in self._starts:
            if accepted_at + RECALL_WAITED_S + LATENCY_S < start.at < started_at - LATENCY_S:
                text = (
                    f"{short(start.task)} overtakes a more urgent task that has waited {start.at - accepted_at:.1f} s"
                )
                raise Violation("44", text)

    def breakdown(self, *, is_sweep: bool, bad_inputs: int) -> None:
        """Break a worker after some successes. If the tasks are calls, check that it gets calls again after
        recovering.
        """
        world = self._world
        broken = self._random.choice(self._workers)
        plans = [INSTANT] * (TASKS - bad_inputs) + [BAD_INPUT] * bad_inputs
        self._random.shuffle(plans)
        self._starts.clear()
        ids = self._submit_sweep(plans) if is_sweep else self._submit(plans)
        end = world.engine.now + SCENE_S
        while (
            self._starts_on(broken) <= 4 * broken.offer.slots and len(self._starts) < TASKS and world.engine.now < end
        ):
            world.engine.run_until(world.engine.now + 0.002)
        self._answers[broken.node_id] = Outcome.EXCEPTION
        world.count_fault("broken_service")
        self._finish(ids)
        lost = [it for it in self._failed(ids) if world.plans[it] is not BAD_INPUT]
        if len(lost) > FAILURE_THRESHOLD - 1 + broken.offer.slots + PROBES_MAX + FAILURE_THRESHOLD * bad_inputs:
            raise Violation("45", f"{len(lost)} of {TASKS} tasks fail because {broken.name} is broken")
        self._answers.clear()
        if not is_sweep:
            self._expect_comeback(broken)

    def _expect_comeback(self, healed: Host) -> None:
        self._starts.clear()
        slots = sum(host.offer.slots for host in self._workers)
        end = self._world.engine.now + PROBE_PAUSE_S_MAX
        while self._starts_on(healed) < FAILURE_THRESHOLD:
            if self._world.engine.now > end:
                raise Violation("46", f"{healed.name} has recovered, but gets no calls")
            self._finish(self._submit([Plan((5.0,))] * slots))

    def bad_row(self) -> None:
        """Run a sweep whose middle third fails on every worker."""
        third = TASKS // 3
        self._finish(self._submit_sweep([INSTANT] * third + [BAD_INPUT] * third + [INSTANT] * third))

    def bad_calls(self, retries: int) -> None:
        """Check that a series of bad inputs does not block a good call while one worker is busy with other tasks."""
        world = self._world
        cpus = max(host.offer.capacity["cpus"] for host in self._workers)
        other = TaskSpec("command", owner="ann", resources={"cpus": cpus})
        (training,) = world.placement.submit(other, [Plan((2 * BAD_CALLS_S,))])
        world.placement.run_until(lambda: world.checker.begun_count(training) > 0, SCENE_S)
        *bad, good = world.placement.submit(replace(CALL, retries=retries), [BAD_INPUT] * BAD_CALLS + [INSTANT])
        if not world.placement.run_until(lambda: good in world.checker.told, BAD_CALLS_S):
            raise Violation("46", f"bad inputs keep {short(good)} from every available worker")
        self._finish([training, *bad])

    def maintenance(self, length_s: float) -> None:
        """Make all services return 503 for a while. Calls without retries survive up to ten minutes of that."""
        self._answers = {host.node_id: Outcome.UNAVAILABLE for host in self._workers}
        self._world.count_fault("broken_service")
        self._world.engine.after(length_s, self._answers.clear)
        ids = self._submit([INSTANT] * 4)
        self._finish(ids, min(length_s, UNAVAILABLE_S_MAX) + SCENE_S)
        if length_s < UNAVAILABLE_S_MAX and self._failed(ids):
            raise Violation("47", f"calls fail after {length_s:.0f} s of 503")
        self._answers.clear()

    def expect_saturation(self, within_s: float) -> None:
        """Check that every instance reaches its capacity in time. Requires a backlog of calls for each service."""
        self._most_open.clear()
        self._world.engine.run_until(self._world.engine.now + within_s)
        for host in self._workers:
            for service in host.offer.services:
                if (most := self._most_open[host.node_id, service.name]) < service.max_concurrent:
                    raise Violation(
                        "56", f"{host.name} opens {most} of {service.max_concurrent} calls to {service.name}"
                    )

    def _submit(self, plans: list[Plan], priority: int = 0) -> list[bytes]:
        return self._world.placement.submit(replace(CALL, priority=priority), plans)

    def _submit_sweep(self, plans: list[Plan]) -> list[bytes]:
        world = self._world
        spec = TaskSpec("command", owner=CALL.owner, submitted_s=world.utc_s)
        array = new_array(world, spec, ArraySpec(((1, len(plans)),)))
        ids = [array_task_id(array.id, number) for number in range(1, len(plans) + 1)]
        world.plans.update(zip(ids, plans, strict=True))
        world.clients.submit_as([array])
        return ids

    def _finish(self, ids: list[bytes], most_s: float = SCENE_S) -> None:
        told = self._world.checker.told
        if not self._world.placement.run_until(lambda: all(it in told for it in ids), most_s):
            waiting = next(it for it in ids if it not in told)
            raise Violation("46", f"{short(waiting)} has not finished after {most_s:.0f} s")

    def _failed(self, ids: list[bytes]) -> list[bytes]:
        return [it for it in ids if self._world.checker.told[it][0] != TaskState.SUCCEEDED]

    def _starts_on(self, host: Host) -> int:
        return sum(start.node_id == host.node_id for start in self._starts)
