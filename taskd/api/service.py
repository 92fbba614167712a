"""The daemon interface that the API depends on. `daemon/service.py` implements it; API tests use a fake."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from enum import Enum
from typing import Literal, Protocol

from msgspec import Struct, field

from taskd.api.failed_requests import FailedRequests
from taskd.api.time_slicing import TimeSlicer
from taskd.config.services import ServiceDeclaration
from taskd.core.effects import Change
from taskd.core.events import NewTask
from taskd.core.tasks.archives import AbsentArchives
from taskd.core.tasks.schedule import Access, ScheduledRun
from taskd.core.tasks.spec import Backoff, TaskSpec
from taskd.curves.queries import RecordedStream, SeriesQuery
from taskd.files.directory_query import DirectoryQuery
from taskd.protocol.messages import (
    AttemptKey,
    CommitId,
    MetadataKind,
    MetadataRow,
    Role,
    SignalTarget,
    TaskRow,
)
from taskd.schema.cluster import (
    ClusterView,
    EventFilter,
    EventView,
    FileStore,
    HandlerView,
    LimitView,
    NodeTask,
    NodeView,
    OwnWorker,
    PauseRequest,
    QueueView,
    Ready,
    Reloaded,
)
from taskd.schema.services import DeregisteredService, RegisteredService, ServiceList
from taskd.schema.tasks import Explanation, ProgressView
from taskd.store.base import Query
from taskd.store.usage import UsagePage, UsageQuery, WorkerSize


class Caller(Struct, frozen=True):
    """The sender of a request: the user of a local process, or the user that a token was issued to."""

    user: str
    is_admin: bool  # root, the daemon's own user, a member of taskd-admin, a token with that role
    may_change: bool = True  # False: the caller may only read
    is_remote: bool = False  # connected over HTTPS, with a token
    # "worker" if the caller is a task with that origin. Tasks that it submits inherit the origin.
    origin: Role = "scheduler"
    token: str = ""  # the ID of a remote caller's token
    may_pause: bool = False  # may pause this node's worker, as a local member of [worker] pause_group
    is_task: bool = False  # a pool user on this machine, acting for its tasks' owner. Not relayed.
    # For a restricted user: the type patterns from each node's table. A type must match all lists (restrictions.py).
    allowlists: tuple[tuple[str, ...], ...] = ()


class StreamedBody(Struct, frozen=True):
    """A request body that is too large for memory. It is read from the client only as `parts` is iterated."""

    size: int  # bytes
    parts: AsyncIterator[bytes]


class ApiRequest(Struct, frozen=True):
    """A request from a client, or relayed by another node.

    `path` excludes the query and is still percent-encoded. Repeated query fields are joined with commas. Headers are
    not relayed, so Idempotency-Key becomes the query field `idempotency_key`.
    """

    method: str
    path: str
    query: dict[str, str]
    caller: Caller
    body: bytes = b""
    argument: str = ""  # the path variable, e.g. a task ID; set by dispatch
    # The first ID for the tasks that this request creates (ids.py). Set by dispatch on arrival, and preserved when the
    # request is resent.
    first_id: bytes = b""
    source: str = ""  # for the audit log: the peer process, or the node that relayed the request
    # "worker": relayed by a node that has only the worker key, so the caller's identity is unverified.
    origin: Role = "scheduler"
    relayed_by: int | None = None  # the ID of the relaying node, whichever key it used
    upload: StreamedBody | None = None  # replaces `body` if the route has `takes_archive`

    @property
    def may_use_reserve(self) -> bool:
        """Whether this request may use the capacity that is reserved for administrators.

        A request from a node with only the worker key may not, because that node could claim that any user is an
        administrator.
        """
        return self.caller.is_admin and self.origin == "scheduler"


class ApiResponse(Struct, frozen=True):
    """A response with a body or a stream of chunks. A stream that raises must not look complete to the client."""

    status: int = 200
    content_type: str = "application/json"
    body: bytes = b""
    stream: AsyncIterator[bytes] | None = None
    audit_note: str = ""  # for the audit log: what was changed or returned, if known


class HandlerDefaults(Struct, frozen=True):
    """A handler's defaults for tasks that do not set their own values."""

    retries: int | None = 0  # None: the task inherits those of the instance that runs it.
    timeout_s: float = 0.0  # 0: none
    queue: str = "default"
    backoff: Backoff | None = None
    is_declared: bool = True  # False: the leader knows no handler or service of this type.


