"""What happened, past tense: everything that a Node is told. The shell makes these; the core decides what follows."""

from __future__ import annotations

from typing import Literal

from msgspec import Struct

from taskd.core.effects import Commit
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.demand import Demand
from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.spec import TaskSpec
from taskd.protocol import messages as msg


class Event(Struct, frozen=True):
    """Something that happened outside the core."""


# -- The disk ----------------------------------------------------------------------------------------------------------


class Loaded(Event, frozen=True):
    """A scheduler's database was opened at start. `term`: the greatest seen. `version_vector`: how much of each term's
    commits it holds, the greatest lsn of each. `purged`: its last commit that purged tasks. `is_empty`: it never held
    all that a leader held, or was restored from a backup and has known no leader since. `has_strays`: it may hold rows
    that `version_vector` does not cover. `newest_id`: the greatest id of a task, which says nothing of entries (see
    tasks/arrays.py)."""

    term: msg.Term | None
    version_vector: list[msg.CommitId]
    nodes: list[msg.NodeRow]
    purged: msg.CommitId | None = None
    is_empty: bool = False
    has_strays: bool = False
    metadata: list[msg.MetadataRow] = []
    newest_id: bytes = bytes(16)


class ReadDone(Event, frozen=True):
    """What was read for an effect of the same number."""

    call: int


class Reloaded(ReadDone, frozen=True):
    """The answer to ReadAll."""

    loaded: Loaded


class BacklogRead(ReadDone, frozen=True):
    """The answer to ReadBacklog: unfinished tasks, and where to go on (`after`); None: that was all."""

    backlog: Backlog
    after: bytes | None = None


class RowsRead(ReadDone, frozen=True):
    """The answer to ReadLacking or ReadRows: durable rows, and where to go on (`after`); None: that was
    all."""

    rows: list[msg.TaskRow]
    after: bytes | None = None


class IdsRead(ReadDone, frozen=True):
    """The answer to ReadIds or ReadOld: ids, ascending, and where to go on (`after`); None: that was all."""

    ids: list[bytes]
    after: bytes | None = None


class StatesRead(ReadDone, frozen=True):
    """The answer to ReadStates: the state of each task that exists."""

    states: dict[bytes, int]


class EntriesRead(ReadDone, frozen=True):
    """The answer to ReadEntries: how many entries there are by state, and the greatest number; None: no entry."""

    counts: dict[int, int]
    last: int | None


class ReadFailed(Event, frozen=True):
    """A reading could not be made."""

    call: int
    reason: str


class SpaceChanged(Event, frozen=True):
    """A scheduler's disk has too little free space for new tasks (`is_low`), or enough again."""

    is_low: bool


class RunningAttempt(Struct, frozen=True):
    """An attempt that a supervisor has kept while its worker was away. `started_s`: UTC, 0 where it is about to start.
    Of the spec, there is what the worker needs: type, resources and times."""

    key: msg.AttemptKey
    spec: TaskSpec
    started_s: float


class JournalLoaded(Event, frozen=True):
    """A worker's journal was read at start: the greatest term obeyed and its leader's seal, attempts that the last
    process left open, outcomes that no leader has acknowledged, and the newest attempt it was given.

    `held`: everything that the supervisor still has, also attempts that have ended meanwhile. Their ends follow in
    Progressed. An open attempt that is not held is dead."""

    term: msg.Term | None
    interrupted: list[msg.AttemptKey]
    unacknowledged: list[msg.AttemptEnded]
    proof: bytes = b""
    newest: msg.AttemptKey | None = None
    held: list[RunningAttempt] = []


class Committed(Event, frozen=True):
    """The commit `seq` is durable."""

    seq: int


class CommitFailed(Event, frozen=True):
    """The commit `seq` is not known to be durable: nothing may follow from it."""

    seq: int
    reason: str


class Fenced(Event, frozen=True):
    """A commit was not written, because another scheduler leads by now, under this term."""

    commit: Commit
    term: msg.Term


class LeaderSeen(Event, frozen=True):
    """The shared database has a new sign of life of the scheduler that leads under this term. None: the database does
    not answer. `is_copied`: what is written there is on two disks."""

    term: msg.Term | None
    is_copied: bool = False


# -- Other nodes -------------------------------------------------------------------------------------------------------


class PeerUp(Event, frozen=True):
    """An authenticated connection to `node` is open and its hello was good."""

    node: msg.NodeInfo


class PeerDown(Event, frozen=True):
    """The connection is gone. `is_orderly`: the peer said Goodbye."""

    node_id: int
    reason: str
    is_orderly: bool = False


