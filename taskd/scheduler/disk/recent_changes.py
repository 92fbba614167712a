"""Tracks recently changed tasks, so that a peer that is slightly behind can catch up without a table scan."""

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from msgspec import Struct

from taskd.protocol.messages import CommitId, TaskRow, Term
from taskd.scheduler.disk.version_vector import VersionVector

IDS_MAX = 50_000


class _LastChange(Struct):
    commit_id: CommitId
    reads_before: int  # how many reads had started before this change


class RecentChanges:
    """The last change of each recently changed task. Changes up to the initial `version_vector` are unknown.

    Beyond `ids_max` tasks the oldest changes are dropped, except changes since the start of the oldest read in
    progress.
    """

    def __init__(self, version_vector: VersionVector, ids_max: int = IDS_MAX) -> None:
        self.ids_max = ids_max
        self._floor = VersionVector(version_vector.commit_ids())  # changes up to these commits are unknown
        # By task ID, oldest change first. An OrderedDict, because a plain dict scans all deleted slots to find its
        # oldest item.
        self._last_changes: OrderedDict[bytes, _LastChange] = OrderedDict()
        self._read_count = 0
        self._active_reads: dict[int, None] = {}  # the numbers of the reads in progress, oldest first

    def start_read(self) -> int:
        """Retain all changes from now on, so that stale results of a database read can be detected.

        Returns an ID to pass to `end_read`.
        """
        self._read_count += 1
        self._active_reads[self._read_count] = None
        return self._read_count

    def end_read(self, read_id: int) -> None:
        del self._active_reads[read_id]

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Retain all changes made during the `with` block, so that `is_outdated` can check rows read in it."""
        read_id = self.start_read()
        try:
            yield
        finally:
            self.end_read(read_id)

    def record(self, commit_id: CommitId, ids: Iterable[bytes]) -> None:
        """Record that a commit, ours or another scheduler's, changed these tasks.

        Beyond `ids_max` tasks the oldest changes are dropped, unless a read in progress needs them.
        """
        last = self._last_changes
        change = _LastChange(commit_id, self._read_count)
        for task_id in ids:
            last[task_id] = change
            last.move_to_end(task_id)
        oldest_read = next(iter(self._active_reads), self._read_count + 1)
        while len(last) > self.ids_max:
            task_id, change = last.popitem(last=False)
            if change.reads_before >= oldest_read:  # A read in progress still needs this change, so put it back.
                last[task_id] = change
                last.move_to_end(task_id, last=False)
                break
            self._floor.advance(change.commit_id)

    def forget(self, ids: Iterable[bytes]) -> None:
        """Drop the changes of these tasks, which were purged."""
        for task_id in ids:
            self._last_changes.pop(task_id, None)

    def forget_all(self) -> None:
        """Drop all changes, for example after a purge of tasks whose IDs are unknown."""
        self.forget_before(change.commit_id for change in self._last_changes.values())
        self._last_changes.clear()

    def forget_before(self, commit_ids: Iterable[CommitId]) -> None:
        """Mark the change history up to these commits as incomplete, so that peers that far behind get a full table
        scan.
        """
        for commit_id in commit_ids:
            self._floor.advance(commit_id)

    def is_outdated(self, task_id: bytes, row: TaskRow | None) -> bool:
        """Whether a task has changed since this row, or its absence, was read."""
        last = self._last_changes.get(task_id)
        if last is None:
            return False
        return row is None or row.commit_id.rank() < last.commit_id.rank()

    def changed_between(self, theirs: VersionVector, ours: VersionVector) -> list[bytes] | None:
        """Return the IDs of the tasks that a peer at version `theirs` needs to catch up to `ours`.

        Returns None if some of these changes may have been dropped from the history, so that a table scan is needed.
        """
        missing_terms: set[Term] = set()
        for commit_id in ours.commit_ids():
            known = theirs.lsn_of(commit_id.term)
            if known < commit_id.lsn:
                if known < self._floor.lsn_of(commit_id.term):
                    return None
                missing_terms.add(commit_id.term)
        if not missing_terms:
            return []
        task_ids = []
        for task_id, change in self._last_changes.items():
            if change.commit_id.term in missing_terms and not theirs.covers(change.commit_id):
                task_ids.append(task_id)
        return task_ids
