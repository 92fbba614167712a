"""Defines every inter-node message as a tagged Struct, along with the roles that may send it.

Messages are encoded as msgpack arrays `[tag, field, ...]`. Schemas are closed: an unknown tag, a missing or extra
field, or a wrong type closes the connection. Task IDs are 16 bytes (UUIDv7), times are UTC seconds since 1970, and
sizes are in bytes. TaskSpec, Record, Outcome and Report (core/tasks/spec.py) are nested in messages as msgpack.
"""

import re
from math import inf
from typing import Annotated, Literal, TypeVar, Union

from msgspec import Meta, Struct, json, structs

from taskd.util.formats.limits import (
    CONCURRENCY_MAX,
    DURATION_S_MAX,
    METRIC_NAME_CHARS_MAX,
    METRICS_MAX,
    RETRIES_MAX,
    SERVICE_CONCURRENCY_MAX,
    SERVICE_TYPES_MAX,
    SERVICES_MAX,
    SIGNAL_MAX,
    TIMESTAMP_MAX,
    TYPE_PATTERNS_MAX,
)
from taskd.util.formats.problem import Problem, one_line

PROTOCOL_VERSION = 26  # Nodes with a different version are rejected: see "Versions" in docs/protocol.md.

TaskId = Annotated[bytes, Meta(min_length=16, max_length=16)]
StoreId = Annotated[bytes, Meta(min_length=16, max_length=16)]
Unsigned = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
# No cluster changes its leader 2**48 times, so a higher epoch means corruption or an attack.
Epoch = Annotated[int, Meta(ge=0, le=(1 << 48) - 1)]
ArchiveName = Annotated[str, Meta(pattern=r"\A[0-9a-f]{64}\Z")]
OptionalArchiveName = Annotated[str, Meta(pattern=r"\A([0-9a-f]{64})?\Z")]
Timestamp = Annotated[float, Meta(ge=0, le=TIMESTAMP_MAX)]
Fraction = Annotated[float, Meta(ge=0, le=1)]
Proof = Annotated[bytes, Meta(max_length=64)]
Signature = Annotated[bytes, Meta(max_length=16)]
Name = Annotated[str, Meta(max_length=255)]
# No control characters, line breaks, or marks that change the direction of text. This is not str.isprintable, which
# depends on the version of Python: all nodes must agree.
_PRINTABLE = r"\A[^\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]*\Z"
# PrintableName is for names entering the cluster. Stored rows use Name, because one old row must not block replication
# forever.
PrintableName = Annotated[str, Meta(max_length=255, pattern=_PRINTABLE)]
MetricName = Annotated[str, Meta(max_length=METRIC_NAME_CHARS_MAX, pattern=_PRINTABLE)]
# The latest metrics that a command printed, plus its epoch and step. A value can be NaN or infinite.
NewestMetrics = Annotated[dict[MetricName, float], Meta(max_length=METRICS_MAX + 2)]
TEXT_CHARS_MAX = 4096
Text = Annotated[str, Meta(max_length=TEXT_CHARS_MAX)]
StreamName = Annotated[str, Meta(pattern=r"\A[0-9a-f]{32}\Z")]
SignalNumber = Annotated[int, Meta(ge=1, le=SIGNAL_MAX)]
SignalTarget = Literal["all", "script", "steps"]  # all processes of an attempt, or a part of a Slurm job
Role = Literal["scheduler", "worker"]
DeviceNames = Annotated[dict[PrintableName, tuple[Name, ...]], Meta(max_length=1000)]  # by resource, such as "gpus"

CHUNK_BYTES_MAX = 1 << 20  # One chunk of a relayed body: small enough that heartbeats fit between chunks.
SCHEDULER_HINTS_MAX = 32
# Attempts on one worker (running or waiting), and per list in its messages. An event loop handles this many in less
# than 50 ms. The list in Register must be complete, because a missing attempt counts as lost. With this limit it fits
# in one message, so the leader need not track partial lists.
ATTEMPTS_MAX = 2000
HANDLERS_MAX = 4096  # Handlers per worker offer.
GPU_OWNERS_MAX = 8
GPUS_MAX = 64  # GPUs in the Usage message of one worker.
PROGRESS_CHARS_MAX = 200  # A task's progress text fits on one line.
IDLE_S_MAX = 60  # An attempt is stalled once the `idle_s` of its progress reaches this.
SNAPSHOT_TEXT_CHARS_MAX = 700
PACKS_MAX = 40  # Per snapshot.
# The compressed size of an archive inlined in a report: no more than its file would take on disk.
COMPRESSED_BYTES_MAX = 4096
NODE_PROBLEMS_MAX = 20
METADATA_BYTES_MAX = 256 << 10
RESPONSE_WINDOW_BYTES = 4 << 20  # Bytes of a relayed response that may be sent before the caller has read them.


