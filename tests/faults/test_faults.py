"""Runs each fault in the matrix against the oracle. To run one: make test-faults ARGS="-k worker_link-flaps"."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.faults.fault import Fault
from tests.faults.lab import new_lab
from tests.faults.oracle import FaultRun
from tests.faults.table import SAMPLE, cells, faults

CASES = [pytest.param(fault, id=name, marks=[pytest.mark.sample] if name in SAMPLE else []) for name, fault in faults()]


def test_every_fault_matrix_cell_has_a_fault_or_a_reason_for_omitting_it() -> None:
    assert [name for name, cell in cells() if not cell] == []


def test_fault_names_are_unique_and_sampled_subset_lists_only_existing_faults() -> None:
    names = [name for name, _ in faults()]
    assert len(set(names)) == len(names)
    assert SAMPLE - set(names) == set()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("fault", CASES)
def test_cluster_keeps_its_invariants_under_injected_fault(
    fault: Fault, tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    with new_lab(logs=tmp_path) as lab:
        fault_run = FaultRun(lab, fault)
        fault_run.run()
        if fault_run.violations:
            (tmp_path / "state.txt").write_text(lab.describe())
    record_property("outcome", fault_run.outcome)
    if fault_run.violations:
        pytest.fail("\n".join([*fault_run.violations, f"Daemon logs are in {tmp_path}"]), pytrace=False)
