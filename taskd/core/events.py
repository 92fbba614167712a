"""Events: the inputs to a Node. The shell creates them, and the core decides how to react."""

from typing import Literal

from msgspec import Struct

from taskd.core.effects import Commit
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.demand import Demand
from taskd.core.tasks.history import RetainedRow
from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.spec import TaskSpec
from taskd.protocol import messages as msg


class Event(Struct, frozen=True):
    """Something that happened outside the core."""


# -- Storage -----------------------------------------------------------------------------------------------------------


class Loaded(Event, frozen=True):
    """A scheduler's database was opened at startup.

    Attributes:
        term: The greatest term that the scheduler has seen.
        version_vector: The last commit of each term that the database has.
        purged: The last commit that purged tasks.
        is_empty: The scheduler was never in sync with a leader, or was restored from a backup and has not known a
            leader since.
        has_unreplicated: The database may have unreplicated rows, which `version_vector` does not cover.
        newest_id: The greatest task ID, excluding array tasks (see tasks/arrays.py).
    """

    term: msg.Term | None
    version_vector: list[msg.CommitId]
    purged: msg.CommitId | None = None
    is_empty: bool = False
    has_unreplicated: bool = False
    metadata: list[msg.MetadataRow] = []
    newest_id: bytes = bytes(16)


class ReadDone(Event, frozen=True):
    """The result of the Read effect with the same `call` number."""

    call: int


class Reloaded(ReadDone, frozen=True):
    """The result of ReadAll."""

    loaded: Loaded


class BacklogRead(ReadDone, frozen=True):
    """The result of ReadBacklog: unfinished tasks. The next read continues at `after`; None means the end."""

    backlog: Backlog
    after: bytes | None = None


class RowsRead(ReadDone, frozen=True):
    """The result of ReadMissingRows or ReadRows: durable rows. The next read continues at `after` (None: done)."""

    rows: list[msg.TaskRow]
    after: bytes | None = None


class IdsRead(ReadDone, frozen=True):
    """The result of ReadIds or ReadExpired: ascending IDs. The next read continues at `after` (None: done)."""

    ids: list[bytes]
    after: bytes | None = None


class RetainedRead(ReadDone, frozen=True):
    """The result of ReadRetained. The next read continues at `before`; None means the end."""

    rows: list[RetainedRow]
    before: bytes | None = None


class StatesRead(ReadDone, frozen=True):
    """The result of ReadStates: the state of each task that exists."""

    states: dict[bytes, int]


class ArrayTaskCountsRead(ReadDone, frozen=True):
    """The result of ReadArrayTaskCounts: the number of tasks in each state, and the highest index, if any."""

    counts: dict[int, int]
    last: int | None


class ReadFailed(Event, frozen=True):
    """A database read failed."""

    call: int
    reason: str


class SpaceChanged(Event, frozen=True):
    """A scheduler's disk became too full for new tasks (`is_low`), or has enough free space again."""

    is_low: bool


class RunningAttempt(Struct, frozen=True):
    """An attempt that the supervisor kept running while its worker was down.

    `started_utc` is UTC, or 0 if the attempt is about to start. `spec` has only the fields that the worker needs: type,
    resources and times. `ran_s` is its running time so far, without suspends.
    """

    key: msg.AttemptKey
    spec: TaskSpec
    started_utc: float
    ran_s: float = 0.0


class JournalLoaded(Event, frozen=True):
    """A worker's journal was read at startup.

    It holds the greatest term obeyed and its leader's signature, attempts that were still active when the previous
    process exited, outcomes that no leader has acknowledged, and the latest attempt received.

    `held` lists all attempts that the supervisor still has, including ones that finished in the meantime, whose
    outcomes follow in Progressed. An active attempt that is not in `held` is dead.
    """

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
    """The commit `seq` may not be durable, so the effects that wait for it must not happen."""

    seq: int
    reason: str