class MessageValue(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False):
    """The base class of values nested in messages."""


class Message(Struct, array_like=True, frozen=True, forbid_unknown_fields=True, gc=False, tag=str.lower):
    """The base class of all messages."""


# -- Values ------------------------------------------------------------------------------------------------------------


def id_text(task_id: bytes) -> str:
    """Format a task ID as a UUID string."""
    digits = task_id.hex()
    return f"{digits[:8]}-{digits[8:12]}-{digits[12:16]}-{digits[16:20]}-{digits[20:]}"


def is_printable(name: str) -> bool:
    """Whether other nodes accept the characters of this name in a PrintableName."""
    return re.match(_PRINTABLE, name) is not None


class Term(MessageValue, frozen=True):
    """One leader's term. Terms rank by higher epoch, then lower node ID. `boot` makes the term unique."""

    epoch: Epoch
    node_id: Unsigned
    boot: Unsigned

    def rank(self) -> tuple[int, int, int]:
        """Sort key: greater is newer."""
        return (self.epoch, -self.node_id, self.boot)


class AttemptKey(MessageValue, frozen=True):
    """Permanently identifies one attempt of one task. `lsn` counts the commits of its term.

    `signature` proves that the leader of this term assigned the attempt (scheduler/signing.py). Only schedulers and the
    attempt's worker know the signature. It is not part of the fencing token, and neither tasks nor the API see it.
    """

    task_id: TaskId
    number: Unsigned  # 1 is the first attempt.
    term: Term
    lsn: Unsigned
    signature: Signature = b""

    @property
    def without_signature(self) -> AttemptKey:
        """The same key without the signature, for processes that run users' code."""
        return AttemptKey(self.task_id, self.number, self.term, self.lsn)

    @property
    def commit_id(self) -> CommitId:
        return CommitId(self.term, self.lsn)

    @property
    def task_text(self) -> str:
        return id_text(self.task_id)

    @property
    def fence(self) -> str:
        """The fencing token as text: epoch.node.boot.lsn.number.task. Each attempt has a different token.

        The token includes the task, because one commit can assign several tasks.
        """
        term = self.term
        return f"{term.epoch}.{term.node_id}.{term.boot}.{self.lsn}.{self.number}.{self.task_id.hex()}"


class CommitId(MessageValue, frozen=True):
    """Identifies one leader's commit: number `lsn` of its term. A row carries the commit ID of its last change."""

    term: Term
    lsn: Unsigned

    def rank(self) -> tuple[tuple[int, int, int], int]:
        """Sort key: greater is newer."""
        return (self.term.rank(), self.lsn)


class TaskRow(MessageValue, frozen=True):
    """A task as stored and replicated. The scalar columns are for listings; `spec` and `record` hold everything."""

    id: TaskId
    state: Annotated[int, Meta(ge=0, le=255)]
    priority: int
    queue: Name
    type: Name
    name: Text
    owner: Name
    submitted_s: float
    changed_s: float
    finished_s: float  # 0 while the task has not finished
    # The commit ID of this row's last change.
    epoch: Epoch
    node_id: Unsigned
    boot: Unsigned
    lsn: Unsigned
    spec: bytes  # msgpack of a TaskSpec
    record: bytes  # msgpack of a Record
    retried_as: bytes = b""  # the ID of this task's latest manual retry
    job_number: Annotated[int, Meta(ge=0, lt=1 << 31)] = 0  # the number of a Slurm job; 0 for other tasks
    notability: Annotated[int, Meta(ge=0, le=3)] = 0  # The retention mark: see core/tasks/history.py.

    @property
    def commit_id(self) -> CommitId:
        return CommitId(Term(self.epoch, self.node_id, self.boot), self.lsn)

    def with_commit_id(self, commit_id: CommitId) -> TaskRow:
        term = commit_id.term
        return structs.replace(self, epoch=term.epoch, node_id=term.node_id, boot=term.boot, lsn=commit_id.lsn)


class NodeRow(MessageValue, frozen=True):
    """The persistent state of a node, stored as the JSON value of a MetadataRow of kind "node".

    A row without roles is a tombstone: the node was removed at `seen_utc`.
    """

    node_id: Unsigned
    name: Name
    roles: tuple[Role, ...]
    drain_reason: Text | None  # None: not drained
    seen_utc: float
    has_stopped: bool = False  # the node is disconnected because it was shut down deliberately
    excused_until_utc: Timestamp = 0.0  # from the node's last offer
    version_vector: tuple[CommitId, ...] = ()  # for a scheduler: it has at least these commits