ParamsCheck = Callable[[bytes], None]
"""Raises InvalidRequest for params (JSON text) that no handler accepts."""


class Receipt(Struct, frozen=True):
    """The result of a submission: the IDs that already existed (`known`), and whether the tasks are replicated."""

    known: set[bytes]
    durability: Literal["local", "replicated"]


class LocalReads(Enum):
    """Which reads a non-leader node may serve from its local store."""

    NOTHING = 0
    SETTLED = 1  # finished tasks: this node is in sync with the leader, and they no longer change
    ALL = 2  # everything that the node has, because there is no leader


class Service(Struct):
    """The daemon as seen by the API.

    Only `tasks` exposes task contents, so only it is restricted for users who may see just their own tasks
    (visibility.py).
    """

    node: NodeService
    cluster: ClusterService
    tasks: TaskService
    time_slicer: TimeSlicer
    reads_only_own_tasks: bool  # Users see only their own tasks ([api] read).
    failures: FailedRequests = field(default_factory=FailedRequests)
    restricted_users: Mapping[str, tuple[str, ...]] = {}  # [api.restricted_users]; replaced by a reload


class CleanRequest(Struct, frozen=True):
    """The archives that `taskd clean` requests the file store to delete."""

    tasks: set[bytes] = set()  # the finished tasks whose files are released
    archives: dict[str, float] = {}  # their archives, each with the latest finish time (UTC) among them
    owners: set[str] = set()  # An archive that is charged to another user is kept.
    idle_owners: set[str] = set()  # For these owners, unreferenced archives are deleted too.


class CleanedArchives(Struct, frozen=True):
    """How much a CleanRequest deleted, and which of its archives are still stored."""

    deleted_bytes: int
    remaining: set[str]


