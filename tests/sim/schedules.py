"""Simulates users changing schedules and the API submitting due runs, and checks the resulting tasks.

Uses a separate random generator, so that other simulations are unaffected.
"""

from hashlib import sha256
from random import Random
from typing import TYPE_CHECKING, Any

import msgspec

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.schedule import Schedule, ScheduledRun, decode_schedule, watermark_name
from taskd.core.tasks.spec import TaskSpec, encode
from taskd.protocol.messages import CommitId
from taskd.scheduler.leader import schedules as schedules_module
from tests.sim.processes import Plan
from tests.sim.rows import is_final, record_of
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.clients import ClientRequest
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

EVERY = 4  # One in this many simulations has schedules.
OWNER = "user"
ScheduledTime = tuple[str, float]  # A schedule's watermark name, and a time.


class SimulatedSchedules:
    """Generates schedules and checks their runs."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.random = Random(sim.seed ^ 0x5C4ED)
        schedules_module.MISSED_S = 60.0
        self._names: dict[str, None] = {}
        self._schedules: dict[str, Schedule] = {}  # By watermark name.
        self._runs: dict[bytes, ScheduledTime] = {}  # By task ID.
        self._tasks: dict[tuple[str, float], bytes] = {}  # By schedule name and time.
        self._handled: dict[ScheduledTime, None] = {}

    # -- Generation ----------------------------------------------------------------------------------------------------

    def draw(self, length_s: float) -> None:
        """Add schedules, and later changes to them, to the simulation."""
        random, at = self.random, self.sim.engine.at
        schedules_module.MISSED_S = random.choice((4.0, 60.0))
        for number in range(random.choice((1, 2))):
            name = f"job{number}"
            self._names[name] = None
            options = {"every_s": random.choice((1, 2, 5)), "overlap": random.choice(("skip", "allow"))}
            at(random.uniform(0.5, 5.0), self.set_schedule, name, options)
            for _ in range(random.choice((0, 1, 3))):
                change = random.choice(({}, {"paused": True}, {"every_s": 3}, None))
                at(random.uniform(5.0, length_s), self.set_schedule, name, None if change is None else options | change)

    def set_schedule(self, name: str, options: dict[str, Any] | None) -> None:
        """Add or change a schedule, or remove it if `options` is None."""
        self.sim.clients.set_schedule(name, options)

    def remove_all(self) -> None:
        """Remove all schedules, repeatedly because an older request may still be in flight."""
        for name in self._names:
            for delay_s in (0.0, 12.0, 25.0):
                self.sim.engine.after(delay_s, self.set_schedule, name, None)

    def event(self, call: int, request: ClientRequest, host: Host) -> ev.MetadataChangeRequested:
        """Translate a client request into a scheduler event, as the API does."""
        assert request.schedule is not None
        name, options = request.schedule
        value = b""
        if options is not None:
            value = msgspec.json.encode(Schedule(int(host.utc()), msgspec.Raw(b"{}"), **options))
        return ev.MetadataChangeRequested(call, "schedule", OWNER, name, value)

    # -- The API -------------------------------------------------------------------------------------------------------

    def start_run(self, host: Host, run: ScheduledRun) -> None:
        """Submit the task of a due run after a short delay."""
        self.sim.engine.after(0.05 * self.random.random(), host.deliver_to_boot, host.boot, self._submit, host, run)

    def _submit(self, host: Host, run: ScheduledRun) -> None:
        assert host.node.scheduler is not None
        row = host.node.scheduler.metadata.get("schedule", run.owner, run.name)
        if row is None or row.commit_id != run.commit_id:
            return
        mark, schedule, rows = watermark_name("dealt", run), decode_schedule(row.value), host.database.rows
        self._schedules[mark] = schedule
        last = rows.get(self.task_id(run.name, run.last_utc))
        roll = self.random.random()
        if roll < 0.05:
            return  # The cluster is full.
        if roll < 0.1 or (schedule.overlap == "skip" and last is not None and not is_final(last)):
            self._handled[mark, run.at_utc] = None
            host.handle_event(ev.RunNotStarted(run, "skipped", "the last run has not ended"))
            return
        task_id = self.task_id(run.name, run.at_utc)
        self._runs[task_id] = mark, run.at_utc
        self.sim.plans.setdefault(task_id, Plan((self.random.uniform(0.1, 3.0),)))
        spec = TaskSpec("command", name=f"{run.name} {run.at_utc}", submitted_s=host.utc(), argv=("true",))
        host.relay.submit_run([] if task_id in rows else [ev.NewTask(task_id, spec, encode(spec))], run)

    def task_id(self, name: str, at_utc: float) -> bytes:
        """Return the deterministic task ID of a run."""
        return int(at_utc).to_bytes(6) + b"\x70\0" + sha256(f"{name} {at_utc}".encode()).digest()[:8]

    # -- Checks --------------------------------------------------------------------------------------------------------

    def check_commit(self, host: Host, commit: fx.Commit, commit_id: CommitId) -> None:
        """Check the runs and watermarks in a leader's commit."""
        marks = {row.name: row.number for row in commit.metadata if row.kind == "mark" and row.commit_id == commit_id}
        written = []
        for row in commit.inserted:
            if row.id in self._runs and record_of(row.record).accepted == commit_id:
                mark, at_utc = self._runs[row.id]
                written.append((mark, at_utc))
                name = mark.split()[-1]
                if self._tasks.setdefault((name, at_utc), row.id) != row.id:
                    raise Violation("19", f"{host.name} creates a second task for the run of {name} at {at_utc}")
                if marks.get(mark, 0.0) < at_utc:
                    raise Violation("19", f"{host.name} writes the run of {name} at {at_utc} without its watermark")
        self._handled.update(dict.fromkeys(written))
        for mark, number in marks.items():
            if mark in self._schedules and number < float("inf"):
                self._check_gaps(host, mark, number)

    def _check_gaps(self, host: Host, mark: str, until_utc: float) -> None:
        """Check that each scheduled time up to the watermark ran or was skipped. After a missed run, only the last is
        required.
        """
        schedule, known = self._schedules[mark], host.database.metadata.get(("mark", OWNER, mark))
        name, is_missed = mark.rsplit(maxsplit=1)[-1], False
        at_utc = schedule.since_utc + schedule.every_s
        while at_utc <= until_utc:
            if known is None or at_utc > known.number:  # This leader has no record of the run.
                late_s = host.utc() - at_utc + 2 * self.sim.clock_error_s
                is_missed |= late_s > schedules_module.MISSED_S - 0.1
            # Another leader may have created the task.
            if (mark, at_utc) not in self._handled and (name, at_utc) not in self._tasks:
                if not is_missed or at_utc == until_utc:
                    raise Violation("19", f"{host.name} omits the run of {mark} at {at_utc}")
                self._handled[mark, at_utc] = None
            at_utc += schedule.every_s
