"""Programs write continuously without syncing while their machines lose power."""

import time
from pathlib import Path

import pytest

from taskd.client import Client
from tests.faults.lab import HEALTHY_WORKER, LEADER, STANDBY, WORKER, new_lab
from tests.faults.power import PowerCut
from tests.support import writers
from tests.support.cluster import eventually

TASKS = 2
SNAPSHOT_S_MAX = 400
# Each attempt checks the files of earlier attempts, prints how many attempts it found, and writes to a new directory.
PROGRAM = """
import os, pathlib, sys, writers
seed = int(sys.argv[1])
earlier = list(pathlib.Path().glob("round-*"))
for directory in earlier:
    writers.assert_consistent_snapshot(directory, seed)
print(len(earlier), "earlier")
os.mkdir(f"round-{len(earlier)}")
os.chdir(f"round-{len(earlier)}")
writers.main(seed)
"""


@pytest.mark.timeout(900)
def test_attempts_resume_from_consistent_state_after_power_cut(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(Path(writers.__file__).parent)
    with new_lab(tmp_path) as lab:
        workers_cut, leader_cut = PowerCut((WORKER, HEALTHY_WORKER)), PowerCut((LEADER,))
        for cut in (workers_cut, leader_cut):
            cut.prepare(lab)
        lab.start_cluster()
        with Client(lab.daemon(STANDBY).socket, send=["writers.py"], resume=True) as client:
            tasks = [client.submit_command(["python", "-c", PROGRAM, str(seed)]) for seed in range(TASKS)]

            def wait_until_writing(since_utc: float, earlier: int) -> None:
                eventually(lambda: all((task.info().started or 0) > since_utc for task in tasks), 120)
                eventually(lambda: all(b"all files exist" in task.output() for task in tasks), 120)
                assert [int(task.output().split()[0]) for task in tasks] == [earlier] * TASKS

            wait_until_writing(0, earlier=0)
            cut_utc = time.time()
            workers_cut.inject(lab)  # There is no snapshot yet, and even the input file may be empty now.
            wait_until_writing(cut_utc, earlier=0)

            eventually(lambda: all(task.info().snapshotted for task in tasks), SNAPSHOT_S_MAX)
            leader_cut.inject(lab)
            cut_utc = time.time()
            workers_cut.inject(lab)
            wait_until_writing(cut_utc, earlier=1)
            assert all("from the snapshot" in task.info().attempts[-1].origin for task in tasks)
