"""Effects: the actions that a Node asks its shell to perform. The shell executes them in order."""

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
    """An action for the shell to perform."""


class Send(Effect, frozen=True):
    """Send a message to a peer. If the peer is gone, the message is dropped, and the core receives PeerDown."""

    node_id: int
    message: Message


class Disconnect(Effect, frozen=True):
    """Close the connection to a peer that violated the protocol. The core then receives PeerDown."""

    node_id: int
    reason: str


class Purge(Struct, frozen=True):
    """Remove the tasks that another scheduler purged.

    A task is removed if its ID is above `after` and at most `until` (empty: no bound), the ID is not in `present`, and
    `version_vector` covers its last change.
    """

    after: bytes
    until: bytes
    present: tuple[bytes, ...]
    version_vector: tuple[CommitId, ...]


class Commit(Effect, frozen=True):
    """Write these changes in one transaction; yields Committed or CommitFailed. One commit is in flight at a time."""

    seq: int
    term: Term | None = None  # the greatest term that this node has seen; None if unchanged
    inserted: list[TaskRow] = []
    updated: list[TaskRow] = []
    # Rows from other schedulers. A row is written if its task is new, or its commit ID ranks above the stored row's.
    replicated: list[TaskRow] = []
    purged: list[bytes] = []
    purges: list[Purge] = []
    version_vector: list[CommitId] = []  # the last lsn of each term that has advanced; never lower than before
    last_purge: CommitId | None = None  # None if unchanged
    has_unreplicated: bool | None = None  # whether rows exist that the version vector does not cover; None if unchanged
    metadata: list[MetadataRow] = []  # rows and removals, at most one per key
    # None if this commit contains no decisions by this scheduler. In a shared store, a term's first commit acquires
    # leadership, later commits are written only while that term leads, and commits without an ID are not written.
    commit_id: CommitId | None = None


class Read(Effect, frozen=True):
    """Read from the database. The resulting event carries the same `call` number."""

    call: int


class ReadAll(Read, frozen=True):
    """Read everything that a scheduler needs at startup, except tasks; yields Reloaded."""


class ReadBacklog(Read, frozen=True):
    """Read unfinished tasks with IDs above `after`, a few thousand at a time; yields BacklogRead."""

    after: bytes


class ReadMissingRows(Read, frozen=True):
    """Read tasks with IDs above `after` whose last change is not covered by `version_vector`; yields RowsRead.

    A result has at most about 500 rows or 1 MiB. It is empty if the scanned part of the table has no such tasks.
    """

    version_vector: tuple[CommitId, ...]
    after: bytes


class ReadRows(Read, frozen=True):
    """Read any number of tasks; yields RowsRead, which omits tasks that do not exist."""

    ids: list[bytes]


class ReadIds(Read, frozen=True):
    """Read all task IDs above `after`, about 20,000 at a time; yields IdsRead."""

    after: bytes


class ReadStates(Read, frozen=True):
    """Read the states of any number of tasks; yields StatesRead, which omits tasks that do not exist."""

    ids: list[bytes]


class ReadArrayTaskCounts(Read, frozen=True):
    """Count an array's materialized tasks by state; yields ArrayTaskCountsRead."""

    array: bytes


class ReadExpired(Read, frozen=True):
    """Read up to 5,000 IDs above `after` of tasks that are past retention; yields IdsRead.

    A task qualifies if it finished before `before_utc`, the version vector `expired_commits` covers its last change,
    and it has no retention mark.

    The caller continues from the result's `after`, even if the result has no IDs. None ends the pass. Tasks that were
    not purged are found again by a later pass.

    An array task is omitted until its array, if it exists, also qualifies. An array is omitted while any of its tasks
    has a row, so that a later pass finds the array.
    """

    before_utc: float
    expired_commits: tuple[CommitId, ...]
    after: bytes = b""


class ReadRetained(Read, frozen=True):
    """Read a few thousand tasks with this retention mark, latest first; yields RetainedRead.

    Only IDs below `before` are read (empty: no bound).
    """

    notability: int
    before: bytes


class Reply(Effect, frozen=True):
    """Respond to a client's call with a value or an error.

    If `promises_durability` is set, `durability` is "local", or "replicated" if a standby has a replica.
    """

    call: int
    value: object
    durability: str = ""
    promises_durability: bool = False


class Change(Struct, frozen=True, gc=False):
    """A task state change. A change to a final state includes the result, for waiting clients."""

    id: bytes
    state: TaskState
    at_utc: float
    attempt: int
    worker: int  # node ID, 0 for none
    report: bytes = b""  # the report of the attempt that decided the result
    reason: str = ""
    commit_id: CommitId = CommitId(Term(0, 0, 0), 0)  # the commit that made this change
    name: str = ""  # the name that the user gave the task
    owner: str = ""
    omitted_bytes: int = 0  # the size of a report omitted to save memory; the report is in the task's row
    reason_code: ReasonCode = ""
    run_s: float | None = None  # in a final state: how long the deciding attempt ran, if it did
    has_succeeded_twice: bool = False
    is_hidden: bool = False  # redacted for another user: see api/visibility.py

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


class LaunchRequest(Struct, frozen=True, gc=False):
    """A request to launch one attempt."""

    key: AttemptKey
    spec: TaskSpec


class Start(Effect, frozen=True):
    """Start these attempts. The shell reports each of them in Progressed."""

    attempts: list[LaunchRequest]


class Terminate(Effect, frozen=True):
    """Stop an attempt gracefully: send SIGTERM to its whole group. Kill follows after `grace_s`."""

    key: AttemptKey
    grace_s: float


class Kill(Effect, frozen=True):
    """Send SIGKILL to an attempt's whole group. A command's files are still delivered."""

    key: AttemptKey


class AbortDelivery(Effect, frozen=True):
    """Like Kill, but also abandon the command's files. `reason` is shown to users after "lost, because"."""

    key: AttemptKey
    reason: str


class SendSignal(Effect, frozen=True):
    """Send a signal to a command's processes. Unlike Terminate, this does not change the attempt's outcome."""

    key: AttemptKey
    number: int
    target: SignalTarget


class RecallCalls(Effect, frozen=True):
    """Recall any of these calls that are still queued in a handler process. They finish as `preempted`."""

    keys: list[AttemptKey]


class CacheArchives(Effect, frozen=True):
    """Download these archives into the worker's cache (best effort)."""

    names: tuple[str, ...]


class ConnectStream(Effect, frozen=True):
    """Connect a command's shim to a stream."""

    key: AttemptKey
    stream: str


class WriteJournal(Effect, frozen=True):
    """Record the state that must survive a worker restart.

    That is: launched attempts, outcomes, acknowledgments, the term with its leader's signature (`proof`), and the
    latest attempt that the worker received.
    """

    term: Term | None
    launched: list[AttemptKey]
    ended: list[AttemptEnded]
    acknowledged: list[AttemptKey]
    proof: bytes = b""
    newest: AttemptKey | None = None


class StartRun(Effect, frozen=True):
    """Submit a schedule's tasks as its owner; yields Submitted or RunNotStarted. Re-emitted until one arrives."""

    run: ScheduledRun


class ReportForgery(Effect, frozen=True):
    """Log and audit that a worker reported `count` attempts that no leader assigned to it.

    `key` is one of those attempts. They are otherwise ignored.
    """

    node_id: int
    message: str  # the message's class name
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
    """Exit the process, because continuing would break a guarantee. Status 0 means a clean shutdown."""

    status: int
    reason: str
