"""A state directory in an obsolete development format is rejected and left untouched."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import apsw
import pytest

from taskd.cli.commands.doctor_machine import FAIL, _check_state_dir
from taskd.config.settings import Config, NodeSection
from taskd.daemon.state_dir import StateDirectory, load_or_create_identity
from taskd.protocol.messages import Role
from taskd.store.migrations import ObsoleteFormat
from taskd.store.sqlite import schema
from taskd.worker.journal.journal import Journal

NOW_UTC = 1_770_000_000.0


def write(path: Path, content: bytes) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.write_bytes(content)


def old_identity(state: Path) -> None:
    write(state / "scheduler/node.json", b'{"node_id": 5, "first_start": "2026-01-01T00:00:00Z", "store_id": ""}')


def old_journal(state: Path) -> None:
    write(state / "worker/journal", b"TASKDJ1\ntorn")


def old_database(state: Path) -> None:
    """Create a database as left by a killed process: the last commit is only in the write-ahead log."""
    source = state.with_name("source.db")
    with contextlib.closing(apsw.Connection(str(source))) as connection:
        connection.pragma("application_id", schema.APPLICATION_ID)
        connection.pragma("user_version", 11)
        connection.pragma("journal_mode", "wal")
        connection.execute("CREATE TABLE tasks (id)")
        for suffix in ("", "-wal"):
            write(state / f"scheduler/taskd.db{suffix}", Path(f"{source}{suffix}").read_bytes())


def snapshot_tree(root: Path) -> dict[Path, tuple[int, int, bytes]]:
    return {
        path: (path.stat().st_mode, path.stat().st_ctime_ns, path.read_bytes() if path.is_file() else b"")
        for path in (root, *root.rglob("*"))
    }


@pytest.mark.parametrize("role", ["scheduler", "worker"])
@pytest.mark.parametrize("make", [old_identity, old_journal, old_database])
def test_state_directory_with_any_obsolete_format_file_is_rejected_and_left_unchanged(
    tmp_path: Path, make: Callable[[Path], None], role: Role
) -> None:
    state = tmp_path / "state"
    make(state)
    before = snapshot_tree(state)
    with pytest.raises(ObsoleteFormat):
        StateDirectory(state, [role])
    assert snapshot_tree(state) == before
    assert FAIL in _check_state_dir(Config(node=NodeSection(state_dir=str(state))))


def test_daemon_with_obsolete_state_exits_2_and_prints_command_that_fixes_it(tmp_path: Path) -> None:
    state = tmp_path / "my state"
    for make in (old_identity, old_journal, old_database):
        make(state)
    (state / "worker.obsolete-1").mkdir()
    before = snapshot_tree(state)
    options = ["--role", "scheduler,worker", "--state-dir", str(state), "--key-file", str(state / "key")]
    command = [sys.executable, "-m", "taskd", "start", *options]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 2, "the units have RestartPreventExitStatus=2"
    assert "an earlier development build" in result.stderr
    assert snapshot_tree(state) == before
    subprocess.run(["sh", "-c", result.stderr.splitlines()[-1]], check=True)
    assert sorted(os.listdir(state)) == ["scheduler.obsolete-1", "worker.obsolete-1", "worker.obsolete-2"]
    StateDirectory(state, ["scheduler", "worker"]).close()


async def test_state_directory_with_unrelated_files_or_current_format_is_accepted(tmp_path: Path) -> None:
    for name in ("cluster.key", "scheduler/cluster.key", "worker/notes.txt"):
        write(tmp_path / name, b"put here before the first start")
    for _ in range(2):
        with contextlib.closing(StateDirectory(tmp_path, ["scheduler", "worker"])) as state:
            load_or_create_identity(state, 0, NOW_UTC)
            schema.prepare(tmp_path / "scheduler/taskd.db")
            Journal.open(tmp_path / "worker/journal").close()
