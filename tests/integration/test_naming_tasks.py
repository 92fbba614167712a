"""All commands read the names of tasks alike, and agree on what a sweep is doing."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from taskd.cli import main
from tests.support.cluster import Cluster

Taskd = Callable[[str], str]

FORMS = {
    "{name}.3": [3],
    "{name}.2-3": [2, 3],
    "{name}.1,3": [1, 3],
    "{short}.4,1-2,2": [1, 2, 4],
    "{id}.1,3": [1, 3],
    "last.1,3": [1, 3],
    "{name} a.k=1,3": [1, 3],
    "{short} a.k=2-4 b=x": [2, 3, 4],
}


@pytest.fixture
def taskd(shared: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Taskd:
    """Runs a command line in this process, and returns all that it has printed."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))

    def run(line: str) -> str:
        capfd.readouterr()
        main.run(shlex.split(line))
        return "".join(capfd.readouterr())

    return run


@pytest.mark.parametrize(("form", "numbers"), FORMS.items())
def test_each_command_takes_each_form(taskd: Taskd, form: str, numbers: list[int]) -> None:
    def submit(options: str) -> tuple[str, str]:
        line = "'echo mark$a_k | tee mark$a_k'"
        said = taskd(f"submit -q --name forms --each a.k=1-4 --each b=x --fetch 'mark*' {options} --shell {line}")
        sweep = said.split()[0]
        return sweep, form.format(name="forms", id=sweep, short=sweep[-8:])

    def named_by(line: str) -> list[int]:
        """The entries whose ids or output a command prints."""
        found = re.findall(rf"(?:{sweep[16:-6]}00000|mark)([0-9])", taskd(line))
        return sorted(set(map(int, found)))

    sweep, tasks = submit("--constraint host=nowhere")
    assert named_by(f"cancel --json {tasks}") == numbers
    taskd(f"cancel {sweep}")

    sweep, tasks = submit("")
    taskd(f"wait {sweep}")
    for command in ("wait --json", "show --json", "explain --json", "logs", "fetch"):
        assert named_by(f"{command} {tasks}") == numbers, command
    assert [json.loads(it)["index"] for it in taskd(f"results --json {tasks}").splitlines()] == numbers
    assert named_by(f"submit --dry-run --json --after 'any:{tasks}' true") == numbers
    if len(numbers) > 1:
        assert "are several tasks" in taskd(f"exec {tasks} -- true")
    taskd(f"retry --wait {tasks}")
    retried = [n for n in range(1, 5) if json.loads(taskd(f"show --json {sweep}.{n}"))["retry_of"]]
    assert retried == numbers


@pytest.mark.parametrize("choice", [".1,7", " k=1,7"])
def test_each_command_reports_a_missing_task_alike(taskd: Taskd, choice: str) -> None:
    taskd("submit --name two --each k=1-2 --wait true {k}")
    commands = "cancel", "clean", "exec", "explain", "fetch", "logs", "results", "retry", "show", "wait"
    lines = [f"{command} two{choice}" for command in commands]
    for line in (*lines, f"events --task 'two{choice}'", f"run --after 'two{choice}' true"):
        assert re.search("there is no task 7 in this sweep|no task of this sweep has k=7", taskd(line)), line
