"""Runs each fault in the matrices against the oracle. To run one: make test-faults ARGS="-k worker_link-flaps"."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.faults.call_table import CALL_SAMPLE, CALL_TABLE
from tests.faults.calls import Calls
from tests.faults.fault import Fault
from tests.faults.lab import WORKER, Lab, new_lab
from tests.faults.oracle import FaultRun, Workload
from tests.faults.processes import Killed, daemon
from tests.faults.sweep_load import Sweeps
from tests.faults.table import SAMPLE, TABLE, Row, cells, faults

RecordProperty = Callable[[str, object], None]


def cases(table: dict[str, Row], sample: set[str]) -> list[Any]:
    return [
        pytest.param(fault, id=name, marks=[pytest.mark.sample] if name in sample else [])
        for name, fault in faults(table)
    ]


@pytest.mark.parametrize("table", [TABLE, CALL_TABLE])
def test_every_fault_matrix_cell_has_a_fault_or_a_reason_for_omitting_it(table: dict[str, Row]) -> None:
    assert [name for name, cell in cells(table) if not cell] == []


def test_call_matrix_has_a_row_for_every_dependency() -> None:
    assert TABLE.keys() - CALL_TABLE.keys() == set()


@pytest.mark.parametrize(("table", "sample"), [(TABLE, SAMPLE), (CALL_TABLE, CALL_SAMPLE)])
def test_fault_names_are_unique_and_sampled_subset_lists_only_existing_faults(
    table: dict[str, Row], sample: set[str]
) -> None:
    names = [name for name, _ in faults(table)]
    assert len(set(names)) == len(names)
    assert sample - set(names) == set()


def run_cell(fault: Fault, workload: Callable[[Lab, Fault], Workload], logs: Path) -> FaultRun:
    with new_lab(logs) as lab:
        fault_run = FaultRun(lab, fault, workload(lab, fault))
        fault_run.run()
        if fault_run.violations:
            (logs / "state.txt").write_text(lab.describe())
    return fault_run


def report(fault_run: FaultRun, logs: Path, record_property: RecordProperty) -> None:
    record_property("outcome", fault_run.outcome)
    if fault_run.violations:
        pytest.fail("\n".join([*fault_run.violations, f"Logs are in {logs}"]), pytrace=False)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("fault", cases(TABLE, SAMPLE))
def test_sweeps_under_injected_fault(fault: Fault, tmp_path: Path, record_property: RecordProperty) -> None:
    report(run_cell(fault, Sweeps, tmp_path), tmp_path, record_property)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("fault", cases(CALL_TABLE, CALL_SAMPLE))
def test_calls_under_injected_fault(fault: Fault, tmp_path: Path, record_property: RecordProperty) -> None:
    report(run_cell(fault, partial(Calls, logs=tmp_path), tmp_path), tmp_path, record_property)


@pytest.mark.timeout(600)
def test_oracle_notices_repeated_calls_of_real_worker_crash(tmp_path: Path) -> None:
    violations = run_cell(Killed(WORKER, daemon), partial(Calls, logs=tmp_path), tmp_path).violations
    assert any("was called 2 times" in violation for violation in violations), violations
