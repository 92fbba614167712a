"""State in an obsolete development format is rejected, and its files are left unchanged."""

import contextlib
import subprocess
import sys
from pathlib import Path

import pytest

from taskd.daemon.state_dir import StateDirectory, load_or_create_identity
from taskd.errors import StoreError
from taskd.store.sqlite import schema
from taskd.worker.journal.journal import Journal

NOW_UTC = 1_770_000_000.0
OLD_IDENTITY = b'{"node_id": 5, "first_start": "2026-01-01T00:00:00Z", "store_id": ""}'
OLD_JOURNAL = b"TASKDJ1\ntorn"


def write(path: Path, content: bytes) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.write_bytes(content)


def test_daemon_with_obsolete_state_exits_2_and_leaves_its_files_unchanged(tmp_path: Path) -> None:
    state = tmp_path / "state"
    files = {state / "scheduler/node.json": OLD_IDENTITY, state / "worker/journal": OLD_JOURNAL}
    for path, content in files.items():
        write(path, content)
    options = ["--role", "scheduler,worker", "--state-dir", str(state), "--key-file", str(state / "key")]
    command = [sys.executable, "-m", "taskd", "start", *options]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == 2, "the units have RestartPreventExitStatus=2"
    assert "an earlier development build" in result.stderr
    assert {path: path.read_bytes() for path in files} == files


def test_obsolete_journal_is_rejected_instead_of_truncated_as_corrupt(tmp_path: Path) -> None:
    path = tmp_path / "journal"
    write(path, OLD_JOURNAL)
    with pytest.raises(StoreError, match="has an older format"):
        Journal.open(path)
    assert path.read_bytes() == OLD_JOURNAL


async def test_state_directory_with_unrelated_files_or_current_format_is_accepted(tmp_path: Path) -> None:
    for name in ("cluster.key", "scheduler/cluster.key", "worker/notes.txt"):
        write(tmp_path / name, b"put here before the first start")
    for _ in range(2):
        with contextlib.closing(StateDirectory(tmp_path, ["scheduler", "worker"])) as state:
            load_or_create_identity(state, 0, NOW_UTC)
            schema.prepare(tmp_path / "scheduler/taskd.db")
            Journal.open(tmp_path / "worker/journal").close()
