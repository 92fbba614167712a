"""Tests that the files of a `resume` task whose machine was lost can be fetched from its latest snapshot."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from taskd.cli.main import run as taskd
from taskd.client import Client
from tests.support.cluster import Cluster, eventually, supervisor_pid
from tests.support.replicas import wipe
from tests.support.runner_harness import descendants
from tests.support.timing import scaled_time


def test_files_of_lost_tasks_are_fetched_from_snapshots(
    fresh: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    fresh.env = {**fresh.env, **scaled_time(1 / 60), "TASKD_WORKER_SLOTS": "3", "TASKD_SCHEDULER_WORKER_GRACE_S": "0"}
    head, worker = fresh.start().daemons
    monkeypatch.setenv("TASKD_SOCKET", str(head.socket))
    options = ["--resume", "--on-lost", "fail", "--shell"]
    script = "echo saved > model; echo text > log; sleep 600"
    command = [sys.executable, "-m", "taskd", "run", "--name", "one", "--fetch", "model", *options, script]
    with Client() as client, subprocess.Popen(command, stdin=subprocess.DEVNULL) as run:
        try:
            sweep = ["--name", "all", "--array", "1-2", "--fetch", "out{}"]
            assert taskd(["submit", *sweep, *options, "echo {} > out{}; sleep 600"]) == 0
            eventually(lambda: any(task.snapshotted for task in client.tasks(name="one")))
            eventually(lambda: all(result.snapshot for result in client.find("all").results()))
            supervisor = supervisor_pid(worker.home)
            worker.kill()
            for pid in (supervisor, *descendants(supervisor)):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
            assert run.wait(60) != 0
        finally:
            run.kill()
        assert Path("model").read_text() == "saved\n"
        assert capfd.readouterr().err.count("from a snapshot of the task's directory, taken") == 1
        assert [Path(path).read_text() for path in client.find("all").fetch()] == ["1\n", "2\n"]
    assert taskd(["wait", "all"]) != 0
    assert "taskd fetch" in capfd.readouterr().err
    assert (taskd(["fetch", "one", "--to", "again"]), os.listdir("again")) == (0, ["model"])
    assert (taskd(["fetch", "one", "l*"]), Path("log").read_text()) == (0, "text\n")
    assert taskd(["fetch", "one", "missing"]) == 1

    wipe(worker)
    worker.start()
    capfd.readouterr()
    assert taskd(["run", "--after", "any:all", "--after-files", "--shell", "cat inputs/*/*"]) == 0
    assert capfd.readouterr().out == "1\n2\n"
