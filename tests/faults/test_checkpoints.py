"""Programs write continuously without syncing while their machines lose power."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from taskd.client import Client
from tests.faults.lab import HEALTHY_WORKER, LEADER, STANDBY, WORKER, new_lab
from tests.faults.power import PowerCut
from tests.support import writers
from tests.support.cluster import eventually

TASKS = 2
COPY_S_MAX = 400
# Each attempt checks the files of earlier attempts, prints how many attempts it found, and writes to a new directory.
PROGRAM = """
import os, pathlib, sys, writers
seed = int(sys.argv[1])
earlier = list(pathlib.Path().glob("round-*"))
for directory in earlier:
    writers.check_one_instant(directory, seed)
print(len(earlier), "earlier")
os.mkdir(f"round-{len(earlier)}")
os.chdir(f"round-{len(earlier)}")
writers.main(seed)
"""


@pytest.mark.timeout(900)
def test_after_a_power_cut_each_attempt_finds_one_instant(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(Path(writers.__file__).parent)
    with new_lab(tmp_path) as lab:
        of_workers, of_leader = PowerCut((WORKER, HEALTHY_WORKER)), PowerCut((LEADER,))
        for cut in (of_workers, of_leader):
            cut.prepare(lab)
        lab.start_cluster()
        with Client(lab.daemon(STANDBY).socket, send=["writers.py"], resume=True) as client:
            tasks = [client.submit_command(["python", "-c", PROGRAM, str(seed)]) for seed in range(TASKS)]

            def wait_until_writing(since_utc: float, earlier: int) -> None:
                eventually(lambda: all((task.info().started or 0) > since_utc for task in tasks), 120)
                eventually(lambda: all(b"all files exist" in task.output() for task in tasks), 120)
                assert [int(task.output().split()[0]) for task in tasks] == [earlier] * TASKS

            wait_until_writing(0, earlier=0)
            cut_s = time.time()
            of_workers.strike(lab)  # There is no snapshot yet, and even the sent file may be empty now.
            wait_until_writing(cut_s, earlier=0)

            eventually(lambda: all(task.info().snapshotted for task in tasks), COPY_S_MAX)
            of_leader.strike(lab)
            cut_s = time.time()
            of_workers.strike(lab)
            wait_until_writing(cut_s, earlier=1)
            assert all("from the snapshot" in task.info().attempts[-1].origin for task in tasks)
