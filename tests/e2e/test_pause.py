"""`taskd pause` and `taskd resume` on a worker machine."""

import json
from typing import Any

import pytest

from taskd.cli.main import run as taskd
from tests.support.cluster import Cluster, eventually, free_port


def test_paused_worker_takes_no_tasks_until_resumed(fresh: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    address, no_mdns = f"127.0.0.1:{free_port()}", {"TASKD_NETWORK_MDNS": "false"}
    head = fresh.add("head", "scheduler", "--listen", address, env=no_mdns).start()
    worker = fresh.add("desk", "worker", "--join", address, env=no_mdns).start()
    socket_args = ("--socket", str(worker.socket))
    assert taskd(["pause", *socket_args]) == 0
    output = capsys.readouterr().out
    assert output.startswith("desk is paused by ")
    assert output.endswith(": no new task starts here. `taskd resume` ends the pause.\n")

    worker.stop()
    worker.start()
    (task,) = head.submit({"argv": ["sleep", "600"]})

    def unavailable_reason() -> str:
        explanation = head.ok("GET", f"/v1/tasks/{task}/explain")
        return str(explanation["text"]) if explanation["reason"] == "WorkerClosed" else ""

    def outcomes_when_running() -> list[Any]:
        detail = head.ok("GET", f"/v1/tasks/{task}")
        return [attempt["outcome"] for attempt in detail["attempts"]] if detail["state"] == "running" else []

    assert output.startswith(eventually(unavailable_reason)), "the pause must survive a restart"
    assert taskd(["resume", *socket_args]) == 0
    assert capsys.readouterr().out == "desk accepts new tasks.\n"
    assert eventually(outcomes_when_running) == [None]

    fresh.add("lab", "worker", "--join", address, env=no_mdns).start()
    fresh.wait_for_workers(2)
    assert taskd(["pause", "--for", "2h", "--stop", *socket_args]) == 0
    assert "1 task stops here and will run elsewhere." in capsys.readouterr().out
    assert eventually(lambda: outcomes_when_running()[1:]) == [None]
    assert outcomes_when_running() == ["preempted", None]

    lines = [json.loads(line) for line in (worker.home / "worker" / "audit.log").read_text().splitlines()]
    assert [line["did"] for line in lines] == ["paused desk", "resumed desk", "paused and stopped desk"]
    assert taskd(["pause", "--socket", str(head.socket)]) == 1
    assert "`taskd node drain NAME`" in capsys.readouterr().err