class NodeService(Protocol):
    """Operations on this node, available whether or not it is the leader."""

    @property
    def is_leader(self) -> bool:
        """Whether this node is the leader."""

    @property
    def node_id(self) -> int:
        """This node's ID."""

    async def relay(self, request: ApiRequest) -> ApiResponse:
        """Send the request to the leader, waiting for the next one if there is none or it fails.

        Raises NoLeader, Unavailable.
        """

    async def local_reads(self) -> LocalReads:
        """Return which reads this node may serve while it is not the leader. Waits briefly if a leader is imminent."""

    def now_utc(self) -> float:
        """Return the current Unix time in seconds."""

    def new_task_id(self) -> bytes:
        """Return a new UUIDv7. The IDs that follow it in its last 31 bits are also unused."""

    def audit(self, request: ApiRequest, response: ApiResponse) -> None:
        """Log a request that changes something or exposes all data."""

    def key_ids(self) -> list[str]:
        """Return the IDs of the accepted cluster keys, the current one first."""

    def digests(self, text: str) -> list[bytes]:
        """Return keyed hashes of `text` that only schedulers can compute: current cluster key, then previous key."""

    def is_access_revoked(self, access: Access, /) -> Awaitable[bool]:
        """Whether the node through which a schedule was added now rejects that user or token.

        Returns False if the node does not respond.
        """

    def status(self) -> ClusterView:
        """Return this node's view of the cluster."""

    def ready(self) -> Ready:
        """Whether this node can serve requests."""

    def metrics(self) -> bytes:
        """Return this node's metrics in the Prometheus text format."""

    def live(self, caller: Caller, /) -> AsyncIterator[bytes]:
        """Stream the cluster summary as JSON (schema/live.py), at most twice a second, while this node is the
        leader.
        """

    def backup(self) -> AsyncIterator[bytes]:
        """Stream a consistent backup of the scheduler's data (backup_file.py), starting once the backup is complete.

        Raises Conflict if this node is not a scheduler or is already making a backup, DiskFull, StoreError.
        """

    @property
    def reload(self) -> Callable[[], Awaitable[Reloaded]]:
        """A function that reloads this node's key, settings, certificate and handlers."""

    def set_pause(self, user: str, pause_request: PauseRequest | None, /) -> Awaitable[OwnWorker]:
        """Temporarily pause this node's worker, or resume it (None). Raises Conflict if this node has no worker."""

    @property
    def registrations(self) -> ServiceRegistry | None:
        """The service registry of this node's worker, or None if it has no worker."""

    async def forward_to_local_worker(self, request: ApiRequest, wait_s: float, /) -> ApiResponse:
        """Forward a request, which may block for `wait_s`, to the worker daemon on this machine."""

    async def put_archive(self, caller: Caller, name: str, upload: StreamedBody, /) -> ApiResponse:
        """Store an archive of task files. `upload` is read only if the store accepts it and does not have it yet.

        Raises Unavailable, and the errors of `upload`.
        """

    async def get_archive(self, caller: Caller, name: str, /) -> ApiResponse:
        """Return an archive as a stream, or the store's error response. Raises Unavailable."""

    async def read_stream(self, caller: Caller, name: str, /) -> ApiResponse:
        """Return the archive that a shim sends to a stream. Raises NotFound, WorkerUnreachable, Unavailable."""

    async def clean_archives(self, request: CleanRequest, /) -> CleanedArchives:
        """Delete archives, unless another task or a schedule references them or they were just stored again.

        Raises Unavailable, StoreError, Overloaded.
        """

    async def absent_archives(self, names: set[str], /) -> AbsentArchives:
        """Return the archives that no reachable scheduler has. Raises Unavailable, DiskFull."""

    def protecting_archives(self, names: set[str], /) -> AbstractAsyncContextManager[AbsentArchives]:
        """Protect these archives from deletion while the block submits tasks that need them.

        The context manager yields the archives that are already absent, like `absent_archives`.
        """

    async def file_store(self) -> FileStore:
        """Return each owner's usage of this scheduler's file store. Raises Unavailable."""


class ServiceRegistry(Protocol):
    """Implemented by daemon/worker/registrations.py, which documents the arguments and errors."""

    async def register(self, name: str, declaration: ServiceDeclaration, owner: str) -> RegisteredService:
        """Add or replace a registration."""

    async def deregister(self, name: str, url: str, owner: str, wait_s: float) -> DeregisteredService:
        """Remove a registration, and wait until its instance has no in-flight calls."""


class ClusterService(Protocol):
    """The nodes, handlers, queues and schedules. Called only on the leader, or if `local_reads` allows it."""

    def is_offline(self, node_id: int, /) -> bool:
        """Whether this worker is known to be disconnected. Only the leader knows that."""

    def nodes(self) -> list[NodeView]:
        """Return all known nodes, without their `tasks`: see `TaskService.running_on`."""

    def node_name(self, node_id: int) -> str:
        """Return a node's name, or its ID as a string if it is unknown."""

    def worker_sizes(self) -> dict[int, WorkerSize]:
        """Return each worker's capacity by node ID, omitting workers that this leader has never seen with slots."""

    async def drain(self, node_id: int, reason: str | None) -> None:
        """Drain a node for `reason`, or return it to service (None). Raises NotFound, NoLeader."""

    async def forget(self, node_id: int) -> None:
        """Forget a node. Raises NotFound, NoLeader, and Conflict if it is connected or has tasks."""

    def handlers(self) -> list[HandlerView]:
        """Return all handler types."""

    def handler(self, type: str) -> tuple[HandlerDefaults, ParamsCheck | None]:
        """Return a handler type's defaults and its params validator.

        If workers differ, the most generous defaults apply. The validator raises InvalidRequest(field="params...") if
        no handler accepts the params. It is None if nothing can be validated, for example because no such handler is
        known.
        """

    async def wait_for_offers(self) -> bool:
        """Wait briefly for connected workers that have not registered with the leader yet. False if there are none."""

    async def services(self) -> ServiceList:
        """Return all services and handlers, with their call statistics. Raises NoLeader."""

    def queues(self) -> list[QueueView]:
        """Return all queues that have settings or unfinished tasks."""

    def limits(self) -> list[LimitView]:
        """Return all limits in use."""

    def would_reject(self, worker: int, spec: TaskSpec) -> bool:
        """Whether a worker would currently reject this task because of its owner or origin."""

    def is_excluded(self, worker: int, spec: TaskSpec) -> bool:
        """Whether a worker is connected and not drained, but could never run this task."""

    def is_any_scheduler_offline(self) -> bool:
        """Whether a task whose files are missing would wait for another scheduler."""

    def finished_age_max_s(self) -> float:
        """Return how long finished tasks are retained; 0 means forever."""

    @property
    def metadata(self) -> MetadataRows:
        """Queue settings, and schedules with their watermarks."""

    async def set_metadata(
        self, kind: MetadataKind, owner: str, name: str, value: bytes, *, may_use_reserve: bool = False
    ) -> None:
        """Replace a metadata row durably. An empty value deletes it. Raises DiskFull, NoLeader."""


