"""A command survives the temporary loss of its worker, and the user notices only a delay."""

import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import eventually
from tests.support.replicas import replicas

# Prints a line for each marker file that the test creates in the directory $1.
TRAINING = """
echo $TASKD_TASK_ID >>$1/starts
echo early >early
for epoch in 1 2 3; do
  until [ -e $1/$epoch ]; do sleep 0.1; done
  echo epoch $epoch loss=0.$epoch
done
echo model >model
echo late >late
"""
TASKD = [sys.executable, "-m", "taskd"]


def taskd(line: str) -> str:
    return subprocess.check_output([*TASKD, *shlex.split(line)], stdin=subprocess.DEVNULL, text=True, timeout=60)


def test_logs_follow_switches_back_to_original_attempt_when_its_worker_reconnects(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    script = 'echo start $TASKD_ATTEMPT; until [ -e "$0" ]; do sleep 0.1; done; echo end $TASKD_ATTEMPT'
    release, output = tmp_path / "release", tmp_path / "output"
    with replicas(tmp_path, 1, 2, env={"TASKD_SCHEDULER_WORKER_GRACE_S": "1"}) as cluster:
        head, first, second = cluster.daemons
        second.stop()
        (task,) = head.submit({"argv": ["sh", "-c", script, str(release)]})
        monkeypatch.setenv("TASKD_SOCKET", str(head.socket))
        command = [*TASKD, "logs", "--follow", task]
        with output.open("w") as file, subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=file) as logs:
            try:
                eventually(output.read_text)
                first.kill()
                second.start()
                eventually(lambda: "start 2" in output.read_text())
                first.start()
                eventually(lambda: head.ok("GET", f"/v1/tasks/{task}/attempts")["attempts"][0]["signal"])
                release.touch()
                assert logs.wait(60) == 0
            finally:
                logs.kill()
        warnings = capfd.readouterr().err
        assert "attempt 2 replaced attempt 1" in warnings
        assert "attempt 1 survived" in warnings
        assert output.read_text() == "start 1\nstart 2\nend 1\n"
        assert taskd(f"logs --attempt 1 {task}") == "start 1\nend 1\n"


def test_task_failed_as_lost_keeps_output_and_files_if_its_worker_later_reports_success(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = 'until [ -e "$0" ]; do sleep 0.1; done; echo 42 | tee result; touch "$0.done"'
    release = tmp_path / "release"
    with replicas(tmp_path, 1, 1, env={"TASKD_SCHEDULER_WORKER_GRACE_S": "1"}) as cluster:
        head, worker = cluster.daemons
        monkeypatch.setenv("TASKD_SOCKET", str(head.socket))
        monkeypatch.chdir(tmp_path)
        (task,) = head.submit({"argv": ["sh", "-c", script, str(release)], "on_lost": "fail", "fetch": ["result"]})
        eventually(lambda: head.ok("GET", f"/v1/tasks/{task}")["state"] == "running")
        worker.kill()
        head.wait([task])
        release.touch()
        eventually(release.with_suffix(".done").exists)
        worker.start()
        eventually(lambda: head.ok("GET", f"/v1/tasks/{task}/attempts")["attempts"][0]["outcome"] == "ok")
        assert subprocess.run([*TASKD, "wait", task], stdin=subprocess.DEVNULL, check=False).returncode != 0
        assert taskd(f"logs {task}") == "42\n"
        taskd(f"fetch --force {task}")
        assert (tmp_path / "result").read_text() == "42\n"


@pytest.mark.parametrize("options", [[], ["--resume"]], ids=["plain", "resume"])
def test_command_that_outlives_worker_crash_still_supports_logs_exec_and_fetch(
    options: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    work_dir = tmp_path / "desk"
    work_dir.mkdir()
    with replicas(tmp_path, 1, 1, env={"TASKD_SCHEDULER_WORKER_GRACE_S": "1"}) as cluster:
        head, worker = cluster.daemons
        monkeypatch.chdir(work_dir)
        monkeypatch.setenv("TASKD_SOCKET", str(head.socket))
        command = [*TASKD, "run", *options, "--fetch", "model", "--", "sh", "-c", TRAINING, "sh", str(work_dir)]
        with (
            Path("printed").open("w") as printed,
            subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=printed) as run,
        ):
            try:
                Path("1").touch()
                eventually(Path("printed").read_text)
                task = Path("starts").read_text().strip()
                worker.kill()
                eventually(lambda: head.ok("GET", f"/v1/tasks/{task}")["state"] == "queued")
                Path("2").touch()
                worker.start()
                eventually(lambda: head.ok("GET", f"/v1/tasks/{task}")["state"] == "running")
                eventually(lambda: "epoch 2" in Path("printed").read_text())
                assert taskd(f"exec {task} -- cat early") == "early\n"
                taskd(f"fetch {task} early")
                Path("3").touch()
                assert run.wait(60) == 0
            finally:
                run.kill()
        taskd(f"fetch {task} late")
        output = "epoch 1 loss=0.1\nepoch 2 loss=0.2\nepoch 3 loss=0.3\n"
        assert Path("printed").read_text() == taskd(f"logs {task}") == output
        assert Path("starts").read_text().split() == [task]
        assert all(Path(name).read_text() == f"{name}\n" for name in ("early", "model", "late"))
        assert [it["outcome"] for it in head.ok("GET", f"/v1/tasks/{task}/attempts")["attempts"]] == ["ok"]
