"""Runs each fault in the matrix against the oracle. To run one: make test-faults ARGS="-k worker_link-flaps"."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.faults.fault import Fault
from tests.faults.judge import Trial
from tests.faults.lab import new_lab
from tests.faults.table import SAMPLE, cells, faults

CASES = [pytest.param(fault, id=name, marks=[pytest.mark.sample] if name in SAMPLE else []) for name, fault in faults()]


def test_each_cell_has_a_fault_or_a_reason() -> None:
    assert [name for name, cell in cells() if not cell] == []


def test_each_fault_has_a_name_of_its_own_and_the_sample_names_only_these() -> None:
    names = [name for name, _ in faults()]
    assert len(set(names)) == len(names)
    assert SAMPLE - set(names) == set()


@pytest.mark.timeout(600)
@pytest.mark.parametrize("fault", CASES)
def test_cell(fault: Fault, tmp_path: Path, record_property: Callable[[str, object], None]) -> None:
    with new_lab(logs=tmp_path) as lab:
        trial = Trial(lab, fault)
        trial.run()
        if trial.complaints:
            (tmp_path / "state.txt").write_text(lab.describe())
    record_property("outcome", trial.outcome)
    if trial.complaints:
        pytest.fail("\n".join([*trial.complaints, f"Daemon logs are in {tmp_path}"]), pytrace=False)
