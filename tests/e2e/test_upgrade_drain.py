"""The drain of `taskd node upgrade`, against real daemons. tests/install/deploy runs the whole command."""

import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from taskd.install.deploy import drain
from taskd.install.deploy.cluster import list_nodes
from tests.support.cluster import Cluster, Daemon, eventually
from tests.support.echo_service import EchoService


def fleet_of(head: Daemon, on_progress: Callable[[str], object] = print) -> Any:
    def taskd(*arguments: str) -> str:
        return subprocess.check_output(
            [sys.executable, "-m", "taskd", *arguments, f"--socket={head.socket}"], text=True
        )

    console = SimpleNamespace(info=on_progress)
    return SimpleNamespace(local_machine=SimpleNamespace(taskd=taskd), console=console, run_on_each=lambda step: None)


def workers(fleet: Any) -> list[Any]:
    return [node for node in list_nodes(fleet.local_machine) if "worker" in node["roles"]]


def states(head: Daemon) -> dict[str, str]:
    return {it["name"]: it["state"] for it in head.ok("GET", "/v1/nodes")["nodes"] if "worker" in it["roles"]}


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP], ids=["Ctrl-C", "kill", "hangup"])
def test_interrupted_upgrade_resumes_only_the_workers_that_it_drained(fresh: Cluster, number: int) -> None:
    head = fresh.start(2).head
    head.ok("POST", "/v1/nodes/worker2/drain")
    fleet = fleet_of(head)

    def upgrade() -> None:
        with drain.drained(fleet, workers(fleet)):
            assert states(head) == {"worker1": "drained", "worker2": "drained"}
            signal.raise_signal(number)

    previous = signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
    try:
        with pytest.raises(KeyboardInterrupt):
            upgrade()
    finally:
        signal.signal(number, previous)
    assert states(head) == {"worker1": "up", "worker2": "drained"}


def test_upgrade_resumes_workers_that_a_killed_upgrade_left_drained(fresh: Cluster) -> None:
    head = fresh.start().head
    head.ok("POST", "/v1/nodes/worker1/drain", {"reason": drain.DRAIN_REASON})
    with drain.drained(fleet_of(head), []):  # It found no leader, and so no workers.
        pass
    assert states(head) == {"worker1": "up"}


def test_upgrade_waits_for_calls_and_sweeps_of_calls_but_not_for_commands(
    fresh: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> None:
    head, worker = fresh.start(env={"TASKD_WORKER_SLOTS": "8"}).daemons
    service = EchoService()
    service.may_respond.clear()
    service.start()
    request.addfinalizer(service.stop)
    progress: list[str] = []
    fleet = fleet_of(head, lambda line: (progress.append(line), service.may_respond.set()))
    worker.ok("PUT", "/v1/node/services/shop", {"url": service.url, "types": ["shop.mail"]})
    (command,) = head.submit({"shell": "sleep 1000"})
    head.submit({"type": "shop.mail", "params": {}})
    (tmp_path / "params").write_text('{"n": 1}\n{"n": 2}\n')
    fleet.local_machine.taskd("submit", "--type=shop.mail", f"--each-line={tmp_path}/params")
    eventually(lambda: service.running == 3)
    (node,) = workers(fleet)

    with drain.drained(fleet, [node]):
        with monkeypatch.context() as patch:
            patch.setattr(drain, "STOP_CALL_WAIT_S", 0.0)
            assert drain.wait_for_calls(fleet, {node["node_id"]: 0.0}) == {node["node_id"]}
        assert drain.wait_for_calls(fleet, {node["node_id"]: 0.0}) == set()
    assert progress[0].endswith("for open calls: 3 on worker1")
    assert service.running == 0
    assert head.ok("GET", f"/v1/tasks/{command}")["state"] == "running"
