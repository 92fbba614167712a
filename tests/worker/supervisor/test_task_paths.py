"""Root never resolves a path that a task or its submitter controls, because symlinks could redirect it anywhere."""

import os
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from taskd.core.tasks.spec import Outcome, SubmitDir
from tests.support.recording_fs import RecordingFileSystem, recording_fs
from tests.support.runner_harness import USER, CommandHarness, needs_root, traversable_directory

pytestmark = needs_root
PROGRAM = b"#!/bin/sh\necho it ran\n"


@pytest.fixture
def directory() -> Iterator[Path]:
    with traversable_directory() as directory:
        yield directory


@pytest.fixture
def files(directory: Path) -> Iterator[RecordingFileSystem]:
    with recording_fs(directory / "files", place=None, program=PROGRAM, link="place") as files:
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
async def harness(directory: Path, files: RecordingFileSystem, docs: Path) -> AsyncIterator[CommandHarness]:
    (directory / "worker").mkdir(0o711)
    async with CommandHarness(directory / "worker", user=USER) as harness:
        yield harness


async def test_supervisor_never_resolves_task_controlled_paths_as_root(
    harness: CommandHarness, files: RecordingFileSystem
) -> None:
    linked_path = str(files.path / "link")
    missing = str(files.path / "missing")
    runs: list[tuple[Outcome, tuple[str, ...], dict[str, Any]]] = [
        (Outcome.OK, ("./program",), {"cwd": linked_path}),
        (Outcome.OK, (f"{linked_path}/program",), {}),
        (Outcome.OK, ("true",), {"owner": USER, "submit_dir": SubmitDir(linked_path, 1)}),
        (Outcome.OK, ("program",), {"env": {"PATH": f"{linked_path}:/bin"}}),
        (Outcome.SPAWN_FAILED, ("./missing",), {"cwd": linked_path}),
        (Outcome.SPAWN_FAILED, (f"{linked_path}/missing",), {}),
        (Outcome.SPAWN_FAILED, ("true",), {"cwd": missing}),
        (Outcome.EXIT_NONZERO, (), {"shell": f"ln -s {linked_path}/program $TASKD_ERROR_FILE; exit 1"}),
        (Outcome.OK, (), {"shell": f"ln -s {linked_path} link; mkdir -p a; mv link a"}),
    ]  # fmt: skip
    for outcome, argv, spec in runs:
        finished = await harness.run(*argv, **spec)
        assert finished.outcome is outcome, (argv, spec, finished.report)
        assert files.accessed_as_root() == [], (argv, spec)
    assert files.requests


async def test_task_cwd_cannot_reach_private_directory_via_symlink_race_or_proc(
    harness: CommandHarness, files: RecordingFileSystem, docs: Path
) -> None:
    def swap_link(user: int, process: int, name: str) -> None:
        """Swap the symlink, as a task could in a race."""
        files.files["link"] = str(docs) if user == 0 else "place"

    files.on_request = swap_link
    for cwd in (
        f"{files.path}/link",
        "/proc/self/cwd",
        f"/proc/{harness.supervisor.pid}/cwd",
        f"/proc/{os.getpid()}/cwd",
    ):
        finished = await harness.run("cat", "diary", cwd=cwd)
        assert (finished.outcome is Outcome.OK, finished.stdout) == (False, ""), cwd
