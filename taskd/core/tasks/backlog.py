"""The compact form of tasks that are only on disk: their IDs, each paired with the time that orders it."""

from collections.abc import Callable, Iterable, Iterator
from struct import Struct as Layout

import msgspec
from msgspec import Struct

from taskd.core.tasks.arrays import is_array, is_array_task
from taskd.core.tasks.privilege_guards import task_kinds
from taskd.core.tasks.spec import Condition, ExecTarget, TaskState, decode_record
from taskd.protocol.messages import TaskRow

ID_BYTES = 16

# A timed ID packs a time and a task ID. The bytes sort by time, for times since 1970.
_TIMED_ID = Layout(f">d{ID_BYTES}s")
TIMED_ID_BYTES = _TIMED_ID.size
pack_timed_id: Callable[[float, bytes], bytes] = _TIMED_ID.pack
unpack_timed_id: Callable[[bytes], tuple[float, bytes]] = _TIMED_ID.unpack
_QUEUED = int(TaskState.QUEUED)
_WAITING = int(TaskState.WAITING)
_DELAYED = (int(TaskState.SCHEDULED), int(TaskState.RETRYING))
_COMPACT_STATES = frozenset({_QUEUED, _WAITING, *_DELAYED})


class ReadyTasks(Struct, array_like=True):
    """Queued tasks of one scheduling class, priority and queue.

    `spec` is the spec of any one of them. `timed_ids` holds each task's submission time and ID.
    """

    spec: bytes
    timed_ids: bytes


class DelayedTasks(Struct, array_like=True):
    """Tasks of one scheduling class that are waiting for their start time.

    `spec` is the spec of any one of them. `timed_ids` holds each task's due time and ID.
    """

    state: int
    spec: bytes
    timed_ids: bytes


class WaitingCount(Struct, array_like=True):
    """The number of tasks in one scheduling class that are waiting for dependencies, and the spec of one of them."""

    spec: bytes
    count: int


class Dependent(Struct, array_like=True):
    """A task that has dependencies, whether or not it still waits for them."""

    id: bytes
    state: int
    after: tuple[Condition, ...]


class Backlog(Struct, array_like=True):
    """The unfinished tasks, as loaded by a new leader.

    Waiting tasks are in compact form; arrays and all other tasks are full `rows`. `deadlines` holds the timed IDs of
    start deadlines, and `dependents` the compact tasks that have dependencies. In `ready` and `delayed`, array tasks
    are grouped separately from other tasks. They inherit their array's dependencies.
    """

    rows: list[TaskRow]
    ready: list[ReadyTasks]
    delayed: list[DelayedTasks]
    deadlines: bytes
    dependents: list[Dependent] = []
    waiting: list[WaitingCount] = []

    def split(self, size: int) -> list[Backlog]:
        """Split the backlog into one or more parts, so that a new leader can load one per tick.

        Each has at most `size` rows and `size` groups of each kind.
        """
        longest = max(len(self.rows), len(self.ready), len(self.delayed), len(self.waiting), 1)
        spans = [slice(start, start + size) for start in range(0, longest, size)]
        parts = [
            Backlog(self.rows[span], self.ready[span], self.delayed[span], b"", [], self.waiting[span])
            for span in spans
        ]
        parts[-1].deadlines = self.deadlines
        parts[-1].dependents = self.dependents
        return parts


class _FilesFields(Struct):
    resume: bool = False
    fetch: tuple[str, ...] = ()


class _SchedulingFields(Struct):
    """The spec fields that decide where and when a task runs, decodable without the cost of the rest.

    After a restart, any other TaskSpec field has no effect until the task is read.
    """

    constraints: tuple[str, ...] = ()
    resources: dict[str, int] = {}
    deadline_utc: float = msgspec.field(default=0.0, name="deadline_s")
    origin: str = "scheduler"
    on_lost: str = "retry"
    after: tuple[Condition, ...] = ()
    limits: dict[str, int] = {}
    parent: bytes = b""
    exclusive: bool = False
    # If any of these is set, a handler call cannot share a process: see slots.py.
    env: msgspec.Raw = msgspec.Raw()
    cwd: str = ""
    many: bool = False
    files: _FilesFields | None = None
    terminal: bool = False
    port: bool = False
    job_number: int = 0
    exec_of: ExecTarget | None = None

    @property
    def returns_files(self) -> bool:
        return self.files is not None and bool(self.files.fetch)

    @property
    def is_preemptible(self) -> bool:
        """Whether the task can be preempted: it resumes from its saved state, and is not interactive or a Slurm job."""
        resumes = self.files is not None and self.files.resume
        can_restart = not (self.terminal or self.port or self.job_number)
        return resumes and can_restart


