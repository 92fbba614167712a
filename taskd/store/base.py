"""The engine-independent interface to a scheduler's database. Times are UTC seconds; IDs are 16 bytes.

Commits are written one at a time, in order. Reads see only durable data and never wait for a writer.
"""

from collections.abc import Sequence
from typing import Any, Protocol

from msgspec import Struct
from msgspec.structs import astuple

from taskd.core.effects import Commit
from taskd.core.events import Loaded
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.history import RetainedRow
from taskd.core.tasks.spec import TaskState
from taskd.errors import StoreError, Unavailable
from taskd.protocol.messages import CommitId, MetadataRow, TaskRow, Term
from taskd.store.usage import UsagePage, UsageQuery

# The IDs of `taskd doctor` test tasks start with this timestamp from 1970, so they sort at the end of lists. They never
# match `last` and are not among the failures in `taskd status`.
DOCTOR_ID_START = bytes.fromhex("00000000d0c7")


class Query(Struct, frozen=True):
    """A filter for listing tasks, newest first.

    An empty field matches everything. A field with several values matches any of them.
    """

    states: tuple[int, ...] = ()
    queues: tuple[str, ...] = ()
    types: tuple[str, ...] = ()
    owners: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    labels: tuple[tuple[str, str], ...] = ()  # all of them must match
    before: bytes = b""  # only IDs below this one: the end of the previous page
    limit: int = 100  # 1..10,000
    skips_retried: bool = False  # exclude retried tasks, except arrays, whose retry may be partial
    array: bytes = b""  # list only this array's tasks; by default array tasks are excluded
    with_array_tasks: bool = False  # also list the tasks of all arrays
    only_arrays: bool = False
    finished_after_utc: float = 0.0  # exclude tasks that finished before this time
    # Only tasks that depend on an ID with one of these prefixes. May yield a few false positives.
    after_prefixes: tuple[bytes, ...] = ()
    # Order by `list_position` instead of ID, as users expect. `before` is then a position too.
    by_position: bool = False


UNFINISHED = Query(states=tuple(state for state in TaskState if not state.is_final))


class StoreUnavailable(Unavailable):
    """The database is not responding. It may still have executed the request."""


class Deposed(StoreError):
    """Nothing was written, because another scheduler is the leader."""

    def __init__(self, term: Term) -> None:
        super().__init__(f"another scheduler is the leader: {term}")
        self.term = term


class LeaderHeartbeat(Struct, frozen=True):
    """The leader's heartbeat in a shared database. It changes twice a second while the leader is alive."""

    term: Term
    lsn: int  # the number of the leader's last commit
    heartbeats: int  # incremented while the leader has nothing to commit
    is_replicated: bool  # Commits wait until they are on two disks.


class Store(Protocol):
    """The database of a scheduler."""

    store_id: bytes  # 16 random bytes, generated when the database is created
    # Whether all schedulers use this database. Only a shared store raises Deposed and StoreUnavailable.
    is_shared: bool

    async def load(self) -> Loaded:
        """Load the state that a scheduler needs at startup, except tasks. Raises StoreError."""

    async def backlog(self, after: bytes) -> tuple[Backlog, bytes | None]:
        """Return a page of the unfinished tasks with IDs above `after`, and the next cursor or None."""

    async def missing_rows(
        self, version_vector: Sequence[CommitId], after: bytes
    ) -> tuple[list[TaskRow], bytes | None]:
        """Return a page of the tasks that a peer with `version_vector` is missing, and the next cursor or None.

        Only IDs above `after` are read. A page has at most a few hundred tasks, or about 1 MiB.
        """

    async def rows(self, ids: Sequence[bytes]) -> list[TaskRow]:
        """Return the rows for those of `ids` that exist, in the same order. Accepts any number of IDs."""

    async def existing(self, ids: list[bytes]) -> set[bytes]:
        """Return the subset of `ids` that exist. Accepts any number of IDs."""

    async def ids(self, after: bytes) -> tuple[list[bytes], bytes | None]:
        """Return a page of all IDs above `after` in ascending order, and the next cursor or None."""

    async def states(self, ids: Sequence[bytes]) -> dict[bytes, int]:
        """Return the states of those of `ids` that exist. Accepts any number of IDs."""

    async def array_task_counts(self, array: bytes) -> tuple[dict[int, int], int | None]:
        """Count an array's materialized tasks by state. Also return the highest index, or None if there are none."""

    async def finished_before(
        self, time_utc: float, old_commits: Sequence[CommitId], after: bytes
    ) -> tuple[list[bytes], bytes | None]:
        """Return the IDs of purgeable tasks, and the next cursor. See core.effects.ReadExpired."""

    async def retained(self, notability: int, before: bytes) -> tuple[list[RetainedRow], bytes | None]:
        """Return a page of the tasks with this retention mark, newest first, and the next cursor or None.

        Retained tasks are finished tasks that stay listed for a year instead of being purged.
        """

    async def commit(self, commit: Commit) -> None:
        """Write a commit atomically and durably.

        Raises DatabaseFull if nothing was written, and StoreError if the outcome is unknown. The same commit can be
        retried after DatabaseFull or StoreUnavailable.
        """

    async def exchange_heartbeat(self, our_term: Term | None) -> LeaderHeartbeat:
        """Read the leader's heartbeat, and also write one if `our_term` is the leading term. Shared databases only."""

    async def watch_for_hangs(self) -> None:
        """Detect a hung database and treat it as dead. Runs until cancelled."""

    async def ids_with_suffix(self, suffix: str, limit: int = 2) -> list[bytes]:
        """Return up to `limit` IDs whose hex form (without hyphens) ends with `suffix`, newest first.

        Array tasks are excluded.
        """

    async def jobs(self, number: int, limit: int) -> list[bytes]:
        """Return up to `limit` IDs of Slurm jobs with this number, newest first."""

    async def usage(self, query: UsageQuery, after: bytes) -> UsagePage:
        """Sum the resource usage of the next page of tasks above the ID `after`. Takes a few milliseconds."""

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """Run one bounded step of a search, newest first. Returns the matches, and the next `before` or None."""

    async def list(self, query: Query) -> list[TaskRow]:
        """Return one full page of tasks, newest first, however long the search takes."""

    async def latest_submission(self, owner: str, now_utc: float, *, only_arrays: bool = False) -> bytes | None:
        """Return the ID of the task or array that this owner submitted last, if any.

        Ignores array tasks, `notify` tasks, and tasks that a wrong clock dated well after `now_utc`.
        """

    def size_bytes(self) -> int:
        """Bytes on disk, including the write-ahead log. 0 if the database is not on this node's disk."""

    def free_bytes(self) -> int:
        """Bytes free on the database's disk. A very large number if the database is not on this node's disk."""

    def close(self) -> None:
        """Close the files and connections."""


def metadata_values(row: MetadataRow) -> tuple[Any, ...]:
    """Return the column values of a metadata row, such as a queue or schedule."""
    commit_ids = [
        value for commit_id in (row.commit_id, row.created) for value in (*astuple(commit_id.term), commit_id.lsn)
    ]
    return *row.key, row.value, row.number, row.changed_s, *commit_ids


def read_metadata(values: Sequence[Any]) -> MetadataRow:
    """Build a MetadataRow from its columns: six scalar values, then two commit IDs of four columns each."""
    kind, owner, name, value, number, changed_s = values[:6]
    commit_id, created = (CommitId(Term(*values[first : first + 3]), values[first + 3]) for first in (6, 10))
    return MetadataRow(kind, owner, name, value, number, changed_s, commit_id, created)
