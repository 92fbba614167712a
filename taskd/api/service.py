"""What the API needs from the daemon. `daemon/service.py` implements this; tests of the API have their own version."""

from __future__ import annotations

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
from taskd.store.usage import UsageQuery, UsageSlice, WorkerSize


class Caller(Struct, frozen=True):
    """Who sends a request: the user of a process on this machine, or the user that a token was made for."""

    user: str
    is_admin: bool  # root, the daemon's own user, a member of taskd-admin, a token with that role
    may_change: bool = True  # False: the caller may only read
    is_remote: bool = False  # the caller came over HTTPS, with a token
    # "worker" if the caller is a task with that origin. The tasks that it submits then get that origin too.
    origin: Role = "scheduler"
    token: str = ""  # the id of a remote caller's token
    may_pause: bool = False  # may pause this node's worker, as a local member of [worker] pause_group
    is_task: bool = False  # a user of this machine's pool, which acts for the owner of its tasks. Not relayed.
    # For a restricted user: the type patterns from each node's table. A type must match all lists (restrictions.py).
    allowlists: tuple[tuple[str, ...], ...] = ()


class StreamedBody(Struct, frozen=True):
    """The body of a request that is too large for memory. It is read from the client only when `parts` is iterated."""

    size: int  # bytes
    parts: AsyncIterator[bytes]


class ApiRequest(Struct, frozen=True):
    """A request from a client, or relayed by another node. `path` has no query and is still percent-encoded. If a query
    field is given several times, its values are joined by commas. Headers are not relayed: the Idempotency-Key becomes
    the query field `idempotency_key`."""

    method: str
    path: str
    query: dict[str, str]
    caller: Caller
    body: bytes = b""
    argument: str = ""  # the variable part of the path, e.g. a task id; set by dispatch
    # The first id for the tasks that this request makes (ids.py). Set by dispatch when the request arrives, and kept
    # when it is sent again.
    first_id: bytes = b""
    source: str = ""  # for the audit file: the process at our socket, or the node that relayed the request
    # "worker": relayed by a node that has only the worker key, so the identity of the caller is unverified.
    origin: Role = "scheduler"
    relayed_by: int | None = None  # the id of the node that relayed the request, with either key
    upload: StreamedBody | None = None  # replaces `body` if the route has `takes_archive`

    @property
    def may_use_reserve(self) -> bool:
        """Whether this request may use the capacity that is reserved for administrators.

        A request from a node with only the worker key may not, because that node could call any user an administrator.
        """
        return self.caller.is_admin and self.origin == "scheduler"


class ApiResponse(Struct, frozen=True):
    """An answer: a body, or a stream of parts. If a stream raises an error, it must not look complete to the client."""

    status: int = 200
    content_type: str = "application/json"
    body: bytes = b""
    stream: AsyncIterator[bytes] | None = None
    did: str = ""  # for the audit file: what was changed or returned, if known


class HandlerDefaults(Struct, frozen=True):
    """A handler's values for tasks that do not set their own."""

    retries: int = 0
    timeout_s: float = 0.0  # 0: none
    queue: str = "default"
    backoff: Backoff | None = None
    is_declared: bool = True  # False: the leader knows no handler or service of this type.


ParamsCheck = Callable[[bytes], None]
"""Raises InvalidRequest for params (JSON text) that no handler accepts."""


class Receipt(Struct, frozen=True):
    """The result of a submission: ids that were `known` before, and whether everything is on one disk or more."""

    known: set[bytes]
    durability: Literal["local", "replicated"]


class OwnReads(Enum):
    """What a node that does not lead may answer from its own store."""

    NOTHING = 0
    SETTLED = 1  # tasks that have ended: this node is in sync with the leader, and these tasks no longer change
    ALL = 2  # everything that the node has, because no scheduler leads


class Service(Struct):
    """The daemon, as the API sees it. Only `tasks` knows what tasks do, so only that part is restricted for users who
    see their own tasks alone (visibility.py)."""

    node: NodeService
    cluster: ClusterService
    tasks: TaskService
    time_slicer: TimeSlicer
    reads_own: bool  # Users see only their own tasks ([api] read).
    failures: FailedRequests = field(default_factory=FailedRequests)
    restricted_users: Mapping[str, tuple[str, ...]] = {}  # [api.restricted_users]; replaced by a reload


class CleanOrder(Struct, frozen=True):
    """What `taskd clean` wants deleted from the file store."""

    tasks: set[bytes] = set()  # the finished tasks that give up their files
    archives: dict[str, float] = {}  # those that they name, each with the last end of such a task, UTC
    owners: set[str] = set()  # An archive for which another user is charged stays.
    idle_owners: set[str] = set()  # Of these, also the archives that no task names are deleted.


