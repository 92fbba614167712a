"""How often project notes are shown to the user."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from taskd.client import Client
from taskd.client.project.choice import WorkerSystems
from taskd.client.project.sent_project import prepare_project
from tests.support.package_index import Index, Taskd, fill

POINTER = """name: lab
channels:
  - conda-forge
dependencies:
  - python=3.11  # as on the cluster
  - pip
  - pip:
      - -r requirements.txt
"""


def shown(root: Path) -> int:
    return len(
        prepare_project(str(root), (), WorkerSystems(["3.11"]), paths=(), fetch=(), variables=()).notes.take_due()
    )


def test_a_note_is_shown_once_for_each_cause(root: Path) -> None:
    for more, count in (("", 0), ("  - pip-tools", 1), ("  - ffmpeg", 1), ("", 0), ("  - ffmpeg", 1)):
        fill(root, {"requirements.txt": "", "environment.yml": POINTER + more})
        assert (shown(root), shown(root)) == (count, 0), more


def test_notes_that_predict_a_failure_stay(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fill(root, {"environment.yml": "dependencies: [numpy]"})
    monkeypatch.setenv("PYTHONPATH", "src")
    assert (shown(root), shown(root)) == (2, 2)


def test_a_note_returns_with_a_failure_that_it_may_explain(
    root: Path, taskd: Taskd, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(root, {"requirements.txt": "", "pip.conf": "[global]\nindex-url = https://mirror.example.org"})
    monkeypatch.setenv("PIP_CONFIG_FILE", "pip.conf")
    for code, count in (("import absent", 1), ("pass", 0), ("1 / 0", 0), ("import absent", 1)):
        said = taskd("run", "--project", "--", "python", "-c", code).stderr
        assert said.count("only pip reads that") == count, said


def test_a_typical_project_gets_no_warning_from_its_second_run_on(
    root: Path, index: Index, taskd: Taskd, monkeypatch: pytest.MonkeyPatch
) -> None:
    index.add("typical", "1.0")
    train = "python -c 'import typical' && mkdir -p $1 && seq 9999 >$1/model.pt && echo done >train.log"
    fill(root, {"requirements.txt": "typical", "environment.yml": POINTER, "train.sh": train})
    fill(root, {".gitignore": "outputs/\n*.log", "outputs/old/model.pt": "old", "train.log": "old"})
    fill(root, {"pip.conf": "[global]\nindex-url = https://mirror.example.org"})
    subprocess.run(["git", "init", "-q", root], check=True)
    monkeypatch.setenv("PIP_CONFIG_FILE", "pip.conf")

    def warnings_of(*words: str) -> list[str]:
        said = taskd("run", "--project", *words).stderr.splitlines()
        progress = r"taskd: (sending \d+ files|worker\d|task \w+ (waits|is \w+:))"
        return [line for line in said if not re.match(progress, line)]

    warnings_of("--fetch", "outputs/", "--", "sh", "train.sh", "outputs/1")
    assert warnings_of("--fetch", "outputs/", "--", "sh", "train.sh", "outputs/2") == []
    assert (root / "outputs/2/model.pt").exists()
    (line,) = warnings_of("--", "sh", "train.sh", "outputs/3")
    assert "the largest is outputs/3/model.pt" in line
    look = "import os, typical; print(os.listdir('outputs'))"
    assert taskd("exec", "last", "--", "python", "-c", look).stdout == "['3']\n"


def test_a_program_gets_one_warning(root: Path, client: Client) -> None:
    fill(root, {"requirements.txt": "", "Pipfile": ""})
    with pytest.warns(UserWarning, match="Pipfile is not read") as warned:
        handles = [client.submit_command(["true"]) for _ in range(2)]
    assert (len(handles), len(warned)) == (2, 1)
