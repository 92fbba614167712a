"""An in-memory cluster behind the API, whose tasks change state only when a test says so.

tests/conformance compares it with the daemon, and lists the methods that only record calls or return canned data.
"""

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, nullcontext
from hashlib import sha256
from typing import Any, Literal

import msgspec
from msgspec.structs import asdict, replace

from taskd.api.dispatch import dispatch
from taskd.api.failed_requests import FailedRequests
from taskd.api.service import (
    ApiRequest,
    ApiResponse,
    Caller,
    CleanedArchives,
    CleanRequest,
    HandlerDefaults,
    LocalReads,
    ParamsCheck,
    Receipt,
    Service,
    StreamedBody,
)
from taskd.api.task_views import change_from_row
from taskd.api.time_slicing import TimeSlicer
from taskd.core.effects import Change
from taskd.core.events import NewTask
from taskd.core.tasks.archives import AbsentArchives
from taskd.core.tasks.arrays import ArrayTaskBuilder, array_size, array_task_id, is_array, is_array_task
from taskd.core.tasks.checkpoints import record_snapshots
from taskd.core.tasks.history import FAILED_CALL, NOT_RETAINED, compute_retention_mark
from taskd.core.tasks.id_times import list_position
from taskd.core.tasks.job_numbers import SLURM_JOB, job_number
from taskd.core.tasks.queue_settings import QueueSettings, decode_queue_settings
from taskd.core.tasks.schedule import Access, ScheduledRun, watermark_name
from taskd.core.tasks.spec import (
    FINAL,
    Attempt,
    Outcome,
    Record,
    Report,
    TaskSpec,
    TaskState,
    decode_record,
    decode_report,
    decode_spec,
    encode,
)
from taskd.curves.process import ReadStateCache
from taskd.curves.queries import RecordedStream, SeriesQuery
from taskd.errors import Conflict, InvalidRequest, NoLeader, NotFound, Stopping, TaskdError, Unavailable
from taskd.files.directory_query import DirectoryQuery
from taskd.protocol.messages import (
    AttemptKey,
    CommitId,
    MetadataKind,
    MetadataRow,
    SignalTarget,
    TaskRow,
    Term,
    id_text,
)
from taskd.scheduler.leader.arrays import compute_progress
from taskd.scheduler.signing import Signer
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
    SchedulerView,
)
from taskd.schema.services import ServiceList
from taskd.schema.tasks import Explanation, NodeFit, ProgressView
from taskd.store.base import Query
from taskd.store.searches import find_latest_submission, has_labels, task_id_range
from taskd.store.usage import UsageColumns, UsagePage, UsageQuery, WorkerSize, sum_usage
from taskd.util.formats.limits import ARCHIVE_NAME_PATTERN
from tests.sim.disk import count_array_tasks

NOW_UTC = 1_800_000_000.0
TERM = Term(3, 7, 99)
ALICE = Caller("alice", False)
BOB = Caller("bob", False)
ROOT = Caller("root", True)

# In any other state, the reason depends on placement, which the fake does not model.
_REASON_BY_STATE = {
    TaskState.SCHEDULED: "BeginTime",
    TaskState.WAITING: "Dependency",
    TaskState.RUNNING: "Running",
    TaskState.CANCELLING: "Cancelling",
}


class FakeWatch:
    """Waits for tasks of a FakeService to finish."""

    def __init__(self, service: FakeService, ids: list[bytes]) -> None:
        self._service = service
        self._changed = asyncio.Event()
        self._ended: list[Change] = []
        self.waiting: set[bytes] = set()
        for task_id in ids:
            row = service.stored.get(task_id)
            if row is None:
                if is_array_task(task_id):
                    self.waiting.add(task_id)
                continue
            if TaskState(row.state).is_final:
                self._ended.append(change_from_row(row))
            else:
                self.waiting.add(task_id)
        service.watches.append(self)

    async def next(self, timeout_s: float) -> list[Change]:
        if not self._ended and self.waiting and timeout_s > 0:
            self._service.has_waiter.set()
            try:
                async with asyncio.timeout(timeout_s):
                    await self._changed.wait()
            except TimeoutError:
                pass
        self._changed.clear()
        ended, self._ended = self._ended, []
        return ended

    def notify(self, change: Change) -> None:
        if change.id in self.waiting:
            self.waiting.discard(change.id)
            self._ended.append(change)
            self._changed.set()

    def stop(self) -> None:
        """End the watch, as a daemon shutdown does."""
        self.waiting.clear()
        self._changed.set()

    @property
    def open(self) -> int:
        return len(self.waiting)

    def close(self) -> None:
        self._service.watches.remove(self)