class CleanedArchives(Struct, frozen=True):
    """What a CleanOrder has deleted, and which of its archives are still stored."""

    deleted_bytes: int
    staying: set[str]


class NodeService(Protocol):
    """This node. It answers whether it leads or not."""

    @property
    def leads(self) -> bool:
        """Whether this node is the leader, and so answers itself."""

    @property
    def node_id(self) -> int:
        """The id of this node."""

    async def relay(self, request: ApiRequest) -> ApiResponse:
        """Send the request to the leader. If no scheduler leads, or the leader goes away, ask the next leader. Raises
        NoLeader, Unavailable."""

    async def own_reads(self) -> OwnReads:
        """What this node may answer itself while it does not lead. Waits a moment if there may soon be a leader."""

    def now_utc(self) -> float:
        """UTC, seconds."""

    def new_task_id(self) -> bytes:
        """A new UUIDv7. The ids that follow it in its last 31 bits are unused too."""

    def audit(self, request: ApiRequest, response: ApiResponse) -> None:
        """Record a request that changes something or returns everything."""

    def key_ids(self) -> list[str]:
        """The ids of the cluster keys that are accepted, the current one first."""

    def digests(self, text: str) -> list[bytes]:
        """Hashes of a text that only schedulers can compute: with the current cluster key, and with the previous
        one."""

    def is_access_revoked(self, access: Access, /) -> Awaitable[bool]:
        """Ask the node through which a schedule was added whether it now rejects that user or token.

        False if the node does not answer.
        """

    def status(self) -> ClusterView:
        """The cluster as this node knows it."""

    def ready(self) -> Ready:
        """Whether this node can serve requests."""

    def metrics(self) -> bytes:
        """Metrics of this node in the Prometheus text format."""

    def live(self, caller: Caller, /) -> AsyncIterator[bytes]:
        """The digest of the cluster as JSON (schema/live.py), at most twice a second, while this node leads."""

    def backup(self) -> AsyncIterator[bytes]:
        """A consistent copy of the scheduler's data (backup_file.py). The first part comes after the copy is complete.
        Raises Conflict if this node is not a scheduler or is already making a backup, DiskFull, StoreError."""

    @property
    def reload(self) -> Callable[[], Awaitable[Reloaded]]:
        """Reads this node's key, settings, certificate and handlers again."""

    def set_pause(self, user: str, wanted: PauseRequest | None, /) -> Awaitable[OwnWorker]:
        """Pause this node's worker for a while, or end the pause (None). Raises Conflict if this node has no worker."""

    @property
    def registrations(self) -> ServiceRegistry | None:
        """The registered services of this node's worker; None if it has none."""

    async def ask_local_worker(self, request: ApiRequest, wait_s: float, /) -> ApiResponse:
        """Forward a request that may wait for `wait_s` to the worker daemon on this machine."""

    async def put_archive(self, caller: Caller, name: str, upload: StreamedBody, /) -> ApiResponse:
        """Store files of tasks. `upload` is read only if the store accepts the archive and lacks it. Raises
        Unavailable, and the errors of `upload`."""

    async def get_archive(self, caller: Caller, name: str, /) -> ApiResponse:
        """Files of tasks as a stream, or the error of the store. Raises Unavailable."""

    async def read_stream(self, caller: Caller, name: str, /) -> ApiResponse:
        """The archive that a shim sends to a stream. Raises NotFound, WorkerUnreachable, Unavailable."""

    async def clean_archives(self, order: CleanOrder, /) -> CleanedArchives:
        """Delete archives, unless another task or a schedule keeps them, or they were just stored again. Raises
        Unavailable, StoreError, Overloaded."""

    async def absent_archives(self, names: set[str], /) -> AbsentArchives:
        """Those of these archives that no scheduler that answers has. Raises Unavailable, DiskFull."""

    def keeping_archives(self, names: set[str], /) -> AbstractAsyncContextManager[AbsentArchives]:
        """Protect these archives from deletion while the block submits tasks that need them.

        The context manager yields the archives that are already absent, like `absent_archives`.
        """

    async def file_store(self) -> FileStore:
        """What each owner has in the file store of this scheduler. Raises Unavailable."""


class ServiceRegistry(Protocol):
    """Implemented by daemon/worker/registrations.py, which documents the arguments and errors."""

    async def register(self, name: str, declaration: ServiceDeclaration, owner: str) -> RegisteredService:
        """Add or replace a registration."""

    async def deregister(self, name: str, url: str, owner: str, wait_s: float) -> DeregisteredService:
        """Remove a registration, and wait until its instance has no open calls."""


