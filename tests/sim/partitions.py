"""Simulations in which long commands run through repeated network partitions, suspends and daemon crashes.

52. A command that every scheduler knew had started is not stopped, unless its task was cancelled, another attempt has
    succeeded or has more work, or another task has taken its limit. Its task fails only if its worker is absent while
    all schedulers are in sync. Its adoption discards no snapshot with more work.

The checker measures work on the simulated processes, independently of the leader's estimates. It compares the work of
all running commands, including duplicates that only one side knew.
"""

from typing import TYPE_CHECKING, Any

from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import FAILED_STATES, FilesSpec, Outcome, TaskSpec, encode
from taskd.protocol.messages import AttemptKey, CommitId, Role, TaskRow
from tests.sim.processes import Plan, Process
from tests.sim.rows import is_final, key_of, record_of
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

WORK_TOLERANCE_S = 0.5  # Message latency, which a leader cannot measure.
LIMIT = 2


class Partitions:
    """Generates a simulation with long partitions, and checks invariant 52 in it."""

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self.is_checked = False
        self._protected: set[AttemptKey] = set()
        # Attempts that a leader has rightly decided to stop, each with that leader's boot number.
        self._excused: set[tuple[AttemptKey, int]] = set()

    # -- Generation ----------------------------------------------------------------------------------------------------

    def draw(self) -> None:
        """Add the hosts, and schedule the tasks and the faults."""
        sim = self._sim
        random = sim.engine.random
        self.is_checked = True
        self._draw_hosts()
        time = 8.0
        for _ in range(random.randint(1, 3)):
            duration_s = random.choice((4.0, 16.0, 25.0, 40.0))
            self._draw_partition(time, time + duration_s)
            time += duration_s + random.choice((0.5, 3.0, 15.0))
        sim.heals_at = time + 10.0
        for _ in range(random.randint(1, 4)):
            sim.engine.at(random.uniform(2.0, 6.0), self._submit)
        for _ in range(random.randint(0, 2)):
            sim.engine.at(random.uniform(6.0, time), self._submit)

    def _draw_hosts(self) -> None:
        sim = self._sim
        random = sim.engine.random
        sim.page = random.choice((1, 500))
        settings = SchedulerSettings(
            long_task_grace_s=random.choice((2.0, 12.0, 300.0)),
            crash_limit=random.choice((1, 3)),
            hand_over_after_s=random.choice((0.5, 10.0)),
            window=random.choice((1, 8192)),
        )
        roles: tuple[Role, ...] = random.choice((("scheduler",), ("scheduler", "worker")))
        for number in range(random.choice((1, 2, 2, 2, 3))):
            sim.add(1 + number, *roles, settings=settings, slots=3)
        for number in range(random.randint(2, 3) - sum(host.is_worker for host in sim.hosts)):
            sim.add(11 + number, "worker", slots=3)
        for host in sim.hosts:
            host.skew_s = random.uniform(-3.0, 3.0)
            host.start()
        sim.clock_error_s = 6.0

    def _draw_partition(self, begins_at: float, heals_at: float) -> None:
        """Split the hosts in two. The links heal one by one, so merges and registrations come in any order."""
        engine = self._sim.engine
        random = engine.random
        hosts = self._sim.hosts
        side = random.sample(hosts, random.randint(1, len(hosts) - 1))
        stagger_s = random.choice((0.0, 2.0, 8.0))
        engine.at(begins_at, self._sim.count_fault, "long_partition")
        for one in side:
            for other in (host for host in hosts if host not in side):
                link_heals_at = heals_at + stagger_s * random.random()
                for link in (self._sim.link(one, other), self._sim.link(other, one)):
                    engine.at(begins_at, link.cut)
                    engine.at(link_heals_at, link.heal)
        if random.random() < 0.4:
            duration_s = random.uniform(3.0, heals_at - begins_at)
            engine.at(heals_at - duration_s, random.choice(hosts).suspend, duration_s)
        if random.random() < 0.4:
            engine.at(heals_at + random.uniform(-2.0, 2.0), self._crash_soon, random.choice(hosts))

    def _crash_soon(self, host: Host) -> None:
        host.effects_left = self._sim.engine.random.randint(0, 40)

    def _submit(self) -> None:
        """Submit a command whose first attempt outlasts the faults. Later attempts may fail or succeed sooner."""
        sim = self._sim
        random = sim.engine.random
        kinds: list[dict[str, Any]] = [
            {},
            {"on_lost": "fail"},
            {"retries": 1},
            {"files": FilesSpec(fetch=("ckpt",), resume=True)},
        ]
        limits = {"licence": LIMIT} if random.random() < 0.3 else {}
        spec = TaskSpec("command", argv=("true",), submitted_s=sim.utc_s, limits=limits, **random.choice(kinds))
        long_s = sim.heals_at - sim.engine.now + 15.0
        later_s, later_outcome = random.choice(
            ((long_s, Outcome.OK), (30.0, Outcome.OK), (random.uniform(0.1, 20.0), Outcome.EXIT_NONZERO))
        )
        task_id = sim.new_id()
        sim.plans[task_id] = Plan((long_s, later_s), (Outcome.OK, later_outcome))
        sim.longest_run_s = max(sim.longest_run_s, long_s)
        sim.clients.submit_tasks([ev.NewTask(task_id, spec, encode(spec))])

    # -- Checking ------------------------------------------------------------------------------------------------------

    def after_write(self) -> None:
        """Protect from failure the commands that are running according to every scheduler's disk."""
        if not self.is_checked:
            return
        for key in self._live_processes():
            if all(_shows_running(host.database.rows.get(key.task_id), key) for host in self._sim.schedulers):
                self._protected.add(key)

    def on_row(self, host: Host, row: TaskRow, commit_id: CommitId) -> None:
        """Check that a leader does not fail the task of a protected command prematurely."""
        if row.state not in FAILED_STATES or record_of(row.record).decided != commit_id:
            return
        for key, process in self._live_processes().items():
            is_protected = key.task_id == row.id and key in self._protected and (key, host.boot) not in self._excused
            if is_protected and not self._may_give_up(host, process.node_id):
                raise Violation("52", f"{host.name} fails the task of {key}, which still runs")

    def _may_give_up(self, leader: Host, worker_id: int) -> bool:
        knowledge = self._sim.checker.knowledge(leader)
        settled_at = self._sim.engine.now - leader.settings.restart_grace_s + 0.01
        standbys = [knowledge.synced.get(host.node_id) for host in self._sim.schedulers if host is not leader]
        are_in_sync = all(standby is not None and standby.since <= settled_at for standby in standbys)
        return are_in_sync and worker_id != leader.node_id and worker_id in knowledge.lost_since

    def on_stop_decided(self, host: Host, key: AttemptKey) -> None:
        """Check a leader's decision to stop an attempt when the message is queued."""
        live = self._live_processes()
        if not self.is_checked or key not in live or (key, host.boot) in self._excused:
            return
        assert host.node.scheduler is not None
        tasks = host.node.scheduler.task_cache.tasks
        row = host.database.rows.get(key.task_id)
        has_finished = key.task_id not in tasks and (
            row is None or is_final(row) or key.task_id in host.node.scheduler.outbox
        )
        holders = [task for task in tasks.values() if task.id != key.task_id and task.key and task.spec.limits]
        is_limit_taken = bool(live[key].launch.spec.limits) and len(holders) >= LIMIT
        rivals_s = [*map(self._work_s, self._rivals(key)), *self._sim.snapshots.snapshots_of_rivals_s(key)]
        work_s = self._work_s(live[key])
        is_outdone = any(rival_s >= work_s - WORK_TOLERANCE_S for rival_s in rivals_s)
        is_success = any(it.task_id == key.task_id and end is Outcome.OK for it, end in self._sim.checker.ended.items())
        if not (has_finished or is_success or is_limit_taken or is_outdone):
            raise Violation("52", f"{host.name} stops {key} after {work_s:.1f} s of work, and no attempt has more")
        self._excused.add((key, host.boot))

    def on_adopted(self, host: Host, row: TaskRow, key: AttemptKey) -> None:
        """Check that an attempt without a running rival has no less work than the snapshot of its successor."""
        live = self._live_processes()
        before = host.database.rows.get(row.id)
        if not self.is_checked or key not in live or before is None or self._rivals(key):
            return
        attempts = record_of(before.record).attempts
        if len(attempts) != len(record_of(row.record).attempts):
            return  # A merge has added attempts, so the row on disk does not show what the leader compared.
        last = attempts[-1]
        if key_of(before, last) != key and last.is_presumed_lost and last.snapshots:
            work_s = self._work_s(live[key])
            snapshot_s = self._sim.snapshots.work_s(last.snapshots[-1])
            if snapshot_s > work_s + WORK_TOLERANCE_S:
                raise Violation(
                    "52", f"{host.name} prefers {work_s:.1f} s of {key} to a snapshot of {snapshot_s:.1f} s"
                )

    def on_stop_sent(self, host: Host, key: AttemptKey) -> None:
        """Check that the decision to stop an attempt is durable."""
        if (
            self.is_checked
            and key in self._live_processes()
            and _shows_running(host.database.rows.get(key.task_id), key)
        ):
            raise Violation("52", f"{host.name} stops {key}, which is still active according to its disk")

    def _live_processes(self) -> dict[AttemptKey, Process]:
        running = (item for host in self._sim.hosts for item in host.processes.running.items())
        return {key: process for key, process in running if key not in self._sim.adoptions.terminated}

    def _rivals(self, key: AttemptKey) -> list[Process]:
        return [it for other, it in self._live_processes().items() if other.task_id == key.task_id and other != key]

    def _work_s(self, process: Process) -> float:
        return self._sim.snapshots.initial_work_s.get(process.launch.key, 0.0) + process.ran_s


def _shows_running(row: TaskRow | None, key: AttemptKey) -> bool:
    if row is None or (attempt := record_of(row.record).active_attempt) is None:
        return False
    return key_of(row, attempt) == key and attempt.started_utc > 0