class TaskService(Protocol):
    """Task operations. Called only on the leader, except that reads are also called if `local_reads` allows it."""

    async def protect_files(self, tasks: list[NewTask], /) -> bool:
        """Retain these tasks' files from now on, and return whether all are replicated. Raises FilesMissing."""

    async def submit(
        self, tasks: list[NewTask], run: ScheduledRun | None = None, *, may_use_reserve: bool = False
    ) -> Receipt:
        """Durably accept all tasks that do not exist yet.

        Overloaded, DiskFull and FilesMissing are raised before any task is accepted. After NoLeader or Unavailable,
        some tasks may have been accepted; a second call reports them as known.
        """

    async def cancel(self, ids: list[bytes], user: str, *, is_by_id: bool) -> list[bytes]:
        """Cancel these tasks: see CancelRequested. Returns those that were unfinished. Raises NoLeader."""

    async def requeue(self, keys: list[AttemptKey]) -> list[bytes]:
        """Ask workers to stop these attempts as preempted. Return the IDs of the tasks whose worker was asked."""

    async def enter(self, key: AttemptKey, stream: str) -> bool:
        """Ask the worker of an attempt to connect it to a stream. Returns False if the worker is not connected."""

    async def query_directories(self, worker: int, query: DirectoryQuery, /) -> bytes:
        """Send a directory query to a worker and return its msgpack response. Raises NotFound, Unavailable."""

    async def stored_series(self, worker: int, query: SeriesQuery, /) -> bytes:
        """Query a worker for the metrics in an attempt's output, as StreamSeries in msgpack.

        Raises NotFound, Unavailable.
        """

    async def recorded_series(self, stream: RecordedStream, points_max: int, /) -> bytes:
        """Read the metrics from the output in an attempt's report, as StreamSeries in msgpack. Raises Unavailable."""

    def newest_metrics(self, id: bytes, /) -> dict[str, float]:
        """Return the latest value of each metric, such as `loss`, that a running command printed."""

    async def send_signal(self, keys: list[AttemptKey], number: int, target: SignalTarget) -> list[bytes]:
        """Ask workers to send a signal to these attempts. Return the IDs of the tasks whose worker was asked."""

    def explain_spec(self, spec: TaskSpec) -> Explanation:
        """Explain why ready tasks like this one are waiting, or would wait. The result has no ID or position."""

    async def rows(self, ids: list[bytes]) -> list[TaskRow]:
        """Return the durable rows of the tasks that exist, in the order of `ids` (at most 1,000)."""

    async def stored_ids(self, tasks: list[NewTask]) -> set[bytes]:
        """Return the IDs of the submitted tasks that already exist. New IDs usually need no read."""

    async def states(self, ids: list[bytes]) -> dict[bytes, int]:
        """Return the states of the tasks that exist. Accepts any number of IDs."""

    def progress(self, array: bytes) -> dict[str, int] | None:
        """Count an array's tasks by state. Return None if the array is still waiting or has finished."""

    def delayed_tasks(self) -> dict[bytes, bytes]:
        """Return the running tasks that cannot store their files, followed by those with a slow setup.

        Each task ID maps to its array's ID, or to b"" if it has none.
        """

    def uploading_archive(self, id: bytes, caller: Caller) -> str:
        """Return the name of the result archive that a task is uploading, or "" if the caller may read none."""

    def reported_progress(self, id: bytes, user: str = "") -> ProgressView | None:
        """Return a running task's reported progress, if the task belongs to `user` (empty: any user)."""

    async def count(self, array: TaskRow) -> dict[str, int]:
        """Count an array's tasks by state. Unlike `progress`, this also works after the array has finished."""

    async def ids_with_suffix(self, suffix: str, limit: int) -> list[bytes]:
        """Return the IDs that end with these hexadecimal digits."""

    async def jobs(self, number: int, limit: int) -> list[bytes]:
        """Return the IDs of the Slurm jobs with this number."""

    async def newest(self, owner: str, *, only_arrays: bool) -> bytes | None:
        """Return the ID of the task or array that this user submitted last."""

    async def watch(self, ids: list[bytes]) -> Watch:
        """Watch for these tasks to finish, including those that already have. The caller must close the watch."""

    def is_provisional(self, commit_id: CommitId) -> bool:
        """Whether a final state from this commit may still be superseded, because it is not known to be replicated."""

    def running_on(self, node_id: int) -> list[NodeTask]:
        """Return the ten longest-running tasks on a node."""

    async def explain(self, id: bytes) -> Explanation | None:
        """Explain why a task is waiting. Return None if it is not in memory (finished or unknown)."""

    def output(
        self, id: bytes, attempt: int, worker: int, stream: str, offset: int, follow: bool
    ) -> AsyncIterator[tuple[int, bytes]]:
        """Stream a task's `stdout` or `stderr` from `offset`; with `follow`, until the attempt finishes.

        Each chunk comes with its offset, which skips anything that the worker dropped. A negative `offset` counts from
        the current end. The first chunk is empty and carries the resolved absolute offset.
        """

    async def end_executor(self, executor_id: str) -> None:
        """Stop the processes that workers keep for an Executor, each as soon as it is idle."""

    async def usage(self, query: UsageQuery, after: bytes) -> UsagePage:
        """Sum the resource usage of the next page of tasks, whose IDs are above `after`.

        Concurrent callers are served round-robin, one page at a time.
        """

    def events(self, event_filter: EventFilter) -> AsyncIterator[list[EventView]]:
        """Stream batches of events from now until closed. If the reader is too slow, the last event is a `gap`."""

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """Run one short search. Return its tasks, newest first, and the next `Query.before` (None at the end)."""

    # Must be the last method, because it shadows the built-in type `list`.

    async def list(self, query: Query) -> list[TaskRow]:
        """Return one page of tasks, newest first."""


class MetadataRows(Protocol):
    """The metadata rows that scheduler/disk/metadata.py keeps in memory."""

    def rows_of_kind(self, kind: MetadataKind) -> Iterator[MetadataRow]:
        """Return all rows of one kind."""

    def get(self, kind: MetadataKind, owner: str, name: str) -> MetadataRow | None:
        """Return one row, or None."""

    def watermark(self, owner: str, name: str) -> float:
        """Return a watermark's value, such as the time of a schedule's last run, or 0 if it does not exist."""


class Watch(Protocol):
    """Waits for tasks to finish."""

    async def next(self, timeout_s: float) -> list[Change]:
        """Wait for and return the tasks that finished since the last call. Return [] on timeout."""

    @property
    def open(self) -> int:
        """The number of unfinished watched tasks. Unknown IDs are not counted."""

    def close(self) -> None:
        """Stop waiting."""
