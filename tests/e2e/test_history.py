"""Tests that the history checker accepts a correct history and detects each kind of violation."""

import shutil
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from taskd.core.tasks.spec import TaskState
from tests.e2e.history import History
from tests.support.cluster import HANDLERS, Cluster
from tests.support.load import Load
from tests.support.replicas import store_of


@pytest.fixture(scope="module")
def recorded(tmp_path_factory: pytest.TempPathFactory) -> tuple[History, Path]:
    """The history of a short, fault-free run, and the resulting database."""
    directory = tmp_path_factory.mktemp("played")
    history = History(directory)
    cluster = Cluster(directory)
    try:
        cluster.start(1, env=HANDLERS)
        with Load(history, cluster.head) as load, Load(history, cluster.daemons[1], history.command):
            load.wait_for(10)
        report = history.settle([store_of(cluster.head)])
        assert not report.violations, report.violations
        assert cluster.head.stop() == 0
    finally:
        cluster.close()
    return history, store_of(cluster.head)


def test_consistency_checker_finds_no_violations_in_fault_free_run(recorded: tuple[History, Path]) -> None:
    history, store = recorded
    report = history.check([store, store])
    assert report.violations == {}
    assert report.answered == report.runs == len(history.ids) > 10
    assert report.refused == report.recovered == report.second_runs == report.late_results == 0


def _delete_one(connection: apsw.Connection) -> None:
    connection.execute("DELETE FROM tasks WHERE id = (SELECT min(id) FROM tasks)")


def _fail_one(connection: apsw.Connection) -> None:
    connection.execute("UPDATE tasks SET state = ? WHERE id = (SELECT min(id) FROM tasks)", (int(TaskState.FAILED),))


def _reopen_one(connection: apsw.Connection) -> None:
    connection.execute("UPDATE tasks SET state = ? WHERE id = (SELECT min(id) FROM tasks)", (int(TaskState.QUEUED),))


def _double_one(connection: apsw.Connection) -> None:
    columns = [row[1] for row in connection.execute("PRAGMA table_info(tasks)")][1:]
    names = ", ".join(columns)
    connection.execute(f"INSERT INTO tasks (id, {names}) SELECT zeroblob(16), {names} FROM tasks LIMIT 1")


@pytest.mark.parametrize(
    ("change", "both", "found"),
    [
        (_delete_one, False, "missing"),
        (_delete_one, True, "lost"),
        (_fail_one, False, "unequal"),
        (_fail_one, True, "wrong"),
        (_reopen_one, False, "unfinished"),
        (_double_one, True, "doubled"),
    ],
)
def test_consistency_checker_detects_deleted_changed_or_duplicated_task_rows(
    recorded: tuple[History, Path], tmp_path: Path, change: Callable[[apsw.Connection], None], both: bool, found: str
) -> None:
    history, store = recorded
    copy = tmp_path / "copy.db"
    shutil.copyfile(store, copy)
    with closing(apsw.Connection(str(copy))) as connection:
        change(connection)
    assert found in history.check([copy] if both else [store, copy]).violations


def test_consistency_checker_detects_unsubmitted_tasks_and_duplicate_or_unrecorded_runs(
    recorded: tuple[History, Path], tmp_path: Path
) -> None:
    history, store = recorded
    tampered = History(tmp_path)
    tampered.submissions = history.submissions[1:]
    lines = history.runs_file.read_text().splitlines()
    task, attempt, token, pid = lines[-1].split()
    tampered.runs_file.write_text("\n".join([*lines, lines[0], f"{task} {attempt} 9{token} {pid}", ""]))
    report = tampered.check([store])
    assert set(report.violations) == {"unexpected", "restarted", "unrecorded"}
    assert report.second_runs == 1
