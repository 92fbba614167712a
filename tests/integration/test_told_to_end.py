"""A task that saves its state on TERM and exits with 0 has not done its work, whoever has told it to end."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from taskd.cli.main import run as taskd
from tests.integration.cluster import Cluster, eventually


def test_a_task_that_exits_with_0_after_term_has_not_succeeded(fresh: Cluster, tmp_path: Path) -> None:
    head, worker = fresh.start(env={"TASKD_WORKER_TASK_USER": "self"}).daemons

    def start(name: str, **fields: Any) -> str:
        """Its first attempt waits for TERM. The second one does the work."""
        began = tmp_path / name
        script = f"test -e {began} && echo done && exit; trap 'exit 0' TERM; sleep 1000 & touch {began}; wait"
        (task,) = head.submit({"shell": script, **fields})
        eventually(began.exists)
        return task

    def end_of(task: str) -> tuple[str, str]:
        return head.wait([task])[task]["state"], head.ok("GET", f"/v1/tasks/{task}/output")

    timed = start("timed", timeout=1)
    (dependent,) = head.submit({"argv": ["true"], "after": [timed]})
    assert (end_of(timed), end_of(dependent)) == (("timed_out", ""), ("cancelled", ""))

    cancelled = start("cancelled")
    head.ok("POST", "/v1/tasks/cancel", {"ids": [cancelled]})
    assert end_of(cancelled) == ("cancelled", "")

    paused = start("paused")
    for command in (["pause", "--stop"], ["resume"]):
        assert taskd([*command, "--socket", str(worker.socket)]) == 0
    assert end_of(paused) == ("succeeded", "done\n")

    stopped = start("stopped")
    assert worker.stop() == 0
    worker.start()
    assert end_of(stopped) == ("succeeded", "done\n")
