"""On real daemons, the checkpoint of a running task is copied, and users hear if it is not."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from taskd.cli.main import run as taskd
from taskd.client import Client
from tests.support.cluster import Cluster, Daemon, eventually, supervisor_pid
from tests.support.stage import descendants

SAVE = "save() { { echo $1; head -c 1000000 /dev/urandom; } > ckpt; }; test -e ckpt && exec head -n 1 ckpt; "


@pytest.fixture(autouse=True)
def here(fresh: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In the daemons of this test, a minute passes in a second."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("TASKD_SOCKET", str(tmp_path / "head/taskd.sock"))
    fresh.env = {**fresh.env, "ALTERED_COPY_S": "1"}


def crash(worker: Daemon) -> None:
    supervisor = supervisor_pid(worker.home)
    worker.kill()
    for pid in (supervisor, *descendants(supervisor)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("expected", ["second", "first"])
def test_a_lost_task_resumes_from_the_newest_copy_that_a_scheduler_has(
    fresh: Cluster, capfd: pytest.CaptureFixture[str], expected: str
) -> None:
    head, worker = fresh.start().daemons
    go = fresh.directory / "go"
    os.mkfifo(go)
    with Client(fetch=["ckpt"], resume=True) as client:
        task = client.submit_command(f"{SAVE} save first; cat {go}; save second; sleep 600")
        first = eventually(lambda: task.info().copied)
        worker.kill()
        worker.start()
        go.write_text("")
        eventually(lambda: task.info().copied != first, 120)
        assert (taskd(["list"]), taskd(["show", "last"])) == (0, 0)
        assert re.search(r"(?s)checkpoint \d+s old.*checkpoint +copied ", capfd.readouterr().out)
        crash(worker)
        if expected == "first":
            newest = head.ok("GET", f"/v1/tasks/{task.id}/checkpoint")["files"]["name"]
            (head.home / "scheduler/files" / newest).unlink()
        worker.start()
        task.result(timeout=60)
        assert task.output().decode() == f"{expected}\n"


def test_a_stopping_worker_grants_the_grace_of_the_task(fresh: Cluster) -> None:
    _, worker = fresh.start(env={"TASKD_WORKER_STOP_GRACE_S": "0"}).daemons
    with Client(fetch=["ckpt"], resume=True) as client:
        task = client.submit_command(f"{SAVE} trap 'sleep 11; save late; exit 1' TERM; echo; sleep 600 & wait")
        eventually(lambda: task.info().started and task.output())
        worker.kill()  # The next worker must still know what the task needs.
        assert (worker.start().stop(), task.info().grace) == (0, 60)
        worker.start()
        task.result(timeout=60)
        assert task.output() == b"late\n"


@pytest.mark.parametrize(
    ("options", "script", "reason"),
    [
        ([], "while sleep 0.1; do date > ckpt; done", "ckpt had not been at rest"),
        (["--array", "1"], f"{SAVE} save large; sleep 600", "files_max"),
    ],
)
def test_wait_and_show_say_why_no_copy_is_taken(
    fresh: Cluster, capfd: pytest.CaptureFixture[str], options: list[str], script: str, reason: str
) -> None:
    fresh.env |= {"TASKD_NODE_FILES_MAX": "2MiB"}
    fresh.start()
    assert taskd(["submit", *options, "--resume", "--fetch", "ckpt", "--", "sh", "-c", script]) == 0
    with subprocess.Popen([sys.executable, "-m", "taskd", "wait", "last"], stderr=subprocess.PIPE, text=True) as wait:
        assert wait.stderr is not None
        line = next(line for line in wait.stderr if "could not be copied" in line)
        assert taskd(["show", "last.1" if options else "last"]) == 0
        wait.kill()
    assert reason in line
    assert reason in capfd.readouterr().out
