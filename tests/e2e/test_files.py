"""Tests that file servers start on demand and that archives survive a leader crash."""

import hashlib
import json
import os
import signal
from pathlib import Path

import pytest

from taskd.cli.main import run as taskd
from tests.support.cluster import Cluster, Daemon, UnixConnection, eventually
from tests.support.file_server_pid import find_file_server_pid
from tests.support.replicas import replicas

CONTENT = bytes(range(256)) * 4000
NAME = hashlib.sha256(CONTENT).hexdigest()


def request_archive(daemon: Daemon, method: str, body: bytes | None = None) -> tuple[int, bytes]:
    connection = UnixConnection(daemon.home / "files.sock", 60)
    try:
        connection.request(method, f"/v1/files/{NAME}", body)
        response = connection.getresponse()
        return response.status, response.read()
    finally:
        connection.close()


def test_uploaded_files_are_replicated_and_survive_leader_crash(tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 2) as cluster:
        leader = cluster.schedulers[0]
        one, other = cluster.workers

        def workers_support_files() -> bool:
            nodes = leader.ok("GET", "/v1/nodes")["nodes"]
            return sum("files" in (node.get("labels") or {}) for node in nodes) == 2

        eventually(workers_support_files)
        stores = [daemon.home / "scheduler" / "files" for daemon in cluster.schedulers]
        assert not any(store.exists() for store in stores), "no file server should start before files are sent"

        status, body = request_archive(one, "PUT", CONTENT)
        assert (status, json.loads(body)) == (200, {"copies": 2})
        assert all((store / NAME).read_bytes() == CONTENT for store in stores)

        leader.kill()
        cluster.wait_leader(2)
        assert eventually(lambda: request_archive(other, "GET")[0] == 200)
        assert (other.home / "worker" / "files" / NAME).read_bytes() == CONTENT


def test_admin_can_list_and_clean_file_store(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with replicas(tmp_path, 2, 1) as cluster:
        (worker,) = cluster.workers
        eventually(lambda: request_archive(worker, "PUT", CONTENT) == (200, b'{"copies": 2}'))
        (found,) = worker.ok("GET", "/v1/files")["owners"]
        command = ["cluster", "files", "--socket", str(worker.socket)]
        assert taskd(command) == 0
        assert found["owner"] in capsys.readouterr().out
        assert taskd(["clean", "--socket", str(worker.socket), "--owner", found["owner"]]) == 0
        assert "0.98MiB of files" in capsys.readouterr().out
        assert worker.ok("GET", "/v1/files")["owners"] == []
        at_leader, at_standby = (daemon.home / "scheduler/files" / NAME for daemon in cluster.schedulers)
        assert (at_leader.exists(), at_standby.exists()) == (False, False)


def test_stored_files_remain_available_after_file_server_kill_reload_and_daemon_restart(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path)
    head = cluster.add("head", "scheduler", env={"TASKD_NETWORK_MDNS": "false"})
    try:
        head.start()
        assert eventually(lambda: request_archive(head, "PUT", CONTENT)[0] == 200)
        first = find_file_server_pid(head)
        os.kill(first, signal.SIGKILL)
        eventually(lambda: not Path(f"/proc/{first}").exists())  # A dying process may still accept a connection.
        assert request_archive(head, "GET") == (200, CONTENT)
        second = find_file_server_pid(head)
        head.signal(signal.SIGHUP)  # Restarts the file server so that it picks up new keys and settings.
        eventually(lambda: "configuration reloaded" in head.log.read_text())
        eventually(lambda: not Path(f"/proc/{second}").exists())
        assert eventually(lambda: request_archive(head, "GET") == (200, CONTENT))
        head.kill()
        head.start()
        assert request_archive(head, "GET") == (200, CONTENT)
    finally:
        cluster.close()
