"""Software of a worker, by name."""

from __future__ import annotations

from pathlib import Path

import pytest

from taskd.config.settings import WorkerSection
from taskd.core.effects import Begin
from taskd.core.tasks.spec import ErrorInfo, TaskSpec
from taskd.daemon.worker.software import Software
from taskd.protocol.messages import AttemptKey, Term

KEY = AttemptKey(bytes(16), 1, Term(1, 2, 3), 4)


def spec_with(software: Software, /, **options: object) -> TaskSpec:
    begin = software.into(Begin(KEY, TaskSpec("command", **options)))  # type: ignore[arg-type]
    assert isinstance(begin, Begin)
    return begin.spec


def test_a_command_finds_the_programs_of_an_environment_first(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", "/usr/bin")
    for name in ("venv", "conda"):
        (tmp_path / name / "bin").mkdir(parents=True)
    (tmp_path / "venv/pyvenv.cfg").touch()
    software = Software(WorkerSection(software={name: f"{tmp_path}/{name}" for name in ("venv", "conda")}))
    assert spec_with(software, argv=("python",), software="venv") == TaskSpec(
        "command", argv=("python",), env={"PATH": f"{tmp_path}/venv/bin:/usr/bin", "VIRTUAL_ENV": f"{tmp_path}/venv"}
    )
    env = spec_with(software, software="conda", env={"PATH": "/own"}).env
    assert env == {"PATH": f"{tmp_path}/conda/bin:/own", "CONDA_PREFIX": f"{tmp_path}/conda"}


def test_words_go_before_the_command() -> None:
    software = Software(WorkerSection(software={"slow": ("nice", "-n", "5", "nice", "-n", "5")}))
    words = ("nice", "-n", "5", "nice", "-n", "5")
    assert spec_with(software, argv=("true",), software="slow") == TaskSpec("command", argv=(*words, "true"))
    assert spec_with(software, shell="a | b", software="slow").argv == (*words, "/bin/sh", "-c", "a | b")
    assert spec_with(software, shell="a | b") == TaskSpec("command", shell="a | b")


def test_missing_software_is_not_offered(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "bin").mkdir()
    known = {"it": str(tmp_path), "no": ("no-such-program",), "nothing": (), "empty": f"{tmp_path}/bin"}
    there, gone = WorkerSection(software=known), WorkerSection()
    software = Software(there)
    assert software.labels == {"software.it": "yes", "software.slurm-job": "yes"}
    assert caplog.messages == ["software is not offered"] * 3
    software.change(gone)
    problem = software.into(Begin(KEY, TaskSpec("command", software="it")))
    assert isinstance(problem, ErrorInfo)
    assert "'it'" in problem.message
