"""`taskd.sock` stays reachable as long as any daemon is running on the machine."""

from __future__ import annotations

import http.client
import os
import random
import subprocess
import sys
from collections.abc import Iterator

import pytest

from tests.support.cluster import Cluster, Daemon, eventually, free_port

NO_MDNS = {"TASKD_NETWORK_MDNS": "false"}


@pytest.fixture
def daemons(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Daemon]]:
    """One machine's daemons by role, not yet started. The leader is on another machine."""
    cluster = Cluster(tmp_path_factory.mktemp("usual"))
    address = f"127.0.0.1:{free_port()}"
    try:
        cluster.add("head", "scheduler", "--listen", address, env=NO_MDNS).start()
        roles = ("scheduler", "worker", "scheduler,worker")
        yield {role: cluster.add("lab2", role, "--join", address, env=NO_MDNS) for role in roles}
    finally:
        cluster.close()


def who_answers(daemon: Daemon) -> str | None:
    try:
        return ",".join(daemon.ok("GET", "/v1/cluster")["roles"])
    except (OSError, http.client.HTTPException):
        return None


def start(daemon: Daemon) -> None:
    daemon.start(wait=False)
    eventually(lambda: who_answers(daemon) == daemon.role)


def test_the_worker_stands_in_for_a_stopped_scheduler_at_once_and_takes_files(daemons, tmp_path) -> None:
    worker = daemons["worker"]
    start(daemons["scheduler"])
    worker.start()
    eventually(lambda: worker.ok("GET", "/v1/cluster")["workers"] == 1)
    eventually((worker.home / "taskd-worker.sock").exists)
    daemons["scheduler"].stop()
    assert who_answers(worker) == "worker"

    (tmp_path / "input").write_text("sent")
    run = [sys.executable, "-m", "taskd", "run", "--socket", worker.socket, "--send", "input", "--", "cat", "input"]
    assert subprocess.check_output(run, cwd=tmp_path, timeout=60) == b"sent"
    worker.stop()
    assert not os.path.lexists(worker.socket)


@pytest.mark.parametrize("seed", range(2))
def test_it_leads_to_the_scheduler_or_else_to_the_worker_after_any_starts_and_crashes(daemons, seed) -> None:
    chance = random.Random(seed)
    pair = [daemons["scheduler"], daemons["worker"]]
    for _ in range(12):
        daemon = chance.choice(pair)
        if daemon.process is None:
            daemon.start(wait=False)
        else:
            chance.choice([daemon.stop, daemon.kill])()
        expected = next((it.role for it in pair if it.process is not None), None)
        eventually(lambda expected=expected: who_answers(pair[0]) == expected)


def test_a_daemon_with_other_roles_starts_on_what_a_crash_has_left(daemons) -> None:
    for role in ("worker", "scheduler,worker", "scheduler"):
        start(daemons[role])
        daemons[role].kill()


def test_a_file_in_its_place_stays_and_is_a_problem(daemons) -> None:
    worker = daemons["worker"]
    usual = worker.socket
    usual.write_text("mine")
    worker.socket = worker.home / "taskd-worker.sock"
    worker.start()
    eventually(lambda: f"{usual} is lost" in worker.ok("GET", "/v1/cluster")["reason"])
    assert usual.read_text() == "mine"