def upload_of(body: bytes) -> StreamedBody:
    """Wrap bytes as the streamed body that the archive routes receive."""

    async def parts() -> AsyncIterator[bytes]:
        yield body

    return StreamedBody(len(body), parts())


class FakeService:
    """Implements the three parts of taskd.api.service.Service."""

    def __init__(self, is_leader: bool = True) -> None:
        self.time_slicer = TimeSlicer()
        self.signer = Signer(b"secret")
        self.has_leadership = is_leader
        self.is_stopping = self.reads_only_own_tasks = False
        self.leader: FakeService | None = None  # The target of relay().
        self.relayed: list[ApiRequest] = []
        self.failures = FailedRequests()
        self.restricted_users: dict[str, tuple[str, ...]] = {}
        self.registrations = None
        self.service_list = ServiceList([], [], since=0.0, at=0.0, step=30.0)
        self.audited: list[tuple[ApiRequest, ApiResponse]] = []
        self.allowed_reads = LocalReads.NOTHING
        self.durability: Literal["local", "replicated"] = "local"
        self.provisional_leaders: set[int] = set()  # Leaders whose decisions may be superseded.
        self.node = self.cluster = self.tasks = self
        self.stored: dict[bytes, TaskRow] = {}
        self.counts: dict[bytes, dict[str, int]] = {}  # Replaces the task counts of these arrays.
        self.reports: dict[bytes, ProgressView] = {}  # progress of running tasks
        self.wait_reason = ""  # Replaces the text that explain() reports.
        self.watches: list[FakeWatch] = []
        self.has_waiter = asyncio.Event()  # Set when a request waits for a task.
        self.nodes_by_id: dict[int, NodeView] = {7: node_view(7, "head", ["scheduler"]), 8: node_view(8, "worker-a")}
        self.wrong_params: dict[str, str] = {}
        self.defaults: dict[str, HandlerDefaults] = {}
        self.submit_error: TaskdError | None = None
        self.cancel_error: TaskdError | None = None
        self.submissions: list[list[NewTask]] = []
        self.queries: list[Query] = []
        self.outputs: dict[tuple[int, str], AsyncBytes] = {}  # by (attempt, stream)
        self.output_calls: list[tuple[int, str, int, bool]] = []
        self.event_queue: asyncio.Queue[EventView | None] = asyncio.Queue()
        self.open_streams = 0
        self.is_ready = True
        self.rejection_reason = ""  # If set, new tasks are rejected.
        self.archives: dict[str, bytes] = {}
        self.download_ended = asyncio.Event()
        self.pause: PauseRequest | None = None
        self.named_rows: dict[tuple[str, str, str], MetadataRow] = {}
        self.marks: dict[tuple[str, str], float] = {}
        self.node_id = 7
        self.revoked: set[str] = set()  # Users and token IDs.
        self.now = NOW_UTC
        self._last = 0
        self._job_count = 0

    # -- Test controls -------------------------------------------------------------------------------------------------

    async def call(
        self,
        method: str,
        target: str,
        body: Any = None,
        caller: Caller = ALICE,
        is_relayed: bool = False,
    ) -> tuple[int, Any]:
        """Dispatch a request and read any stream to the end. Return the status and the decoded JSON or text."""
        response = await self.response(method, target, body, caller, is_relayed=is_relayed)
        raw = response.body
        if response.stream is not None:
            raw = b"".join([part async for part in response.stream])
        if response.content_type == "application/x-ndjson":
            return response.status, [msgspec.json.decode(line) for line in raw.splitlines()]
        return response.status, msgspec.json.decode(raw) if "json" in response.content_type else raw.decode()

    async def response(
        self, method: str, target: str, body: Any = None, caller: Caller = ALICE, *, is_relayed: bool = False
    ) -> ApiResponse:
        """Dispatch a request."""
        return await dispatch(self.request(method, target, body, caller), self.api, is_relayed=is_relayed)

    @property
    def api(self) -> Service:
        return Service(
            self, self, self, self.time_slicer, self.reads_only_own_tasks, self.failures, self.restricted_users
        )

    def request(self, method: str, target: str, body: Any = None, caller: Caller = ALICE) -> ApiRequest:
        """Build an ApiRequest."""
        path, _, text = target.partition("?")
        query = dict(field.split("=", 1) for field in text.split("&")) if text else {}
        raw = body if isinstance(body, bytes) else b"" if body is None else msgspec.json.encode(body)
        return ApiRequest(method, path, query, caller, raw, origin=caller.origin, upload=upload_of(raw))

    async def add(self, task: dict[str, Any] | None = None, caller: Caller = ALICE) -> str:
        """Submit one task and return its ID."""
        status, response = await self.call("POST", "/v1/tasks", task or {"argv": ["true"]}, caller)
        assert status == 200, response
        task_id: str = response["ids"][0]
        return task_id

    def write(self, array: str, *numbers: int) -> list[str]:
        """Materialize the array tasks with these indexes, and return their IDs."""
        row = self.stored[raw_id(array)]
        array_tasks = ArrayTaskBuilder(row.id, decode_spec(row.spec))
        specs = {array_task_id(row.id, number): array_tasks.spec(number) for number in numbers}
        new = [NewTask(task_id, spec, encode(spec)) for task_id, spec in specs.items()]
        self.stored.update({task.id: row_of(task) for task in new})
        return [id_text(task.id) for task in new]

    def start(self, task_id: str, worker: int = 8) -> None:
        """Start an attempt."""

        def change(record: Record) -> TaskState:
            number = len(record.attempts) + 1
            record.attempts.append(Attempt(number, TERM, 5, worker, self.now_utc(), self.now_utc()))
            return TaskState.RUNNING

        self._change(task_id, change)

    def finish(
        self,
        task_id: str,
        report: Report | bytes = Report(exit_code=0),  # noqa: B008 (frozen)
        outcome: Outcome = Outcome.OK,
        state: TaskState = TaskState.SUCCEEDED,
        reason: str = "",
        *,
        worker: int = 8,
    ) -> None:
        """Finish the active attempt, starting one first if needed. A non-final `state` allows another attempt."""
        row = self.stored[raw_id(task_id)]
        attempts = decode_record(row.record).attempts
        if not attempts or attempts[-1].outcome is not None:
            self.start(task_id, worker)

        def change(record: Record) -> TaskState:
            last = record.attempts[-1]
            last.outcome, last.ended_utc, last.reason = outcome, self.now_utc(), reason
            last.report = report if isinstance(report, bytes) else encode(report)
            record_snapshots(last, decode_report(last.report).snapshots)
            if is_array(row.id):
                record.reason = reason
            return state

        self._change(task_id, change)

    def change(self, task_id: str, state: TaskState, **fields: Any) -> None:
        """Set the task's state and the given fields of its record."""

        def change(record: Record) -> TaskState:
            for name, value in fields.items():
                setattr(record, name, value)
            return state

        self._change(task_id, change)

    def change_node(self, node_id: int, **fields: Any) -> None:
        self.nodes_by_id[node_id] = replace(self.nodes_by_id[node_id], **fields)

    def _change(self, task_id: str, change: Callable[[Record], TaskState]) -> None:
        row = self.stored[raw_id(task_id)]
        record = decode_record(row.record)
        state = change(record)
        now_utc = self.now_utc()
        record.decided = CommitId(TERM, 6) if state.is_final else None
        row = replace(row, state=int(state), changed_s=now_utc, finished_s=0.0, record=encode(record))
        if state.is_final:
            mark = compute_retention_mark(decode_spec(row.spec), record, state, now_utc)
            row = replace(row, finished_s=now_utc, notability=NOT_RETAINED if is_array_task(row.id) else mark)
            for watch in list(self.watches):
                watch.notify(change_from_row(row))
        self.stored[row.id] = row
        for node in list(self.nodes_by_id.values()):
            if node.state == "draining" and not self._has_active_attempt(node.node_id):
                self.change_node(node.node_id, state="drained")

    def _has_active_attempt(self, node_id: int) -> bool:
        attempts = (decode_record(row.record).active_attempt for row in self.stored.values())
        return any(attempt is not None and attempt.worker == node_id for attempt in attempts)

    # -- Service -------------------------------------------------------------------------------------------------------

    @property
    def is_leader(self) -> bool:
        return self.has_leadership

    def audit(self, request: ApiRequest, response: ApiResponse) -> None:
        self.audited.append((request, response))

    async def relay(self, request: ApiRequest) -> ApiResponse:
        if self.is_stopping:
            raise Stopping()
        if self.has_leadership:
            return await dispatch(request, self.api, is_relayed=True)
        self.relayed.append(request)
        if self.leader is None:
            raise NoLeader()
        return await dispatch(request, self.leader.api, is_relayed=True)

    async def local_reads(self) -> LocalReads:
        return self.allowed_reads

    def now_utc(self) -> float:
        return self.now

    def new_task_id(self) -> bytes:
        self._last += 1
        head = int(self.now_utc() * 1000).to_bytes(6) + b"\x70\x00\x80\x00"
        return head + (self._last << 8).to_bytes(6)  # Leave a gap for IDs derived by incrementing this one.

    def handler(self, type: str) -> tuple[HandlerDefaults, ParamsCheck | None]:
        def check(params: bytes) -> None:
            raise InvalidRequest(self.wrong_params[type], field="params.width")

        return self.defaults.get(type, HandlerDefaults()), check if type in self.wrong_params else None

    @property
    def metadata(self) -> FakeService:
        return self

    def rows_of_kind(self, kind: MetadataKind) -> Iterator[MetadataRow]:
        return (row for row in self.named_rows.values() if row.kind == kind)

    def get(self, kind: MetadataKind, owner: str, name: str) -> MetadataRow | None:
        return self.named_rows.get((kind, owner, name))

    def watermark(self, owner: str, name: str) -> float:
        return self.marks.get((owner, name), 0.0)

    async def set_metadata(
        self, kind: MetadataKind, owner: str, name: str, value: bytes, *, may_use_reserve: bool = False
    ) -> None:
        self._last += 1
        self.named_rows.pop((kind, owner, name), None)
        if value:
            commit_id = CommitId(TERM, self._last)
            row = MetadataRow(kind, owner, name, value, 0.0, self.now_utc(), commit_id, commit_id)
            self.named_rows[row.key] = row

    def key_ids(self) -> list[str]:
        return self.signer.key_ids()

    async def is_access_revoked(self, access: Access, /) -> bool:
        return (access.token or access.user) in self.revoked

    async def protect_files(self, tasks: list[NewTask], /) -> bool:
        return True

    async def submit(
        self, tasks: list[NewTask], run: ScheduledRun | None = None, *, may_use_reserve: bool = False
    ) -> Receipt:
        if self.submit_error is not None:
            raise self.submit_error
        if run is not None:
            self.marks[run.owner, watermark_name("ran", run)] = run.at_utc
        self.submissions.append(list(tasks))
        known = {task.id for task in tasks if task.id in self.stored}
        for task in tasks:
            if task.id not in known:
                self.stored[task.id] = row_of(self._with_job_number(task))
            if original := self.stored.get(task.spec.retry_of):
                is_superseded_call = original.notability == FAILED_CALL and not is_array(original.id)
                mark = NOT_RETAINED if is_superseded_call else original.notability
                self.stored[original.id] = replace(original, retried_as=task.id, notability=mark)
        return Receipt(known, self.durability)

    def _with_job_number(self, task: NewTask) -> NewTask:
        if task.spec.software != SLURM_JOB:
            return task
        spec = replace(task.spec, job_number=job_number(self._job_count, leader_index=0))
        self._job_count += 1 + (array_size(spec.array) if spec.array is not None else 0)
        return NewTask(task.id, spec, encode(spec))

    async def cancel(self, ids: list[bytes], user: str, *, is_by_id: bool) -> list[bytes]:
        if self.cancel_error is not None:
            raise self.cancel_error
        unfinished = [task_id for task_id in ids if self.stored[task_id].state not in FINAL]
        for task_id in unfinished:
            self._cancel(self.stored[task_id])
        return unfinished

    def _cancel(self, row: TaskRow) -> None:
        """Request cancellation. A task stays unfinished until its attempt finishes, and an array until its tasks do."""
        state = TaskState.CANCELLING if decode_record(row.record).active_attempt else TaskState.CANCELLED
        if row.state == TaskState.OPEN:
            for array_task in self._unfinished_array_tasks(row.id):
                self._cancel(array_task)
            if self._unfinished_array_tasks(row.id):
                state = TaskState.OPEN
        self.change(id_text(row.id), state, cancel_requested=True)

    def _unfinished_array_tasks(self, array: bytes) -> list[TaskRow]:
        return [row for row in self.stored.values() if _is_in_array(row, array) and row.state not in FINAL]

    async def drain(self, node_id: int, reason: str | None) -> None:
        view = self.nodes_by_id[node_id]
        if "worker" not in view.roles:
            raise NotFound(f"no worker has node ID {node_id}")
        if not _is_connected(view):
            state = view.state
        elif reason is None:
            state = "up"
        else:
            state = "draining" if self._has_active_attempt(node_id) else "drained"
        self.change_node(node_id, state=state, drain_reason=reason or "")

    async def reload(self) -> Reloaded:
        return Reloaded([])

    async def set_pause(self, user: str, pause_request: PauseRequest | None, /) -> OwnWorker:
        self.pause = pause_request
        return OwnWorker("head", f"paused by {user}" if pause_request is not None else "", 0)

    async def forward_to_local_worker(self, request: ApiRequest, wait_s: float, /) -> ApiResponse:
        return ApiResponse(body=msgspec.json.encode({"forwarded": request.query}))

    async def wait_for_offers(self) -> bool:
        return False

    async def services(self) -> ServiceList:
        return self.service_list

    async def forget(self, node_id: int) -> None:
        if _is_connected(self.nodes_by_id[node_id]):
            raise Conflict("the node is connected: stop taskd there first")
        del self.nodes_by_id[node_id]

    async def rows(self, ids: list[bytes]) -> list[TaskRow]:
        assert len(ids) <= 1000
        await asyncio.sleep(0)  # Simulate database latency.
        return [self.stored[task_id] for task_id in ids if task_id in self.stored]

    async def stored_ids(self, tasks: list[NewTask]) -> set[bytes]:
        return {task.id for task in tasks if task.id in self.stored}

    async def states(self, ids: list[bytes]) -> dict[bytes, int]:
        await asyncio.sleep(0)  # Another process reads them.
        return {task_id: self.stored[task_id].state for task_id in ids if task_id in self.stored}

    def progress(self, array: bytes) -> dict[str, int] | None:
        row = self.stored.get(array)
        return self._count(row) if row is not None and row.state == TaskState.OPEN else None

    def delayed_tasks(self) -> dict[bytes, bytes]:
        return {}

    def uploading_archive(self, id: bytes, caller: Caller) -> str:
        return ""

    def reported_progress(self, id: bytes, user: str = "") -> ProgressView | None:
        is_hidden = user and id in self.reports and self.stored[id].owner != user
        return None if is_hidden else self.reports.get(id)

    async def count(self, array: TaskRow) -> dict[str, int]:
        return self._count(array)

    def _count(self, array: TaskRow) -> dict[str, int]:
        states, _ = count_array_tasks(self.stored, array.id)
        counts = [states.get(state, 0) for state in range(max(TaskState) + 1)]
        return self.counts.get(array.id) or asdict(compute_progress(decode_spec(array.spec), counts))

    def digests(self, text: str) -> list[bytes]:
        return self.signer.digests(text)

    async def ids_with_suffix(self, suffix: str, limit: int) -> list[bytes]:
        ids = (task_id for task_id in self.stored if task_id.hex().endswith(suffix) and not is_array_task(task_id))
        return sorted(ids, reverse=True)[:limit]

    async def jobs(self, number: int, limit: int) -> list[bytes]:
        return sorted((row.id for row in self.stored.values() if row.job_number == number), reverse=True)[:limit]

    async def newest(self, owner: str, *, only_arrays: bool) -> bytes | None:
        return await find_latest_submission(self, owner, self.now_utc(), only_arrays=only_arrays)

    async def watch(self, ids: list[bytes]) -> FakeWatch:
        return FakeWatch(self, ids)

    def is_provisional(self, commit_id: CommitId) -> bool:
        return commit_id.term.node_id in self.provisional_leaders

    async def explain(self, id: bytes) -> Explanation | None:
        row = self.stored.get(id)
        if row is None or TaskState(row.state).is_final:
            return None
        state = TaskState(row.state)
        if_queued = self.explain_spec(decode_spec(row.spec))
        return replace(
            if_queued,
            id=id_text(id),
            state=state.display_name,
            reason=_REASON_BY_STATE.get(state, if_queued.reason),
            text=self.wait_reason or if_queued.text,
            until=decode_record(row.record).due_utc or None,
        )

    def explain_spec(self, spec: TaskSpec) -> Explanation:
        fit = NodeFit(8, "worker-a", False, True, "all 2 slots are busy")
        return Explanation("", "queued", "Resources", "every worker is busy", 0, None, [fit])

    async def requeue(self, keys: list[AttemptKey]) -> list[bytes]:
        return [key.task_id for key in keys]

    async def enter(self, key: AttemptKey, stream: str) -> bool:
        return True

    async def query_directories(self, worker: int, query: DirectoryQuery) -> bytes:
        raise Unavailable("that machine is off")

    async def stored_series(self, worker: int, query: SeriesQuery) -> bytes:
        raise Unavailable("that machine is off")

    async def recorded_series(self, stream: RecordedStream, points_max: int) -> bytes:
        return msgspec.msgpack.encode(ReadStateCache().handle_request(stream, points_max))

    def newest_metrics(self, id: bytes) -> dict[str, float]:
        return {}

    async def send_signal(self, keys: list[AttemptKey], number: int, target: SignalTarget) -> list[bytes]:
        return [key.task_id for key in keys]

    async def end_executor(self, executor_id: str) -> None:
        """Do nothing, because there are no workers."""

    async def output(
        self, id: bytes, attempt: int, worker: int, stream: str, offset: int, follow: bool
    ) -> AsyncIterator[tuple[int, bytes]]:
        self.output_calls.append((attempt, stream, offset, follow))
        source = self.outputs.get((attempt, stream))
        if source is None:
            return
        self.open_streams += 1
        try:
            async for part in source(offset, follow):
                if isinstance(part, int):
                    offset = part
                else:
                    yield offset, part
                    offset += len(part)
        finally:
            self.open_streams -= 1

    @property
    def settings(self) -> dict[str, bytes]:
        return {row.name: row.value for row in self.named_rows.values() if row.kind == "queue"}

    def queues(self) -> list[QueueView]:
        running, waiting = Counter[str](), Counter[str]()
        for row in self.stored.values():
            if row.state == TaskState.OPEN:
                waiting[row.queue] += self._count(row)["unmaterialized"]
            elif row.state not in FINAL:
                counter = running if decode_record(row.record).active_attempt else waiting
                counter[row.queue] += 1
        settings = {name: decode_queue_settings(value) for name, value in self.settings.items()}
        return [
            QueueView(name, running=running[name], waiting=waiting[name], **asdict(settings.get(name, QueueSettings())))
            for name in sorted({*settings, *(running + waiting)})
        ]

    def limits(self) -> list[LimitView]:
        return [LimitView("matlab", 5, {"alice": 2, "bob": 3})]

    def nodes(self) -> list[NodeView]:
        return list(self.nodes_by_id.values())

    def running_on(self, node_id: int) -> list[NodeTask]:
        view = self.nodes_by_id.get(node_id)
        return [] if view is None else view.tasks

    def is_offline(self, node_id: int) -> bool:
        return False

    def node_name(self, node_id: int) -> str:
        view = self.nodes_by_id.get(node_id)
        return str(node_id) if view is None else view.name

    def handlers(self) -> list[HandlerView]:
        return [HandlerView("resize", "Resize an image.", "1", msgspec.Raw(b'{"type":"object"}'), [8])]

    async def events(self, event_filter: EventFilter) -> AsyncIterator[list[EventView]]:
        self.open_streams += 1
        try:
            while (event := await self.event_queue.get()) is not None:
                if passes_filter(event, event_filter):
                    yield [event]
        finally:
            self.open_streams -= 1

    def status(self) -> ClusterView:
        local_node, replica = (
            (7, "head") if self.has_leadership else (9, "second"),
            SchedulerView(7, "head", "leading", 0, 0, True),
        )
        return ClusterView(
            "default", *local_node, ["scheduler"], 7, "head", 3, "ok", "", self.durability, 1, 1, 2, 0, {"queued": 1},
            "0",
            [replica], self.has_leadership, self.rejection_reason,
            read=("own" if self.reads_only_own_tasks else "all",),
        )  # fmt: skip

    def ready(self) -> Ready:
        return Ready(self.is_ready, "" if self.is_ready else "no leader is known")

    def metrics(self) -> bytes:
        return b"taskd_is_leader 1\n"

    async def put_archive(self, caller: Caller, name: str, upload: StreamedBody) -> ApiResponse:
        if not re.fullmatch(ARCHIVE_NAME_PATTERN, name):
            raise NotFound("invalid archive name")
        if name not in self.archives:
            content = b"".join([part async for part in upload.parts])
            if sha256(content).hexdigest() != name:
                raise Conflict(f"the uploaded bytes do not match {name}")
            self.archives[name] = content
        return ApiResponse(body=b'{"copies":1}')

    async def read_stream(self, caller: Caller, name: str) -> ApiResponse:
        return await self.get_archive(caller, name)

    async def clean_archives(self, request: CleanRequest, /) -> CleanedArchives:
        return CleanedArchives(0, set())

    async def absent_archives(self, names: set[str], /) -> AbsentArchives:
        return {}

    def protecting_archives(self, names: set[str], /) -> AbstractAsyncContextManager[AbsentArchives]:
        return nullcontext({})

    async def get_archive(self, caller: Caller, name: str) -> ApiResponse:
        if name not in self.archives:
            raise NotFound(f"the archive {name} is not stored")

        async def parts() -> AsyncIterator[bytes]:
            try:
                yield self.archives[name]
            finally:
                self.download_ended.set()

        return ApiResponse(content_type="application/x-tar", stream=parts())

    async def file_store(self) -> FileStore:
        return FileStore(0, 1 << 30, [])

    async def backup(self) -> AsyncIterator[bytes]:
        yield b"manifest"
        yield b"database"

    async def live(self, caller: Caller, /) -> AsyncIterator[bytes]:
        yield b"{}"

    def worker_sizes(self) -> dict[int, WorkerSize]:
        return {}

    def would_reject(self, worker: int, spec: TaskSpec) -> bool:
        """The workers run commands as their submitters."""
        return spec.origin == "worker"

    def is_excluded(self, worker: int, spec: TaskSpec) -> bool:
        return False

    def is_any_scheduler_offline(self) -> bool:
        return False

    def finished_age_max_s(self) -> float:
        return 7 * 86_400.0

    async def usage(self, query: UsageQuery, after: bytes) -> UsagePage:
        rows = [self.stored[task_id] for task_id in sorted(self.stored) if task_id > after][:100]
        return sum_usage([_usage_columns(row, query) for row in rows], query)

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        rows = await self.list(query)
        return rows, _sort_key(rows[-1], query) if len(rows) == query.limit else None

    async def list(self, query: Query) -> list[TaskRow]:
        self.queries.append(query)
        rows = sorted(self.stored.values(), key=lambda row: _sort_key(row, query), reverse=True)
        return [row for row in rows if _matches(row, query)][: query.limit]


