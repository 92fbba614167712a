"""Tests for files that change or disappear under a running daemon: settings, certificate, database and file store."""

import hashlib
import os
import shutil
import signal
import ssl
import subprocess
import sys
from datetime import datetime, timedelta
from pathlib import Path
from types import SimpleNamespace

import pytest

from taskd.api.server import https
from taskd.client import Client
from taskd.daemon.admin.restore import restore
from taskd.errors import TaskdError
from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.problems import assert_healthy, assert_in_status, problems_of
from tests.support.replicas import replicas

NO_MDNS = {"TASKD_NETWORK_MDNS": "false"}


def command(daemon: Daemon, *arguments: str) -> tuple[int, str]:
    """Run a taskd command and return its exit code and stderr."""
    env = {**os.environ, "TASKD_SOCKET": str(daemon.socket)}
    done = subprocess.run(
        [sys.executable, "-m", "taskd", *arguments], env=env, capture_output=True, text=True, check=False
    )
    return done.returncode, done.stderr.strip()


def reload(daemon: Daemon) -> tuple[int, str]:
    return command(daemon, "reload")


def https_settings(directory: Path, port: int) -> dict[str, str]:
    return NO_MDNS | {
        "TASKD_API_LISTEN": f"127.0.0.1:{port}",
        "TASKD_API_CERTIFICATE": str(directory / https.CERTIFICATE_NAME),
        "TASKD_API_CERTIFICATE_KEY": str(directory / https.KEY_NAME),
    }


def served_fingerprint(port: int) -> str:
    """Return the fingerprint of the certificate served on `port`."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate(("127.0.0.1", port)))).hexdigest()


def test_status_reports_config_file_changes_until_reload_or_restart_applies_them(
    fresh: Cluster, tmp_path: Path
) -> None:
    config = tmp_path / "taskd.toml"
    config.write_text("")
    head = fresh.add("head", "scheduler,worker", "--config", str(config), env=NO_MDNS).start()
    config.write_text('[worker]\nlabels = { room = "b" }\n[api]\nread = "all"')
    assert_in_status(head, "head: changed settings need a reload: worker.labels")
    assert reload(head) == (0, "taskd: these changed settings need a restart: api.read")
    assert [it["text"] for it in problems_of(head, "configuration")] == ["changed settings need a restart: api.read"]
    head.stop()
    head.start()
    assert_healthy(head)


def test_scheduler_only_node_ignores_changed_worker_settings_on_reload(fresh: Cluster, tmp_path: Path) -> None:
    config = tmp_path / "taskd.toml"
    config.write_text("")
    head = fresh.add("head", "scheduler", "--config", str(config), env=NO_MDNS).start()
    config.write_text('[worker]\ntask_user = "render"')
    assert reload(head) == (0, "")
    assert problems_of(head, "configuration") == []


def test_sighup_during_imports_triggers_reload(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler", env=NO_MDNS)
    head.is_forked = False
    head.start(wait=False)
    assert head.process is not None
    maps = Path(f"/proc/{head.process.pid}/maps")
    eventually(lambda: "msgspec" in maps.read_text())
    head.signal(signal.SIGHUP)
    head.wait_ready()
    eventually(lambda: "configuration reloaded" in head.log.read_text())


def test_sighup_before_cli_import_is_not_fatal() -> None:
    code = """
