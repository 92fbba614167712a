"""On low disk space, a status problem identifies the largest home directory and explains how to empty it."""

import os
import shlex
import shutil
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import cast

import pytest

from taskd.util.system.user_pool import NAMES, Lease, Leases
from taskd.worker.supervisor.children import ChildProcesses
from taskd.worker.supervisor.largest_home import LargestHomeCheck


class Helpers:
    """Runs a helper in this process, and delivers its result when the test calls `finish`."""

    def query_helper(self, work: Callable[[], bytes], time_max_s: float, on_answer: Callable[[bytes], None]) -> None:
        self.finish = partial(on_answer, work())


def test_largest_home_directory_is_reported_while_disk_space_is_low(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    leases = Leases(str(tmp_path / "users"))
    for user, owner, size_mib in zip(NAMES, ("alice", "bob", "carol"), (1, 17, 0), strict=False):
        leases.grant(user, os.getuid(), os.getgid(), Lease(owner, "scheduler"))
        cache = Path(leases.home_directory(user), ".cache")
        cache.mkdir()
        (cache / "model").write_bytes(os.urandom(size_mib << 20))
        (cache / "link").symlink_to(leases.home_directory(NAMES[0]))
    usage = shutil.disk_usage(tmp_path)._replace(free=1 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: usage)
    helpers = Helpers()
    check = LargestHomeCheck(cast("ChildProcesses", helpers), leases)
    assert check.problems() == []
    helpers.finish()
    (problem,) = check.problems()
    assert "belongs to bob: 17" in problem.text
    subprocess.run(shlex.split(problem.advice.partition("sudo ")[2]), check=True)
    assert [os.listdir(leases.home_directory(user)) for user in NAMES[:2]] == [[".cache"], []]
    usage = usage._replace(free=1 << 30)
    assert check.problems() == []
