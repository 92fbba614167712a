"""Tests that a waiting client's node downloads a result while the worker is still uploading it."""

import filecmp
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from taskd import Client
from taskd.client import endpoints
from taskd.client.transport import Transport
from tests.support.cluster import Daemon, eventually
from tests.support.lan import lan, lan_skip_reason
from tests.support.other_user import OTHER_UID, as_other_user
from tests.support.replicas import Replicas, replicas
from tests.support.runner_harness import traversable_directory

pytestmark = pytest.mark.namespaces

RESULT_BYTES = 12_000_000
UPLOAD_S = 4
THROTTLED_UPLOAD_S = 60  # until the client's node has joined the transfer, which takes longer on a busy machine
UPLOADER = 3  # the host of the first worker
SETTINGS = {"TASKD_WORKER_TASK_USER": "self", "TASKD_API_SOCKET_MODE": "0666", "TASKD_API_READ": "all"}
TASKD = (sys.executable, "-m", "taskd")
OPTIONS = ("--constraint", "node=worker1", "--fetch", "model", "--")
SUBMIT = "submit_command(sys.argv[1:], fetch=['model'], constraints=['node=worker1'])"
FETCH = f"import sys, taskd; taskd.Client().{SUBMIT}.fetch()"
FETCH_ASYNC = f"""
import asyncio, sys, taskd
async def main():
    async with taskd.AsyncClient() as client:
        await (await client.{SUBMIT}).fetch()
asyncio.run(main())
"""
CLIENTS = {
    "run": (*TASKD, "run", *OPTIONS),
    "submit --wait": (*TASKD, "submit", "--wait", *OPTIONS),
    "Client": (sys.executable, "-c", FETCH),
    "AsyncClient": (sys.executable, "-c", FETCH_ASYNC),
}


@pytest.fixture(scope="module")
def lab() -> Iterator[Replicas]:
    """Two schedulers, a worker with a slow link, and the client's worker."""
    if reason := lan_skip_reason():
        pytest.skip(reason)
    with (
        traversable_directory() as directory,
        lan(4) as network,
        replicas(directory, 2, 2, network, SETTINGS) as cluster,
    ):
        yield cluster


@pytest.fixture
def original(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file that the task returns. The working directory is empty."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    (tmp_path / "original").write_bytes(os.urandom(RESULT_BYTES))
    return tmp_path / "original"


@contextmanager
def mid_transfer(lab: Replicas, client: str, original: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Start a client and wait until its node has part of a result that the leader is still receiving."""
    lab.wait_until_converged()
    assert lab.lan is not None
    lab.lan.limit(UPLOADER, RESULT_BYTES // THROTTLED_UPLOAD_S)
    client_node = lab.workers[1]
    command = (*CLIENTS[client], "cp", str(original), "model")
    variables = {**os.environ, "TASKD_SOCKET": str(client_node.socket)}
    with subprocess.Popen(command, env=variables, stdin=subprocess.DEVNULL) as process:
        try:
            eventually(lambda: incoming_archives(client_node) & incoming_archives(lab.schedulers[0]))
            assert not os.listdir()
            lab.lan.limit(UPLOADER, RESULT_BYTES // UPLOAD_S)
            yield process
        finally:
            process.kill()


def incoming_archives(daemon: Daemon) -> set[str]:
    return {path.stem for path in daemon.home.glob("*/files/*.new")}


@pytest.mark.parametrize("client", CLIENTS)
def test_client_node_starts_downloading_result_while_worker_is_still_uploading(
    lab: Replicas, original: Path, client: str
) -> None:
    with mid_transfer(lab, client, original) as process:
        assert process.wait(60) == 0
    assert os.listdir() == ["model"]
    assert filecmp.cmp("model", original, shallow=False)


@pytest.mark.parametrize("victim", ["leader", "worker", "client's node"])
def test_result_file_is_intact_after_daemon_kill_mid_transfer(lab: Replicas, original: Path, victim: str) -> None:
    killed = {"leader": lab.schedulers[0], "worker": lab.workers[0], "client's node": lab.workers[1]}[victim]
    with mid_transfer(lab, "run", original) as process:
        killed.kill()
        killed.start()
        assert process.wait(120) == 0
    assert os.listdir() == ["model"]
    assert filecmp.cmp("model", original, shallow=False)


def test_client_killed_mid_transfer_leaves_no_file(lab: Replicas, original: Path) -> None:
    with mid_transfer(lab, "run", original) as process:
        process.kill()
    with Client(lab.workers[1].socket) as client:
        handle = client.find("last")
        handle.result(timeout=60)
        assert not os.listdir()
        (fetched,) = handle.fetch()
    assert filecmp.cmp(fetched, original, shallow=False)


def test_digest_of_result_being_uploaded_is_hidden_from_other_users_and_logs(lab: Replicas, original: Path) -> None:
    client_node = lab.workers[1]
    with mid_transfer(lab, "run", original) as process, Transport(str(client_node.socket)) as transport:
        (name,) = incoming_archives(client_node)
        task_id = client_node.ok("GET", "/v1/tasks/last")["id"]
        with as_other_user(OTHER_UID):
            seen = [client_node.ok("GET", f"/v1/tasks/{task_id}{path}") for path in ("", "/explain", "/result")]
            seen += [client_node.ok("GET", "/v1/tasks"), *map(json.loads, transport.lines(endpoints.wait([task_id])))]
        assert process.wait(60) == 0
    assert seen[4]["progress"]["phase"] == "sending_results"
    assert name not in json.dumps(seen)
    assert not any(name in daemon.log.read_text() for daemon in lab.daemons)
