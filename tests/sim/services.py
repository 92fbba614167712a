"""Simulates streams of short tasks with failing workers, bad inputs and sudden slowdowns.

They run once alongside other faults, where only the general invariants apply. After healing, one scenario checks
limits. Uses a separate random generator.

55. A worker never has more open and abandoned calls to a service than its `max_concurrent`.
56. While calls wait, every instance reaches its `max_concurrent`, also with busy slots and after a failover. Those
    calls keep no task out of the slots.
58. A call that inherits its retries fails only after using those of the instance that ran its last attempt.
"""

from collections import Counter
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.groups import FAILURE_THRESHOLD
from taskd.core.tasks.retry import UNAVAILABLE_S_MAX
from taskd.core.tasks.spec import ArraySpec, Backoff, Outcome, TaskSpec, TaskState, to_milli_units
from taskd.protocol.messages import AttemptKey, CommitId, Offer, ServiceInfo, TaskRow
from taskd.scheduler.leader.breakers import PROBE_PAUSE_S_MAX
from taskd.scheduler.leader.prefetch import RECALL_WAITED_S
from tests.sim.processes import Plan
from tests.sim.rows import key_of, record_of, spec_of
from tests.sim.sweeps import new_array
from tests.sim.trace_format import short
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

# Each phase has a separate owner, so that it starts with closed breakers.
FAULT_PHASE_CALL = TaskSpec("http", owner="shop", backoff=Backoff(initial_s=0.05))
CALL = replace(FAULT_PHASE_CALL, owner="web")
SHOP = ServiceInfo("shop", ("shop.mail", "shop.invoice"), max_concurrent=3)
LONG_CALL_S = 12.0
BAD_INPUT = Plan((0.001,), (Outcome.EXCEPTION,))
INSTANT = Plan((0.005,))
TASKS = 120
PROBES_MAX = 4  # Per scenario.
BAD_CALLS = 40
BAD_CALLS_S = 10.0  # One at a time, on slow disks and links. With probes alone they would take hours.
SCENARIO_S = 120.0
LATENCY_S = 0.6  # Covers the interval between two recalls, their commit, and network latency.


class Start(NamedTuple):
    at: float
    node_id: int
    task: bytes


