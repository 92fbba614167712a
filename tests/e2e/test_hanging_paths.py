"""Tests daemons whose configured paths, except the state directory, are on a file system that stops responding."""

import http.client
import json
import os
import signal
import ssl
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from taskd.api.server.https import ensure_self_signed_certificate
from taskd.api.server.tokens import TokenFile
from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.problems import assert_healthy, problems_of
from tests.support.recording_fs import recording_fs

SETTINGS = """
[network]
mdns = false
[worker]
slots = 4
task_user = "self"
secrets_dir = "{disk}/secrets"
handlers = ["shop"]
handler_path = ["{disk}/code"]
software = {{ env = "{disk}/env" }}
[api]
certificate = "{disk}/api.crt"
certificate_key = "{disk}/api.key"
tokens_file = "{disk}/tokens.json"
"""


@pytest.fixture
def disk(tmp_path: Path) -> Path:
    """A symlink to a directory with all the files that the settings reference."""
    files = tmp_path / "files"
    for name in ("secrets", "code", "env", "env/bin", "home"):
        (files / name).mkdir(mode=0o700, parents=True)
    for name, text in (("secrets/word", "swordfish"), ("secrets/word.access", 'users = ["*"]')):
        (files / name).write_text(text)
        (files / name).chmod(0o600)
    (files / "code/shop.py").write_text("import taskd\n@taskd.task('confirm')\ndef confirm(): ...")
    (files / "taskd.toml").write_text(SETTINGS.format(disk=tmp_path / "disk"))
    ensure_self_signed_certificate(files)
    (tmp_path / "disk").symlink_to(files)
    return tmp_path / "disk"


@contextmanager
def hanging(disk: Path) -> Iterator[None]:
    """Point the symlink at a FUSE server that does not respond."""

    def point_to(target: Path) -> None:
        disk.with_name("new").symlink_to(target)
        disk.with_name("new").rename(disk)

    with recording_fs(disk.with_name("fuse")) as server:
        server.is_responding.clear()
        point_to(server.path)
        try:
            yield
        finally:
            point_to(disk.with_name("files"))


def add_daemon(cluster: Cluster, disk: Path, name: str, role: str, *options: str, **env: str) -> Daemon:
    cluster.key = disk / "cluster.key"
    env |= {"HOME": f"{disk}/home", "PATH": f"{os.defpath}:{disk}/env/bin"}
    return cluster.add(name, role, "--config", f"{disk}/taskd.toml", *options, env=env)


def status_over_https(port: int, token: str) -> int:
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with closing(http.client.HTTPSConnection("127.0.0.1", port, context=context, timeout=60)) as connection:
        connection.request("GET", "/v1/cluster", headers={"Authorization": f"Bearer {token}"})
        return connection.getresponse().status


def test_hung_config_file_system_disconnects_no_daemon_and_blocks_no_unrelated_task(fresh: Cluster, disk: Path) -> None:
    token = TokenFile(disk / "tokens.json").create("laptop", "root", "admin", time.time(), 0)
    address, port = f"127.0.0.1:{free_port()}", free_port()
    https = {"TASKD_API_LISTEN": f"127.0.0.1:{port}"}  # The worker keeps trying to bind this port.
    head = add_daemon(fresh, disk, "head", "scheduler", "--listen", address, **https).start()
    worker = add_daemon(fresh, disk, "lab2", "worker", "--join", address, **https).start()
    eventually(worker.offers_handlers)
    assert status_over_https(port, token) == 200

    def unrelated_tasks_run() -> bool:
        ids = head.submit({"argv": ["/bin/echo"]}, {"type": "confirm"})
        return all(result["state"] == "succeeded" for result in head.wait(ids, 20).values())

    def listed() -> set[tuple[str, str]]:
        return {(it["node"], it["text"].partition(",")[0]) for it in problems_of(head, "disk")}

    expected = {
        *((name, "the settings cannot be read") for name in ("head", "lab2")),
        *((name, "the cluster key cannot be read") for name in ("head", "lab2")),
        ("head", "requests over HTTPS are refused"),
        ("head", "the old certificate stays in use"),
        ("lab2", "HTTPS is off"),
        ("lab2", "tasks with secrets do not start here"),
    }
    assert unrelated_tasks_run()
    with ThreadPoolExecutor() as threads, hanging(disk):
        waiting = head.submit({"shell": 'test "$WORD" = swordfish', "secrets": {"WORD": "word"}})
        request = threads.submit(status_over_https, port, token)
        reload = threads.submit(worker.ok, "POST", "/v1/node/reload")
        head.signal(signal.SIGHUP)
        eventually(lambda: unrelated_tasks_run() and listed() == expected and problems_of(head, "software"))
        assert request.result() == 503
        assert "is not responding" in json.dumps(reload.result()["errors"])
    assert_healthy(head)
    assert head.wait(waiting)[waiting[0]]["state"] == "succeeded"
    assert status_over_https(port, token) == 200
    for daemon in (head, worker):
        assert "lost" not in daemon.log.read_text().replace(str(disk.parent), "")
        assert "configuration reloaded" in daemon.log.read_text(), "the reload must complete after recovery"


def test_worker_starts_while_directory_on_its_search_path_hangs(fresh: Cluster, disk: Path) -> None:
    address = f"127.0.0.1:{free_port()}"
    fresh.env = fresh.env | {"TASKD_NETWORK_MDNS": "false"}
    head = fresh.add("head", "scheduler", "--listen", address).start()
    env = {"PATH": f"{disk}/env/bin:{Path(sys.executable).resolve().parent}"}

    def offers_python() -> bool:
        return "python.3" in json.dumps(head.ok("GET", "/v1/nodes"))

    with hanging(disk):
        fresh.add("lab2", "worker", "--join", address, env=env).start()
        eventually(lambda: "offers no Python" in json.dumps(problems_of(head, "disk")))
        assert not offers_python()
    eventually(offers_python)
    assert_healthy(head)
