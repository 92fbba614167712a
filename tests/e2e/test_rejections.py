"""A task that one worker cannot start is requeued to another, by default and without using up a retry."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, eventually, free_port

FFMPEG = shutil.which("ffmpeg")
NO_MDNS = {"TASKD_NETWORK_MDNS": "false"}


def start_lab(lab: Cluster, tmp_path: Path) -> list[Path]:
    """Start three workers and return the single directory on each one's PATH."""
    directories = [tmp_path / f"bin{number}" for number in (1, 2, 3)]
    address = f"127.0.0.1:{free_port()}"
    lab.add("head", "scheduler", "--listen", address, env=NO_MDNS).start()
    for number, directory in enumerate(directories, 1):
        directory.mkdir()
        settings = {"PATH": str(directory), "TASKD_WORKER_SLOTS": "2", "TASKD_WORKER_TASK_USER": "self"}
        lab.add(f"lab{number}", "worker", "--join", address, env=settings | NO_MDNS).start()
    eventually(lambda: sum("files" in node["labels"] for node in lab.head.ok("GET", "/v1/nodes")["nodes"]) == 3)
    return directories


def taskd(lab: Cluster, directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "TASKD_SOCKET": str(lab.head.socket)}
    command = [sys.executable, "-m", "taskd", *arguments]
    return subprocess.run(
        command, cwd=directory, env=environment, capture_output=True, text=True, timeout=120, check=False
    )


@pytest.mark.skipif(FFMPEG is None, reason="needs ffmpeg")
def test_ffmpeg_sweep_succeeds_when_only_one_of_three_workers_has_ffmpeg(fresh: Cluster, tmp_path: Path) -> None:
    assert FFMPEG is not None
    (start_lab(fresh, tmp_path)[1] / "ffmpeg").symlink_to(FFMPEG)
    songs = tmp_path / "songs"
    songs.mkdir()
    for number in range(12):
        tone = f"sine=frequency={200 + number}:duration=1"
        subprocess.run([FFMPEG, "-v", "error", "-f", "lavfi", "-i", tone, songs / f"{number}.wav"], check=True)
    options = ("--each", "song=*.wav", "--send", "{song}", "--fetch", "*.flac", "--wait")
    process = taskd(fresh, songs, "submit", *options, "--", "ffmpeg", "-i", "{song}", "{song.stem}.flac")
    assert (process.returncode, len(list(songs.glob("*.flac")))) == (0, 12), process.stderr
    assert fresh.head.ok("GET", "/v1/cluster")["problems"] == []


def test_task_is_requeued_only_if_program_fails_to_start(fresh: Cluster, tmp_path: Path) -> None:
    tool = start_lab(fresh, tmp_path)[2] / "tool"
    tool.write_text("#!/bin/sh\necho hello; exit 127")
    tool.chmod(0o755)
    found, typo, script = fresh.head.submit({"argv": ["tool"]}, {"argv": ["tool2"]}, {"shell": "tool2"})
    fresh.head.wait([found, typo, script])

    def attempts(task: str) -> list[tuple[str, int]]:
        return [(it["outcome"], it["exit_code"]) for it in fresh.head.ok("GET", f"/v1/tasks/{task}")["attempts"]]

    assert {outcome for outcome, _ in attempts(found)[:-1]} <= {"returned"}
    assert attempts(found)[-1] == ("exit_nonzero", 127)
    assert attempts(typo) == [("returned", 127), ("returned", 127), ("spawn_failed", 127)]
    assert attempts(script) == [("exit_nonzero", 127)]


def test_run_prints_output_from_worker_that_has_program(fresh: Cluster, tmp_path: Path) -> None:
    (start_lab(fresh, tmp_path)[2] / "cat").symlink_to("/bin/cat")
    (tmp_path / "note").write_text(json.dumps("hello"))
    process = taskd(fresh, tmp_path, "run", "-n", "--send", "note", "--", "cat", "note")
    assert (process.returncode, process.stdout) == (0, '"hello"'), process.stderr
    missing = taskd(fresh, tmp_path, "run", "-n", "--", "dog")
    assert (missing.returncode, missing.stderr.count("there is no program 'dog'")) == (127, 1), missing.stderr
