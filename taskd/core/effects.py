"""The effects: everything that a Node asks its shell to do. The shell carries them out in order."""

from __future__ import annotations

from msgspec import Struct

from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.spec import ReasonCode, TaskSpec, TaskState
from taskd.protocol.messages import (
    AttemptEnded,
    AttemptKey,
    CommitId,
    Message,
    MetadataRow,
    SignalTarget,
    TaskRow,
    Term,
)


class Effect(Struct, frozen=True):
    """Something for the shell to do."""


class Send(Effect, frozen=True):
    """Send a message to a peer. If the peer is gone, the message is dropped, and the core receives PeerDown."""

    node_id: int
    message: Message


class Disconnect(Effect, frozen=True):
    """Close the connection to a peer that breaks the protocol. The core then receives PeerDown."""

    node_id: int
    reason: str


class Purge(Struct, frozen=True):
    """Remove the tasks that another scheduler has purged.

    A task is removed if its id is above `after` and at most `until` (empty: no bound), the id is not in `present`, and
    `version_vector` covers its last change.
    """

    after: bytes
    until: bytes
    present: tuple[bytes, ...]
    version_vector: tuple[CommitId, ...]


class Commit(Effect, frozen=True):
    """Write these changes in one transaction; answer Committed or CommitFailed. One commit is in flight at a time."""

    seq: int
    term: Term | None = None  # the greatest term that this node has seen; None if unchanged
    inserted: list[TaskRow] = []
    updated: list[TaskRow] = []
    # Rows from other schedulers. A row is written if its task is new, or its commit id ranks above the stored row's.
    taken: list[TaskRow] = []
    purged: list[bytes] = []
    purges: list[Purge] = []
    version_vector: list[CommitId] = []  # the last lsn of each term that has advanced; never lower than before
    last_purge: CommitId | None = None  # None if unchanged
    has_unreplicated: bool | None = None  # whether rows exist that the version vector does not cover; None if unchanged
    metadata: list[MetadataRow] = []  # rows and removals, at most one for each key
    # None if this commit contains no decisions of this scheduler. In a shared store, the first commit of a term takes
    # the lead, later commits are written only while that term leads, and commits without an id are not written.
    commit_id: CommitId | None = None


class Read(Effect, frozen=True):
    """Read the database. The answer carries the same `call` number."""

    call: int


class ReadAll(Read, frozen=True):
    """Read what a scheduler needs at start, except tasks; answer Reloaded."""


class ReadBacklog(Read, frozen=True):
    """Read unfinished tasks by id, above `after`, some thousands at a time; answer BacklogRead."""

    after: bytes


class ReadLacking(Read, frozen=True):
    """Read tasks by id, above `after`, whose last change `version_vector` does not cover; answer RowsRead.

    An answer has at most about 500 rows or 1 MiB. It is empty if the scanned part of the table has no such tasks.
    """

    version_vector: tuple[CommitId, ...]
    after: bytes


class ReadRows(Read, frozen=True):
    """Read any number of tasks; answer RowsRead, which omits tasks that do not exist."""

    ids: list[bytes]


class ReadIds(Read, frozen=True):
    """Read the ids of all tasks above `after`, about 20,000 at a time; answer IdsRead."""

    after: bytes


class ReadStates(Read, frozen=True):
    """Read the states of any number of tasks; answer StatesRead, which omits tasks that do not exist."""

    ids: list[bytes]


class ReadEntries(Read, frozen=True):
    """Count the entries of an array that have a row; answer EntriesRead."""

    array: bytes


class ReadOld(Read, frozen=True):
    """Read up to 5,000 ids, above `after`, of old tasks; answer IdsRead. A task is old if it ended before `before_utc`
    (UTC), the version vector `old_commits` covers its last change, and it is not notable.

    The caller continues from the answer's `after`, even if the answer has no ids. None ends the pass. A later pass
    again finds the tasks that were kept.

    An entry is omitted until its array, if the array exists, is old too. An array is omitted
    while any of its entries has a row, so that a later pass finds the array.
    """

    before_utc: float
    old_commits: tuple[CommitId, ...]
    after: bytes = b""


class ReadNotable(Read, frozen=True):
    """Read some thousand tasks with this mark, newest first, below `before` (empty: no bound); answer NotableRead."""

    notability: int
    before: bytes


class Reply(Effect, frozen=True):
    """Answer a client's call with a value or an error.

    If the reply `promises` that something is stored, `durability` is "local", or "replicated" if a standby has a copy.
    """

    call: int
    answer: object
    durability: str = ""
    promises: bool = False


