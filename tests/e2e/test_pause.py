"""`taskd pause` and `taskd resume` on a worker machine."""

from __future__ import annotations

import json
from typing import Any

import pytest

from taskd.cli.main import run as taskd
from tests.support.cluster import Cluster, eventually, free_port


def test_a_paused_machine_takes_no_tasks_until_it_is_resumed(
    fresh: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    address, alone = f"127.0.0.1:{free_port()}", {"TASKD_NETWORK_MDNS": "false"}
    head = fresh.add("head", "scheduler", "--listen", address, env=alone).start()
    worker = fresh.add("desk", "worker", "--join", address, env=alone).start()
    here = ("--socket", str(worker.socket))
    assert taskd(["pause", *here]) == 0
    said = capsys.readouterr().out
    assert said.startswith("desk is paused by ")
    assert said.endswith(": no new task starts here. `taskd resume` ends the pause.\n")

    worker.stop()
    worker.start()
    (task,) = head.submit({"argv": ["sleep", "600"]})

    def why_closed() -> str:
        why = head.ok("GET", f"/v1/tasks/{task}/explain")
        return str(why["text"]) if why["reason"] == "WorkerClosed" else ""

    def outcomes_when_running() -> list[Any]:
        found = head.ok("GET", f"/v1/tasks/{task}")
        return [attempt["outcome"] for attempt in found["attempts"]] if found["state"] == "running" else []

    assert said.startswith(eventually(why_closed)), "the pause must survive a restart"
    assert taskd(["resume", *here]) == 0
    assert capsys.readouterr().out == "desk accepts new tasks.\n"
    assert eventually(outcomes_when_running) == [None]

    fresh.add("lab", "worker", "--join", address, env=alone).start()
    fresh.wait_for_workers(2)
    assert taskd(["pause", "--for", "2h", "--stop", *here]) == 0
    assert "1 task stops here and will run elsewhere." in capsys.readouterr().out
    assert eventually(lambda: outcomes_when_running()[1:]) == [None]
    assert outcomes_when_running() == ["preempted", None]

    lines = [json.loads(line) for line in (worker.home / "worker" / "audit.log").read_text().splitlines()]
    assert [line["did"] for line in lines] == ["paused desk", "resumed desk", "paused and stopped desk"]
    assert taskd(["pause", "--socket", str(head.socket)]) == 1
    assert "`taskd node drain NAME`" in capsys.readouterr().err
