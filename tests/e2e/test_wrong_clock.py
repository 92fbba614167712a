"""Real daemons with a wrong clock, simulated with libfaketime."""

import shutil
from pathlib import Path

import pytest

from tests.support.clock_skew import check_retention_with_clock_jump
from tests.support.cluster import Cluster


def test_leader_clock_jump_does_not_expire_finished_tasks_early(tmp_path: Path) -> None:
    check_retention_with_clock_jump(tmp_path, {})


@pytest.mark.skipif(shutil.which("faketime") is None, reason="needs faketime: apt install faketime")
def test_daemon_refuses_to_start_when_clock_is_decades_behind(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler", "--node-id", "1", prefix=("faketime", "2002-01-01 12:00"))
    head.is_forked = False
    assert head.start(wait=False).wait_exit() == 1
    assert "taskd: the system date is 2002-01-01" in head.log.read_text()
