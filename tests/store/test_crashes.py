"""After a crash at any point, every acknowledged commit is present, and no commit is partial."""

import asyncio
import contextlib
import os
import select
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from taskd.core.effects import Commit, Purge
from taskd.core.tasks.spec import TaskState
from taskd.protocol.messages import TaskRow
from taskd.store.sqlite.store import SQLiteStore
from taskd.util.system import failpoints, linux
from tests.support.store_samples import commit, commit_id, task_id, task_row

ROOT = Path(__file__).parents[2]

DAEMON = """
import asyncio, sys
from taskd.store.sqlite.store import SQLiteStore
from tests.store.test_crashes import commits_held, the_commit

async def main():
    store = SQLiteStore(sys.argv[1])
    number = await commits_held(store)
    print(store._process.pid, flush=True)
    while True:
        number += 1
        await store.commit(the_commit(number))
        print(number, flush=True)

asyncio.run(main())
"""


def the_commit(number: int) -> Commit:
    """Return the daemon's commit with this number, which uses every kind of change."""
    at = {"epoch": 1, "node_id": 5, "boot": 1, "lsn": number}
    first = 100 + number * 10
    return commit(
        [task_row(first + offset, record=bytes(400), **at) for offset in range(1 + number % 7)],
        [task_row(first - 10, TaskState.SUCCEEDED, **at)] if number > 1 else [],
        replicated=[task_row(number % 3, TaskState.RUNNING, name=str(number), **at)],
        purged=[task_id(first - 20)],
        purges=[Purge(task_id(first - 31), task_id(first - 22), (), (commit_id(1, 5, 1, number - 3),))]
        if number > 4
        else [],
        version_vector=[commit_id(1, 5, 1, number)],
        last_purge=commit_id(1, 5, 1, number),
    )


def rows_after(number: int) -> list[TaskRow]:
    """Compute the expected rows after `number` commits, without a database."""
    rows: dict[bytes, TaskRow] = {}
    for done in map(the_commit, range(1, number + 1)):
        for row in (*done.inserted, *done.updated, *done.replicated):
            rows[row.id] = row
        for id in done.purged:
            rows.pop(id, None)
        for purge in done.purges:
            for id in [id for id in rows if purge.after < id <= purge.until]:
                del rows[id]
    return sorted(rows.values(), key=lambda row: row.id)


async def commits_held(store: SQLiteStore) -> int:
    """Return the number of commits in the store."""
    loaded = await store.load()
    return loaded.version_vector[0].lsn if loaded.version_vector else 0


def verify_commits(path: Path) -> int:
    """Verify that the store has exactly the rows of its commits, and return the number of commits."""

    async def rows(store: SQLiteStore) -> list[TaskRow]:
        ids, cursor = await store.ids(b"")
        assert cursor is None
        return await store.rows(ids)

    with contextlib.closing(SQLiteStore(path)) as store:
        number = asyncio.run(commits_held(store))
        assert asyncio.run(rows(store)) == rows_after(number)
        assert asyncio.run(store.load()).purged == (commit_id(1, 5, 1, number) if number else None)
    return number


def start_daemon(path: Path, **environment: str) -> tuple[subprocess.Popen[bytes], int]:
    """Start a daemon that commits forever. Return it and the pidfd of its store process."""
    daemon = subprocess.Popen(
        [sys.executable, "-c", DAEMON, str(path)],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        bufsize=0,  # `communicate` reads the pipe itself, past what `readline` would have buffered.
        env={**os.environ, "PYTHONPATH": str(ROOT), **environment},
    )
    assert daemon.stdout is not None
    return daemon, linux.pidfd_open(int(daemon.stdout.readline()))


def wait_for_exit(pidfd: int) -> None:
    select.select([pidfd], [], [])
    os.close(pidfd)


@pytest.mark.parametrize("victim", ["daemon", "its process"])
@pytest.mark.parametrize("commits", [1, 200])
def test_acknowledged_commits_survive_a_kill(tmp_path: Path, victim: str, commits: int):
    path = tmp_path / "taskd.db"
    daemon, writer = start_daemon(path)
    assert daemon.stdout is not None
    with daemon:
        acknowledged = 0
        while acknowledged < commits:
            acknowledged = int(daemon.stdout.readline())
        if victim == "daemon":
            daemon.kill()
        else:
            linux.pidfd_send_signal(writer, signal.SIGKILL)
        output, stderr = daemon.communicate()
    # Include everything acknowledged before the daemon died.
    acknowledged = int((output.split() or [acknowledged])[-1])
    assert victim == "daemon" or b"StoreError" in stderr
    wait_for_exit(writer)  # The store process exits on its own when the daemon is gone.
    assert verify_commits(path) in (acknowledged, acknowledged + 1)  # One commit was in flight.


@pytest.mark.parametrize(("point", "kept"), [("store.before_commit", 0), ("store.after_commit", 1)])
def test_failpoint_kills_store_and_daemon_at_the_exact_commit(tmp_path: Path, point: str, kept: int):
    path = tmp_path / "taskd.db"
    stored = 0
    for count in (1, 7, 2):  # Reuse the same database.
        daemon, writer = start_daemon(path, **{failpoints.VARIABLE: f"{point}:{count}"})
        with daemon:
            output, stderr = daemon.communicate()
        wait_for_exit(writer)
        assert daemon.returncode == -signal.SIGKILL, stderr
        assert output.split() == [b"%d" % (stored + number) for number in range(1, count)]
        stored += count - 1 + kept
        assert verify_commits(path) == stored


# -- Failpoints --------------------------------------------------------------------------------------------------------

FAILPOINT_SCRIPT = """from taskd.util.system import failpoints
for name in 'abacada': failpoints.hit(name); print(name, end='', flush=True)"""


def run_failpoint_script(**options: Any) -> subprocess.CompletedProcess[bytes]:
    """Run a process that hits a sequence of failpoints."""
    return subprocess.run(
        [sys.executable, "-c", FAILPOINT_SCRIPT], cwd=ROOT, capture_output=True, check=False, **options
    )


@pytest.mark.parametrize(
    ("wanted", "reached"),
    [("", "abacada"), ("a", ""), ("b", "a"), ("a:1", ""), ("a:3", "abac"), ("a:5", "abacada"), ("e", "abacada")],
)
def test_failpoint_kills_process_the_configured_nth_time_it_is_reached(wanted: str, reached: str):
    process = run_failpoint_script(env={**os.environ, failpoints.VARIABLE: wanted})
    assert process.stdout.decode() == reached
    assert process.returncode == (0 if reached == "abacada" else -signal.SIGKILL)


def test_failpoints_are_disabled_without_environment_variable():
    environment = {name: value for name, value in os.environ.items() if name != failpoints.VARIABLE}
    process = run_failpoint_script(env=environment)
    assert (process.stdout, process.stderr, process.returncode) == (b"abacada", b"", 0)


@pytest.mark.parametrize("wanted", ["a:", "a:0", "a:-1", "a:x", ":1", ":", "a:1:2"])
def test_malformed_failpoint_fails_at_startup(wanted: str):
    process = run_failpoint_script(env={**os.environ, failpoints.VARIABLE: wanted})
    assert process.stdout == b""
    assert b"ValueError" in process.stderr