AsyncBytes = Callable[[int, bool], AsyncIterator[bytes | int]]  # An int is the offset of the next bytes.


def _usage_columns(row: TaskRow, query: UsageQuery) -> UsageColumns:
    spec, record = (row.spec, row.record) if query.owner in ("", row.owner) else (None, None)
    return row.id, row.owner, row.queue, row.type, row.finished_s, spec, record


def _sort_key(row: TaskRow, query: Query) -> bytes:
    return list_position(row) if query.by_position else row.id


def _matches(row: TaskRow, query: Query) -> bool:
    return (
        (not query.states or row.state in query.states)
        and not (query.skips_retried and row.retried_as and not is_array(row.id))
        and not 0 < row.finished_s < query.finished_after_utc
        and (not query.queues or row.queue in query.queues)
        and (not query.types or row.type in query.types)
        and (not query.owners or row.owner in query.owners)
        and (not query.names or row.name in query.names)
        and has_labels(row.spec, query.labels)
        and (
            not query.after_prefixes
            or any(it.id.startswith(query.after_prefixes) for it in decode_spec(row.spec).after)
        )
        and (not query.before or _sort_key(row, query) < query.before)
        and _is_of_listed_kind(row, query)
    )


def _is_of_listed_kind(row: TaskRow, query: Query) -> bool:
    if query.array:
        return _is_in_array(row, query.array)
    if query.with_array_tasks:
        return True
    return is_array(row.id) if query.only_arrays else not is_array_task(row.id)