decode_node = json.Decoder(NodeRow).decode

MetadataKind = Literal["queue", "schedule", "node", "mark"]
MetadataKey = tuple[MetadataKind, str, str]  # kind, owner and name


class MetadataRow(MessageValue, frozen=True):
    """A queue, a schedule, a node, or a watermark (kind "mark").

    Of two versions of a watermark, the greater number wins; of any other row, the greater commit ID. In a commit, a row
    with an infinite number is a removal. Removals are not stored.
    """

    kind: MetadataKind
    owner: Name  # empty: the cluster
    name: Name
    value: Annotated[bytes, Meta(max_length=METADATA_BYTES_MAX)]  # JSON; watermarks use their own format
    number: float
    changed_s: float
    commit_id: CommitId  # of the last change
    created: CommitId  # the commit that added the row

    @property
    def key(self) -> MetadataKey:
        return (self.kind, self.owner, self.name)

    @property
    def is_removal(self) -> bool:
        """Whether this row represents the deletion of its key, which is marked by an infinite `number`."""
        return self.number == inf

    def removal(self) -> MetadataRow:
        """Return the deletion marker for this row: an empty value and an infinite `number`."""
        return structs.replace(self, value=b"", number=inf)

    def apply_to(self, rows: dict[MetadataKey, MetadataRow]) -> None:
        """Store this row in `rows`, or delete its key if this row is a deletion marker."""
        if self.is_removal:
            rows.pop(self.key, None)
        else:
            rows[self.key] = self


class NodeInfo(MessageValue, frozen=True):
    """A node's description of itself. `node_id` and `roles` must match its certificate."""

    node_id: Unsigned
    name: PrintableName
    roles: Annotated[tuple[Role, ...], Meta(min_length=1, max_length=2)]
    store_id: StoreId
    boot: Unsigned  # Random, new at every start of the process.
    version: PrintableName


class HandlerBackoff(MessageValue, frozen=True):
    """A handler's declared retry backoff: see Backoff in core/tasks/spec.py."""

    initial_s: Annotated[float, Meta(ge=0, le=1e9)]
    factor: Annotated[float, Meta(ge=1, le=100)]
    max_s: Annotated[float, Meta(ge=0, le=1e9)]
    jitter: Annotated[float, Meta(ge=0, le=1)]


class HandlerInfo(MessageValue, frozen=True):
    """A Python handler that a worker offers. `schema` is the JSON Schema of its params, `{}` for any.
    `retries`, `timeout_s` (0: none), `queue` and `backoff` apply to tasks that do not set their own. `concurrency`
    calls share a slot."""

    type: PrintableName
    schema: Annotated[bytes, Meta(max_length=1 << 16)]
    summary: Text = ""
    version: Name = ""
    retries: Annotated[int, Meta(ge=0, le=RETRIES_MAX)] = 0
    timeout_s: Annotated[float, Meta(ge=0)] = 0.0
    queue: Name = ""
    backoff: HandlerBackoff | None = None
    concurrency: Annotated[int, Meta(ge=1, le=CONCURRENCY_MAX)] = 1


class ServiceInfo(MessageValue, frozen=True):
    """An instance of a service. Its worker accepts calls of `types` only while `state` is "up".

    `max_concurrent` (0: no limit) limits in-flight calls across all its types. `timeout_s` (0: none) and `retries`
    apply to tasks that do not set their own. `url` is for display, and has no secrets. `abandoned_calls` still count
    against `max_concurrent`: their attempts have finished, but the service has not responded.
    """

    name: PrintableName
    types: Annotated[tuple[PrintableName, ...], Meta(max_length=SERVICE_TYPES_MAX)]
    state: Literal["up", "down", "draining"] = "up"
    max_concurrent: Annotated[int, Meta(ge=0, le=SERVICE_CONCURRENCY_MAX)] = 0
    timeout_s: Annotated[float, Meta(ge=0, le=DURATION_S_MAX)] = 0.0
    retries: Annotated[int, Meta(ge=0, le=RETRIES_MAX)] = 0
    url: PrintableName = ""
    abandoned_calls: Annotated[int, Meta(ge=0, le=SERVICE_CONCURRENCY_MAX)] = 0


# The machine-readable form of `Offer.unavailable_reason`. With "disk", the worker still accepts `taskd exec` tasks.
UnavailableCode = Literal["", "pause", "fault", "disk", "hours", "restart", "stop"]