class Change(Struct, frozen=True, gc=False):
    """A task has changed its state. A change to a final state includes the result, for waiting clients."""

    id: bytes
    state: TaskState
    at_utc: float
    attempt: int
    worker: int  # node id, 0 for none
    report: bytes = b""  # the report of the attempt that decided the result
    reason: str = ""
    commit_id: CommitId = CommitId(Term(0, 0, 0), 0)  # the commit that has made this change
    name: str = ""  # the name that the user gave the task
    owner: str = ""
    omitted_bytes: int = 0  # the size of a report that was left out to save memory. It is in the task's row.
    reason_code: ReasonCode = ""
    run_s: float | None = None  # in a final state: how long the deciding attempt ran, if it did

    @property
    def report_bytes(self) -> int:
        return len(self.report) + self.omitted_bytes


class Announce(Effect, frozen=True):
    """Notify waiting clients and event streams. Emitted only after the changes are durable."""

    changes: list[Change]


class AnnounceRows(Effect, frozen=True):
    """Notify waiting clients and event streams of rows that a standby has made durable.

    The rows are decoded only if a client is subscribed.
    """

    rows: list[TaskRow]


class Superseded(Effect, frozen=True):
    """Notify event streams that a task's announced result was replaced by a result that another leader decided during a
    network partition."""

    id: bytes
    before: TaskState
    after: TaskState


class AnnounceNode(Effect, frozen=True):
    """Notify event streams about a node, or about a task on that node.

    Examples of `kind`: "node.up", "leader.changed", "task.progress". `owner` is the user that `detail` is about, if
    any.
    """

    kind: str
    node_id: int
    detail: str
    task: bytes = b""
    owner: str = ""


class Begin(Struct, frozen=True, gc=False):
    """One attempt to start now."""

    key: AttemptKey
    spec: TaskSpec


class Start(Effect, frozen=True):
    """Start these attempts. The shell reports each of them in Progressed."""

    attempts: list[Begin]


class Terminate(Effect, frozen=True):
    """Ask an attempt to end: TERM to its whole group."""

    key: AttemptKey


class Kill(Effect, frozen=True):
    """End an attempt: KILL to its whole group. The files of a command are still delivered."""

    key: AttemptKey


class EndDelivery(Effect, frozen=True):
    """End a command as Kill does, and give up its files. `reason` completes the words "lost, because" for users."""

    key: AttemptKey
    reason: str


class SendSignal(Effect, frozen=True):
    """Send a signal to processes of a command. Unlike Terminate, this does not change the outcome of the attempt."""

    key: AttemptKey
    number: int
    target: SignalTarget


class TakeBack(Effect, frozen=True):
    """End those of these calls that are still queued in a handler's process, with the outcome `preempted`."""

    keys: list[AttemptKey]


class CacheArchives(Effect, frozen=True):
    """Download these archives into the worker's cache, if that is possible."""

    names: tuple[str, ...]


class ConnectStream(Effect, frozen=True):
    """Let the shim of a command connect to a stream."""

    key: AttemptKey
    stream: str


class WriteJournal(Effect, frozen=True):
    """Record what must survive a restart of the worker: started attempts, outcomes, acknowledgements, the term with its
    leader's signature (`proof`), and the newest attempt that the worker has received."""

    term: Term | None
    begun: list[AttemptKey]
    ended: list[AttemptEnded]
    acknowledged: list[AttemptKey]
    proof: bytes = b""
    newest: AttemptKey | None = None


class StartRun(Effect, frozen=True):
    """Submit the tasks of a schedule as its owner; answer Submitted or RunLeftOut. Repeated until it is answered."""

    run: ScheduledRun


class Forged(Effect, frozen=True):
    """Record in the log and the audit log that a worker has reported `count` attempts that no leader assigned to it.

    `key` is one of these attempts. They have no other effect.
    """

    node_id: int
    message: str  # the name of the message's class
    key: AttemptKey
    count: int


class Log(Effect, frozen=True):
    """One log line: an event name, and the fields that explain it."""

    level: str  # debug, info, warning, error
    event: str
    fields: dict[str, object]


class Follow(Effect, frozen=True):
    """Relay clients' calls to this leader from now on. None means that no leader is known."""

    leader: int | None
    term: Term | None


class Exit(Effect, frozen=True):
    """End the process, because continuing would break a guarantee. Status 0 means an orderly stop."""

    status: int
    reason: str