def _is_in_array(row: TaskRow, array: bytes) -> bool:
    first, upper_bound = task_id_range(array)
    return first <= row.id < upper_bound


def _is_connected(view: NodeView) -> bool:
    return view.state not in ("lost", "stopped")


def passes_filter(event: EventView, event_filter: EventFilter) -> bool:
    return event_filter.matches(event.kind, raw_id(event.id))


def row_of(task: NewTask) -> TaskRow:
    spec = task.spec
    if spec.after and not is_array_task(task.id):
        state = TaskState.WAITING
    elif spec.not_before_utc > spec.submitted_s and not is_array_task(task.id):
        state = TaskState.SCHEDULED
    else:
        state = TaskState.OPEN if spec.array is not None else TaskState.QUEUED
    record = encode(Record([], due_utc=spec.not_before_utc if state is TaskState.SCHEDULED else 0.0))
    return TaskRow(
        task.id, int(state), spec.priority, spec.queue, spec.type, spec.name, spec.owner, spec.submitted_s,
        spec.submitted_s, 0.0, TERM.epoch, TERM.node_id, TERM.boot, 1, task.spec_bytes, record,
        job_number=spec.job_number,
    )  # fmt: skip


def node_view(node_id: int, name: str, roles: list[str] | None = None) -> NodeView:
    return NodeView(
        node_id, name, roles or ["worker"], "up", node_id == 7, "0", "local", 2, 0, 0, {"cpus": 2.0}, {}, {},
        ["command"], 0.0, 0.0, "", NOW_UTC,
    )  # fmt: skip


def raw_id(task_id: str) -> bytes:
    return bytes.fromhex(task_id.replace("-", ""))


def written(data: bytes) -> AsyncBytes:
    """Return an output source that serves `data`."""

    async def read(offset: int, follow: bool) -> AsyncIterator[bytes]:
        for start in range(offset, len(data), 64 << 10):
            yield data[start : start + (64 << 10)]

    return read
