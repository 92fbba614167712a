"""Real trainings are timed out, cancelled, retried and lose their power, and end like an undisturbed run."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from taskd.client import Client, Handle
from tests.faults.lab import HEALTHY_WORKER, LEADER, WORKER, new_lab
from tests.faults.power import PowerCut
from tests.support.cluster import eventually

PYTHON = Path(__file__).parents[2] / "build/trainings/bin/python"  # see the Makefile
PROGRAMS = {
    "pytorch": f"{PYTHON} plain.py",
    "torchrun_with_handler": f"{PYTHON.with_name('torchrun')} --master-addr 127.0.0.1 plain.py --at-term",
    "lightning": f"{PYTHON} with_lightning.py",
    "script": "bash script.sh",
}
WAIT_S = 300


def wait_for_new_copy(task: Handle) -> None:
    def has_one() -> bool:
        detail = task.info()
        assert not detail.is_finished, detail
        return detail.state == "running" and (detail.copied or 0) > max(since_s, detail.started or 0)

    since_s = time.time()
    eventually(has_one, WAIT_S)


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("program", PROGRAMS)
def test_a_training_survives_everything(program: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    command = f"set -o pipefail; mkdir -p ckpt; {PROGRAMS[program]} | tee -a ckpt/log"
    for name in ("by hand", "sent"):
        shutil.copytree(Path(__file__).with_name("trainings"), tmp_path / name)
    variables = {"OMP_NUM_THREADS": "1", "EPOCH_S": "0"}
    by_hand = subprocess.check_output(["bash", "-c", command], cwd=tmp_path / "by hand", env=os.environ | variables)
    monkeypatch.chdir(tmp_path / "sent")
    with new_lab(tmp_path) as lab:
        power_cut = PowerCut((WORKER, HEALTHY_WORKER))
        power_cut.prepare(lab)
        lab.start_cluster()
        with Client(lab.daemon(LEADER).socket, send=["."], fetch=["ckpt/"], resume=True, retries=20) as client:
            task = client.submit_command(["bash", "-c", command], env=variables | {"EPOCH_S": "10"}, timeout=80)
            outcomes = []
            for _ in range(2):
                for _ in range(2):
                    wait_for_new_copy(task)
                    power_cut.strike(lab)
                wait_for_new_copy(task)
                task.cancel()
                task.wait()
                outcomes += [attempt.outcome for attempt in task.info().attempts]
                task = task.retry()
            task.result(timeout=2 * WAIT_S)
            outcomes += [attempt.outcome for attempt in task.info().attempts]
            task.fetch()
    log = Path("ckpt/log").read_text()
    starts = list(map(int, re.findall(r"starts at (\d+)", log)))
    print(program, outcomes, starts, log.count("saved at TERM"))
    assert log.splitlines()[-1] == by_hand.decode().splitlines()[-1]
    assert outcomes.count("lost") >= 4
    assert outcomes.count("timeout") >= 2
    assert starts == sorted(starts)
    assert len(set(starts)) > outcomes.count("timeout") + 3  # So attempts that were lost have made progress too.
