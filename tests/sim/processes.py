"""Simulated task processes, whose durations and outcomes come from each task's Plan.

They belong to the machine's supervisor, which outlives the worker and keeps commands and outcomes for the next one.
"""

from collections import Counter
from collections.abc import Iterable
from typing import TYPE_CHECKING, Literal

from msgspec import Struct
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.spec import (
    INPUTS_MISSING,
    MEMORY_FULL,
    PROGRAM_NOT_FOUND,
    SHARED_PROCESS_FAILED,
    ErrorInfo,
    Outcome,
    Report,
    encode,
)
from taskd.protocol import messages as msg

if TYPE_CHECKING:
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

SHORT_S = 0.02  # Runners do not report the start of shorter tasks.
SEARCH_S = 5.0  # A worker reports missing inputs this long after searching for them.
SNAPSHOT_S = 0.2  # The time until the first snapshot. Later intervals grow.
MEMORY_BYTES = 1200 << 20  # Per worker.
GROWTH_STEPS = 4  # An attempt reaches its peak memory in this many steps.
SHARED_LOSS = ErrorInfo(SHARED_PROCESS_FAILED, "its shared process died")

# `starts_late` also hangs, but its code starts just as the worker abandons it.
StartFailureKind = Literal["machine_error", "no_program", "hangs", "starts_late"]


class Plan(Struct):
    """The behavior of a task's successive attempts. The last item of each tuple applies to all further attempts."""

    durations_s: tuple[float, ...] = (0.1,)
    outcomes: tuple[Outcome, ...] = (Outcome.OK,)
    exits_on_sigterm: bool = True  # Otherwise only SIGKILL stops it.
    kills_worker: int = 0  # This many initial attempts crash the worker's machine.
    reports: tuple[bytes, ...] = (b"",)
    forged_report: bytes = b""  # Sent instead of the real report if an attempt fails.
    start_failures: tuple[StartFailureKind, ...] = ()  # For the first attempts on each machine.
    memory_bytes: int = 0
    delivery_s: float = 0.0  # From process exit until its files are stored.
    is_store_full: bool = False  # The file store is full during the result upload.
    inputs_on: int = 0  # The node ID of the only scheduler that has its inputs; 0 if all do.


class Process:
    """One attempt's process. It belongs to the worker that launched it, even if another worker takes over the
    supervisor.
    """

    def __init__(self, launch: fx.LaunchRequest, host: Host, outcome: Outcome) -> None:
        self.launch = launch
        self.snapshot: msg.DirectorySnapshot | None = None  # The newest one.
        self.is_delivering = False
        self.memory_bytes = 0
        self.node_id = host.node_id
        self.outcome = outcome
        self.since = host.sim.engine.now
        self.started_utc = host.utc()  # The same instant on the machine's clock.
        self.started_awake_at = host.awake()
        self._host = host

    @property
    def ran_s(self) -> float:
        """Its running time so far, without suspends."""
        return self._host.awake() - self.started_awake_at

    @property
    def survives(self) -> bool:
        """Whether the process keeps running without its worker."""
        return self.launch.spec.type == "command"