class Offer(MessageValue, frozen=True):
    """What a worker can run. Amounts are in milli-units: 1500 `cpus` is 1.5 CPUs, and memory is in bytes x 1000."""

    slots: Annotated[int, Meta(ge=0, le=1_000_000)]
    capacity: Annotated[dict[PrintableName, Unsigned], Meta(max_length=1000)]
    labels: Annotated[dict[PrintableName, PrintableName], Meta(max_length=1000)]
    types: Annotated[tuple[PrintableName, ...], Meta(max_length=100)]  # only built-in types
    handlers: Annotated[tuple[HandlerInfo, ...], Meta(max_length=HANDLERS_MAX)] = ()
    # Why the worker is not accepting tasks, such as "paused by alice until 17:30". The text follows the word "is" in
    # messages. While it is set, `slots` is 0.
    unavailable_reason: Text = ""
    excluded_gpus: Unsigned = 0  # GPUs that no task can use now, and that are therefore not in `capacity`.
    # If the worker stops now, its absence is not a problem until this time, because it is paused or outside its hours.
    excused_until_utc: Timestamp = 0.0
    unavailable_code: UnavailableCode = ""
    # The user that handlers run as, and commands unless they run as leased users or as their submitters.
    task_user: Name = ""
    excluded_reason: Text = ""  # Follows the words "GPUs are", such as "in use outside taskd by python".
    draining_gpus: Unsigned = 0  # GPUs in `capacity` that running tasks hold, and that are excluded once those finish.
    devices: DeviceNames = {}  # The devices available to new tasks. Excluded GPUs are not listed.
    # Configured, registered and draining services. No type belongs to two that are not draining.
    services: Annotated[tuple[ServiceInfo, ...], Meta(max_length=3 * SERVICES_MAX)] = ()

    def services_by_type(self) -> dict[str, ServiceInfo]:
        """Return the service that can currently be called for each type."""
        return {type: service for service in self.services if service.state == "up" for type in service.types}

    @property
    def usable_gpus(self) -> int:
        """The GPUs that a new task could get if the worker were idle."""
        return self.capacity.get("gpus", 0) - self.draining_gpus

    @property
    def full_capacity(self) -> dict[str, int]:
        """The capacity, including excluded GPUs."""
        if not self.excluded_gpus:
            return self.capacity
        return {**self.capacity, "gpus": self.capacity.get("gpus", 0) + self.excluded_gpus}


EMPTY_OFFER = Offer(0, {}, {}, ())


class GpuUsage(MessageValue, frozen=True):
    """One of a worker's GPUs. `name` is as in CUDA_VISIBLE_DEVICES. Values the driver omits are None or empty."""

    name: PrintableName
    model: PrintableName
    memory_bytes: Unsigned | None
    memory_used_bytes: Unsigned | None
    load: Fraction | None
    is_used_outside: bool  # a process not started by taskd is using this GPU
    owners: Annotated[tuple[Name, ...], Meta(max_length=GPU_OWNERS_MAX)] = ()  # of the tasks that hold it


class Assignment(MessageValue, frozen=True):
    """One attempt for a worker. `spec` is the msgpack of a TaskSpec, encoded once at submission."""

    key: AttemptKey
    spec: bytes


# What a worker is doing for an attempt while the task's code is not running. Empty: the task's code is running.
# `blocked`: it has started, but its shim is not responding, so neither its output nor its exit can be reported.
Phase = Literal["", "getting_files", "unpacking", "installing", "starting", "blocked", "sending_results"]


class AttemptProgress(MessageValue, frozen=True):
    """An attempt's progress: the completed fraction, if known, and a short status text.

    Without a phase, both come from the task. During a phase they come from the worker, for example while it installs
    packages.
    """

    fraction: Annotated[float, Meta(ge=0, le=1)] | None
    text: Annotated[str, Meta(max_length=PROGRESS_CHARS_MAX)] = ""
    phase: Phase = ""
    activity: Unsigned = 0  # a unitless counter that grows while the phase makes progress
    is_store_full: bool = False  # The results are waiting for space in the leader's file store.
    idle_s: Unsigned = 0  # how long the phase has gone without progress; set by worker/state/idle_time.py
    metrics: NewestMetrics = {}
    # The result archive being uploaded to the leader. The name grants access to it, so it must not appear in `text`.
    archive: OptionalArchiveName = ""

    def bounded(self) -> AttemptProgress:
        """Return a copy clamped to the protocol's limits: a fraction from 0 to 1, and one short line of text."""
        fraction = None if self.fraction is None else min(1.0, max(0.0, self.fraction))
        return structs.replace(self, fraction=fraction, text=one_line(self.text, PROGRESS_CHARS_MAX))

    @property
    def is_setup(self) -> bool:
        """Whether the worker is still preparing the attempt. In the three excluded phases, its code has started."""
        return self.phase not in ("", "blocked", "sending_results")

    @property
    def is_delivery(self) -> bool:
        """Whether the command has exited and its results are being uploaded."""
        return self.phase == "sending_results"

    @property
    def line(self) -> str:
        """The progress as shown to users, such as "40% epoch 3"."""
        return self.text if self.fraction is None else f"{self.fraction:.0%} {self.text}".rstrip()


