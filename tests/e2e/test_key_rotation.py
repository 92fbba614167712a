"""Tests rotating the cluster key under a running task, using the operator's commands on real daemons."""

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from taskd.transport.keyring import Keys
from taskd.transport.tls import SchedulerKey
from tests.support.cluster import Cluster, Daemon, eventually, free_port

NO_MDNS = {"TASKD_NETWORK_MDNS": "false"}


def taskd(*arguments: str, text: str = "") -> str:
    done = subprocess.run(
        [sys.executable, "-m", "taskd", *arguments], input=text, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def reload(daemon: Daemon, message: str) -> None:
    """Send SIGHUP and wait until the daemon logs `message`."""
    before = daemon.log.read_text().count(message)
    daemon.signal(signal.SIGHUP)
    eventually(lambda: daemon.log.read_text().count(message) > before)


@pytest.fixture
def fresh(tmp_path: Path):
    cluster = Cluster(tmp_path)
    yield cluster
    cluster.close()


def test_key_rotation_does_not_disturb_running_task(fresh: Cluster) -> None:
    port = free_port()
    head = fresh.add("head", "scheduler", "--listen", f"127.0.0.1:{port}", env=NO_MDNS).start()
    old_key = taskd("key", "show", "--role", "worker", "--key-file", str(fresh.key))
    keys = {name: fresh.directory / f"{name}.key" for name in ("hand", "late")}
    for path in keys.values():
        taskd("key", "import", "--key-file", str(path), text=old_key)
    worker, late = (
        Daemon(
            fresh.directory / name,
            path,
            "worker",
            "--name",
            name,
            "--join",
            f"127.0.0.1:{port}",
            env={**fresh.env, **NO_MDNS},
        )
        for name, path in keys.items()
    )
    fresh.daemons += [worker, late]
    worker.start()
    fresh.wait_for_workers(1)
    (task,) = head.submit({"argv": ["sleep", "600"]})
    eventually(lambda: head.ok("GET", f"/v1/tasks/{task}")["state"] == "running")

    output = taskd("key", "rotate", "--grace", "1h", "--key-file", str(fresh.key))
    assert "created the key of cluster" in output
    assert "is accepted until" in output
    reload(head, "cluster key reloaded")
    late.start()  # It has only the old key, during the grace period.
    fresh.wait_for_workers(2)
    both = taskd("key", "show", "--role", "worker", "--key-file", str(fresh.key))
    output = taskd("key", "import", "--key-file", str(keys["hand"]), text=both)
    assert "stored the worker key" in output
    reload(worker, "cluster key reloaded")
    lines = taskd("key", "fingerprint", "--key-file", str(keys["hand"])).splitlines()
    assert lines[0].startswith("worker key of cluster ")
    assert lines[1].startswith("previous key ")
    assert both.split()[0] not in "".join(lines)
    assert head.log.read_text().count("worker registered") == 2, "a reload must not close connections"

    def nodes_with_new_key() -> set[str]:
        return {node["name"] for node in head.ok("GET", "/v1/nodes")["nodes"] if node["fingerprint"] in lines[0]}

    eventually(lambda: nodes_with_new_key() == {"head", "hand"})

    taskd("key", "end-grace", "--key-file", str(fresh.key))
    taskd("key", "end-grace", "--key-file", str(keys["hand"]))
    reload(worker, "the previous cluster key is no longer accepted")
    reload(head, "the previous cluster key is no longer accepted")
    eventually(lambda: "has another cluster key" in late.log.read_text())
    eventually(lambda: head.log.read_text().count("worker registered") >= 3)
    eventually(lambda: head.ok("GET", "/v1/cluster")["workers"] == 1)
    view = head.ok("GET", f"/v1/tasks/{task}")
    assert (view["state"], view["attempt"]) == ("running", 1)
    head.ok("POST", f"/v1/tasks/{task}/cancel")
    assert head.wait([task])[task]["state"] == "cancelled"


@pytest.mark.parametrize("commands", [("rotate --grace 0",), ("rotate --grace 1h", "end-grace")])
def test_worker_with_revoked_cluster_key_is_rejected_after_reload(fresh: Cluster, commands: tuple[str, ...]) -> None:
    port = free_port()
    head = fresh.add("head", "scheduler", "--listen", f"127.0.0.1:{port}", env=NO_MDNS).start()
    old_key = taskd("key", "show", "--role", "worker", "--key-file", str(fresh.key))
    workers = []
    for name in ("hand", "thief"):
        path = fresh.directory / f"{name}.key"
        taskd("key", "import", "--key-file", str(path), text=old_key)
        options = ("--name", name, "--join", f"127.0.0.1:{port}")
        worker = Daemon(fresh.directory / name, path, "worker", *options, env={**fresh.env, **NO_MDNS})
        workers.append(worker.start())
    fresh.daemons += workers
    worker, thief = workers
    fresh.wait_for_workers(2)

    for command in commands:
        taskd("key", *command.split(), "--key-file", str(fresh.key))
    reload(head, "the previous cluster key is no longer accepted")
    eventually(lambda: "has another cluster key" in thief.log.read_text())
    eventually(lambda: head.ok("GET", "/v1/cluster")["workers"] == 0)
    assert "cannot be used" not in head.log.read_text()

    other = taskd("key", "show", "--role", "worker", "--key-file", str(fresh.key))
    output = taskd("key", "import", "--key-file", str(fresh.directory / "hand.key"), text=other)
    assert "stored the worker key" in output, "this cluster's next key must not need --force"
    reload(worker, "cluster key reloaded")
    eventually(lambda: head.ok("GET", "/v1/cluster")["workers"] == 1)
    (task,) = head.submit({"argv": ["true"]})
    assert head.wait([task])[task]["state"] == "succeeded"


def test_reload_rejects_key_of_another_cluster(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler", "--listen", f"127.0.0.1:{free_port()}", env=NO_MDNS).start()
    foreign = SchedulerKey.generate()
    Keys(foreign).rotated_to(SchedulerKey.generate(), None).save(fresh.key, force=True)
    reload(head, "has the key of another cluster")
    assert head.ok("GET", "/v1/cluster")["health"] != "down"


def test_key_commands_reject_destructive_or_invalid_use(fresh: Cluster, tmp_path: Path) -> None:
    path = tmp_path / "some.key"
    head = fresh.add("head", "scheduler", env=NO_MDNS).start()
    head.stop()
    worker_key = taskd("key", "show", "--key-file", str(fresh.key))
    taskd("key", "import", "--key-file", str(path), text=worker_key)
    assert "already has" in taskd("key", "import", "--key-file", str(fresh.key), text=worker_key)
    taskd("key", "create", "--key-file", str(tmp_path / "other.key"))
    foreign_key = taskd("key", "show", "--key-file", str(tmp_path / "other.key"))
    for arguments, text, expected_error in (
        (("rotate", "--key-file", str(path)), "", "on a scheduler's machine"),
        (("import", "--key-file", str(fresh.key)), foreign_key, "contains a scheduler key"),
        (("import", "--key-file", str(path)), "nonsense", "not a cluster key"),
        (("show", "--key-file", str(tmp_path / "none")), "", "no key found"),
    ):
        done = subprocess.run(
            [sys.executable, "-m", "taskd", "key", *arguments], input=text, capture_output=True, text=True, check=False
        )
        assert done.returncode == 1
        assert expected_error in done.stderr
    taskd("key", "rotate", "--key-file", str(fresh.key))
    done = subprocess.run(
        [sys.executable, "-m", "taskd", "key", "rotate", "--key-file", str(fresh.key)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 1
    assert "end it first" in done.stderr
