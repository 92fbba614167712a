"""How often project warnings are shown to the user."""

import re
import subprocess
from pathlib import Path

import pytest

from taskd.client import Client
from taskd.client.project.choice import WorkerSystems
from taskd.client.project.sent_project import prepare_project
from tests.support.package_index import Index, Taskd, write_files

ENVIRONMENT_YML = """name: lab
channels:
  - conda-forge
dependencies:
  - python=3.11  # as on the cluster
  - pip
  - pip:
      - -r requirements.txt
"""


def count_due_notes(root: Path) -> int:
    return len(
        prepare_project(
            str(root), (), WorkerSystems(["3.11"]), paths=(), fetch=(), variables=()
        ).notes.select_and_mark_shown()
    )


def test_warning_about_unused_environment_yml_is_shown_once_per_change(root: Path) -> None:
    for extra_line, count in (("", 0), ("  - pip-tools", 1), ("  - ffmpeg", 1), ("", 0), ("  - ffmpeg", 1)):
        write_files(root, {"requirements.txt": "", "environment.yml": ENVIRONMENT_YML + extra_line})
        assert (count_due_notes(root), count_due_notes(root)) == (count, 0), extra_line


def test_project_warnings_that_predict_task_failure_are_shown_on_every_run(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_files(root, {"environment.yml": "dependencies: [numpy]"})
    monkeypatch.setenv("PYTHONPATH", "src")
    assert (count_due_notes(root), count_due_notes(root)) == (2, 2)


def test_warning_about_ignored_pip_setting_is_repeated_when_task_fails_with_import_error(
    root: Path, taskd: Taskd, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_files(root, {"requirements.txt": ""})
    monkeypatch.setenv("PIP_CONSTRAINT", "constraints.txt")
    for code, count in (("import absent", 1), ("pass", 0), ("1 / 0", 0), ("import absent", 1)):
        stderr = taskd("run", "--project", "--", "python", "-c", code).stderr
        assert stderr.count("PIP_CONSTRAINT is not used") == count, stderr


def test_typical_project_has_no_warnings_after_first_run(
    root: Path, index: Index, taskd: Taskd, monkeypatch: pytest.MonkeyPatch
) -> None:
    index.add("typical", "1.0")
    train = "python -c 'import typical' && mkdir -p $1 && seq 9999 >$1/model.pt && echo done >train.log"
    write_files(root, {"requirements.txt": "typical", "environment.yml": ENVIRONMENT_YML, "train.sh": train})
    write_files(root, {".gitignore": "outputs/\n*.log", "outputs/old/model.pt": "old", "train.log": "old"})
    write_files(root, {"pip.conf": "[global]\nindex-url = https://mirror.example.org"})
    subprocess.run(["git", "init", "-q", root], check=True)
    monkeypatch.setenv("PIP_CONFIG_FILE", "pip.conf")

    def warnings_of(*args: str) -> list[str]:
        stderr = taskd("run", "--project", *args).stderr.splitlines()
        progress = r"taskd: (sending \d+ files|worker\d|task \w+ (waits|is \w+:))"
        return [line for line in stderr if not re.match(progress, line)]

    warnings_of("--fetch", "outputs/", "--", "sh", "train.sh", "outputs/1")
    assert warnings_of("--fetch", "outputs/", "--", "sh", "train.sh", "outputs/2") == []
    assert (root / "outputs/2/model.pt").exists()
    (line,) = warnings_of("--", "sh", "train.sh", "outputs/3")
    assert "the largest is outputs/3/model.pt" in line
    list_outputs = "import os, typical; print(os.listdir('outputs'))"
    assert taskd("exec", "last", "--", "python", "-c", list_outputs).stdout == "['3']\n"


def test_python_client_warns_only_once_about_ignored_pipfile(root: Path, client: Client) -> None:
    write_files(root, {"requirements.txt": "", "Pipfile": ""})
    with pytest.warns(UserWarning, match="Pipfile is not read") as warned:
        handles = [client.submit_command(["true"]) for _ in range(2)]
    assert (len(handles), len(warned)) == (2, 1)
