"""`taskd.sock` stays reachable as long as any daemon is running on the machine."""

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


def responding_roles(daemon: Daemon) -> str | None:
    try:
        return ",".join(daemon.ok("GET", "/v1/cluster")["roles"])
    except OSError, http.client.HTTPException:
        return None


def start(daemon: Daemon) -> None:
    daemon.start(wait=False)
    eventually(lambda: responding_roles(daemon) == daemon.role)


def test_worker_takes_over_default_socket_when_local_scheduler_stops(daemons, tmp_path) -> None:
    worker = daemons["worker"]
    start(daemons["scheduler"])
    worker.start()
    eventually(lambda: worker.ok("GET", "/v1/cluster")["workers"] == 1)
    eventually((worker.home / "taskd-worker.sock").exists)
    daemons["scheduler"].stop()
    assert responding_roles(worker) == "worker"

    (tmp_path / "input").write_text("sent")
    run = [sys.executable, "-m", "taskd", "run", "--socket", worker.socket, "--send", "input", "--", "cat", "input"]
    assert subprocess.check_output(run, cwd=tmp_path, timeout=60) == b"sent"
    worker.stop()
    assert not os.path.lexists(worker.socket)


@pytest.mark.parametrize("seed", range(2))
def test_default_socket_prefers_scheduler_over_worker_across_random_restarts(daemons, seed) -> None:
    rng = random.Random(seed)
    pair = [daemons["scheduler"], daemons["worker"]]
    for _ in range(12):
        daemon = rng.choice(pair)
        if daemon.process is None:
            daemon.start(wait=False)
        else:
            rng.choice([daemon.stop, daemon.kill])()
        expected = next((it.role for it in pair if it.process is not None), None)
        eventually(lambda expected=expected: responding_roles(pair[0]) == expected)


def test_daemon_starts_despite_stale_socket_left_by_daemon_with_other_roles(daemons) -> None:
    for role in ("worker", "scheduler,worker", "scheduler"):
        start(daemons[role])
        daemons[role].kill()


def test_regular_file_at_socket_path_is_preserved_and_reported(daemons) -> None:
    worker = daemons["worker"]
    default_socket = worker.socket
    default_socket.write_text("mine")
    worker.socket = worker.home / "taskd-worker.sock"
    worker.start()
    eventually(lambda: f"{default_socket} is lost" in worker.ok("GET", "/v1/cluster")["reason"])
    assert default_socket.read_text() == "mine"
