"""A broken worker, a large task behind small ones, and tasks that submit tasks, on real daemons."""

import os
import sys
from pathlib import Path
from typing import Any

import pytest

from taskd.cli.main import run as taskd
from tests.support.cluster import HANDLERS, Cluster, Daemon, eventually, free_port

TWO_SLOTS = {"TASKD_WORKER_SLOTS": "2", "TASKD_WORKER_CPUS": "2"}


def explain(head: Daemon, task: str) -> dict[str, Any]:
    explanation: dict[str, Any] = head.ok("GET", f"/v1/tasks/{task}/explain")
    return explanation


def test_sweep_avoids_worker_with_missing_program(
    fresh: Cluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "simulate").write_text("#!/bin/sh\nsleep 0.1\n")
    (programs / "simulate").chmod(0o755)
    address = f"127.0.0.1:{free_port()}"
    head = fresh.add("head", "scheduler", "--listen", address).start()
    for number in range(1, 6):
        path = os.defpath if number == 4 else f"{programs}:{os.defpath}"
        fresh.add(f"lab{number}", "worker", "--join", address, env={**TWO_SLOTS, "PATH": path}).start()
    fresh.wait_for_workers(5)

    def sweep(*arguments: str) -> str:
        """Run a sweep of 100 tasks and return the last line of stderr."""
        taskd(["submit", "--socket", str(head.socket), "--wait", "--array", "1-100", *arguments])
        return capsys.readouterr().err.splitlines()[-1]

    sweep("--", "simulate")
    assert head.ok("GET", "/v1/tasks/last")["reason"] == "100 succeeded"
    count, _, where = sweep("--shell", "simulate").partition(" succeeded, ")[2].partition(" ")
    assert where == "failed, all on lab4, where none succeeded"
    assert int(count) <= 6
    taskd(["show", "--socket", str(head.socket), "last"])
    assert f"{count} {where}" in capsys.readouterr().out
    assert "succeeded" in sweep("--retries", "1", "--shell", "simulate")
    assert head.ok("GET", "/v1/tasks/last")["reason"] == "100 succeeded"
    sweep("--", "false")
    assert head.ok("GET", "/v1/tasks/last")["reason"] == "100 failed"


@pytest.mark.parametrize(
    ("small", "large"),
    [({"cpus": 1}, {"cpus": 2}), ({"memory": "1GiB"}, {"memory": "2GiB"}), ({"gpus": 0.5}, {"gpus": 2})],
    ids=["cpus", "memory", "gpus"],
)
def test_large_task_starts_once_reserved_worker_is_empty(
    fresh: Cluster, tmp_path: Path, small: dict[str, Any], large: dict[str, Any]
) -> None:
    head = fresh.start(2, env={**TWO_SLOTS, "TASKD_WORKER_MEMORY": "2GiB", "TASKD_WORKER_GPUS": "2"}).head
    # Each small task runs until its file exists, and takes too long to be prefetched.
    ids = head.submit(
        *[{"shell": f"sleep 1; until [ -e {tmp_path}/$TASKD_TASK_ID ]; do sleep 0.1; done", **small}] * 20
    )

    def running_on(worker: str) -> list[str]:
        tasks = [head.ok("GET", f"/v1/tasks/{task}") for task in ids]
        return [task["id"] for task in tasks if task["state"] == "running" and task["worker_name"] == worker]

    def finish(task: str) -> None:
        (tmp_path / task).touch()
        head.wait([task])

    eventually(lambda: len(running_on("worker1")) == len(running_on("worker2")) == 2)
    (big,) = head.submit({"argv": ["true"], "priority": 100, **large})
    reserved, _, text = explain(head, big)["text"].partition(" ")
    assert text == "is reserved for it"
    (other,) = {"worker1", "worker2"} - {reserved}
    first, second = running_on(reserved)
    finish(first)
    finish(running_on(other)[0])
    eventually(lambda: len(running_on(other)) == 2)
    assert running_on(reserved) == [second]
    assert explain(head, ids[-1])["reason"] == "WorkerReserved"
    finish(second)
    assert head.wait([big])[big]["state"] == "succeeded"


CLI = f"{sys.executable} -m taskd"
IN_A_FUNCTION = """
import sys, taskd
with taskd.Executor(python=sys.executable) as pool:
    pool.submit(exec, "import taskd; taskd.Client().submit_command(['true']).result()").result()
"""


@pytest.mark.parametrize(
    ("parent", "slots"),
    [
        ({"shell": f"{CLI} run -n -- true"}, 1),
        ({"shell": f"{CLI} slurm install $TMPDIR && $TMPDIR/sbatch --wait --output /dev/null --wrap true"}, 1),
        ({"type": "submit_and_wait"}, 1),
        ({"argv": [sys.executable, "-c", IN_A_FUNCTION]}, 2),
    ],
    ids=["command", "sbatch", "handler", "function"],
)
def test_explain_reports_deadlock_of_task_waiting_for_its_child(
    fresh: Cluster, parent: dict[str, Any], slots: int
) -> None:
    head = fresh.start(1, env={**HANDLERS, "TASKD_WORKER_SLOTS": str(slots), "TASKD_WORKER_CPUS": str(slots)}).head
    head.submit(parent)

    def is_deadlock() -> bool:
        tasks = head.ok("GET", "/v1/tasks")["tasks"]
        return len(tasks) == slots + 1 and any(explain(head, task["id"])["reason"] == "Deadlock" for task in tasks)

    eventually(is_deadlock)
