"""The oracle that checks every cell of the fault matrix.

1. A sweep runs on both workers. Its first tasks have filled the caches and are blocked in the middle of their commands.
2. The fault is injected and the tasks continue. Two more sweeps are submitted that only WORKER may run, one with the
   same files and one with new files, so that the healthy worker cannot mask a fault by doing all the work.
3. Within REPORT_TIMEOUT_S, all sweeps must finish or a problem must identify the faulty machine. Some faults require
   the problem in either case.
4. The fault is repaired. Within HEALTHY_TIMEOUT_S, the status must be "healthy".
5. All sweeps must finish, including a final one on WORKER. Every task must have succeeded with the correct output,
   unless the documented guarantees allow it to fail. The status must still be "healthy".
"""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack

from taskd.client.responses import Result
from tests.faults.fault import Fault, MayFail
from tests.faults.lab import RESTART_S, SLOTS, WORKER, Json, Lab, repeating
from tests.faults.sweeps import POLL_S, Sweep, SweepWorkload, install_software, new_inputs

SETUP_TIMEOUT_S = 180.0  # Guards against a hang before the fault. Unlike the limits below, it is not a requirement.
REPORT_TIMEOUT_S = 90.0
HEALTHY_TIMEOUT_S = 60.0
FINISH_TIMEOUT_S = 60.0
FAULT_HOLD_S = 10.0  # A fault that is reported immediately still lasts this long, so that the sweeps hit it.
CRASH_LIMIT = 3
ONLY_ON_WORKER = ("--constraint", f"node={WORKER}")


