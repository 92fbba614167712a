"""The workload of table.py: sweeps with files.

The first sweep fills the caches. During the fault, one sweep has the same files and one has new files.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

from taskd.client.responses import Result
from tests.faults.fault import CRASH_LIMIT, Fault, MayFail
from tests.faults.lab import SLOTS, WORKER, Lab
from tests.faults.oracle import SETUP_TIMEOUT_S, within
from tests.faults.sweeps import Sweep, SweepWorkload, install_software, new_inputs

ONLY_ON_WORKER = ("--constraint", f"node={WORKER}")


class Sweeps:
    """Implements oracle.Workload."""

    def __init__(self, lab: Lab, fault: Fault) -> None:
        self.batches: list[Sweep] = []
        self._lab = lab
        self._fault = fault
        self._known = lab.directory / "known"
        self._interrupted: set[tuple[str, int]] = set()  # (sweep name, index) of the tasks running at injection
        self._stack = ExitStack()

    def prepare(self) -> None:
        install_software(self._lab)
        new_inputs(self._known, SweepWorkload().data_bytes)

    def running(self) -> ExitStack:
        return self._stack

    @contextmanager
    def held_midway(self) -> Iterator[None]:
        first = Sweep(self._lab, "first", self._known, SweepWorkload(task_count=2 * SLOTS))
        with first.gate_closed():
            self._start(first)
            assert within(SETUP_TIMEOUT_S, lambda: len(first.at_gate()) == SLOTS), first.describe()
            self._interrupted = {(first.name, number) for number in first.at_gate()}
            yield

    def submit_during_fault(self) -> None:
        lab, workload = self._lab, self._fault.workload
        self._start(Sweep(lab, "known files", self._known, SweepWorkload(), *ONLY_ON_WORKER))
        constraints = ONLY_ON_WORKER if workload.is_for_one_worker else ()
        inputs = new_inputs(lab.directory / "new", workload.data_bytes)
        self._start(Sweep(lab, "new files", inputs, workload, *constraints))

    def submit_after_repair(self) -> None:
        inputs = new_inputs(self._lab.directory / "last", SweepWorkload().data_bytes)
        self._start(Sweep(self._lab, "last", inputs, SweepWorkload(), *ONLY_ON_WORKER))

    def violations(self) -> Iterator[str]:
        for sweep in self.batches:
            yield from self._check_tasks(sweep)

    def _start(self, sweep: Sweep) -> None:
        self.batches.append(self._stack.enter_context(sweep.running()))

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