import os, runpy, signal, sys
sys.addaudithook(lambda event, args: event == "import" and args[0] == "click" and os.kill(os.getpid(), signal.SIGHUP))
runpy.run_module("taskd", run_name="__main__")
"""
    done = subprocess.run([sys.executable, "-c", code, "start", "--help"], capture_output=True, check=False)
    assert done.returncode == 0


def test_expiring_certificate_is_reported_and_renewed_by_reload(
    fresh: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def issue(days: int) -> str:
        monkeypatch.setattr(https, "_CERTIFICATE_LIFETIME", timedelta(days=days))
        (tmp_path / https.CERTIFICATE_NAME).unlink(missing_ok=True)
        return https.certificate_fingerprint(https.ensure_self_signed_certificate(tmp_path)[0])

    port = free_port()
    issue(13)
    head = fresh.add("head", "scheduler,worker", env=https_settings(tmp_path, port)).start()
    assert_in_status(head, "head: the HTTPS certificate expires on")
    renewed = issue(15)
    assert reload(head) == (0, "")
    assert served_fingerprint(port) == renewed
    assert_healthy(head)
    (tmp_path / https.CERTIFICATE_NAME).write_text("half written")
    code, message = reload(head)
    assert (code, "the new certificate cannot be used" in message, served_fingerprint(port)) == (1, True, renewed)


def test_reload_rejects_expired_or_not_yet_valid_certificate(
    fresh: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def issue(in_days: int) -> str:
        monkeypatch.setattr(https, "_CERTIFICATE_LIFETIME", timedelta(days=30))
        monkeypatch.setattr(
            https, "datetime", SimpleNamespace(now=lambda zone: datetime.now(zone) + timedelta(in_days))
        )
        (tmp_path / https.CERTIFICATE_NAME).unlink(missing_ok=True)
        return https.certificate_fingerprint(https.ensure_self_signed_certificate(tmp_path)[0])

    port = free_port()
    valid = issue(0)
    head = fresh.add("head", "scheduler,worker", env=https_settings(tmp_path, port)).start()
    for in_days, reason in ((-40, "expired on"), (10, "is not valid before")):
        issue(in_days)
        code, message = reload(head)
        assert (code, reason in message, served_fingerprint(port)) == (1, True, valid)
    head.stop()
    head.start()
    assert_in_status(head, "head: the HTTPS certificate is not valid before")
    assert reload(head) == (0, ""), "an unchanged certificate must not fail a reload"


@pytest.mark.parametrize("number", [0, 1], ids=["leader", "standby"])
def test_scheduler_exits_and_resyncs_when_its_database_is_removed(tmp_path: Path, number: int) -> None:
    with replicas(tmp_path, 2, 1) as cluster:
        victim, other = cluster.schedulers[number], cluster.schedulers[1 - number]
        (task,) = other.submit({"argv": ["true"]})
        for path in victim.home.glob("scheduler/taskd.db*"):
            path.unlink()
        assert victim.wait_exit() == 1
        assert "was removed or replaced" in victim.log.read_text()
        assert other.ok("POST", "/v1/tasks", {"argv": ["true"]})["durability"] == "local"
        victim.start()
        assert_healthy(other)
        other.kill()
        assert victim.wait([task])[task]["state"] == "succeeded"


def test_sole_scheduler_is_read_only_until_database_is_restored(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler,worker", env=NO_MDNS).start()
    (task,) = head.submit({"argv": ["true"]})
    head.wait([task])
    database = head.home / "scheduler/taskd.db"
    moved = database.rename(head.home / "away")
    assert_in_status(head, "was removed or replaced, so nothing can be changed")
    assert head.request("POST", "/v1/tasks", {"argv": ["true"]})[0] == 503
    assert head.request("PUT", "/v1/queues/night", {})[0] == 503
    assert head.request("GET", "/readyz")[0] == 503
    assert head.wait([task])[task]["state"] == "succeeded"
    moved.rename(database)
    assert_healthy(head)
    head.submit({"argv": ["true"]})


def test_backup_recovers_database_deleted_under_running_scheduler_without_rerunning_tasks(tmp_path: Path) -> None:
    with replicas(tmp_path, 1, 1) as cluster:
        (head,) = cluster.schedulers
        runs, gate, backup = tmp_path / "runs", tmp_path / "gate", str(tmp_path / "backup.tar")
        script = f"echo run >> {runs}; until [ -e {gate} ]; do sleep 0.05; done; rm {gate}"
        (running,) = head.submit({"argv": ["sh", "-c", script]})
        eventually(lambda: head.ok("GET", f"/v1/tasks/{running}")["state"] == "running")
        copies = tmp_path / "copies"
        copies.mkdir()
        files = [head.home / f"scheduler/taskd.db{suffix}" for suffix in ("", "-wal")]
        for path in files:
            shutil.copy(path, copies)
        (waiting,) = head.submit({"argv": ["true"], "delay": "1h"})
        for path in head.home.glob("scheduler/taskd.db*"):
            path.unlink()
        assert_in_status(head, "was removed or replaced")
        assert len(head.ok("GET", "/v1/tasks")["tasks"]) == 2
        assert head.request("POST", f"/v1/tasks/{waiting}/cancel")[0] == 503
        assert command(head, "backup", backup)[0] == 0
        for path in files:  # Stale files at the same paths must not end up in a backup.
            shutil.copy(copies / path.name, path)
        assert command(head, "backup", backup, "--force")[0] == 0
        gate.touch()
        eventually(lambda: "commits wait" in head.log.read_text() and not gate.exists())
        head.signal(signal.SIGTERM)
        head.wait_exit()
        files[0].unlink()  # A write-ahead log without its database must not be applied to the backup.
        restore(Path(backup), head.home, is_forced=True, is_new_node=False)
        head.start()
        assert head.wait([running])[running]["state"] == "succeeded"
        assert runs.read_text() == "run\n"
        assert head.ok("GET", f"/v1/tasks/{waiting}")["id"] == waiting


def test_rejoining_standby_replicates_tasks_from_leader_whose_database_file_was_deleted(tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 0) as cluster:
        head, other = cluster.schedulers
        other.stop()
        (task,) = head.submit({"argv": ["true"]})
        for path in head.home.glob("scheduler/taskd.db*"):
            path.unlink()
        assert_in_status(head, "was removed or replaced")
        other.start()
        assert head.wait_exit() == 1
        assert other.ok("GET", f"/v1/tasks/{task}")["state"] == "queued"


def test_repeated_file_server_failures_are_reported(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler,worker", env=NO_MDNS).start()
    blocker = head.home / "scheduler/files"
    blocker.symlink_to("nowhere")
    with Client(head.socket) as client:
        for number in range(3):
            with pytest.raises(TaskdError):
                client.files.store(b"%d" % number)
        assert_in_status(head, "head: the file server has failed 3 or more requests in a row (uploads)")
        blocker.unlink()
        client.files.store(b"now it works")
    assert_healthy(head)
