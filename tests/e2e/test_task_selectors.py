"""All commands parse task selectors the same way and agree on the state of a sweep."""

import json
import re
import shlex
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from taskd.cli import main
from tests.support.cluster import Cluster, eventually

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
    """A function that runs a command line in this process and returns its stdout and stderr."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))

    def run(line: str) -> str:
        capfd.readouterr()
        main.run(shlex.split(line))
        return "".join(capfd.readouterr())

    return run


@pytest.mark.parametrize(("form", "numbers"), FORMS.items())
def test_every_command_accepts_every_selector_form(taskd: Taskd, form: str, numbers: list[int]) -> None:
    def submit(options: str) -> tuple[str, str]:
        line = "'echo mark$a_k | tee mark$a_k'"
        output = taskd(f"submit -q --name forms --each a.k=1-4 --each b=x --fetch 'mark*' {options} --shell {line}")
        sweep = output.split()[0]
        return sweep, form.format(name="forms", id=sweep, short=sweep[-8:])

    def printed_indexes(line: str) -> list[int]:
        """Return the indexes of the array tasks whose ID or output the command prints."""
        found = re.findall(rf"(?:{sweep[16:-6]}00000|mark)([0-9])", taskd(line))
        return sorted(set(map(int, found)))

    sweep, tasks = submit("--constraint host=nowhere")
    assert printed_indexes(f"cancel --json {tasks}") == numbers
    taskd(f"cancel {sweep}")

    sweep, tasks = submit("")
    taskd(f"wait {sweep}")
    for command in ("wait --json", "show --json", "explain --json", "logs", "fetch"):
        assert printed_indexes(f"{command} {tasks}") == numbers, command
    assert [json.loads(it)["index"] for it in taskd(f"results --json {tasks}").splitlines()] == numbers
    assert printed_indexes(f"submit --dry-run --json --after 'any:{tasks}' true") == numbers
    if len(numbers) > 1:
        assert "selects several tasks" in taskd(f"exec {tasks} -- true")
    taskd(f"retry --wait {tasks}")
    retried = [n for n in range(1, 5) if json.loads(taskd(f"show --json {sweep}.{n}"))["retry_of"]]
    assert retried == numbers


@pytest.mark.parametrize("choice", [".1,7", " k=1,7"])
def test_every_command_reports_missing_task_consistently(taskd: Taskd, choice: str) -> None:
    taskd("submit --name two --each k=1-2 --wait true {k}")
    commands = "cancel", "clean", "exec", "explain", "fetch", "logs", "results", "retry", "show", "wait"
    lines = [f"{command} two{choice}" for command in commands]
    for line in (*lines, f"events --task 'two{choice}'", f"run --after 'two{choice}' true"):
        assert re.search("task 7 not found in this sweep|no task of this sweep has k=7", taskd(line)), line


def test_sweep_is_queued_until_first_task_starts(taskd: Taskd) -> None:
    def states() -> set[str]:
        shown = {json.loads(taskd(f"{it} --json"))["state"] for it in ("show held", "explain held", "list --name held")}
        return shown | {it for it in ("queued", "running") if taskd(f"list --json --name held --state {it}")}

    taskd("queue pause held")
    taskd("submit --name held --queue held --array 1-2 sleep 100{}")
    assert "cancelled 0" in taskd("cancel --name held --state running")
    assert states() == {"queued"}
    taskd("queue resume held")
    eventually(lambda: states() == {"running"})
    assert "cancelled the whole sweep" in taskd("cancel held")
    taskd("wait held")


def test_status_groups_unschedulable_tasks_with_same_reason_into_one_line(taskd: Taskd) -> None:
    for queue in ("one", "other"):
        taskd(f"submit --name unfit --queue {queue} --constraint host=atlantis --array 1-2 true")
    eventually(lambda: re.search(r"stuck +4 tasks", taskd("status")))
    assert "healthy" not in taskd("status")
    assert "cancelled 2 tasks" in taskd("cancel --name unfit --state queued")


def test_results_collapses_constant_columns_on_terminal(taskd: Taskd, monkeypatch: pytest.MonkeyPatch) -> None:
    taskd("submit --each k=1-2 --each b=x --wait echo {b} score={k} acc=1")
    assert "in all rows" not in taskd("results last")
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    common_line, heading, *_ = taskd("results last").splitlines()
    assert (common_line, "score" in heading, "acc" in heading) == ("in all rows: b=x, acc=1*", True, False)
    assert taskd("results last --sort acc").startswith("in all rows: b=x\n")
    assert "in all rows" not in taskd("results last.1")