NO_PROGRESS = AttemptProgress(None)  # The task's code is running and has reported nothing.


class DirectorySnapshot(MessageValue, frozen=True):
    """A snapshot of a `resume` task's directory, kept in the file store. See files/snapshots/index.py."""

    number: Unsigned  # increases within the attempt
    index: ArchiveName
    packs: Annotated[tuple[ArchiveName, ...], Meta(max_length=PACKS_MAX)]
    output: ArchiveName  # a SnapshotOutput
    size_bytes: Annotated[int, Meta(ge=0, le=1 << 53)]  # of the index and the packs
    taken_utc: Timestamp
    ran_s: Timestamp  # how long the command had run by then
    is_final: bool  # The command had exited.

    @property
    def archives(self) -> tuple[str, ...]:
        """The archives needed to restore the directory."""
        return self.index, *self.packs


OriginKind = Literal["beginning", "directory", "copy"]


class AttemptOrigin(MessageValue, frozen=True):
    """What an attempt of a `resume` task started from."""

    kind: OriginKind
    index: Annotated[str, Meta(max_length=64)]  # of the snapshot; empty for the other kinds
    text: Annotated[str, Meta(max_length=SNAPSHOT_TEXT_CHARS_MAX)]  # a human-readable description
    unsaved_s: Timestamp = 0.0  # for a lost attempt's directory: how much work it has beyond the latest snapshot

    def bounded(self) -> AttemptOrigin:
        """Return a copy with `text` truncated to one line within the protocol's limit."""
        return structs.replace(self, text=one_line(self.text, SNAPSHOT_TEXT_CHARS_MAX))


class SnapshotStatus(MessageValue, frozen=True):
    """The state of an attempt's snapshots. It is first reported when the command starts."""

    origin: AttemptOrigin
    newest: DirectorySnapshot | None = None
    problem: Annotated[str, Meta(max_length=SNAPSHOT_TEXT_CHARS_MAX)] = ""  # why the next snapshot is long overdue

    def bounded(self) -> SnapshotStatus:
        """Return a copy with `problem` truncated to one line within the protocol's limit."""
        return structs.replace(self, problem=one_line(self.problem, SNAPSHOT_TEXT_CHARS_MAX))


class AttemptStarted(MessageValue, frozen=True):
    """A worker started an attempt. Sent again when its progress, snapshots or memory usage change."""

    key: AttemptKey
    started_utc: Timestamp  # 0 while the worker has no process for it, for example while downloading its files
    progress: AttemptProgress | None = None
    snapshots: SnapshotStatus | None = None  # None: nothing new
    memory_bytes: Unsigned = 0  # its peak in the last few minutes; 0 if it has always been small


class AdoptableCommand(MessageValue, frozen=True):
    """A command that a worker launched and has not signaled, so it can continue even if it was declared lost."""

    key: AttemptKey
    ran_s: Timestamp | None  # its run time, excluding suspends; None if it has not started or is only uploading results


class AttemptDevices(MessageValue, frozen=True):
    """The devices that a running attempt holds."""

    key: AttemptKey
    names: DeviceNames


class AttemptEnded(MessageValue, frozen=True):
    """How an attempt finished. `outcome` is an Outcome, and `report` is a msgpack-encoded Report.

    `declared_retries` are those of the service instance or handler that ran it, if the task inherits its retries.
    """

    key: AttemptKey
    outcome: Annotated[int, Meta(ge=0, le=255)]
    started_utc: Timestamp  # 0 if the attempt never started.
    ended_utc: Timestamp
    report: bytes = b""
    declared_retries: Annotated[int, Meta(ge=0, le=RETRIES_MAX)] = 0


# -- Both directions ---------------------------------------------------------------------------------------------------


class Hello(Message, frozen=True):
    """The first message on a connection, in both directions. Nothing else is accepted before it.

    `version` must stay the first field, because nodes of all versions read it (versions.py).
    """

    version: Unsigned
    cluster: Name
    node: NodeInfo


class Ping(Message, frozen=True):
    """A heartbeat that requests a Pong. `sent_utc` is the sender's clock."""

    number: Unsigned
    sent_utc: Timestamp


class Pong(Message, frozen=True):
    """The response to the Ping with this number. `sent_utc` is the responder's clock, for estimating the offset."""

    number: Unsigned
    sent_utc: Timestamp


