"""A task that saves its state on SIGTERM and exits with 0 has not succeeded, whatever caused the signal.

Handler calls may finish before a worker stops.
"""

import signal
from pathlib import Path
from typing import Any

from taskd.cli.main import run as taskd
from tests.support.cluster import HANDLERS, Cluster, eventually


def test_exit_0_after_sigterm_is_not_success(fresh: Cluster, tmp_path: Path) -> None:
    head, worker = fresh.start(env={"TASKD_WORKER_TASK_USER": "self"}).daemons

    def start(name: str, **fields: Any) -> str:
        """Start a task whose first attempt waits for SIGTERM and whose second attempt succeeds."""
        started = tmp_path / name
        script = f"test -e {started} && echo done && exit; trap 'exit 0' TERM; sleep 1000 & touch {started}; wait"
        (task,) = head.submit({"shell": script, **fields})
        eventually(started.exists)
        return task

    def state_and_output(task: str) -> tuple[str, str]:
        return head.wait([task])[task]["state"], head.ok("GET", f"/v1/tasks/{task}/output")

    timed = start("timed", timeout=1)
    (dependent,) = head.submit({"argv": ["true"], "after": [timed]})
    assert (state_and_output(timed), state_and_output(dependent)) == (("timed_out", ""), ("cancelled", ""))

    cancelled = start("cancelled")
    head.ok("POST", "/v1/tasks/cancel", {"ids": [cancelled]})
    assert state_and_output(cancelled) == ("cancelled", "")

    paused = start("paused")
    for command in (["pause", "--stop"], ["resume"]):
        assert taskd([*command, "--socket", str(worker.socket)]) == 0
    assert state_and_output(paused) == ("succeeded", "done\n")

    stopped = start("stopped")
    assert worker.stop() == 0
    worker.start()
    assert state_and_output(stopped) == ("succeeded", "done\n")


def test_stopping_worker_finishes_running_calls_and_starts_no_new_ones(fresh: Cluster, tmp_path: Path) -> None:
    settings = {
        "TASKD_WORKER_TASK_USER": "self",
        "TASKD_WORKER_STOP_GRACE_S": "1000",
        "TASKD_WORKER_SLOTS": "3",
        "TASKD_WORKER_HANDLER_PROCESSES": "2",
    }
    head, worker = fresh.start(env={**HANDLERS, **settings}).daemons

    def submit(name: str) -> str:
        params = {"begun": str(tmp_path / name), "go": str(tmp_path / f"{name}.go")}
        (task,) = head.submit({"type": "wait_for_file", "params": params})
        return task

    def state_of(task: str) -> str:
        return str(head.ok("GET", f"/v1/tasks/{task}")["state"])

    eventually(lambda: "wait_for_file" in str(head.ok("GET", "/v1/nodes")))
    finishing = submit("finishing")
    eventually((tmp_path / "finishing").exists)
    endless = submit("endless")
    eventually((tmp_path / "endless").exists)
    queued = submit("queued")  # Has a slot, but waits for a handler process.
    eventually(lambda: state_of(queued) == "assigned")

    worker.signal(signal.SIGTERM)
    eventually(lambda: state_of(queued) == "queued")
    (tmp_path / "finishing.go").touch()
    assert head.wait([finishing])[finishing]["state"] == "succeeded"
    assert state_of(endless) == "running"

    worker.signal(signal.SIGINT)
    assert worker.wait_exit() == 0
    eventually(lambda: state_of(endless) == "queued")
    assert not (tmp_path / "queued").exists()
