"""The oracle that checks every cell of the fault matrices, with sweeps (sweep_load.py) or service calls (calls.py).

1. Work runs on both workers. Its first tasks are blocked in the middle of their commands or calls.
2. The fault is injected and the tasks continue. More work is submitted that only WORKER may run, so that the healthy
   worker cannot mask a fault by doing all of it.
3. Within REPORT_TIMEOUT_S, all work must finish or a problem must identify the faulty machine. Some faults require the
   problem in either case.
4. The fault is repaired. Within HEALTHY_TIMEOUT_S, the status must be "healthy".
5. All work must finish, including a final batch on WORKER. Every task must have succeeded with the correct output,
   unless the documented guarantees allow it to fail. The status must still be "healthy".
"""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Protocol

from tests.faults.fault import Fault
from tests.faults.lab import RESTART_S, Json, Lab, repeating
from tests.faults.sweeps import POLL_S

SETUP_TIMEOUT_S = 180.0  # Guards against a hang before the fault. Unlike the limits below, it is not a requirement.
REPORT_TIMEOUT_S = 90.0
HEALTHY_TIMEOUT_S = 60.0
FINISH_TIMEOUT_S = 60.0
FAULT_HOLD_S = 10.0  # A fault that is reported immediately still lasts this long, so that the work hits it.


class Batch(Protocol):
    """Tasks that a simulated user submits and waits for."""

    @property
    def has_finished(self) -> bool: ...

    def describe(self) -> str: ...


class Workload(Protocol):
    """The work of one cell. FaultRun calls the methods in this order."""

    @property
    def batches(self) -> Sequence[Batch]: ...

    def prepare(self) -> None:
        """Called before the cluster starts."""

    def running(self) -> AbstractContextManager[object]:
        """Allow the following methods to start work, and abandon it on exit."""

    def held_midway(self) -> AbstractContextManager[None]:
        """Start the first tasks, and keep them from finishing during the block."""

    def submit_during_fault(self) -> None: ...

    def submit_after_repair(self) -> None: ...

    def violations(self) -> Iterator[str]: ...


class FaultRun:
    """Runs one fault in one lab. After `run`, the cell has passed if `violations` is empty."""

    def __init__(self, lab: Lab, fault: Fault, workload: Workload) -> None:
        self.outcome = ""  # "healed" or "listed", with details
        self.violations: list[str] = []
        self._lab = lab
        self._fault = fault
        self._workload = workload

    def run(self) -> None:
        lab, workload = self._lab, self._workload
        self._fault.prepare(lab)
        workload.prepare()
        lab.start_cluster()
        with repeating(lab.restart_exited_daemons, RESTART_S), workload.running():
            with ExitStack() as repair:
                with workload.held_midway():
                    assert within(HEALTHY_TIMEOUT_S, self._is_healthy), f"before the fault: {self._status()}"
                    repair.enter_context(self._fault.active(lab))
                workload.submit_during_fault()
                self._expect_finished_or_reported()
            self._expect_healthy()
            self._expect_finished()
            self.violations += workload.violations()

    def _expect_finished_or_reported(self) -> None:
        assert within(SETUP_TIMEOUT_S, self._fault.has_triggered), self._unfinished()
        started_at = time.monotonic()
        while (elapsed_s := time.monotonic() - started_at) < REPORT_TIMEOUT_S:
            if self._all_finished() and not self._fault.reported_as:
                self.outcome = f"healed in {elapsed_s:.0f} s"
                return
            kinds = self._reported_problem_kinds()
            if kinds and self._fault.reported_as in ("", *kinds):
                self.outcome = f"listed in {elapsed_s:.0f} s: {', '.join(kinds)}"
                within(FAULT_HOLD_S, self._all_finished)
                return
            time.sleep(POLL_S)
        self.violations.append(f"not reported after {REPORT_TIMEOUT_S:.0f} s: {self._status()}; {self._unfinished()}")

    def _expect_healthy(self) -> None:
        if not within(HEALTHY_TIMEOUT_S, self._is_healthy):
            self.violations.append(f"not healthy {HEALTHY_TIMEOUT_S:.0f} s after the repair: {self._status()}")

    def _expect_finished(self) -> None:
        self._workload.submit_after_repair()
        if not within(FINISH_TIMEOUT_S, self._all_finished):
            self.violations.append(f"stuck after the repair: {self._status()}; {self._unfinished()}")
        elif not self.violations and not within(FAULT_HOLD_S, self._is_healthy):
            self.violations.append(f"a problem reappeared after the repair: {self._status()}")

    def _all_finished(self) -> bool:
        return all(batch.has_finished for batch in self._workload.batches)

    def _unfinished(self) -> str:
        return "; ".join(batch.describe() for batch in self._workload.batches if not batch.has_finished)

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


def within(seconds: float, check: Callable[[], bool]) -> bool:
    """Poll `check` and return whether it becomes true within `seconds`."""
    deadline = time.monotonic() + seconds
    while not check():
        if time.monotonic() > deadline:
            return False
        time.sleep(POLL_S)
    return True