class FaultRun:
    """Runs one fault in one lab. After `run`, the cell has passed if `violations` is empty."""

    def __init__(self, lab: Lab, fault: Fault) -> None:
        self.outcome = ""  # "healed" or "listed", with details
        self.violations: list[str] = []
        self._lab = lab
        self._fault = fault
        self._sweeps: list[Sweep] = []
        self._interrupted: set[tuple[str, int]] = set()  # (sweep name, index) of the tasks running at injection
        self._stack = ExitStack()

    def run(self) -> None:
        lab = self._lab
        self._fault.prepare(lab)
        install_software(lab)
        lab.start_cluster()
        with repeating(lab.restart_exited_daemons, RESTART_S), self._stack:
            with ExitStack() as repair:
                self._inject_fault(repair)
                self._expect_finished_or_reported()
            self._expect_healthy()
            self._expect_finished()
        for sweep in self._sweeps:
            self.violations += self._check_tasks(sweep)

    def _inject_fault(self, repair: ExitStack) -> None:
        lab, workload = self._lab, self._fault.workload
        known = new_inputs(lab.directory / "known", SweepWorkload().data_bytes)
        first = Sweep(lab, "first", known, SweepWorkload(task_count=2 * SLOTS))
        with first.gate_closed():
            self._start(first)
            assert _within(SETUP_TIMEOUT_S, lambda: len(first.at_gate()) == SLOTS), first.describe()
            assert _within(HEALTHY_TIMEOUT_S, self._is_healthy), f"before the fault: {self._status()}"
            self._interrupted = {(first.name, number) for number in first.at_gate()}
            repair.enter_context(self._fault.active(lab))
        self._start(Sweep(lab, "known files", known, SweepWorkload(), *ONLY_ON_WORKER))
        constraints = ONLY_ON_WORKER if workload.is_for_one_worker else ()
        self._start(
            Sweep(lab, "new files", new_inputs(lab.directory / "new", workload.data_bytes), workload, *constraints)
        )

    def _expect_finished_or_reported(self) -> None:
        assert _within(SETUP_TIMEOUT_S, self._fault.has_triggered), self._unfinished()
        started_at = time.monotonic()
        while (elapsed_s := time.monotonic() - started_at) < REPORT_TIMEOUT_S:
            if self._all_finished() and not self._fault.reported_as:
                self.outcome = f"healed in {elapsed_s:.0f} s"
                return
            kinds = self._reported_problem_kinds()
            if kinds and self._fault.reported_as in ("", *kinds):
                self.outcome = f"listed in {elapsed_s:.0f} s: {', '.join(kinds)}"
                _within(FAULT_HOLD_S, self._all_finished)
                return
            time.sleep(POLL_S)
        self.violations.append(f"not reported after {REPORT_TIMEOUT_S:.0f} s: {self._status()}; {self._unfinished()}")

    def _expect_healthy(self) -> None:
        if not _within(HEALTHY_TIMEOUT_S, self._is_healthy):
            self.violations.append(f"not healthy {HEALTHY_TIMEOUT_S:.0f} s after the repair: {self._status()}")

    def _expect_finished(self) -> None:
        inputs = new_inputs(self._lab.directory / "last", SweepWorkload().data_bytes)
        self._start(Sweep(self._lab, "last", inputs, SweepWorkload(), *ONLY_ON_WORKER))
        if not _within(FINISH_TIMEOUT_S, self._all_finished):
            self.violations.append(f"stuck after the repair: {self._status()}; {self._unfinished()}")
        elif not self.violations and not _within(FAULT_HOLD_S, self._is_healthy):
            self.violations.append(f"a problem reappeared after the repair: {self._status()}")

    def _check_tasks(self, sweep: Sweep) -> Iterator[str]:
        if sweep.has_finished and (wrong := list(sweep.wrong_results())):
            yield f"tasks succeeded with wrong results in sweep {sweep.name!r}: {', '.join(wrong)}"
        failed = [task for task in sweep.results if not task.is_success]
        if forbidden := [task for task in failed if not self._may_fail(sweep, task)]:
            indexes = [task.index for task in forbidden]
            first = forbidden[0]
            reason = f"{first.state}, exit code {first.exit_code}, {first.reason or first.error}"
            yield f"tasks {indexes} of sweep {sweep.name!r} did not succeed: {reason}"

    def _may_fail(self, sweep: Sweep, task: Result) -> bool:
        match self._fault.may_fail:
            case MayFail.NONE:
                return False
            case MayFail.RUNNING:
                return (sweep.name, task.index) in self._interrupted
            case MayFail.LOST_TOO_OFTEN:
                return task.attempts >= CRASH_LIMIT and task.exit_code is None
            case MayFail.ALL:
                return sweep.name != "last"

    # -- Sweeps --------------------------------------------------------------------------------------------------------

    def _start(self, sweep: Sweep) -> None:
        self._sweeps.append(self._stack.enter_context(sweep.running()))

    def _all_finished(self) -> bool:
        return all(sweep.has_finished for sweep in self._sweeps)

    def _unfinished(self) -> str:
        return "; ".join(sweep.describe() for sweep in self._sweeps if not sweep.has_finished)

    # -- Problems ------------------------------------------------------------------------------------------------------

    def _problems(self) -> list[Json] | None:
        """Return the cluster's problems, or None if the API is not responding."""
        cluster = self._lab.get("/v1/cluster")
        return None if cluster is None else cluster["problems"]

    def _is_healthy(self) -> bool:
        return self._problems() == []

    def _reported_problem_kinds(self) -> list[str]:
        return sorted(
            {problem["kind"] for problem in self._problems() or () if problem["node"] in self._fault.machines}
        )

    def _status(self) -> str:
        problems = self._problems()
        if problems is None:
            return "the status request got no response"
        lines = [f"{problem['kind']} of {problem['node'] or 'the cluster'} ({problem['text']})" for problem in problems]
        return f"the status is {', '.join(lines) or 'healthy'}"


def _within(seconds: float, check: Callable[[], bool]) -> bool:
    """Poll `check` and return whether it becomes true within `seconds`."""
    deadline = time.monotonic() + seconds
    while not check():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)
    return True