class Goodbye(Message, frozen=True):
    """The sender is about to close the connection cleanly.

    `taken_by` is the name of another node that already uses the receiver's node ID. `is_clone` means that this other
    node also has the same store ID, so one of the two runs from a cloned disk.
    """

    reason: Text
    taken_by: PrintableName = ""
    is_clone: bool = False


class Request(Message, frozen=True):
    """An API request, relayed to the node that can serve it. `user` sent it to the sender's socket.

    The body follows in parts until `last`. New tasks get IDs starting at `first_id`, so resending the request (for
    example to the next leader) is idempotent.
    """

    call: Unsigned
    user: PrintableName
    is_admin: bool
    method: Annotated[str, Meta(max_length=8)]
    target: Annotated[str, Meta(max_length=8192)]  # Path and query.
    body: bytes
    last: bool
    first_id: Annotated[bytes, Meta(max_length=16)] = b""
    token: Annotated[str, Meta(max_length=16)] = ""  # The ID of the user's token, if the request came over HTTPS.
    has_worker_origin: bool = False  # treat the request as a worker's, even if the sender has the scheduler key
    # The type patterns to which the sender's settings restrict the user; None if they do not.
    type_patterns: Annotated[tuple[Name, ...], Meta(max_length=TYPE_PATTERNS_MAX)] | None = None


class RequestPart(Message, frozen=True):
    """More of the body of a Request."""

    call: Unsigned
    body: bytes
    last: bool


class Response(Message, frozen=True):
    """The first part of the response to a Request."""

    call: Unsigned
    status: Annotated[int, Meta(ge=100, le=599)]
    content_type: Name
    body: bytes
    last: bool


class ResponsePart(Message, frozen=True):
    """More of the body of a Response."""

    call: Unsigned
    body: bytes
    last: bool


class Taken(Message, frozen=True):
    """Flow control: the caller read `size_bytes` more of a response, so that many more bytes may be sent.

    The responding node keeps at most RESPONSE_WINDOW_BYTES in flight, so a slow reader delays only its own response.
    """

    call: Unsigned
    size_bytes: Unsigned


class Abandon(Message, frozen=True):
    """The sender is abandoning a call that it made (`is_caller`), or cannot finish its response.

    Each side numbers its own calls, so the number alone does not identify the call.
    """

    call: Unsigned
    is_caller: bool


# -- From all nodes to schedulers, and from schedulers to all nodes ----------------------------------------------------


class Leading(Message, frozen=True):
    """Which leader the sender follows: itself with its own term, another node, or none.

    Sent to every scheduler, and by schedulers to every worker, when a connection opens and at each change.

    Attributes:
        may_lead: The sender is a scheduler that would lead if it had the lowest ID.
        proof: The leader's signature of its term. Workers pass it on, and their report is ignored without it.
        files_port: The port of the sender's file server; 0 if it has none.
    """

    term: Term | None
    may_lead: bool = False
    proof: Proof = b""
    files_port: Annotated[int, Meta(ge=0, le=65535)] = 0


class Problems(Message, frozen=True):
    """All problems that the sender has found on its own machine.

    Sent to every scheduler on each change, and when a connection opens if there is anything to report. The problems are
    cleared when the connection closes.

    `fingerprint` identifies the sender's latest cluster key. The connection may have been opened with an older key.
    """

    problems: Annotated[tuple[Problem, ...], Meta(max_length=NODE_PROBLEMS_MAX)]
    fingerprint: Annotated[str, Meta(pattern=r"\A[0-9a-f]{0,16}\Z")] = ""


class SchedulerAddress(MessageValue, frozen=True):
    """Where a scheduler listens: HOST:PORT, with an IP address."""

    node_id: Unsigned
    address: Name


class Schedulers(Message, frozen=True):
    """The port on which a scheduler listens, and the addresses of the schedulers that it is connected to. The addresses
    are only hints; certificates prove a node's identity. Sent when a connection opens, at each change, and every
    minute."""

    port: Annotated[int, Meta(ge=0, le=65_535)]
    others: Annotated[tuple[SchedulerAddress, ...], Meta(max_length=SCHEDULER_HINTS_MAX)]


# -- Between schedulers ------------------------------------------------------------------------------------------------


class Claim(Message, frozen=True):
    """The sender wants to lead under `term`, which it has already stored, and has the commits in `version_vector`.

    The response is Pages with the rows that it is missing, or Denied.
    """

    term: Term
    version_vector: tuple[CommitId, ...]


class Denied(Message, frozen=True):
    """Rejects a Claim or a leader, because an equal or greater term is known.

    `greatest` is the greatest known term, and `leader` is the term of the leader that the sender follows.
    """

    term: Term
    greatest: Term | None
    leader: Term | None


