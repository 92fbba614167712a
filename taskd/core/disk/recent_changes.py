"""Which tasks changed last, so that a peer that lacks only a little is served without looking through the table."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from taskd.core.disk.version_vector import VersionVector
from taskd.protocol.messages import CommitId, TaskRow, Term

IDS_MAX = 50_000


class RecentChanges:
    """The last change of each task that changed lately. Everything up to `version_vector`, where it begins, counts as
    forgotten; beyond `ids_max` tasks the oldest changes are, except those since the oldest read in progress began."""

    def __init__(self, version_vector: VersionVector, ids_max: int = IDS_MAX) -> None:
        self.ids_max = ids_max
        self._floor = VersionVector(version_vector.commit_ids())  # of each term: up to there it knows nothing
        # In the order of the changes. A plain dict would look for its oldest entry among all that were taken out.
        # With each, the number of reads that had begun before it.
        self._last: OrderedDict[bytes, tuple[CommitId, int]] = OrderedDict()
        self._reads = 0
        self._reading: dict[int, None] = {}  # in progress, oldest first

    def begin_read(self) -> int:
        """Forget no change from now on, until end_read gets the number that this returns."""
        self._reads += 1
        self._reading[self._reads] = None
        return self._reads

    def end_read(self, number: int) -> None:
        del self._reading[number]

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Forget no change meanwhile."""
        number = self.begin_read()
        try:
            yield
        finally:
            self.end_read(number)

    def note(self, commit_id: CommitId, ids: Iterable[bytes]) -> None:
        """Tasks have changed with this commit, or rows of it have come from elsewhere."""
        last = self._last
        change = (commit_id, self._reads)
        for task_id in ids:
            last[task_id] = change
            last.move_to_end(task_id)
        oldest_read = next(iter(self._reading), self._reads + 1)
        while len(last) > self.ids_max:
            task_id, change = last.popitem(last=False)
            if change[1] >= oldest_read:
                last[task_id] = change
                last.move_to_end(task_id, last=False)
                break
            self._floor.advance(change[0])

    def forget(self, ids: Iterable[bytes]) -> None:
        """These tasks were purged."""
        for task_id in ids:
            self._last.pop(task_id, None)

    def forget_all(self) -> None:
        """Tasks were purged, and it is not known here which."""
        self.forget_before(commit_id for commit_id, _ in self._last.values())
        self._last.clear()

    def forget_before(self, commit_ids: Iterable[CommitId]) -> None:
        """Up to these commits there may be rows of which nothing is known here."""
        for commit_id in commit_ids:
            self._floor.advance(commit_id)

    def is_outdated(self, task_id: bytes, row: TaskRow | None) -> bool:
        """Whether a task has changed since this row, or its absence, was read."""
        last = self._last.get(task_id)
        return last is not None and (row is None or row.commit_id.rank() < last[0].rank())

    def beyond(self, theirs: VersionVector, ours: VersionVector) -> list[bytes] | None:
        """The tasks whose last change `theirs` does not cover and `ours` does; None where that goes further back than
        what is remembered."""
        lacking: set[Term] = set()
        for commit_id in ours.commit_ids():
            known = theirs.lsn_of(commit_id.term)
            if known < commit_id.lsn:
                if known < self._floor.lsn_of(commit_id.term):
                    return None
                lacking.add(commit_id.term)
        if not lacking:
            return []
        return [
            task_id
            for task_id, (commit_id, _) in self._last.items()
            if commit_id.term in lacking and not theirs.covers(commit_id)
        ]
