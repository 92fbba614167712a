"""Provokes each kind of problem on real daemons: it is reported everywhere and clears once its cause is gone."""

import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from taskd.client import Client
from taskd.transport.tls import SchedulerKey
from tests.support.cluster import Cluster, Daemon, Events, eventually, free_port
from tests.support.problems import assert_clears, assert_healthy, assert_shown, problems_of
from tests.support.replicas import replicas
from tests.support.timing import scaled_time

NO_MDNS = {"TASKD_NETWORK_MDNS": "false"}
YEAR_S = 365 * 86_400


def start_head(lab: Cluster, env: dict[str, str] | None = None) -> tuple[Daemon, str]:
    """Start a node with both roles and return it with its address."""
    address = f"127.0.0.1:{free_port()}"
    return lab.add("head", "scheduler,worker", "--listen", address, env=NO_MDNS | (env or {})).start(), address


def add_worker(lab: Cluster, address: str, *options: str, **env: str) -> Daemon:
    return lab.add("lab2", "worker", "--join", address, *options, env=NO_MDNS | env)


@pytest.fixture
def altered(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make daemons honor the environment variables of altered.py."""
    monkeypatch.setattr(Daemon, "module", "tests.e2e.altered")
    monkeypatch.setattr(Daemon, "is_forked", False)


def test_handler_import_error_is_reported(fresh: Cluster, tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text("import stripe_is_missing")
    head, address = start_head(fresh)
    worker = add_worker(fresh, address, TASKD_WORKER_HANDLERS="shop", TASKD_WORKER_HANDLER_PATH=str(tmp_path))
    with Events(head) as events:
        worker.start(wait=False)
        assert events.wait_for("problem.began")["detail"] == "handlers: problem with handlers: module shop"
        assert_shown(head, "handlers", "No module named 'stripe_is_missing'")
        assert "--target DIRECTORY" in problems_of(head, "handlers")[0]["detail"]
        (waiting,) = head.submit({"type": "confirm"})
        (problem,) = worker.ok("GET", f"/v1/tasks/{waiting}/explain")["problems"]
        assert (problem["node"], "stripe_is_missing" in problem["detail"]) == ("lab2", True)
        worker.stop()
        (tmp_path / "shop.py").write_text("import taskd\n@taskd.task('confirm')\ndef confirm(): ...")
        worker.start()
        events.wait_for("problem.ended")
    assert_healthy(head)


@pytest.mark.queue
def test_worker_health_warnings_in_cluster_status_survive_leader_failover(tmp_path: Path) -> None:
    (tmp_path / "taskd.toml").write_text('[worker.software]\ntorch = "/no/such/venv"')
    with replicas(tmp_path, 2, 0) as lab:
        leader, standby = lab.schedulers
        joins = [word for address in lab.addresses for word in ("--join", address)]
        lab.add("lab2", "worker", "--config", str(tmp_path / "taskd.toml"), *joins, env=NO_MDNS).start()
        assert_shown(leader, "software", "/no/such/venv")
        (before,) = problems_of(leader, "software")
        leader.kill()
        assert_shown(standby, "single_replica", "on one disk only")
        assert problems_of(standby, "software") == [before]
        assert_shown(standby, "node_lost", "not connected")
        leader.start()
        assert_clears(standby, "single_replica")
        assert_clears(standby, "node_lost")


def test_disconnect_time_of_worker_lost_together_with_leader_is_not_backdated(tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 2) as lab:
        leader, standby = lab.schedulers
        first, second = lab.workers
        first.kill()
        assert_shown(leader, "node_lost", "not connected")  # Takes several checks, during which `second` is connected.
        (earlier,) = problems_of(leader, "node_lost")
        leader.kill()
        second.kill()
        eventually(lambda: len(problems_of(standby, "node_lost")) == 3)
        since = {problem["node"]: problem["since"] for problem in problems_of(standby, "node_lost")}
        assert since.pop(earlier["node"]) < min(since.values())


def test_status_counts_running_tasks_of_paused_worker(fresh: Cluster) -> None:
    head, _ = start_head(fresh)
    (task,) = head.submit({"argv": ["sleep", "1000"]})
    eventually(lambda: head.ok("GET", f"/v1/tasks/{task}")["state"] == "running")
    head.ok("POST", "/v1/node/pause", {})
    command = [sys.executable, "-m", "taskd", "status", "--socket", str(head.socket)]
    eventually(
        lambda: re.search(
            r"worker +1 .*paused", subprocess.run(command, capture_output=True, text=True, check=False).stdout
        )
    )
    head.ok("POST", "/v1/tasks/cancel", {"ids": [task]})


@pytest.mark.queue
def test_lost_worker_is_reported(fresh: Cluster) -> None:
    head, address = start_head(fresh)
    worker = add_worker(fresh, address).start()
    worker.kill()
    assert_shown(head, "node_lost", "not connected")
    worker.start()
    assert_healthy(head)
    worker.stop()
    assert head.ok("GET", "/v1/cluster")["problems"] == [], "a stopped worker must not be reported immediately"


def test_stopped_worker_is_reported_unless_paused_drained_or_off_hours(tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 0, env=scaled_time(1 / 600)) as lab:
        leader, standby = lab.schedulers
        joins = [word for address in lab.addresses for word in ("--join", address)]
        other_day = f"{datetime.now() + timedelta(days=3):%a}"
        settings = {"paused": {}, "closed": {"TASKD_WORKER_HOURS": other_day}, "drained": {}, "missed": {}}
        workers = {name: lab.add(name, "worker", *joins, env=env).start() for name, env in settings.items()}
        lab.wait_for_workers(len(workers))
        workers["paused"].ok("POST", "/v1/node/pause", {})
        ids = {node["name"]: node["node_id"] for node in leader.ok("GET", "/v1/nodes")["nodes"]}
        leader.ok("POST", f"/v1/nodes/{ids['drained']}/drain", {})
        for worker in workers.values():
            worker.stop()

        def reported_missing(daemon: Daemon) -> list[str]:
            return [problem["node"] for problem in problems_of(daemon, "node_lost") if "stopped" in problem["text"]]

        assert_shown(leader, "node_lost", "stopped, and has not come back")
        assert reported_missing(leader) == ["missed"]
        leader.kill()
        assert eventually(lambda: reported_missing(standby)) == ["missed"]
        standby.stop()
        standby.start()
        assert eventually(lambda: reported_missing(standby)) == ["missed"]
        standby.ok("POST", f"/v1/nodes/{ids['missed']}/drain", {})
        assert reported_missing(standby) == []


def test_file_store_resync_after_standby_restart_causes_no_status_warning(tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 1) as lab:
        leader, standby = lab.schedulers
        with Client(leader.socket) as client:
            client.files.store(b"This starts the file servers.")
        assert_healthy(leader)
        standby.stop()
        standby.start(wait=False)

        def is_healthy_again() -> bool:
            problems = leader.ok("GET", "/v1/cluster")["problems"]
            assert "comparing" not in str(problems)
            return not problems

        eventually(is_healthy_again)


def test_invalid_configuration_is_reported_on_reload(fresh: Cluster, tmp_path: Path) -> None:
    config = tmp_path / "taskd.toml"
    config.write_text("")
    head, address = start_head(fresh)
    worker = add_worker(fresh, address, "--config", str(config)).start()
    config.write_text("[worker]\nslots = 'many'")
    worker.signal(signal.SIGHUP)
    assert_shown(head, "configuration", "slots")
    config.write_text("")
    worker.signal(signal.SIGHUP)
    assert_healthy(head)


def test_cluster_key_mismatch_is_reported(fresh: Cluster, tmp_path: Path) -> None:
    head, address = start_head(fresh)
    key = tmp_path / "other.key"
    SchedulerKey.generate().save(key)
    worker = add_worker(fresh, address, "--key-file", str(key)).start(wait=False)
    assert_shown(head, "other_key", "the node at 127.0.0.1 asks for a cluster key that is not ours")
    assert "has another cluster key" in problems_of(worker, "no_leader")[0]["text"]
    worker.stop()
    shutil.copy(fresh.key, key)
    worker.start()
    assert_healthy(head)


@pytest.mark.usefixtures("altered")
@pytest.mark.parametrize(
    ("variable", "words"), [("FAKE_VERSION", "runs version 1, but"), ("FAKE_PROTOCOL", "speaks version 1 of")]
)
def test_version_mismatch_is_reported(fresh: Cluster, variable: str, words: str) -> None:
    head, address = start_head(fresh)
    worker = add_worker(fresh, address).start(wait=False, env={variable: "1"})
    assert_shown(head, "other_version", words)
    worker.stop()
    worker.start()
    assert_healthy(head)


def test_schedulers_cloned_from_one_disk_image_are_reported(fresh: Cluster) -> None:
    head, address = start_head(fresh)
    head.stop()
    shutil.copytree(head.home, fresh.directory / "copy", ignore=shutil.ignore_patterns("*.sock"))
    clone = fresh.add("copy", "scheduler,worker", "--join", address, env=NO_MDNS).start()
    clone.signal(signal.SIGSTOP)  # Prevents them from connecting until both are leaders.
    head.start()
    clone.signal(signal.SIGCONT)
    for daemon in (head, clone):
        assert_shown(daemon, "same_id", "runs from a copy of this node's disk")
    clone.stop()
    assert_healthy(head)


@pytest.mark.usefixtures("altered")
def test_clock_jump_and_stalled_schedule_are_reported(fresh: Cluster, tmp_path: Path) -> None:
    def set_clock(ahead_s: int) -> None:
        (tmp_path / "new").write_text(str(ahead_s))
        (tmp_path / "new").rename(tmp_path / "clock")

    set_clock(0)
    head, _ = start_head(fresh, {"FAKE_CLOCK": str(tmp_path / "clock")})
    schedule = {"every": 2, "tasks": {"argv": ["true"]}}
    due_utc = head.ok("PUT", "/v1/schedules/tick", schedule)["next"]
    set_clock(YEAR_S)
    assert_shown(head, "clock_jump", "the clock has jumped forward by 365d")
    eventually(lambda: head.ok("GET", "/v1/schedules/tick")["next"] > due_utc + YEAR_S / 2)
    set_clock(0)
    assert_clears(head, "clock_jump")
    assert_shown(head, "schedule", "tick: its last run is in the future")
    head.ok("PUT", "/v1/schedules/tick", schedule)
    assert_healthy(head)
    eventually(lambda: head.ok("GET", "/v1/schedules/tick")["last"])


def test_worker_that_fails_array_tasks_is_reported(fresh: Cluster, tmp_path: Path) -> None:
    head, address = start_head(fresh, {"TASKD_WORKER_SLOTS": "1", "PATH": f"{tmp_path}:{os.defpath}"})
    add_worker(fresh, address).start()
    fresh.wait_for_workers(2)
    (tmp_path / "simulate").symlink_to(shutil.which("sleep") or "")
    script = "simulate 1 || { echo libfoo is missing >&2; exit 1; }"
    (array,) = head.submit({"shell": script, "array": {"numbers": "1-1000"}})
    assert_shown(head, "failing_worker", "succeed on other workers")
    assert [(it["node"], it["detail"]) for it in problems_of(head, "failing_worker")] == [
        ("lab2", "exit code 1: libfoo is missing")
    ]
    head.ok("POST", f"/v1/tasks/{array}/cancel")
    assert_healthy(head)


@pytest.mark.queue
def test_parent_child_slot_deadlock_is_reported(fresh: Cluster) -> None:
    head, address = start_head(fresh, {"TASKD_WORKER_SLOTS": "1"})
    head.submit({"shell": f"{sys.executable} -m taskd run -n -- true"})
    assert_shown(head, "deadlock", "hold the slots or resources that they need, on head")
    add_worker(fresh, address).start()
    assert_healthy(head)


@pytest.mark.usefixtures("altered")
# The problem takes 15 s to appear, `doctor` waits 30 s for its task, and CLEAR_TIMEOUT_S follows.
@pytest.mark.timeout(240)
@pytest.mark.queue
def test_task_stuck_despite_free_slot_is_reported(fresh: Cluster) -> None:
    head, address = start_head(fresh)
    worker = add_worker(fresh, address).start(env={"STUCK_RUN_QUEUE": "stuck"})
    head.submit({"argv": ["true"], "constraints": ["node=lab2"]})
    assert_shown(head, "no_progress", "does not start, although this worker has a free slot")
    worker.stop()
    worker.start()
    assert_healthy(head)


def test_gpu_driver_failure_is_reported(fresh: Cluster, tmp_path: Path) -> None:
    program = tmp_path / "nvidia-smi"
    program.write_text("#!/bin/sh\necho 'Driver/library version mismatch'; exit 18")
    program.chmod(0o755)
    head, _ = start_head(fresh, {"PATH": f"{tmp_path}:{os.defpath}", "TASKD_WORKER_GPUS": "1"})
    assert_shown(head, "gpu", "Driver/library version mismatch")
    program.write_text("#!/bin/sh\ncase $1 in --query-gpu*) echo 0, GPU-1, 8192, 0, 0, T4; esac")
    assert_clears(head, "gpu")


def test_status_reports_worker_from_another_cluster_and_that_no_worker_is_connected(fresh: Cluster) -> None:
    address = f"127.0.0.1:{free_port()}"
    head = fresh.add("head", "scheduler", "--listen", address, env=NO_MDNS).start()
    worker = add_worker(fresh, address).start(wait=False, env={"TASKD_NODE_CLUSTER": "other"})
    assert_shown(head, "other_cluster", "belongs to the cluster 'other'")
    assert_shown(head, "no_worker", "no worker is connected")
    worker.stop()
    (worker.home / "worker/cluster-name").unlink()
    worker.start()
    assert_healthy(head)


@pytest.mark.usefixtures("altered")
def test_worker_clock_skew_is_reported(fresh: Cluster, tmp_path: Path) -> None:
    (tmp_path / "clock").write_text("120")
    head, address = start_head(fresh)
    worker = add_worker(fresh, address).start(env={"FAKE_CLOCK": str(tmp_path / "clock")})
    assert_shown(head, "clock_offset", "the clock is 2m ahead of that of head")
    worker.stop()
    worker.start()
    assert_healthy(head)


def test_status_reports_slot_kept_idle_by_reservation_for_large_task(fresh: Cluster) -> None:
    head, _ = start_head(fresh, {"TASKD_WORKER_SLOTS": "2", "TASKD_WORKER_CPUS": "2", **scaled_time(1 / 200)})
    (endless,) = head.submit({"argv": ["sleep", "infinity"]})
    eventually(lambda: head.ok("GET", f"/v1/tasks/{endless}")["state"] == "running")
    waiting = head.submit({"argv": ["true"], "cpus": 2, "priority": 1}, {"argv": ["true"]})
    assert_shown(head, "idle_reservation", "a slot stays idle while tasks wait")
    head.ok("POST", f"/v1/tasks/{endless}/cancel")
    head.wait(waiting)
    assert_healthy(head)


def test_status_mentions_fallback_when_default_ports_are_taken(fresh: Cluster) -> None:
    with ExitStack() as stack:
        for port in (7710, 7712):
            with suppress(OSError):  # Already in use by another program.
                stack.enter_context(socket.create_server(("127.0.0.1", port)))
        head = fresh.add("head", "scheduler,worker", env=NO_MDNS | {"TASKD_NETWORK_LISTEN": ""}).start()
    terminal, terminal_slave = os.openpty()
    with open(terminal, "rb", buffering=0) as screen, open(terminal_slave, "wb") as errors:
        command = [sys.executable, "-m", "taskd", "status", "--socket", str(head.socket)]
        assert b"healthy" in subprocess.check_output(command, stderr=errors)
        os.set_blocking(terminal, False)
        shown = screen.read(4096) or b""
    assert re.findall(rb"head listens on port \d+, because another program was using (\d+)", shown) == [
        b"7710",
        b"7712",
    ]