class ClusterService(Protocol):
    """The nodes, handlers, queues and schedules. Called only on the leader, or if `own_reads` allows it."""

    def is_away(self, node_id: int, /) -> bool:
        """Whether this worker is known not to be connected. Only the leader knows that."""

    def nodes(self) -> list[NodeView]:
        """All known nodes, without their `tasks`: see `TaskService.running_on`."""

    def node_name(self, node_id: int) -> str:
        """The name of a node, or its id as text if it is unknown."""

    def worker_sizes(self) -> dict[int, WorkerSize]:
        """What each worker offers, by node id. Workers that this leader has never seen with slots are left out."""

    async def drain(self, node_id: int, reason: str | None) -> None:
        """Give a node no new tasks (`reason`), or use it again (None). Raises NotFound, NoLeader."""

    async def forget(self, node_id: int) -> None:
        """Forget a node. Raises NotFound, NoLeader, and Conflict if it is connected or has tasks."""

    def handlers(self) -> list[HandlerView]:
        """All types of handlers."""

    def handler(self, type: str) -> tuple[HandlerDefaults, ParamsCheck | None]:
        """The defaults of a type of handler, and the check for its params.

        If workers differ, the most generous defaults apply. The check raises InvalidRequest(field="params...") if no
        handler accepts the params. It is None if nothing can be checked, for example because no such handler is known.
        """

    async def wait_for_offers(self) -> bool:
        """Wait briefly for connected workers that have not registered with the leader yet. False if there are none."""

    async def services(self) -> ServiceList:
        """All services and handlers, with the statistics of their calls. Raises NoLeader."""

    def queues(self) -> list[QueueView]:
        """All queues that have settings or unfinished tasks."""

    def limits(self) -> list[LimitView]:
        """All limits in use."""

    def would_refuse(self, worker: int, spec: TaskSpec) -> bool:
        """Whether a worker would not run this task now, because of its owner or its origin."""

    def is_excluded(self, worker: int, spec: TaskSpec) -> bool:
        """Whether a worker is connected and not drained, but could never run this task."""

    def is_scheduler_away(self) -> bool:
        """Whether a task whose files are missing would wait for another scheduler."""

    def finished_age_max_s(self) -> float:
        """How long finished tasks are kept; 0 means for ever."""

    @property
    def metadata(self) -> MetadataRows:
        """The settings of queues, and the schedules with their watermarks."""

    async def set_metadata(
        self, kind: MetadataKind, owner: str, name: str, value: bytes, *, may_use_reserve: bool = False
    ) -> None:
        """Replace a metadata row durably. An empty value deletes it. Raises DiskFull, NoLeader."""


