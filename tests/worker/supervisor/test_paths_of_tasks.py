"""Root never resolves a path that a task or its submitter controls, because symlinks could redirect it anywhere."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from taskd.core.tasks.spec import Outcome, SubmitDir
from tests.support.asking import AskingFiles, asking_files
from tests.support.stage import USER, Stage, needs_root, open_directory

pytestmark = needs_root
PROGRAM = b"#!/bin/sh\necho it ran\n"


@pytest.fixture
def directory() -> Iterator[Path]:
    with open_directory() as directory:
        yield directory


@pytest.fixture
def files(directory: Path) -> Iterator[AskingFiles]:
    with asking_files(directory / "files", place=None, program=PROGRAM, link="place") as files:
        yield files


@pytest.fixture
def docs(directory: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A world-readable directory inside a private one. It is the cwd of the worker and its supervisor."""
    home = directory / "home"
    (home / "docs").mkdir(parents=True)
    (home / "docs" / "diary").write_text("dear diary")
    home.chmod(0o700)
    monkeypatch.chdir(home / "docs")
    return home / "docs"


@pytest.fixture
async def stage(directory: Path, files: AskingFiles, docs: Path) -> AsyncIterator[Stage]:
    (directory / "worker").mkdir(0o711)
    async with Stage(directory / "worker", user=USER) as stage:
        yield stage


async def test_root_resolves_no_path_of_a_task(stage: Stage, files: AskingFiles) -> None:
    place = str(files.path / "link")
    missing = str(files.path / "missing")
    runs: list[tuple[Outcome, tuple[str, ...], dict[str, Any]]] = [
        (Outcome.OK, ("./program",), {"cwd": place}),
        (Outcome.OK, (f"{place}/program",), {}),
        (Outcome.OK, ("true",), {"owner": USER, "submit_dir": SubmitDir(place, 1)}),
        (Outcome.OK, ("program",), {"env": {"PATH": f"{place}:/bin"}}),
        (Outcome.SPAWN_FAILED, ("./missing",), {"cwd": place}),
        (Outcome.SPAWN_FAILED, (f"{place}/missing",), {}),
        (Outcome.SPAWN_FAILED, ("true",), {"cwd": missing}),
        (Outcome.EXIT_NONZERO, (), {"shell": f"ln -s {place}/program $TASKD_ERROR_FILE; exit 1"}),
        (Outcome.OK, (), {"shell": f"ln -s {place} link; mkdir -p a; mv link a"}),
    ]  # fmt: skip
    for outcome, argv, spec in runs:
        end = await stage.run(*argv, **spec)
        assert end.outcome is outcome, (argv, spec, end.report)
        assert files.asked_as_root() == [], (argv, spec)
    assert files.askers


async def test_no_path_leads_into_a_closed_directory(stage: Stage, files: AskingFiles, docs: Path) -> None:
    def exchange(user: int, process: int, name: str) -> None:
        """Swap the symlink, as a task could in a race."""
        files.files["link"] = str(docs) if user == 0 else "place"

    files.on_request = exchange
    for cwd in (
        f"{files.path}/link",
        "/proc/self/cwd",
        f"/proc/{stage.supervisor.pid}/cwd",
        f"/proc/{os.getpid()}/cwd",
    ):
        end = await stage.run("cat", "diary", cwd=cwd)
        assert (end.outcome is Outcome.OK, end.stdout) == (False, ""), cwd
