"""What a scheduler needs from its database, whatever the engine. Times are UTC seconds, ids are 16 bytes.

Commits are written one at a time, in order. Reads see only what is durable, and never wait for a writer.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from msgspec import Struct
from msgspec.structs import astuple

from taskd.core.effects import Commit
from taskd.core.events import Loaded
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.history import NotableRow
from taskd.core.tasks.spec import TaskState
from taskd.errors import StoreError, Unavailable
from taskd.protocol.messages import CommitId, MetadataRow, TaskRow, Term
from taskd.store.usage import UsageQuery, UsageSlice

# The ids of the test tasks of `taskd doctor` begin with this time in 1970, so they are at the end of lists. They are
# never `last`, and not among the failures of `taskd status`.
DOCTOR_ID_START = bytes.fromhex("00000000d0c7")


class Query(Struct, frozen=True):
    """Which tasks to list, newest first. Empty fields match everything. Several values of one field match any of
    them."""

    states: tuple[int, ...] = ()
    queues: tuple[str, ...] = ()
    types: tuple[str, ...] = ()
    owners: tuple[str, ...] = ()
    names: tuple[str, ...] = ()
    labels: tuple[tuple[str, str], ...] = ()  # all of them must match
    before: bytes = b""  # only ids below this one: the end of the previous page
    limit: int = 100  # 1..10,000
    skips_retried: bool = False  # leave out tasks that have a retry, but not arrays: their retry may be partial
    array: bytes = b""  # only the entries of this array; otherwise no entries
    with_entries: bool = False  # also list the entries of all arrays
    only_arrays: bool = False
    ended_after_utc: float = 0.0  # leave out tasks that ended before this time
    # Only tasks that depend on an id with one of these prefixes. A few other tasks may match too.
    after_prefixes: tuple[bytes, ...] = ()
    # Order by `list_position` instead of the id, as users expect. Then `before` is a position too.
    by_position: bool = False


UNFINISHED = Query(states=tuple(state for state in TaskState if not state.is_final))


class StoreUnavailable(Unavailable):
    """The database does not answer at the moment. It may still have carried out the request."""


class Deposed(StoreError):
    """Nothing was written, because another scheduler leads under this term."""

    def __init__(self, term: Term) -> None:
        super().__init__(f"another scheduler leads: {term}")
        self.term = term


class LeaderHeartbeat(Struct, frozen=True):
    """What a shared database shows of its leader. It changes twice a second while the leader is alive."""

    term: Term
    lsn: int  # the number of the leader's last commit
    heartbeats: int  # counts up while the leader has nothing to commit
    is_copied: bool  # Commits wait until they are on two disks.


class Store(Protocol):
    """The database of a scheduler."""

    store_id: bytes  # 16 random bytes, generated when the database is created
    # Whether all schedulers use this database. Only a shared store raises Deposed and StoreUnavailable.
    is_shared: bool

    async def load(self) -> Loaded:
        """What a scheduler needs at start, except tasks. Raises StoreError."""

    async def backlog(self, after: bytes) -> tuple[Backlog, bytes | None]:
        """Read a page of the unfinished tasks with ids above `after`. Also returns the next cursor, or None."""

    async def lacking(self, version_vector: Sequence[CommitId], after: bytes) -> tuple[list[TaskRow], bytes | None]:
        """Read a page of the tasks that a scheduler with this version vector lacks, with ids above `after`.

        A page has at most a few hundred tasks, or about 1 MiB. Also returns the next cursor, or None at the end.
        """

    async def rows(self, ids: Sequence[bytes]) -> list[TaskRow]:
        """The rows of those ids that exist, in the order of `ids`, for any number of ids."""

    async def existing(self, ids: list[bytes]) -> set[bytes]:
        """Which of these ids exist, for any number of ids."""

    async def ids(self, after: bytes) -> tuple[list[bytes], bytes | None]:
        """Read a page of all ids above `after`, ascending. Also returns the next cursor, or None at the end."""

    async def states(self, ids: Sequence[bytes]) -> dict[bytes, int]:
        """The states of those tasks that exist, for any number of ids."""

    async def entries(self, array: bytes) -> tuple[dict[int, int], int | None]:
        """How many entries of an array have a row, by state; and the greatest number, None without entries."""

    async def ended_before(
        self, time_utc: float, old_commits: Sequence[CommitId], after: bytes
    ) -> tuple[list[bytes], bytes | None]:
        """Ids of tasks that can be purged, and where to continue: see core.effects.ReadOld."""

    async def notable(self, notability: int, before: bytes) -> tuple[list[NotableRow], bytes | None]:
        """Read a page of the tasks with this `notability`, newest first, and return it with the next cursor or None.

        Notable tasks are finished tasks that stay listed for a year instead of being purged.
        """

    async def commit(self, commit: Commit) -> None:
        """Make all rows durable, or none. Raises NoRoom if nothing was written, and StoreError if that is unknown. The
        same commit can be tried again after NoRoom and StoreUnavailable."""

    async def exchange_heartbeat(self, ours: Term | None) -> LeaderHeartbeat:
        """Read the leader's heartbeat. If `ours` is the leading term, also write a heartbeat. Only for a shared
        database."""

    async def watch_for_hangs(self) -> None:
        """Treat a database that hangs like one that has died. Runs until cancelled."""

    async def ending_in(self, suffix: str, limit: int = 2) -> list[bytes]:
        """Ids whose hexadecimal form, without hyphens, ends with this text; newest first, at most `limit`. No entries
        of arrays."""

    async def jobs(self, number: int, limit: int) -> list[bytes]:
        """Ids of the Slurm jobs with this number, newest first, at most `limit`."""

    async def usage(self, query: UsageQuery, after: bytes) -> UsageSlice:
        """Sum the resource usage of the next slice of tasks above the id `after`, which takes a few milliseconds."""

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """Run one bounded step of a search, newest first. Returns the matches, and the next `before` or None."""

    async def list(self, query: Query) -> list[TaskRow]:
        """One page of tasks, newest first, however long the search takes."""

    async def newest(self, owner: str, now_utc: float, *, only_arrays: bool = False) -> bytes | None:
        """Return the id of the task or array that this owner submitted last, if any.

        Entries of arrays and `notify` tasks do not count, and neither do tasks that a wrong clock has dated well after
        `now_utc`.
        """

    def size_bytes(self) -> int:
        """Bytes on disk, including the write-ahead log. 0 if the database is not on this node's disk."""

    def free_bytes(self) -> int:
        """Bytes free on the database's disk. A very large number if the database is not on this node's disk."""

    def close(self) -> None:
        """Close the files and connections."""


def metadata_values(row: MetadataRow) -> tuple[Any, ...]:
    """The columns of a queue, a schedule or another row of metadata."""
    commit_ids = [value for it in (row.commit_id, row.created) for value in (*astuple(it.term), it.lsn)]
    return *row.key, row.value, row.number, row.changed_s, *commit_ids


def read_metadata(values: Sequence[Any]) -> MetadataRow:
    """Build a MetadataRow from its columns: six plain values, then two commit ids of four columns each."""
    kind, owner, name, value, number, changed_s = values[:6]
    commit_id, created = (CommitId(Term(*values[first : first + 3]), values[first + 3]) for first in (6, 10))
    return MetadataRow(kind, owner, name, value, number, changed_s, commit_id, created)
