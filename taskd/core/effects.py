"""What to do, imperative: everything that a Node asks of its shell. Obeyed in order."""

from __future__ import annotations

from msgspec import Struct

from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.spec import TaskSpec, TaskState
from taskd.protocol.messages import AttemptEnded, AttemptKey, CommitId, Message, MetadataRow, NodeRow, TaskRow, Term


class Effect(Struct, frozen=True):
    """Something for the shell to do."""


class Send(Effect, frozen=True):
    """Send a message to a peer; dropped where the peer is gone, which the core hears as PeerDown."""

    node_id: int
    message: Message


class Disconnect(Effect, frozen=True):
    """End the connection to a peer that breaks the protocol; the core hears of it as PeerDown."""

    node_id: int
    reason: str


class Purge(Struct, frozen=True):
    """Remove what another scheduler does not have any more: tasks above `after`, up to `until` (empty: no bound), not
    among `present`, whose last change is covered by `version_vector`."""

    after: bytes
    until: bytes
    present: tuple[bytes, ...]
    version_vector: tuple[CommitId, ...]


class Commit(Effect, frozen=True):
    """Make this durable, all or none; answer Committed or CommitFailed. One is in flight at a time."""

    seq: int
    term: Term | None = None  # the greatest term this node has seen, where it changed
    inserted: list[TaskRow] = []
    updated: list[TaskRow] = []
    nodes: list[NodeRow] = []
    # Rows of other schedulers: each is taken where the task is new here or its dot ranks above that of ours.
    taken: list[TaskRow] = []
    purged: list[bytes] = []
    purges: list[Purge] = []
    version_vector: list[CommitId] = []  # of each term that has advanced, the greatest lsn; never lower than before
    last_purge: CommitId | None = None  # where it changed
    has_strays: bool | None = None  # where it changed: whether rows are held that `version_vector` does not cover
    metadata: list[MetadataRow] = []
    # What names this commit; None: it has no decisions of ours. In a shared store the first one of a term takes the
    # lead, later ones are written while that term leads, and those without a dot are not written.
    commit_id: CommitId | None = None


class Read(Effect, frozen=True):
    """Read the database. The answer has the same number."""

    call: int


class ReadAll(Read, frozen=True):
    """Read what a scheduler needs at start, except tasks; answer Reloaded."""


class ReadBacklog(Read, frozen=True):
    """Read unfinished tasks by id, above `after`, some thousands at a time; answer BacklogRead."""

    after: bytes


class ReadLacking(Read, frozen=True):
    """Read tasks by id, above `after`, whose last change `version_vector` does not cover; answer RowsRead: at most
    about 500 rows or 1 MiB, none where a part of the table had none."""

    version_vector: tuple[CommitId, ...]
    after: bytes


class ReadRows(Read, frozen=True):
    """Read these tasks, of any number; answer RowsRead, without those that do not exist."""

    ids: list[bytes]


class ReadIds(Read, frozen=True):
    """Read the ids of all tasks above `after`, about 20,000 at a time; answer IdsRead."""

    after: bytes


class ReadStates(Read, frozen=True):
    """Read the states of these tasks, of any number; answer StatesRead, without those that do not exist."""

    ids: list[bytes]


class ReadEntries(Read, frozen=True):
    """Count the entries of an array that have a row; answer EntriesRead."""

    array: bytes


class ReadOld(Read, frozen=True):
    """Read the ids of tasks above `after` that had ended before `before_s` (UTC), at most 5,000; answer IdsRead. Go on
    from its `after` even without ids. None ends the pass; the next one starts with b"" and finds again what was kept.

    Entries are left out until their array, if there is one, has ended before `before_s` too; an array is left out while
    any of its entries has a row, so that a later pass finds it."""

    before_s: float
    after: bytes = b""


class Reply(Effect, frozen=True):
    """Answer a client's call: a value, or the error it gets. Where it `promises` to keep something, `durability` says
    how: "local", or "replicated" where a standby has it too."""

    call: int
    answer: object
    durability: str = ""
    promises: bool = False


class Change(Struct, frozen=True, gc=False):
    """A task came to a new state. Final ones carry what waiters want to know."""

    id: bytes
    state: TaskState
    at_s: float
    attempt: int
    worker: int  # node id, 0 for none
    report: bytes = b""  # of the deciding attempt
    reason: str = ""
    decided_by: int = 0  # node id of the leader that ended it
    name: str = ""  # of the task, as users gave it
    owner: str = ""


class Announce(Effect, frozen=True):
    """Tell waiters and event streams; only ever after the change is durable."""

    changes: list[Change]


class AnnounceRows(Effect, frozen=True):
    """A standby took these rows, which are durable: tell waiters and event streams. Nothing is decoded unless someone
    watches."""

    rows: list[TaskRow]


class Superseded(Effect, frozen=True):
    """Tell event streams that another leader's result of a task, decided while the cluster was divided, has taken the
    place of the one that was told before."""

    id: bytes
    before: TaskState
    after: TaskState


class AnnounceNode(Effect, frozen=True):
    """Tell event streams of a node, or of a task there: kind is e.g. "node.up", "leader.changed", "task.progress".
    `owner`: the user whom the detail is about, if any."""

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
    """Start these attempts; each will be heard of in Progressed."""

    attempts: list[Begin]


class Terminate(Effect, frozen=True):
    """Ask an attempt to end: TERM to its whole group."""

    key: AttemptKey


class Kill(Effect, frozen=True):
    """End an attempt: KILL to its whole group."""

    key: AttemptKey


class WriteJournal(Effect, frozen=True):
    """Write down at a worker what must outlive its process: attempts begun, outcomes, acknowledgements, the term
    with its leader's seal, the newest attempt that was given to it."""

    term: Term | None
    begun: list[AttemptKey]
    ended: list[AttemptEnded]
    acknowledged: list[AttemptKey]
    proof: bytes = b""
    newest: AttemptKey | None = None


class StartRun(Effect, frozen=True):
    """Submit the tasks of a schedule, as its owner; answer Submitted or RunLeftOut. Asked for again until then."""

    run: ScheduledRun


class Forged(Effect, frozen=True):
    """A worker has named attempts that no leader gave it, `key` and perhaps others, `count` in all: note it in the log
    and in the audit. Nothing else comes of it."""

    node_id: int
    message: str  # its class
    key: AttemptKey
    count: int


class Log(Effect, frozen=True):
    """One log line: an event name, and the fields that explain it."""

    level: str  # debug, info, warning, error
    event: str
    fields: dict[str, object]


class Follow(Effect, frozen=True):
    """Relay clients' calls to this leader from now on; None: there is no leader."""

    leader: int | None
    term: Term | None


class Exit(Effect, frozen=True):
    """End the process: going on would break a promise. Or, with status 0: everything is done, in good order."""

    status: int
    reason: str
