"""Simulated durable state: a scheduler's database, following the store.base contract, and a worker's journal."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.arrays import array_task_id_prefix, array_task_index, is_array, is_array_task
from taskd.core.tasks.backlog import Backlog, BacklogLoader, RowColumns
from taskd.core.tasks.history import RetainedRow
from taskd.core.tasks.spec import TaskState
from taskd.protocol.messages import (
    AttemptEnded,
    AttemptKey,
    CommitId,
    MetadataKey,
    MetadataRow,
    NodeRow,
    TaskRow,
    Term,
    decode_node,
)


class Database:
    """One scheduler's rows. `page` is the page size for reads, kept small to exercise pagination."""

    def __init__(self, store_id: bytes, page: int) -> None:
        self.store_id = store_id
        self.page = page
        self.term: Term | None = None
        self.rows: dict[bytes, TaskRow] = {}
        self.metadata: dict[MetadataKey, MetadataRow] = {}
        self.version_vector: dict[Term, int] = {}
        self.last_purge: CommitId | None = None
        self.has_unreplicated = False

    @property
    def nodes(self) -> dict[int, NodeRow]:
        return {int(row.name): decode_node(row.value) for row in self.metadata.values() if row.kind == "node"}

    def copy(self) -> Database:
        """Return a backup: the current contents with the same store ID."""
        clone = Database(self.store_id, self.page)
        clone.term, clone.last_purge = self.term, self.last_purge
        clone.has_unreplicated, clone.metadata = self.has_unreplicated, self.metadata.copy()
        clone.rows, clone.version_vector = self.rows.copy(), self.version_vector.copy()
        return clone

    def write(self, commit: fx.Commit) -> None:
        """Apply a commit. Raise AssertionError if the real database would reject it."""
        rows = self.rows
        if commit.term is not None:
            self.term = commit.term
        for row in commit.metadata:
            row.apply_to(self.metadata)
        for new in commit.inserted:
            assert new.id not in rows, "a task is inserted twice"
            rows[new.id] = new
        for new in commit.replicated:
            old = rows.get(new.id)
            if old is None or new.commit_id.rank() > old.commit_id.rank():
                rows[new.id] = new
        for new in commit.updated:
            assert new.id in rows, "a task that does not exist is changed"
            stored = rows[new.id]
            rows[new.id] = replace(new, spec=stored.spec, job_number=stored.job_number)  # Stores do not update these.
        for task_id in commit.purged:
            rows.pop(task_id, None)
        for purge in commit.purges:
            self._purge(purge)
        for commit_id in commit.version_vector:
            if commit_id.lsn > self.version_vector.get(commit_id.term, 0):
                self.version_vector[commit_id.term] = commit_id.lsn
        if commit.last_purge is not None:
            self.last_purge = commit.last_purge
        if commit.has_unreplicated is not None:
            self.has_unreplicated = commit.has_unreplicated

    def _purge(self, purge: fx.Purge) -> None:
        present = set(purge.present)
        version_vector = {commit_id.term: commit_id.lsn for commit_id in purge.version_vector}
        for task_id in list(self.rows):
            if task_id <= purge.after or (purge.until and task_id > purge.until) or task_id in present:
                continue
            if covers(version_vector, self.rows[task_id].commit_id):
                del self.rows[task_id]

    def loaded(self) -> ev.Loaded:
        """Return what the daemon loads at startup."""
        commit_ids = [CommitId(term, lsn) for term, lsn in self.version_vector.items()]
        is_empty = not self.version_vector and (self.has_unreplicated or not self.rows)
        metadata = list(self.metadata.values())
        return ev.Loaded(self.term, commit_ids, self.last_purge, is_empty, self.has_unreplicated, metadata)

    def read(self, effect: fx.Read) -> ev.ReadDone:
        """Execute a read against the current state."""
        match effect:
            case fx.ReadAll(call):
                return ev.Reloaded(call, self.loaded())
            case fx.ReadBacklog(call, after):
                unfinished = (row for row in self._above(after) if row.state < TaskState.SUCCEEDED)
                rows, after_page = _paged(unfinished, self.page, lambda row: row.id)
                return ev.BacklogRead(call, to_backlog(rows), after_page)
            case fx.ReadMissingRows(call, version_vector, after):
                return self._read_missing(call, version_vector, after)
            case fx.ReadRows(call, ids):
                return ev.RowsRead(call, [self.rows[task_id] for task_id in ids if task_id in self.rows])
            case fx.ReadIds(call, after):
                above = (row.id for row in self._above(after))
                return ev.IdsRead(call, *_paged(above, 4 * self.page, lambda task_id: task_id))
            case fx.ReadStates(call, ids):
                return ev.StatesRead(call, states_of(self.rows, ids))
            case fx.ReadArrayTaskCounts(call, array):
                return ev.ArrayTaskCountsRead(call, *count_array_tasks(self.rows, array))
            case fx.ReadExpired(call, before_s, old_commits, after):
                old = old_ids(self.rows, before_s, old_commits, after)
                return ev.IdsRead(call, *_paged(old, 2 * self.page, lambda id: id))
            case fx.ReadRetained(call, notability, before):
                return ev.RetainedRead(
                    call, *_paged(retained_rows(self.rows, notability, before), 4 * self.page, lambda row: row.id)
                )
        raise TypeError(effect)

    def _above(self, after: bytes) -> list[TaskRow]:
        return [self.rows[task_id] for task_id in sorted(self.rows) if task_id > after]

    def _read_missing(self, call: int, version_vector: Sequence[CommitId], after: bytes) -> ev.RowsRead:
        """Scan one range of the table for rows that the version vector does not cover. The page may be empty."""
        covered = {commit_id.term: commit_id.lsn for commit_id in version_vector}
        part = self._above(after)
        rest = part[2 * self.page :]
        part = part[: 2 * self.page]
        missing = [row for row in part if not covers(covered, row.commit_id)]
        if len(missing) > self.page:
            return ev.RowsRead(call, missing[: self.page], missing[self.page - 1].id)
        return ev.RowsRead(call, missing, part[-1].id if rest else None)


