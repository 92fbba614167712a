"""Skews a daemon's clock with libfaketime."""

import time
from pathlib import Path

import pytest

from tests.support.cluster import eventually
from tests.support.replicas import replicas

AGE_S = 10.0
MONTH_S = 30 * 86_400


def faketime_env(offset: Path) -> dict[str, str]:
    """Return environment variables that skew a process's clock by the seconds in the file `offset`, such as "+60"."""
    library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"), None)
    if library is None:
        pytest.skip("libfaketime is missing: apt install faketime")
    return {
        "LD_PRELOAD": str(library),
        "FAKETIME_TIMESTAMP_FILE": str(offset),
        "FAKETIME_CACHE_DURATION": "1",
        "FAKETIME_DONT_FAKE_MONOTONIC": "1",
        "FAKETIME_FORCE_MONOTONIC_FIX": "0",  # With that fix, threads that wait for each other spin.
    }


def check_retention_with_clock_jump(tmp_path: Path, env: dict[str, str]) -> None:
    offset = tmp_path / "offset"
    offset.write_text("+0")
    faked = faketime_env(offset)
    with replicas(tmp_path, 2, 1, env={"TASKD_SCHEDULER_FINISHED_AGE_MAX": f"{AGE_S:.0f}s", **env}) as cluster:
        leader, standby = cluster.schedulers
        leader.stop()
        leader.is_forked = False
        leader.start(env=faked)
        cluster.wait_until_converged()
        submitted_at = time.monotonic()
        (task,) = leader.submit({"argv": ["true"]})
        leader.wait([task])
        offset.write_text(f"+{MONTH_S}")
        eventually(lambda: "clock_jump" in str(leader.ok("GET", "/v1/cluster")))
        eventually(lambda: standby.request("GET", f"/v1/tasks/{task}")[0] == 404, timeout_s=6 * AGE_S)
        retained_s = time.monotonic() - submitted_at
        print(f"the task was kept for {retained_s:.1f} s")
        assert retained_s >= AGE_S