class Supervisor:
    """The processes of one machine, and the outcomes that no worker has collected yet."""

    def __init__(self, sim: Simulation, host: Host) -> None:
        self.running: dict[msg.AttemptKey, Process] = {}
        self.ended: dict[msg.AttemptKey, tuple[Process, msg.AttemptEnded]] = {}
        self.started_late: set[msg.AttemptKey] = set()
        self._hanging: dict[msg.AttemptKey, tuple[fx.LaunchRequest, StartFailureKind]] = {}
        self._start_failure_counts: Counter[bytes] = Counter()  # By task ID.
        self._sim = sim
        self._host = host

    # -- Worker lifecycle ----------------------------------------------------------------------------------------------

    def connect(self, host: Host) -> None:
        """Attach a worker, and drop the attempts that belong to other workers."""
        self._host = host
        self._hanging.clear()
        self.running = {key: it for key, it in self.running.items() if it.node_id == host.node_id}
        self.ended = {key: end for key, end in self.ended.items() if end[0].node_id == host.node_id}

    def held(self) -> list[ev.RunningAttempt]:
        """Return all attempts, including finished ones that were not collected yet."""
        kept = [*self.running.values(), *(process for process, _ in self.ended.values())]
        return [
            ev.RunningAttempt(process.launch.key, process.launch.spec, process.started_utc, process.ran_s)
            for process in kept
        ]

    def uncollected(self) -> list[msg.AttemptEnded]:
        return [ended for _, ended in self.ended.values()]

    def acknowledge(self, keys: Iterable[msg.AttemptKey]) -> None:
        """Drop the outcomes that the worker has journaled."""
        for key in keys:
            self.ended.pop(key, None)

    def lose_worker(self) -> None:
        """Drop the calls that ran inside the dead worker."""
        self._hanging.clear()
        self.running = {key: process for key, process in self.running.items() if process.survives}
        self.ended = {key: end for key, end in self.ended.items() if end[0].survives}

    def die(self) -> None:
        """Drop everything because the machine went down."""
        self._hanging.clear()
        self.running.clear()
        self.ended.clear()

    # -- Attempts ----------------------------------------------------------------------------------------------------

    def start(self, launch: fx.LaunchRequest) -> None:
        """Start an attempt, or simulate the start failure in its plan."""
        key = launch.key
        holder = self._sim.plan_of(key.task_id).inputs_on
        if holder and holder not in self._host.peers.open:
            self._hanging[key] = launch, "machine_error"
            self._sim.engine.after(SEARCH_S, self._finish_unstarted, key, Outcome.SPAWN_FAILED, INPUTS_MISSING)
            return
        start_failures = self._sim.plan_of(key.task_id).start_failures[self._start_failure_counts[key.task_id] :]
        if not start_failures:
            self._run(launch)
            return
        self._start_failure_counts[key.task_id] += 1
        self._sim.count_fault("start_failure")
        self._hanging[key] = launch, start_failures[0]
        call_later = self._sim.engine.after
        if start_failures[0] == "machine_error":
            call_later(SHORT_S, self._finish_unstarted, key, Outcome.RETURNED, "MachineError")
        elif start_failures[0] == "no_program":
            call_later(SHORT_S, self._finish_unstarted, key, Outcome.SPAWN_FAILED, PROGRAM_NOT_FOUND)
        else:
            call_later(SHORT_S, self._report_phase, key)

    def _report_phase(self, key: msg.AttemptKey) -> None:
        if key in self._hanging:
            progress = msg.AttemptProgress(None, "gets its files", "getting_files")
            self._progressed([msg.AttemptStarted(key, 0.0, progress)], [])

    def _finish_unstarted(self, key: msg.AttemptKey, outcome: Outcome, error_type: str) -> None:
        if self._hanging.pop(key, None) is not None:
            report = encode(Report(error=ErrorInfo(error_type)))
            self._progressed([], [msg.AttemptEnded(key, outcome, 0.0, self._host.utc(), report)])

    def _run(self, launch: fx.LaunchRequest) -> None:
        sim, key = self._sim, launch.key
        sim.checker.on_launched(self._host, launch)
        number = sim.checker.launch_count(key.task_id) - 1
        plan = sim.plan_of(key.task_id)
        duration_s = plan.durations_s[min(number, len(plan.durations_s) - 1)]
        outcome = plan.outcomes[min(number, len(plan.outcomes) - 1)]
        if self._host.node_id in sim.placement.broken:
            duration_s = 0.001
            outcome = Outcome.SPAWN_FAILED
        if (forced_outcome := sim.services.on_launched(self._host, launch)) is not None:
            duration_s = 0.001
            outcome = forced_outcome
        self.running[key] = Process(launch, self._host, outcome)
        call_later = sim.engine.after
        if number < plan.kills_worker:
            sim.count_fault("poison")
            call_later(duration_s, self._crash_machine, key)
        if duration_s > SHORT_S and outcome is not Outcome.SPAWN_FAILED:
            call_later(SHORT_S / 2, self._report_started, key)
            if launch.spec.resumes:
                call_later(SNAPSHOT_S, self._take_snapshot, key)
            for step in range(1, GROWTH_STEPS + 1) if plan.memory_bytes else ():
                call_later(
                    duration_s * step / (GROWTH_STEPS + 1), self._grow, key, plan.memory_bytes * step // GROWTH_STEPS
                )
        if plan.delivery_s and outcome is Outcome.OK:
            call_later(duration_s, self._deliver, key, 0)
            duration_s += plan.delivery_s
        call_later(duration_s, self._finish, key)
        if launch.spec.timeout_s and self.running[key].survives and outcome is not Outcome.SPAWN_FAILED:
            # The shim enforces the timeout.
            call_later(
                launch.spec.timeout_s + (0.01 if plan.exits_on_sigterm else launch.spec.grace_s),
                self._finish,
                key,
                Outcome.TIMEOUT,
            )

    def _deliver(self, key: msg.AttemptKey, seconds: int) -> None:
        if (process := self.running.get(key)) is not None:
            process.is_delivering = True
            self._sim.tenants.deliveries.add(key)
            is_full = self._sim.plan_of(key.task_id).is_store_full
            progress = msg.AttemptProgress(None, "sends", "sending_results", 0 if is_full else seconds, is_full)
            self._progressed([msg.AttemptStarted(key, process.started_utc, progress)], [])
            self._sim.engine.after(1.0, self._deliver, key, seconds + 1)

    def _crash_machine(self, key: msg.AttemptKey) -> None:
        if key in self.running and self._host.is_up:
            self._host.lose_power()
            self._sim.restart_later(self._host)

    def _report_started(self, key: msg.AttemptKey) -> None:
        process = self.running.get(key)
        if process is not None:
            self._progressed([msg.AttemptStarted(key, process.started_utc)], [])

    def _grow(self, key: msg.AttemptKey, size_bytes: int) -> None:
        """Set an attempt's memory use. Like the OOM killer, kill the largest attempt while memory is exhausted."""
        if (process := self.running.get(key)) is not None:
            process.memory_bytes = size_bytes
            self._progressed([msg.AttemptStarted(key, process.started_utc, memory_bytes=size_bytes)], [])
        while sum(it.memory_bytes for it in self.running.values()) > MEMORY_BYTES:
            self._sim.count_fault("full_memory")
            self._finish(max(self.running, key=lambda it: self.running[it].memory_bytes), Outcome.OOM)

    def _take_snapshot(self, key: msg.AttemptKey) -> None:
        if (process := self.running.get(key)) is not None:
            status = self._sim.snapshots.take(process, self._host.utc(), is_final=False)
            assert status.newest is not None
            process.snapshot = status.newest
            self._progressed([msg.AttemptStarted(key, process.started_utc, snapshots=status)], [])
            self._sim.engine.after(SNAPSHOT_S * process.snapshot.number, self._take_snapshot, key)

    def _progressed(self, started: list[msg.AttemptStarted], ended: list[msg.AttemptEnded]) -> None:
        self._host.deliver(self._host.handle_event, ev.Progressed(started, ended))

    def _finish(self, key: msg.AttemptKey, outcome: Outcome | None = None) -> None:
        process = self.running.get(key)
        if process is None or (process.is_delivering and outcome is Outcome.SIGNAL):
            return
        del self.running[key]
        outcome = process.outcome if outcome is None else outcome
        self._sim.checker.on_process_ended(self._host, process, outcome)
        started_utc = 0.0 if outcome is Outcome.SPAWN_FAILED else process.started_utc
        reports = self._sim.plan_of(key.task_id).reports
        ended = msg.AttemptEnded(
            key, outcome, started_utc, self._host.utc(), reports[min(key.number, len(reports)) - 1]
        )
        if process.snapshot is not None and not ended.report:
            last = self._sim.snapshots.take(process, self._host.utc(), is_final=True)
            ended = replace(ended, report=encode(Report(snapshots=last)))
        if outcome is Outcome.UNAVAILABLE:
            ended = replace(ended, report=encode(Report(is_unavailable=True)))
        if process.memory_bytes:
            error = ErrorInfo(MEMORY_FULL) if outcome is Outcome.OOM else None
            ended = replace(ended, report=encode(Report(error=error, memory_peak_bytes=process.memory_bytes)))
        if outcome is Outcome.SIGNAL and not (process.survives or process.launch.spec.runs_alone):
            ended = replace(ended, outcome=Outcome.LOST, report=encode(Report(error=SHARED_LOSS)))
        self.ended[key] = process, ended
        self._progressed([], [ended])

    def terminate(self, key: msg.AttemptKey) -> None:
        """Send SIGTERM. The attempt exits shortly, unless its plan ignores the signal."""
        self._sim.adoptions.terminated.add(key)
        if key in self._hanging:
            self._sim.engine.after(0.002, self._finish_unstarted, key, Outcome.PREEMPTED, "")
        if key in self.running and self._sim.plan_of(key.task_id).exits_on_sigterm:
            self._sim.engine.after(0.01, self._finish, key, Outcome.SIGNAL)

    def kill(self, key: msg.AttemptKey) -> None:
        """Send SIGKILL."""
        if key in self._hanging and self._hanging[key][1] == "starts_late":
            self.started_late.add(key)
            self._run(self._hanging.pop(key)[0])
        elif key in self._hanging:
            self._sim.engine.after(0.002, self._finish_unstarted, key, Outcome.PREEMPTED, "")
        if key in self.running:
            self._sim.engine.after(0.002, self._finish, key, Outcome.SIGNAL)