def _paged[T](items: Iterable[T], size: int, id_of: Callable[[T], bytes]) -> tuple[list[T], bytes | None]:
    """Return the first `size` items and the cursor for the next page."""
    page: list[T] = []
    for item in items:
        if len(page) == size:
            return page, id_of(page[-1])
        page.append(item)
    return page, None


def states_of(rows: Mapping[bytes, TaskRow], ids: Iterable[bytes]) -> dict[bytes, int]:
    """Return the states of the tasks that exist."""
    return {task_id: rows[task_id].state for task_id in ids if task_id in rows}


def count_array_tasks(rows: Mapping[bytes, TaskRow], array: bytes) -> tuple[dict[int, int], int | None]:
    """Return the number of materialized array tasks per state, and the highest index."""
    array_tasks = [
        row
        for row in rows.values()
        if is_array_task(row.id) and array_task_id_prefix(row.id) == array_task_id_prefix(array)
    ]
    return Counter(row.state for row in array_tasks), max(
        (array_task_index(row.id) for row in array_tasks), default=None
    )


def retained_rows(rows: Mapping[bytes, TaskRow], notability: int, before: bytes) -> list[RetainedRow]:
    """Return the retained tasks with IDs below `before`, newest first."""
    ids = sorted(
        (row.id for row in rows.values() if row.notability == notability and (not before or row.id < before)),
        reverse=True,
    )
    return [RetainedRow(*(getattr(rows[task_id], name) for name in RetainedRow.__struct_fields__)) for task_id in ids]


def old_ids(
    rows: Mapping[bytes, TaskRow], before_s: float, old_commits: Sequence[CommitId], after: bytes
) -> list[bytes]:
    """Return the IDs of old, purgeable tasks. An array task needs its array to be old too; an array must have no tasks
    left.
    """
    arrays = {array_task_id_prefix(row.id): row for row in rows.values() if is_array(row.id)}
    nonempty_prefixes = {array_task_id_prefix(task_id) for task_id in rows if is_array_task(task_id)}
    old_lsns = {commit_id.term: commit_id.lsn for commit_id in old_commits}

    def is_old(row: TaskRow) -> bool:
        return 0 < row.finished_s < before_s and not row.notability and covers(old_lsns, row.commit_id)

    def is_purgeable(task_id: bytes) -> bool:
        if is_array(task_id):
            return array_task_id_prefix(task_id) not in nonempty_prefixes
        return not is_array_task(task_id) or is_old(arrays.get(array_task_id_prefix(task_id), rows[task_id]))

    return sorted(row.id for row in rows.values() if row.id > after and is_old(row) and is_purgeable(row.id))


def covers(version_vector: Mapping[Term, int], commit_id: CommitId) -> bool:
    """Whether the version vector includes this commit."""
    return version_vector.get(commit_id.term, 0) >= commit_id.lsn


class JournalFile:
    """A worker's journal: the appended changes, and how many of them would survive a power loss."""

    def __init__(self) -> None:
        self.changes: list[fx.WriteJournal] = []
        self.synced = 0
        self.unsynced_since: float | None = None

    def loaded(self) -> ev.JournalLoaded:
        """Return what the daemon loads at startup."""
        term, launched, ended = self.replay()
        proof = next(
            (change.proof for change in reversed(self.changes) if change.term is not None and change.term == term), b""
        )
        newest = next((change.newest for change in reversed(self.changes) if change.newest is not None), None)
        return ev.JournalLoaded(term, list(launched), list(ended.values()), proof, newest)

    def replay(self) -> tuple[Term | None, dict[AttemptKey, None], dict[AttemptKey, AttemptEnded]]:
        """Replay all changes. Return the highest term, the active attempts and the unacknowledged outcomes."""
        term: Term | None = None
        launched: dict[AttemptKey, None] = {}
        ended: dict[AttemptKey, AttemptEnded] = {}
        for change in self.changes:
            if change.term is not None and (term is None or change.term.rank() > term.rank()):
                term = change.term
            for key in change.launched:
                launched[key] = None
            for outcome in change.ended:
                launched.pop(outcome.key, None)
                ended[outcome.key] = outcome
            for key in change.acknowledged:
                launched.pop(key, None)
                ended.pop(key, None)
        return term, launched, ended

    def truncate(self, count: int) -> None:
        """Drop everything after the first `count` changes."""
        del self.changes[count:]
        self.synced = min(self.synced, len(self.changes))
        self.unsynced_since = None


def to_backlog(rows: Iterable[TaskRow]) -> Backlog:
    """Build a Backlog from unfinished tasks. Raise msgspec.DecodeError if one is corrupt."""
    backlog_loader = BacklogLoader()
    rows = list(rows)
    full_row_ids = {columns[0] for columns in backlog_loader.add_tasks(map(_columns, rows))}
    return backlog_loader.backlog([row for row in rows if row.id in full_row_ids])


def _columns(row: TaskRow) -> RowColumns:
    return row.id, row.state, row.priority, row.queue, row.type, row.owner, row.submitted_s, row.spec, row.record