class TaskService(Protocol):
    """The tasks. Called only on the leader. Methods that read are also called if `own_reads` allows it."""

    async def protect_files(self, tasks: list[NewTask], /) -> bool:
        """Keep the files of these tasks from now on, and return whether each has a second copy. Raises FilesMissing."""

    async def submit(
        self, tasks: list[NewTask], run: ScheduledRun | None = None, *, may_use_reserve: bool = False
    ) -> Receipt:
        """Durably accept all tasks that do not exist yet. Overloaded, DiskFull and FilesMissing are raised before any
        task is accepted. After NoLeader or Unavailable, some tasks may have been accepted; a second call reports them
        as known."""

    async def cancel(self, ids: list[bytes], user: str, *, is_by_id: bool) -> list[bytes]:
        """Cancel these tasks: see CancelRequested. Returns those that were unfinished. Raises NoLeader."""

    async def requeue(self, keys: list[AttemptKey]) -> list[bytes]:
        """Ask workers to end these attempts as preempted. Returns the ids of the tasks whose worker was asked."""

    async def enter(self, key: AttemptKey, stream: str) -> bool:
        """Ask the worker of an attempt to connect it to a stream. Returns False if the worker is not connected."""

    async def ask_directories(self, worker: int, query: DirectoryQuery, /) -> bytes:
        """The msgpack with which a worker answers a query. Raises NotFound, Unavailable."""

    async def stored_series(self, worker: int, query: SeriesQuery, /) -> bytes:
        """Ask a worker for the metrics in an attempt's output, as StreamSeries in msgpack.

        Raises NotFound, Unavailable.
        """

    async def recorded_series(self, stream: RecordedStream, points_max: int, /) -> bytes:
        """Read the metrics from the output in an attempt's report, as StreamSeries in msgpack. Raises Unavailable."""

    def newest_metrics(self, id: bytes, /) -> dict[str, float]:
        """The last value of each metric, such as `loss`, that a running command has printed."""

    async def send_signal(self, keys: list[AttemptKey], number: int, target: SignalTarget) -> list[bytes]:
        """Ask workers to send a signal to these attempts. Returns the ids of the tasks whose worker was asked."""

    def explain_spec(self, spec: TaskSpec) -> Explanation:
        """Why ready tasks like this one wait, or would wait. The answer has no id and no position."""

    async def rows(self, ids: list[bytes]) -> list[TaskRow]:
        """The durable state of those tasks that exist, in the order of the ids; up to 1,000 ids."""

    async def stored_ids(self, tasks: list[NewTask]) -> set[bytes]:
        """The ids of those submitted tasks that already exist. For new ids this usually needs no read."""

    async def states(self, ids: list[bytes]) -> dict[bytes, int]:
        """The states of those tasks that exist; any number of ids."""

    def progress(self, array: bytes) -> dict[str, int] | None:
        """How many entries of an array are in each state. None if the array still waits, or has ended."""

    def held_up(self) -> dict[bytes, bytes]:
        """The running tasks that cannot store their files, followed by those whose setup takes long.

        Each task id maps to the id of its array, or to b"" if it has none.
        """

    def uploading_archive(self, id: bytes, caller: Caller) -> str:
        """The name of the results that a task is uploading. Empty if there are none that the caller may read."""

    def reported_progress(self, id: bytes, user: str = "") -> ProgressView | None:
        """The progress that a running task has reported, if the task belongs to `user` (empty: to any user)."""

    async def count(self, array: TaskRow) -> dict[str, int]:
        """How many entries of an array are in each state. Unlike `progress`, this also works after its end."""

    async def ending_in(self, suffix: str, limit: int) -> list[bytes]:
        """Ids that end with these hexadecimal digits."""

    async def jobs(self, number: int, limit: int) -> list[bytes]:
        """Ids of the Slurm jobs with this number."""

    async def newest(self, owner: str, *, only_arrays: bool) -> bytes | None:
        """The task, or array, that this user submitted last."""

    async def watch(self, ids: list[bytes]) -> Watch:
        """Watch for the end of these tasks, including those that have already ended. The watch has to be closed."""

    def is_provisional(self, commit_id: CommitId) -> bool:
        """Whether a final state that this commit has written may still be replaced, because another scheduler is not
        known to have the commit."""

    def running_on(self, node_id: int) -> list[NodeTask]:
        """The ten tasks that have run longest on a node."""

    async def explain(self, id: bytes) -> Explanation | None:
        """Why a task is waiting. None if it is not in memory (finished or unknown)."""

    def output(
        self, id: bytes, attempt: int, worker: int, stream: str, offset: int, follow: bool
    ) -> AsyncIterator[tuple[int, bytes]]:
        """What a task wrote to `stdout` or `stderr`, from `offset` on; with `follow` until the attempt has ended.

        Each chunk has its offset, which skips what the worker has dropped. An `offset` below 0 counts from the end so
        far. The first chunk is empty, and has that offset counted from the start."""

    async def end_executor(self, executor_id: str) -> None:
        """End the processes that workers keep for an Executor, each as soon as it is idle."""

    async def usage(self, query: UsageQuery, after: bytes) -> UsageSlice:
        """Add up the resource usage of the next slice of tasks, whose ids are above `after`.

        Concurrent callers take turns, one slice at a time.
        """

    def events(self, wanted: EventFilter) -> AsyncIterator[list[EventView]]:
        """Changes from now on, some events at a time, until closed. If the reader is too slow, the last event is a
        `gap`."""

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        """The tasks that one short search finds, newest first, and the `Query.before` for the next search (None at the
        end)."""

    # The last method, because after it the word `list` means this method and not the type.

    async def list(self, query: Query) -> list[TaskRow]:
        """One page of tasks, newest first."""


class MetadataRows(Protocol):
    """The metadata rows that scheduler/disk/metadata.py keeps in memory."""

    def of(self, kind: MetadataKind) -> Iterator[MetadataRow]:
        """All rows of one kind."""

    def get(self, kind: MetadataKind, owner: str, name: str) -> MetadataRow | None:
        """One row, or None."""

    def watermark(self, owner: str, name: str) -> float:
        """The value of a watermark, such as the time of a schedule's last run; 0 if it does not exist."""


class Watch(Protocol):
    """Waits for tasks to end."""

    async def next(self, timeout_s: float) -> list[Change]:
        """The tasks that ended since the last call, at least one; empty when the time is up."""

    @property
    def open(self) -> int:
        """How many watched tasks have not ended. Unknown ids are not counted."""

    def close(self) -> None:
        """Stop waiting."""
