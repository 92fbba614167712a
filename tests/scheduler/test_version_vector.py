"""Version vectors (the last commit of each term), and the record of recently changed tasks."""

from hypothesis import given
from hypothesis import strategies as st

from taskd.core.tasks.spec import Record, TaskSpec, TaskState
from taskd.core.tasks.task import Task
from taskd.protocol.messages import CommitId, Term
from taskd.scheduler.disk.recent_changes import RecentChanges
from taskd.scheduler.disk.version_vector import VersionVector

TERMS = [Term(1, 1, 5), Term(2, 2, 6), Term(3, 1, 7)]
commit_ids = st.builds(CommitId, st.sampled_from(TERMS), st.integers(1, 6))


def task_id(number: int) -> bytes:
    return number.to_bytes(16, "big")


@given(st.lists(commit_ids))
def test_version_vector_only_grows_and_covers_earlier_commits(some: list[CommitId]) -> None:
    version_vector = VersionVector()
    for commit_id in some:
        before = VersionVector(version_vector.commit_ids())
        version_vector.advance(commit_id)
        assert version_vector.covers(commit_id)
        assert all(map(version_vector.covers, before.commit_ids()))
    assert all(not version_vector.covers(CommitId(term, version_vector.lsn_of(term) + 1)) for term in TERMS)
    assert (
        VersionVector(version_vector.commit_ids()).commit_ids()
        == version_vector.commit_ids()
        == VersionVector(reversed(some)).commit_ids()
    )


@given(st.integers(1, 4), st.lists(st.tuples(st.integers(1, 9), st.integers(0, 5)), max_size=30), st.data())
def test_recent_change_log_returns_all_changed_tasks_or_none_after_overflow(
    ids_max: int, changes: list[tuple[int, int]], data: st.DataObject
) -> None:
    """Each change is a task number and an LSN increment."""
    recent_changes, ours, last_commit_by_task = RecentChanges(VersionVector(), ids_max), VersionVector(), {}
    term, lsn = TERMS[0], 0
    for number, step in changes:
        lsn += step
        if not lsn:
            continue
        commit_id = CommitId(term, lsn)
        recent_changes.record(commit_id, [task_id(number)])
        ours.advance(commit_id)
        last_commit_by_task[task_id(number)] = commit_id
    theirs = VersionVector([CommitId(term, data.draw(st.integers(0, lsn)))]) if lsn else VersionVector()
    found = recent_changes.changed_between(theirs, ours)
    missing = {known for known, commit_id in last_commit_by_task.items() if not theirs.covers(commit_id)}
    assert found is None or set(found) == missing
    assert found is not None or len(last_commit_by_task) > ids_max


def test_recent_change_log_cannot_list_changes_that_predate_it() -> None:
    version_vector = VersionVector([CommitId(TERMS[0], 5)])
    recent_changes = RecentChanges(version_vector)
    assert recent_changes.changed_between(VersionVector(), version_vector) is None
    assert recent_changes.changed_between(version_vector, version_vector) == []
    recent_changes.record(CommitId(TERMS[0], 6), [])
    assert recent_changes.changed_between(version_vector, VersionVector([CommitId(TERMS[0], 6)])) == [], (
        "a commit without tasks"
    )


def test_row_read_before_a_change_is_outdated() -> None:
    task = Task(task_id(1), TaskSpec("command"), b"", TaskState.QUEUED, Record([]))
    old, new = task.row(CommitId(TERMS[0], 1)), task.row(CommitId(TERMS[0], 2))
    recent_changes = RecentChanges(VersionVector())
    assert not recent_changes.is_outdated(task.id, None)
    recent_changes.record(new.commit_id, [task.id])
    assert recent_changes.is_outdated(task.id, old)
    assert recent_changes.is_outdated(task.id, None)
    assert not recent_changes.is_outdated(task.id, new)
    recent_changes.forget([task.id])
    assert not recent_changes.is_outdated(task.id, None), "it was purged"


def test_clearing_recent_change_log_drops_every_entry() -> None:
    recent_changes = RecentChanges(VersionVector())
    recent_changes.record(CommitId(TERMS[0], 2), [task_id(1)])
    recent_changes.forget_all()
    assert not recent_changes.is_outdated(task_id(1), None)
    assert recent_changes.changed_between(VersionVector(), VersionVector([CommitId(TERMS[0], 2)])) is None
    assert (
        recent_changes.changed_between(VersionVector([CommitId(TERMS[0], 2)]), VersionVector([CommitId(TERMS[0], 2)]))
        == []
    )
