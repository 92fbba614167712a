"""A worker that stops or restarts waits for its open calls, and its machine keeps serving meanwhile."""

import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import HANDLERS, Cluster, Daemon, eventually, free_port
from tests.support.echo_service import EchoService

# Without a grace period, anything that the worker does not wait for is interrupted immediately.
NO_GRACE = {"TASKD_WORKER_STOP_GRACE_S": "0", "TASKD_NETWORK_MDNS": "false", "TASKD_WORKER_SLOTS": "8"}
SHOP = "/v1/node/services/shop"
SIGNALS = pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR2], ids=["stop", "restart"])


@pytest.fixture
def service() -> Iterator[EchoService]:
    """A service that holds its calls until `may_respond` is set."""
    started = EchoService()
    started.may_respond.clear()
    started.start()
    yield started
    started.stop()


def open_call(worker: Daemon, service: EchoService) -> str:
    worker.ok("PUT", SHOP, {"url": service.url, "types": ["shop.mail"]})
    (task,) = worker.submit({"type": "shop.mail", "params": {}})
    eventually(lambda: service.running)
    return task


def begin_stop(worker: Daemon, number: int) -> None:
    worker.signal(number)
    eventually(lambda: "waiting for running calls" in worker.log.read_text())


def outcomes(daemon: Daemon, task: str) -> list[Any]:
    """Return the outcomes of the attempts that started. A worker that has just started may requeue others."""
    return [it["outcome"] for it in daemon.ok("GET", f"/v1/tasks/{task}")["attempts"] if it["started"]]


@SIGNALS
def test_daemon_with_both_roles_serves_until_its_calls_finish(
    fresh: Cluster, service: EchoService, number: int
) -> None:
    node = fresh.add("both", "scheduler,worker", env=NO_GRACE).start()
    (earlier,) = node.submit({"shell": "true"})
    node.wait([earlier])
    calls = [open_call(node, service), *node.submit({"type": "http", "http": {"url": service.url}, "params": {}})]
    eventually(lambda: service.running == len(calls))
    begin_stop(node, number)

    (later,) = node.submit({"type": "shop.mail", "params": {}})
    node.ok("GET", "/healthz")
    assert node.ok("GET", f"/v1/tasks/{earlier}/result")["state"] == "succeeded"
    assert node.ok("PUT", "/v1/node/services/other", {"url": service.url, "types": ["other"]})["health"] == "up"
    assert outcomes(node, later) == []

    service.may_respond.set()
    assert node.wait_exit() == 0
    node.start().wait([*calls, later])
    assert [outcomes(node, task) for task in (*calls, later)] == [["ok"]] * 3
    assert service.calls == 3


@SIGNALS
def test_worker_waits_for_handler_call(fresh: Cluster, tmp_path: Path, number: int) -> None:
    head, worker = fresh.start(env=HANDLERS | NO_GRACE).daemons
    params = {"begun": str(tmp_path / "begun"), "go": str(tmp_path / "go")}
    (task,) = head.submit({"type": "wait_for_file", "params": params})
    eventually((tmp_path / "begun").exists)
    begin_stop(worker, number)
    reason = "stopping" if number == signal.SIGTERM else "restarting"
    eventually(lambda: head.ok("GET", "/v1/nodes/worker1")["unavailable_reason"] == reason)
    (tmp_path / "go").touch()
    assert worker.wait_exit() == 0
    worker.start()
    head.wait([task])
    assert outcomes(head, task) == ["ok"]


@SIGNALS
@pytest.mark.parametrize("second", [signal.SIGINT, signal.SIGUSR2], ids=["Ctrl-C", "SIGUSR2"])
def test_second_signal_interrupts_calls_and_first_decides_about_commands(
    fresh: Cluster, service: EchoService, tmp_path: Path, number: int, second: int
) -> None:
    head, worker = fresh.start(env=NO_GRACE).daemons
    (command,) = head.submit({"shell": f"until test -e {tmp_path}/go; do sleep 0.05; done"})
    eventually(lambda: head.ok("GET", f"/v1/tasks/{command}")["state"] == "running")
    call = open_call(worker, service)
    begin_stop(worker, number)
    worker.signal(second)
    assert worker.wait_exit() == 0
    service.may_respond.set()
    worker.start()
    (tmp_path / "go").touch()
    head.wait([call, command])
    assert len(outcomes(head, call)) == 2
    assert outcomes(head, command) == (["ok"] if number == signal.SIGUSR2 else ["preempted", "ok"])


@pytest.mark.parametrize("is_interrupted", [False, True], ids=["waits", "second signal"])
def test_scheduler_outlives_stopping_worker_on_its_machine(
    fresh: Cluster, service: EchoService, is_interrupted: bool
) -> None:
    address = f"127.0.0.1:{free_port()}"
    head = fresh.add("machine", "scheduler", "--listen", address, env=NO_GRACE).start()
    worker = fresh.add("machine", "worker", "--join", address, env=NO_GRACE)
    worker.socket = worker.home / "taskd-worker.sock"
    call = open_call(worker.start(), service)
    begin_stop(worker, signal.SIGTERM)
    head.signal(signal.SIGTERM)
    eventually(lambda: "waiting for the worker on this machine" in head.log.read_text())
    head.submit({"shell": "true"})
    if is_interrupted:
        assert head.stop() == 0
    service.may_respond.set()
    assert worker.wait_exit() == 0
    assert is_interrupted or head.wait_exit() == 0
    head.start()
    worker.start()
    head.wait([call])
    assert outcomes(head, call) == ["ok"]