class Attach(Message, frozen=True):
    """A standby follows the leader of `term` from now on, and has the commits in `version_vector`.

    `has_unreplicated` means that the standby also has unreplicated rows, which the leader may be missing. The response
    is Wanted if the leader is missing any rows, then Pages, and then Replicate for every commit.
    """

    term: Term
    version_vector: tuple[CommitId, ...]
    has_unreplicated: bool = False


class Wanted(Message, frozen=True):
    """The leader requests the standby's rows that `version_vector` does not cover. The response is Pages."""

    term: Term
    version_vector: tuple[CommitId, ...]


class Page(Message, frozen=True):
    """Rows that the receiver is missing, in response to a Claim, Attach or Wanted for `term`.

    `version_vector` is the sender's at the start of its response. Each page is acknowledged with PageTaken before the
    next is sent.

    `present`, unless None, lists all the sender's task IDs above `after` and up to `until` (empty: no limit). Any other
    tasks that the receiver has in this range were purged, if `version_vector` covers them.
    """

    term: Term
    number: Unsigned
    rows: tuple[TaskRow, ...]
    version_vector: tuple[CommitId, ...]
    is_last: bool
    present: tuple[TaskId, ...] | None = None
    after: Annotated[bytes, Meta(max_length=16)] = b""
    until: Annotated[bytes, Meta(max_length=16)] = b""
    metadata: tuple[MetadataRow, ...] = ()  # the last pages carry all metadata, as of `version_vector`


class PageTaken(Message, frozen=True):
    """The page with this number is durable."""

    term: Term
    number: Unsigned


class Replicate(Message, frozen=True):
    """The commit `lsn` of `term`, or one part of it; the last part completes the commit.

    `version_vector` lists the commits of other terms that the leader has merged with this commit.
    """

    term: Term
    lsn: Unsigned
    rows: tuple[TaskRow, ...]
    purged: tuple[TaskId, ...]
    version_vector: tuple[CommitId, ...]
    is_last: bool
    metadata: tuple[MetadataRow, ...] = ()


class Replicated(Message, frozen=True):
    """Every commit of `term` up to `lsn` is durable at the sender, and so is the leader's data from earlier terms."""

    term: Term
    lsn: Unsigned


class HandOver(Message, frozen=True):
    """The leader of `term` stopped deciding after its commit `lsn`. The receiver should claim immediately."""

    term: Term
    lsn: Unsigned


# -- From worker to leader ---------------------------------------------------------------------------------------------


Item = TypeVar("Item")
Attempts = Annotated[tuple[Item, ...], Meta(max_length=ATTEMPTS_MAX)]


class Register(Message, frozen=True):
    """A worker's first message to a leader, with its full state: its offer, its waiting and running attempts (`held`),
    and the greatest term that it has obeyed, with that leader's signature (`proof`).

    Unacknowledged outcomes follow as Finished. `newest` is the last attempt that the worker received from any leader,
    so that a new leader knows how far earlier leaders got. `adoptable` is a subset of `held`.
    """

    offer: Offer
    held: Attempts[AttemptKey]
    unacknowledged: Attempts[AttemptKey]
    term: Term | None
    proof: Proof = b""
    newest: AttemptKey | None = None
    adoptable: Attempts[AdoptableCommand] = ()
    devices: Attempts[AttemptDevices] = ()  # as in DevicesHeld


class Inventory(Message, frozen=True):
    """Every attempt that a worker has (waiting, running or not acknowledged) after `runs_seen` Run messages of this
    registration. Any other attempt that the leader expects on this worker was lost."""

    runs_seen: Unsigned
    keys: Attempts[AttemptKey]


class Started(Message, frozen=True):
    """Attempts that started and are still running shortly afterward. Short attempts are reported only by Finished.

    Attempts that report progress are sent again, in at most one message per second.
    """

    attempts: Attempts[AttemptStarted]


class Finished(Message, frozen=True):
    """The outcomes of attempts. They are sent again after every reconnect until they are acknowledged."""

    attempts: Attempts[AttemptEnded]


class Offering(Message, frozen=True):
    """The worker's offer has changed (configuration, handlers)."""

    offer: Offer


class DevicesHeld(Message, frozen=True):
    """All attempts that hold devices. Sent when an attempt gets devices, and when GPUs are renumbered."""

    attempts: Attempts[AttemptDevices]


class Usage(Message, frozen=True):
    """The resource usage of a worker's whole machine, across all processes. For display only.

    Sent after Registered, on each large change, and every minute.
    """

    cpus: Annotated[int, Meta(ge=0, le=1_000_000)]
    cpu_load: Fraction
    memory_bytes: Unsigned
    memory_available_bytes: Unsigned
    disk_free_bytes: Unsigned | None  # free space on the disk where tasks run
    gpus: Annotated[tuple[GpuUsage, ...], Meta(max_length=GPUS_MAX)] = ()