_decode_class = msgspec.msgpack.Decoder(_SchedulingFields).decode


RowColumns = tuple[bytes, int, int, str, str, str, float, bytes, bytes]  # id, state, priority, queue, type, owner, ...


class BacklogLoader:
    """Builds a Backlog from the rows of unfinished tasks."""

    def __init__(self) -> None:
        self.count = 0  # the number of tasks scanned so far
        self.last_id = b""
        self._ready: dict[tuple[object, ...], tuple[bytes, bytearray]] = {}
        self._delayed: dict[tuple[object, ...], tuple[int, bytes, bytearray]] = {}
        self._waiting: dict[tuple[object, ...], WaitingCount] = {}
        self._deadlines = bytearray()
        self._dependents: list[Dependent] = []

    def add_tasks(self, tasks: Iterable[RowColumns]) -> Iterator[RowColumns]:
        """Add waiting tasks in compact form, and yield the rest, whose full rows must be read.

        `tasks` must be in ID order. Raises msgspec.DecodeError if a task is corrupt.
        """
        for columns in tasks:
            self.count += 1
            self.last_id = columns[0]
            if not self._add_compact(columns):
                yield columns

    def _add_compact(self, columns: RowColumns) -> bool:
        """Add a waiting task in compact form, to the group of its scheduling class.

        Returns False, and adds nothing, if the leader needs the task's full row.
        """
        task_id, state, priority, queue, type, owner, submitted_s, spec, record_bytes = columns
        if state not in _COMPACT_STATES or is_array(task_id):
            return False
        record = decode_record(record_bytes)
        if record.cancel_requested or record.runs_alone:
            return False
        scheduling_class = _decode_class(spec)
        if scheduling_class.on_lost == "fail" and record.is_last_run_lost:
            return False
        if scheduling_class.deadline_utc and not record.may_have_launched:
            self._deadlines += pack_timed_id(scheduling_class.deadline_utc, task_id)
        belongs_to_array = is_array_task(task_id)
        if scheduling_class.after and not belongs_to_array:
            self._dependents.append(Dependent(task_id, state, scheduling_class.after))
        kinds = task_kinds(type, owner, scheduling_class.origin)
        amounts = (tuple(scheduling_class.resources.items()), tuple(sorted(scheduling_class.limits.items())))
        has_process_options = bool(scheduling_class.env or scheduling_class.cwd or scheduling_class.many)
        # The tasks of one group have the same scheduling class, so one spec can stand for all of them.
        group = (
            type,
            queue,
            owner,
            kinds,
            belongs_to_array,
            scheduling_class.on_lost,
            scheduling_class.constraints,
            amounts,
            scheduling_class.parent,
            scheduling_class.exclusive,
            scheduling_class.exec_of is not None,
            scheduling_class.is_preemptible,
            scheduling_class.returns_files,
            bool(scheduling_class.deadline_utc),
            type != "command" and has_process_options,
        )
        if state == _WAITING:
            self._waiting.setdefault(group, WaitingCount(spec, 0)).count += 1
        elif state in _DELAYED:
            _, _, delayed = self._delayed.setdefault((state, group), (state, spec, bytearray()))
            delayed.extend(pack_timed_id(record.due_utc, task_id))
        else:
            _, ready = self._ready.setdefault((priority, group), (spec, bytearray()))
            ready.extend(pack_timed_id(submitted_s, task_id))
        return True

    def backlog(self, full_rows: list[TaskRow]) -> Backlog:
        """Build the backlog of all added tasks. `full_rows` are the rows of those that `add_tasks` yielded."""
        ready = [ReadyTasks(spec, bytes(timed_ids)) for spec, timed_ids in self._ready.values()]
        delayed = [DelayedTasks(state, spec, bytes(timed_ids)) for state, spec, timed_ids in self._delayed.values()]
        return Backlog(
            full_rows, ready, delayed, bytes(self._deadlines), self._dependents, list(self._waiting.values())
        )
