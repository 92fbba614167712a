"""The tutorial does what it says."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.cluster import Cluster

TUTORIAL = Path(__file__).parents[2] / "docs" / "tutorial.md"
SMALLER = {"1-300": "1-3", "10_000_000": "10_000", "--retries 2": "--retries 0"}


@pytest.mark.slow
def test_the_tutorial(shared: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its program and its commands from step 3 on, with 3 simulations instead of 300. The second one fails first."""
    text = TUTORIAL.read_text()
    for long, short in SMALLER.items():
        assert long in text
        text = text.replace(long, short)
    (program,) = re.findall(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    repaired = tmp_path / "repaired"
    fault = f"import os, sys\nif sys.argv[1] == '2' and not os.path.exists({str(repaired)!r}):\n    sys.exit('no')\n"
    (tmp_path / "sim.py").write_text(fault + program)
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    monkeypatch.setenv("PATH", path)
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))

    def run(step: int) -> list[str]:
        """Type the commands of a step. Returns what each prints."""
        (section,) = re.findall(rf"^## {step}\..*?(?=^## )", text, re.MULTILINE | re.DOTALL)
        commands = re.findall(r"^\$ (.*)", section, re.MULTILINE)
        return [subprocess.getoutput(f"cd {tmp_path}; {command}") for command in commands]

    assert run(3)[-1].startswith("7,3.1")
    (tmp_path / "result-7.csv").unlink()
    submitted, fetched = run(4)
    assert "2 succeeded  1 failed" in submitted
    assert ".2  exit 1: no" in submitted
    assert fetched.splitlines() == ["result-1.csv", "result-3.csv", "taskd: 1 task has not succeeded"]
    repaired.touch()
    _logs, _retried, _waited, fetched = run(6)
    assert (tmp_path / "logs" / "2.stderr").read_text() == "no\n"
    assert fetched.split() == ["result-1.csv", "result-2.csv", "result-3.csv"]
    assert run(7)[-1].startswith("3.1")