class Received(Event, frozen=True):
    """Messages from a peer, in order, none of the session's own (Hello, Ping, Pong, Goodbye) and no relayed calls."""

    node_id: int
    messages: list[msg.Message]


class Collided(Event, frozen=True):
    """A live node has our node id, and is not us: its own store says so, or (`is_copy`) it has our store, and another
    process has opened that."""

    name: str
    address: str
    is_copy: bool = False

    def text(self, node_id: int) -> str:
        """What to tell the operator of this node."""
        if self.is_copy:
            return (
                f"a copy of this node's disk runs already, as {self.name} at {self.address}: stop one of the two, or "
                "give this one an empty state directory"
            )
        return f"node id {node_id} is taken by {self.name} at {self.address}: start with another --node-id"


# -- Task processes ----------------------------------------------------------------------------------------------------


class Progressed(Event, frozen=True):
    """Attempts that the runners began, then attempts that ended. `started` leaves out those that ended at once."""

    started: list[msg.AttemptStarted]
    ended: list[msg.AttemptEnded]


# -- Local clients -----------------------------------------------------------------------------------------------------


class NewTask(Struct, frozen=True, gc=False):
    """One task of a submission: the id, the spec and its msgpack."""

    id: bytes
    spec: TaskSpec
    spec_bytes: bytes


class Submitted(Event, frozen=True):
    """A client wants tasks run: all are taken or none. Answered by Reply(call, list of ids taken earlier).

    A long list comes in parts, which have the same `list_id`. `rest`: what the parts after this one need. The whole
    list is checked with its first part, and the leader then keeps room for the rest. `run`: the tasks are this run of
    a schedule. `may_use_reserve`: see shares.py."""

    call: int
    tasks: list[NewTask]
    rest: Demand | None = None
    run: ScheduledRun | None = None
    list_id: int = 0
    may_use_reserve: bool = False


class ListEnded(Event, frozen=True):
    """No more parts of a list will come, because all were sent or because its request has failed."""

    list_id: int


class RunLeftOut(Event, frozen=True):
    """A run of a schedule is not to start: the last one has not ended ("skipped"), or its tasks are not valid
    ("failed")."""

    run: ScheduledRun
    kind: Literal["skipped", "failed"]
    reason: str


class CancelRequested(Event, frozen=True):
    """A client wants these tasks cancelled. Unknown or finished ids are passed over."""

    call: int
    ids: list[bytes]


class MetadataChangeRequested(Event, frozen=True):
    """A queue or a schedule is to have this value, which is JSON. Empty: it is to be deleted."""

    call: int
    kind: msg.MetadataKind
    owner: str
    name: str
    value: bytes
    may_use_reserve: bool = False  # see shares.py


class DrainRequested(Event, frozen=True):
    """A node is to finish what it runs and get nothing new (`reason`), or to be used again (None)."""

    call: int
    node_id: int
    reason: str | None


class ForgetRequested(Event, frozen=True):
    """A node that is away is not to be remembered any more."""

    call: int
    node_id: int


# -- The node itself ---------------------------------------------------------------------------------------------------


class SettingsChanged(Event, frozen=True):
    """The leader's settings have changed."""

    settings: SchedulerSettings


class KeysChanged(Event, frozen=True):
    """The cluster key is being replaced: see Seal for these secrets."""

    secrets: tuple[bytes, ...]
    replaced: tuple[bytes, ...] = ()


class OfferChanged(Event, frozen=True):
    """What this worker offers has changed. `ends_running`: what runs here is to run elsewhere."""

    offer: msg.Offer
    ends_running: bool = False


class UsageMeasured(Event, frozen=True):
    """What is really used of this worker's machine. The core only passes it on."""

    usage: msg.Usage


class ClockRead(Event, frozen=True):
    """What to add to the monotonic `now` to get UTC; told at start and whenever the clock was set."""

    utc_offset_s: float


class Stalled(Event, frozen=True):
    """This process stood still, or the whole machine, for so long that others may have gone on without it. Told before
    anything else that happened meanwhile."""

    duration_s: float


class Ticked(Event, frozen=True):
    """A deadline may have come."""


class StopRequested(Event, frozen=True):
    """Stop in good order: give back what has not begun. Commands get TERM, and KILL after `grace_s`. All other tasks
    may finish within `grace_s`, and are interrupted then. `keeps_tasks`: the node starts again at once, and commands
    run on meanwhile."""

    grace_s: float
    keeps_tasks: bool = False


class StopHurried(Event, frozen=True):
    """After StopRequested: the user does not want to wait for the grace period."""
