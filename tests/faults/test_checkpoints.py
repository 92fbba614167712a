"""Generated programs save checkpoints while their machines lose their power at random moments."""

from __future__ import annotations

import time
from pathlib import Path
from random import Random

import pytest

from taskd.client import Client
from tests.faults.lab import HEALTHY_WORKER, LEADER, STANDBY, WORKER, new_lab
from tests.faults.power import PowerCut
from tests.support import savers
from tests.support.cluster import eventually

SAVERS = 24
CUTS = 8
FIRST_COPIES_S = 400


@pytest.mark.timeout(900)
def test_no_attempt_gets_a_torn_checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(Path(savers.__file__).parent)
    random = Random(0)
    with new_lab(tmp_path) as lab:
        of_workers, of_leader = PowerCut((WORKER, HEALTHY_WORKER)), PowerCut((LEADER,))
        for cut in (of_workers, of_leader):
            cut.prepare(lab)
        for machine in (WORKER, HEALTHY_WORKER):
            lab.settings[machine]["TASKD_WORKER_SLOTS"] = str(SAVERS // 2)
        for machine in (LEADER, STANDBY):
            lab.settings[machine]["TASKD_SCHEDULER_CRASH_LIMIT"] = "99"  # One save can outlast several attempts.
        lab.start_cluster()
        with Client(lab.daemon(STANDBY).socket, send=["savers.py"], fetch=["ckpt/"], resume=True) as client:
            files = [lab.directory / f"starts-{seed}" for seed in range(SAVERS)]
            commands = (["python", "savers.py", str(seed), "9999", str(file)] for seed, file in enumerate(files))
            tasks = [client.submit_command(command) for command in commands]
            for number in range(CUTS):
                time.sleep(random.uniform(65, 80) if number == 1 else random.uniform(5, 30))
                if number == 1:
                    # On a busy machine, the next save often overwrites a large file before its copy is complete.
                    eventually(lambda: all(task.info().copied for task in tasks), FIRST_COPIES_S)
                if number % 3 == 2:
                    of_leader.strike(lab)
                of_workers.strike(lab)
            lab.wait_until_whole()
            assert [task.info().reason for task in tasks if task.info().is_finished] == []
        starts = [list(map(int, file.read_text().split())) for file in files]
    print(starts)
    assert [steps for steps in starts if steps != sorted(steps) or not steps[-1]] == []