# -- From leader to worker ---------------------------------------------------------------------------------------------


class Registered(Message, frozen=True):
    """The leader has registered the worker. Cancel follows for attempts that the leader no longer wants."""

    term: Term


class Run(Message, frozen=True):
    """Attempts to run, most important first. The worker queues them in this order."""

    term: Term
    assignments: tuple[Assignment, ...]


class Cancel(Message, frozen=True):
    """Stop these attempts: SIGTERM, a grace period, then SIGKILL. The worker responds with Finished for each.

    With `is_repeated`, a user cancelled these tasks a second time, which cuts short a long grace period or a result
    upload in progress.

    With `is_abandoned`, the leader already closed these attempts, and their tasks may still need to run. The worker
    reports them as preempted, because another leader may still consider them active and would treat a signal as a
    failure.
    """

    term: Term
    keys: tuple[AttemptKey, ...]
    is_repeated: bool = False
    is_abandoned: bool = False


class Recall(Message, frozen=True):
    """Give up these attempts if they have not started. Finished reports the recalled attempts as preempted."""

    term: Term
    keys: tuple[AttemptKey, ...]


class Preempt(Message, frozen=True):
    """Stop this attempt as Cancel does, but report it as preempted, so that its task runs again."""

    term: Term
    key: AttemptKey


class Signal(Message, frozen=True):
    """Send a signal to this attempt's processes, if it is a running command. There is no response."""

    term: Term
    key: AttemptKey
    number: SignalNumber
    target: SignalTarget


class Enter(Message, frozen=True):
    """Connect this attempt's shim to a stream on which the task's owner is waiting. There is no response."""

    term: Term
    key: AttemptKey
    stream: StreamName


class DownloadAhead(Message, frozen=True):
    """The worker will probably get a task that needs these archives. There is no response."""

    term: Term
    archives: Annotated[tuple[Name, ...], Meta(max_length=255)]


class Acknowledged(Message, frozen=True):
    """These outcomes are recorded. The worker may discard them."""

    term: Term
    keys: tuple[AttemptKey, ...]


# -- Who may send what -------------------------------------------------------------------------------------------------


_BOTH: frozenset[Role] = frozenset({"scheduler", "worker"})
_WORKER: frozenset[Role] = frozenset({"worker"})
_SCHEDULER: frozenset[Role] = frozenset({"scheduler"})
_RATE_LOW = 50
_RATE_MEDIUM = 500
_RATE_HIGH = 10_000
_RATE_DATA = 50_000

# Each rule is (roles that may send, limit per second, message types). The limit for pings allows for up to twenty
# heartbeats per second, and for a burst after a stall.
_RULES: tuple[tuple[frozenset[Role], int, tuple[type[Message], ...]], ...] = (
    (_BOTH, _RATE_LOW, (Hello, Goodbye, Problems)),
    (_BOTH, _RATE_MEDIUM, (Ping, Pong, Leading)),
    (_BOTH, _RATE_HIGH, (Request, Response, Abandon)),
    (_BOTH, _RATE_DATA, (RequestPart, ResponsePart, Taken)),
    (_SCHEDULER, _RATE_LOW, (Claim, Attach, Wanted, HandOver, Registered)),
    (_SCHEDULER, _RATE_MEDIUM, (Schedulers, Denied)),
    (_SCHEDULER, _RATE_HIGH, (Page, PageTaken)),
    (_SCHEDULER, _RATE_DATA, (Replicate, Replicated, Run, Cancel, Recall, Acknowledged)),
    (_SCHEDULER, _RATE_DATA, (Preempt, Signal, Enter, DownloadAhead)),
    (_WORKER, _RATE_LOW, (Register, Inventory, Usage)),
    (_WORKER, _RATE_MEDIUM, (Offering,)),
    (_WORKER, _RATE_DATA, (Started, Finished, DevicesHeld)),
)

MAY_SEND = {kind: roles for roles, _, kinds in _RULES for kind in kinds}
"""Which role may send which message. Any other message closes the connection."""

MESSAGES_PER_S_MAX = {kind: per_s for _, per_s, kinds in _RULES for kind in kinds}
"""The per-second rate limit for each message type. A peer that exceeds it is disconnected."""

Any: object = Union[tuple(MAY_SEND)]  # noqa: UP007  # not an annotation

SENT_IMMEDIATELY: frozenset[type[Message]] = frozenset({Leading, Denied, Attach, Wanted, Page, Replicate, HandOver})
"""The messages that schedulers send without waiting for their disk, because they depend only on durable data.

All other scheduler messages wait (scheduler/disk/outbox.py), so omitting a message here makes taskd slow, not wrong.
"""