class Services:
    """Generates service calls and outages, and checks how the leader handles them."""

    def __init__(self, sim: Simulation) -> None:
        self.is_enabled = False
        self._sim = sim
        self._random = Random(sim.seed ^ 0x5E41CE)
        self._forced_outcomes: dict[int, Outcome] = {}  # The outcome of every task on a broken worker, by node ID.
        self._starts: list[Start] = []
        self._declared_retries: dict[AttemptKey, int] = {}  # Of the instance that ran each call.
        self._peak_open_calls: Counter[tuple[int, str]] = Counter()  # By node ID and service name.

    @property
    def _workers(self) -> list[Host]:
        return [host for host in self._sim.members if host.is_worker]

    def on_launched(self, host: Host, launch: fx.LaunchRequest) -> Outcome | None:
        """Record a launch. If the worker is broken for this task, return the outcome that it fails with immediately."""
        self._check_capacity(host, launch)
        if launch.spec.owner not in (FAULT_PHASE_CALL.owner, CALL.owner):
            return None
        self._starts.append(Start(self._sim.engine.now, host.node_id, launch.key.task_id))
        return self._forced_outcomes.get(host.node_id)

    def _check_capacity(self, host: Host, launch: fx.LaunchRequest) -> None:
        assert host.node.worker is not None
        service = host.node.worker.offer.services_by_type().get(launch.spec.type)
        if service is None:
            return
        self._declared_retries[launch.key] = service.retries
        open_calls = 1 + sum(it.launch.spec.type in service.types for it in host.processes.running.values())
        if open_calls + service.abandoned_calls > service.max_concurrent:
            raise Violation(
                "55",
                f"{host.name} has {open_calls} open and {service.abandoned_calls} abandoned calls to a service limited "
                f"to {service.max_concurrent}",
            )
        key = (host.node_id, service.name)
        self._peak_open_calls[key] = max(self._peak_open_calls[key], open_calls)

    def check_row(self, host: Host, row: TaskRow, commit_id: CommitId) -> None:
        """Check that a leader does not fail a call that has inherited retries left."""
        if row.state != TaskState.FAILED or not spec_of(row.spec).inherits_retries:
            return
        record = record_of(row.record)
        last = record.attempts[-1]
        if record.decided == commit_id and last.outcome is Outcome.EXCEPTION:
            failures = sum(attempt.outcome in (Outcome.EXCEPTION, Outcome.TIMEOUT) for attempt in record.attempts)
            if failures <= (retries := self._declared_retries.get(key_of(row, last), 0)):
                raise Violation("58", f"{host.name} fails {short(row.id)} after {failures} of {retries + 1} attempts")

    def with_services(self, offer: Offer) -> Offer:
        """Add a service to a worker's offer, if this simulation has services. Instances declare different retries."""
        if not self.is_enabled:
            return offer
        return replace(offer, services=(replace(SHOP, retries=self._random.choice((0, 1, 2))),))

    # -- Alongside other faults ----------------------------------------------------------------------------------------

    def draw(self, length_s: float) -> None:
        """Add calls and broken services to the simulation."""
        self.is_enabled = True
        random = self._random
        engine = self._sim.engine
        for _ in range(3):
            at = random.uniform(0.0, length_s)
            spec = replace(FAULT_PHASE_CALL, priority=random.choice((0, 5)), retries=random.choice((0, 1)))
            plans = random.choices((INSTANT, BAD_INPUT, Plan((1.5,))), (7, 2, 1), k=12)
            engine.at(at, self._sim.placement.submit, spec, plans)
            engine.at(at + random.choice((0.0, 0.02, 1.0)), self._break_temporarily)
            engine.at(at + random.choice((0.0, 0.02, 1.0)), self._abandon_temporarily)
            for type in SHOP.types:
                resources = random.choice(({}, {}, {"cpus": to_milli_units(1)}))
                call = replace(spec, type=type, inherits_retries=not spec.retries, resources=resources)
                engine.at(at, self._sim.placement.submit, call, plans[:6])
        for host in self._workers:
            host.offer = self.with_services(host.offer)

    def _break_temporarily(self) -> None:
        node_id = self._random.choice(self._workers).node_id
        self._forced_outcomes[node_id] = self._random.choice((Outcome.EXCEPTION, Outcome.UNAVAILABLE))
        self._sim.count_fault("broken_service")
        self._sim.engine.after(self._random.choice((0.5, 5.0)), self._forced_outcomes.pop, node_id, None)

    def _abandon_temporarily(self) -> None:
        host = self._random.choice(self._workers)
        self.set_abandoned(host, self._random.randint(1, SHOP.max_concurrent))
        self._sim.count_fault("abandoned_calls")
        self._sim.engine.after(self._random.choice((0.5, 5.0)), self.set_abandoned, host, 0)

    def set_abandoned(self, host: Host, count: int) -> None:
        """Make a worker offer its services with `count` abandoned calls each."""
        services = tuple(replace(service, abandoned_calls=count) for service in host.offer.services)
        host.offer = replace(host.offer, services=services)
        host.deliver(host.handle_event, ev.OfferChanged(host.offer))

    # -- After healing -------------------------------------------------------------------------------------------------

    def run_scenario(self) -> None:
        """Run one of the scenarios that check limits."""
        settings = self._sim.schedulers[0].settings
        if settings.min_replicas or settings.queued_max < 1000 or self._sim.placement.awaits_retired_worker():
            return  # Tasks may be rejected, or have to wait for minutes.
        self._forced_outcomes.clear()
        random = self._random
        scenario = random.choice(
            ("jump", "breakdown", "busy_slots") * 2 + ("run_bad_input_sweep", "run_bad_input_calls", "maintenance")
        )
        if scenario == "busy_slots":
            self.run_busy_slots_scenario(are_calls_first=random.random() < 0.5)
        elif scenario == "jump":
            self.run_slowdown_scenario(
                urgent_after_s=random.choice((0.0, 0.3, 1.2)), long_s=random.choice((0.4, 0.9, 2.0))
            )
        elif scenario == "breakdown" and len(self._workers) > 1:
            self.run_breakdown_scenario(is_sweep=random.random() < 0.5, bad_inputs=random.choice((0, 0, 5)))
        elif scenario == "run_bad_input_calls" and len(self._workers) > 1:
            self.run_bad_input_calls(retries=random.choice((0, 1)))
        elif scenario == "maintenance":
            self.run_maintenance_scenario(random.choice((3.0, 20.0)))
        else:
            self.run_bad_input_sweep()

    def run_busy_slots_scenario(self, *, are_calls_first: bool) -> None:
        """Check that long calls fill every service while long commands fill every slot."""
        sim = self._sim
        calls = TaskSpec(SHOP.types[0], owner=CALL.owner), SHOP.max_concurrent * len(self._workers)
        commands = TaskSpec("command", owner=CALL.owner), sum(host.offer.slots for host in self._workers)
        ids: list[bytes] = []

        def have_started() -> bool:
            return all(map(sim.checker.launch_count, ids))

        for spec, count in (calls, commands) if are_calls_first else (commands, calls):
            ids += sim.placement.submit(spec, [Plan((LONG_CALL_S,))] * count)
            if not sim.placement.run_until(have_started, LONG_CALL_S / 2.5):
                raise Violation("56", f"tasks of the type {spec.type} wait although their capacity is free")
        self._wait_for(ids)

    def run_slowdown_scenario(self, urgent_after_s: float, long_s: float) -> None:
        """Check that an urgent call overtakes prefetched calls that turned out to be slow."""
        sim = self._sim
        slots = sum(host.offer.slots for host in self._workers)
        self._wait_for(self._submit([INSTANT] * 2 * slots))
        ordinary = self._submit([Plan((long_s,))] * 7 * slots)
        sim.engine.run_until(sim.engine.now + urgent_after_s)
        (urgent,) = self._submit([INSTANT], priority=9)
        sim.placement.run_until(lambda: any(urgent in host.database.rows for host in sim.leaders()), SCENARIO_S)
        accepted_at = sim.engine.now
        self._wait_for([urgent, *ordinary])
        started_at = next(start.at for start in self._starts if start.task == urgent)
        for start in self._starts:
            if accepted_at + RECALL_WAITED_S + LATENCY_S < start.at < started_at - LATENCY_S:
                text = (
                    f"{short(start.task)} overtakes a more urgent task that has waited {start.at - accepted_at:.1f} s"
                )
                raise Violation("44", text)

    def run_breakdown_scenario(self, *, is_sweep: bool, bad_inputs: int) -> None:
        """Break a worker after some successes. If the tasks are calls, check that it gets calls again after
        recovering.
        """
        sim = self._sim
        broken = self._random.choice(self._workers)
        plans = [INSTANT] * (TASKS - bad_inputs) + [BAD_INPUT] * bad_inputs
        self._random.shuffle(plans)
        self._starts.clear()
        ids = self._submit_sweep(plans) if is_sweep else self._submit(plans)
        end = sim.engine.now + SCENARIO_S
        while self._starts_on(broken) <= 4 * broken.offer.slots and len(self._starts) < TASKS and sim.engine.now < end:
            sim.engine.run_until(sim.engine.now + 0.002)
        self._forced_outcomes[broken.node_id] = Outcome.EXCEPTION
        sim.count_fault("broken_service")
        self._wait_for(ids)
        lost = [it for it in self._failed(ids) if sim.plans[it] is not BAD_INPUT]
        if len(lost) > FAILURE_THRESHOLD - 1 + broken.offer.slots + PROBES_MAX + FAILURE_THRESHOLD * bad_inputs:
            raise Violation("45", f"{len(lost)} of {TASKS} tasks fail because {broken.name} is broken")
        self._forced_outcomes.clear()
        if not is_sweep:
            self._expect_recovery(broken)

    def _expect_recovery(self, healed: Host) -> None:
        self._starts.clear()
        slots = sum(host.offer.slots for host in self._workers)
        end = self._sim.engine.now + PROBE_PAUSE_S_MAX
        while self._starts_on(healed) < FAILURE_THRESHOLD:
            if self._sim.engine.now > end:
                raise Violation("46", f"{healed.name} has recovered, but gets no calls")
            self._wait_for(self._submit([Plan((5.0,))] * slots))

    def run_bad_input_sweep(self) -> None:
        """Run a sweep whose middle third fails on every worker."""
        third = TASKS // 3
        self._wait_for(self._submit_sweep([INSTANT] * third + [BAD_INPUT] * third + [INSTANT] * third))

    def run_bad_input_calls(self, retries: int) -> None:
        """Check that a series of bad inputs does not block a good call while one worker is busy with other tasks."""
        sim = self._sim
        cpus = max(host.offer.capacity["cpus"] for host in self._workers)
        other = TaskSpec("command", owner="ann", resources={"cpus": cpus})
        (training,) = sim.placement.submit(other, [Plan((2 * BAD_CALLS_S,))])
        sim.placement.run_until(lambda: sim.checker.launch_count(training) > 0, SCENARIO_S)
        *bad, good = sim.placement.submit(replace(CALL, retries=retries), [BAD_INPUT] * BAD_CALLS + [INSTANT])
        if not sim.placement.run_until(lambda: good in sim.checker.announced, BAD_CALLS_S):
            raise Violation("46", f"bad inputs prevent {short(good)} from running on any available worker")
        self._wait_for([training, *bad])

    def run_maintenance_scenario(self, length_s: float) -> None:
        """Make all services return 503 for a while. Calls without retries survive up to ten minutes of that."""
        self._forced_outcomes = {host.node_id: Outcome.UNAVAILABLE for host in self._workers}
        self._sim.count_fault("broken_service")
        self._sim.engine.after(length_s, self._forced_outcomes.clear)
        ids = self._submit([INSTANT] * 4)
        self._wait_for(ids, min(length_s, UNAVAILABLE_S_MAX) + SCENARIO_S)
        if length_s < UNAVAILABLE_S_MAX and self._failed(ids):
            raise Violation("47", f"calls fail after {length_s:.0f} s of 503")
        self._forced_outcomes.clear()

    def expect_saturation(self, within_s: float) -> None:
        """Check that every instance reaches its capacity in time. Requires a backlog of calls for each service."""
        self._peak_open_calls.clear()
        self._sim.engine.run_until(self._sim.engine.now + within_s)
        for host in self._workers:
            for service in host.offer.services:
                if (peak := self._peak_open_calls[host.node_id, service.name]) < service.max_concurrent:
                    raise Violation(
                        "56", f"{host.name} opens {peak} of {service.max_concurrent} calls to {service.name}"
                    )

    def _submit(self, plans: list[Plan], priority: int = 0) -> list[bytes]:
        return self._sim.placement.submit(replace(CALL, priority=priority), plans)

    def _submit_sweep(self, plans: list[Plan]) -> list[bytes]:
        sim = self._sim
        spec = TaskSpec("command", owner=CALL.owner, submitted_s=sim.utc_s)
        array = new_array(sim, spec, ArraySpec(((1, len(plans)),)))
        ids = [array_task_id(array.id, number) for number in range(1, len(plans) + 1)]
        sim.plans.update(zip(ids, plans, strict=True))
        sim.clients.submit_tasks([array])
        return ids

    def _wait_for(self, ids: list[bytes], timeout_s: float = SCENARIO_S) -> None:
        announced = self._sim.checker.announced
        if not self._sim.placement.run_until(lambda: all(it in announced for it in ids), timeout_s):
            waiting = next(it for it in ids if it not in announced)
            raise Violation("46", f"{short(waiting)} has not finished after {timeout_s:.0f} s")

    def _failed(self, ids: list[bytes]) -> list[bytes]:
        return [it for it in ids if self._sim.checker.announced[it][0] != TaskState.SUCCEEDED]

    def _starts_on(self, host: Host) -> int:
        return sum(start.node_id == host.node_id for start in self._starts)