class Fenced(Event, frozen=True):
    """A commit was not written, because another scheduler now leads under `term`."""

    commit: Commit
    term: msg.Term


class LeaderSeen(Event, frozen=True):
    """The shared database has a new heartbeat from the leader of `term`.

    `term` is None if the database is not responding. `is_replicated` is whether the database writes to two disks.
    """

    term: msg.Term | None
    is_replicated: bool = False


# -- Other nodes -------------------------------------------------------------------------------------------------------


class PeerUp(Event, frozen=True):
    """An authenticated connection to `node` is open, and the node's Hello was accepted."""

    node: msg.NodeInfo


class PeerDown(Event, frozen=True):
    """The connection to a node is closed. `is_orderly` is whether the peer sent Goodbye."""

    node_id: int
    reason: str
    is_orderly: bool = False


class Received(Event, frozen=True):
    """Messages from a peer, in order. Session messages (Hello, Ping, Pong, Goodbye) and relayed calls are excluded."""

    node_id: int
    messages: list[msg.Message]


class VersionRejected(Event, frozen=True):
    """A node in this cluster uses a different protocol version and sent a VersionRefusal.

    `node_id` and `is_scheduler` come from the node's certificate. `is_newer` compares its version with ours.
    """

    node_id: int
    name: str
    is_scheduler: bool
    is_newer: bool
    is_leader: bool
    may_lead: bool


class NodeIdCollided(Event, frozen=True):
    """Another live node has our node ID. It has either a different store or (`is_clone`) a clone of ours."""

    name: str
    address: str
    is_clone: bool = False

    def text(self, node_id: int) -> str:
        """Return the error message for this node's operator."""
        if self.is_clone:
            return (
                f"a copy of this node's disk is already running, as {self.name} at {self.address}: "
                "stop one of the two, or give this one an empty state directory"
            )
        return f"node ID {node_id} is taken by {self.name} at {self.address}: start with another --node-id"


# -- Task processes ----------------------------------------------------------------------------------------------------


class Progressed(Event, frozen=True):
    """Runners started or finished these attempts. `started` omits attempts that finished immediately."""

    started: list[msg.AttemptStarted]
    ended: list[msg.AttemptEnded]


# -- Local clients -----------------------------------------------------------------------------------------------------


class NewTask(Struct, frozen=True, gc=False):
    """One task of a submission: its ID, its spec, and the spec encoded as msgpack."""

    id: bytes
    spec: TaskSpec
    spec_bytes: bytes


class Submitted(Event, frozen=True):
    """A client submitted tasks, to be accepted atomically. The Reply lists the IDs that were already accepted earlier.

    A long list arrives in parts with the same `list_id`. `remaining_demand` covers the remaining parts: the leader
    checks the whole list along with its first part, then reserves capacity for the rest. `run` is set if the tasks are
    a scheduled run. For `may_use_reserve`, see quotas.py.
    """

    call: int
    tasks: list[NewTask]
    remaining_demand: Demand | None = None
    run: ScheduledRun | None = None
    list_id: int = 0
    may_use_reserve: bool = False


class ListEnded(Event, frozen=True):
    """No more parts of a list will arrive, because all were sent or its request failed."""

    list_id: int


class RunNotStarted(Event, frozen=True):
    """A scheduled run did not start: the previous run is unfinished ("skipped"), or its tasks are invalid
    ("failed").
    """

    run: ScheduledRun
    kind: Literal["skipped", "failed"]
    reason: str


class CancelRequested(Event, frozen=True):
    """A client requested that these tasks be cancelled. Unknown and finished tasks are ignored.

    `is_by_id`: the client listed each task explicitly. Only such a request, for tasks that were all already cancelled,
    abandons their result uploads.
    """

    call: int
    ids: list[bytes]
    is_by_id: bool = True
    user: str = ""  # the requesting user


class RequeueRequested(Event, frozen=True):
    """A client requested that these attempts be stopped and their tasks requeued.

    The reply lists the IDs of the tasks for which a request was sent to a worker. Nothing is persisted, so a leader
    change can lose the request.
    """

    call: int
    keys: list[msg.AttemptKey]


class SignalRequested(Event, frozen=True):
    """A client requested that a signal be sent to these attempts. The reply is as for RequeueRequested."""

    call: int
    keys: list[msg.AttemptKey]
    number: int
    target: msg.SignalTarget


class EnterRequested(Event, frozen=True):
    """A client requested a stream to this attempt. The reply is as for RequeueRequested."""

    call: int
    key: msg.AttemptKey
    stream: str


class MetadataChangeRequested(Event, frozen=True):
    """A client sets a queue or a schedule to `value`, which is JSON. An empty value deletes the queue or schedule."""

    call: int
    kind: msg.MetadataKind
    owner: str
    name: str
    value: bytes
    may_use_reserve: bool = False  # see quotas.py


class DrainRequested(Event, frozen=True):
    """A client requested to drain a node, which then gets no new tasks. A `reason` of None ends the drain."""

    call: int
    node_id: int
    reason: str | None


class ReplicationAwaited(Event, frozen=True):
    """A client is about to receive results. The reply is sent once every in-sync standby has all commits so far."""

    call: int


class ForgetRequested(Event, frozen=True):
    """A client requested to forget a node that is not connected."""

    call: int
    node_id: int


# -- The node itself ---------------------------------------------------------------------------------------------------


class SettingsChanged(Event, frozen=True):
    """The leader's settings have changed."""

    settings: SchedulerSettings


class KeysChanged(Event, frozen=True):
    """The cluster key is being rotated. See Signer for the meaning of these secrets."""

    secrets: tuple[bytes, ...]
    replaced: tuple[bytes, ...] = ()


class OfferChanged(Event, frozen=True):
    """This worker's offer changed. With `stops_running`, its running tasks are stopped and run elsewhere."""

    offer: msg.Offer
    stops_running: bool = False


class GpusRenumbered(Event, frozen=True):
    """The current names of the GPUs that attempts hold. Names shift when another card appears or vanishes."""

    names: dict[msg.AttemptKey, tuple[str, ...]]


class UsageMeasured(Event, frozen=True):
    """The measured resource usage of this worker's machine. The core only forwards it to the leader."""

    usage: msg.Usage


class ClockRead(Event, frozen=True):
    """The offset from the monotonic `now` to UTC. Posted at startup and whenever the clock is set."""

    utc_offset_s: float


class SuspendMeasured(Event, frozen=True):
    """The machine's total suspend time since boot. Posted at startup, and as the first event after each pause."""

    total_s: float


class DialingChanged(Event, frozen=True):
    """Whether this node still awaits first responses from the addresses and schedulers that it knew at its start."""

    is_dialing: bool


class Stalled(Event, frozen=True):
    """This process or its machine was paused for so long that other nodes may have continued without it.

    Posted before any other event that happened during the pause.
    """

    duration_s: float


class Ticked(Event, frozen=True):
    """A timer fired, so a deadline may be due."""


class StopRequested(Event, frozen=True):
    """Shut down gracefully, and requeue the attempts that have not started.

    Commands get SIGTERM, then SIGKILL after `grace_s`, and the node waits for their files. All other tasks have
    `grace_s` to finish and are then interrupted; service, HTTP and handler calls have `call_wait_s` if that is longer.
    With `keeps_tasks`, the node is about to restart, and commands keep running in the meantime.
    """

    grace_s: float
    keeps_tasks: bool = False
    call_wait_s: float = 0.0


class StopForced(Event, frozen=True):
    """After StopRequested: skip the rest of the grace period and do not wait for files. For `reason`, see
    AbortDelivery. With `spares_calls`, the node still waits for service, HTTP and handler calls.
    """

    reason: str
    spares_calls: bool = False
