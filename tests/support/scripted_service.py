"""A FakeService whose tasks run by themselves, on a cluster of the scheduler `head` and the worker `arm`.

A task's type, or the first word of its command, selects its behavior.

    echo             handler: returns params["value"]
    fail             handler: raises ValueError("no luck")
    hold             handler or command: runs until `release` or a cancel
    stubborn         command: runs until `release`
    print TEXT...    command: writes TEXT to stdout, each argument after the first to stderr
    exit N TEXT...   command: writes each TEXT to stderr and exits with this exit code
    signal N         command: is killed by this signal
    timeout, expire  command: times out or expires
    true             command: exit code 0

Any other task stays queued. There are no timers and no placement: a start time never arrives, a retry has no backoff,
and a task starts regardless of slots, constraints, limits, and the settings of its queue or array.
"""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from taskd.api.service import Caller, Receipt
from taskd.client.ids import new_id
from taskd.core.events import NewTask
from taskd.core.tasks.arrays import indexes_from
from taskd.core.tasks.retry import allowed_retries, count_failures
from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.spec import (
    FINAL,
    ErrorInfo,
    Outcome,
    Report,
    TaskSpec,
    TaskState,
    decode_record,
    decode_spec,
)
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.cluster import ClusterView, EventFilter, EventView, NodeView, SchedulerView
from taskd.schema.live import Live, LiveNode
from taskd.schema.problems import ProblemView
from taskd.schema.tasks import Explanation, NodeFit
from taskd.version import VERSION
from tests.support.fake_service import FakeService, passes_filter, raw_id

HEAD, ARM = 1, 2  # node IDs

_HEAD = NodeView(
    HEAD, "head", ["scheduler"], "up", is_leader=True, version=VERSION, address="10.0.0.1:7710", slots=0, running=0,
    waiting=0, capacity={}, reserved={}, labels={}, types=[], clock_offset_s=0.001, round_trip_s=0.0004,
    drain_reason="", seen=1_767_225_600.0,
)  # fmt: skip
_ARM = replace(
    _HEAD, node_id=ARM, name="arm", roles=["worker"], is_leader=False, slots=4, running=1, types=["command", "echo"],
    capacity={"cpus": 4.0, "memory": float(8 << 30)}, reserved={"cpus": 1.0}, labels={"os": "debian", "files": "yes"},
)  # fmt: skip
_CLUSTER = ClusterView(
    "default", HEAD, "head", ["scheduler"], leader=HEAD, leader_name="head", term=3, health="ok", reason="",
    durability="local", schedulers=1, workers=1, slots=4, running=1, tasks={"queued": 2, "running": 1},
    version=VERSION, replicas=[SchedulerView(HEAD, "head", "leading", 0, 0.0, True)],
)  # fmt: skip
_HANDLER_ERROR = ErrorInfo("ValueError", "no luck", "Traceback …\nValueError: no luck\n")


def problem(kind: str, text: str, node: str = "", *, advice: str = "repair it", detail: str = "") -> ProblemView:
    """Return a problem that started just now."""
    return ProblemView(kind, ARM if node else None, node, time.time(), text, advice, detail)


class ScriptedService(FakeService):
    """A fake service that runs its tasks. It uses the real clock, because clients derive task IDs from theirs."""

    def __init__(self) -> None:
        super().__init__()
        self.node_id = HEAD
        self.nodes_by_id = {HEAD: _HEAD, ARM: _ARM}
        self.explanations: list[dict[str, Any]] = []  # fields of the next explanations; the last repeats
        self.durabilities: list[Literal["local", "replicated"]] = ["replicated"]  # likewise, per submission
        self.event_views: list[EventView] = []  # Every subscriber receives those that pass its filter.
        self.should_end_events = True  # close the stream after those
        self.runs_as_owner: bool | None = None  # reported for the worker in plans
        self.is_busy = False  # new tasks wait for `run_queued`
        self._status = _CLUSTER
        self._queued: deque[bytes] = deque()
        self._written: dict[tuple[bytes, str], bytes] = {}  # by task and stream
        self._changed = asyncio.Condition()

    # -- Test controls -------------------------------------------------------------------------------------------------

    def change_cluster(self, **fields: Any) -> None:
        self._status = replace(self._status, **fields)

    async def run_queued(self) -> None:
        self.is_busy = False
        await self._settle()

    async def release(self, result: Any) -> None:
        for task_id in self._in_state(TaskState.RUNNING, TaskState.CANCELLING):
            is_command = self.stored[task_id].type == "command"
            self._finish(task_id, Report(exit_code=0) if is_command else Report(result=msgspec.json.encode(result)))
        await self._settle()

    async def write_output(self, text: str, stream: str) -> None:
        for task_id in self._in_state(TaskState.RUNNING):
            self._print(task_id, stream, text)
        await self.notify()

    async def wait_for(self, check: Callable[[], bool]) -> None:
        """Wait until `check` is true, re-evaluating it after each `notify`."""
        async with self._changed:
            await self._changed.wait_for(check)

    async def notify(self) -> None:
        async with self._changed:
            self._changed.notify_all()

    # -- Task behavior -------------------------------------------------------------------------------------------------

    def _run_task(self, task_id: bytes) -> None:
        if self.stored[task_id].state not in (TaskState.QUEUED, TaskState.OPEN, TaskState.RETRYING):
            return
        spec = decode_spec(self.stored[task_id].spec)
        if spec.array is not None:
            for array_task in self.write(id_text(task_id), *indexes_from(spec.array, 0)):
                self._run_task(raw_id(array_task))
            return
        match spec.argv or spec.shell.split() or [spec.type]:
            case ["echo", *_]:
                value = msgspec.json.decode(spec.params or b"{}").get("value")
                self._finish(task_id, Report(result=msgspec.json.encode(value)))
            case ["fail"]:
                self._finish(task_id, Report(error=_HANDLER_ERROR), Outcome.EXCEPTION, TaskState.FAILED)
            case ["hold" | "stubborn", *_]:
                self.start(id_text(task_id), ARM)
            case ["print", text, *errors]:
                self._print(task_id, "stdout", text if text == "unfinished" else f"{text}\n")
                self._exit(task_id, 0, errors)
            case ["exit", code, *errors]:
                self._exit(task_id, int(code), errors)
            case ["signal", number]:
                self._finish(task_id, Report(signal=int(number)), Outcome.SIGNAL, TaskState.FAILED)
            case ["timeout"]:
                self._finish(task_id, Report(signal=15), Outcome.TIMEOUT, TaskState.TIMED_OUT)
            case ["expire"]:
                self.change(id_text(task_id), TaskState.EXPIRED, reason="it did not start before its deadline")
            case ["true", *_]:
                self._exit(task_id, 0, [])

    def _print(self, task_id: bytes, stream: str, text: str) -> None:
        self._written[task_id, stream] = self._printed(task_id, stream) + text.encode()

    def _printed(self, task_id: bytes, stream: str) -> bytes:
        return self._written.get((task_id, stream), b"")

    def _exit(self, task_id: bytes, code: int, errors: list[str]) -> None:
        for line in errors:
            self._print(task_id, "stderr", f"{line}\n")
        if code:
            self._finish(task_id, Report(exit_code=code), Outcome.EXIT_NONZERO, TaskState.FAILED)
        else:
            self._finish(task_id, Report(exit_code=0))

    def _finish(
        self, task_id: bytes, report: Report, outcome: Outcome = Outcome.OK, state: TaskState = TaskState.SUCCEEDED
    ) -> None:
        row = self.stored[task_id]
        record = decode_record(row.record)
        out, err = (self._printed(task_id, stream) for stream in ("stdout", "stderr"))
        if record.cancel_requested:
            # A command that exits with 0 after SIGTERM has not completed its work.
            outcome = Outcome.SIGNAL if report.signal else Outcome.PREEMPTED
            state = TaskState.CANCELLED
        elif outcome is not Outcome.OK and count_failures(record) < allowed_retries(decode_spec(row.spec), record):
            state = TaskState.RETRYING
            self._written[task_id, "stdout"] = self._written[task_id, "stderr"] = b""
            self._queued.append(task_id)
        report = replace(report, stdout_tail=out, stdout_bytes=len(out), stderr_tail=err, stderr_bytes=len(err))
        self.finish(
            id_text(task_id), replace(report, memory_peak_bytes=12 << 20, cpu_s=0.5), outcome, state, worker=ARM
        )

    async def _settle(self) -> None:
        """Advance all tasks until nothing changes, and notify waiters."""
        before = None
        while before != self.stored:
            before = self.stored.copy()
            while self._queued and not self.is_busy:
                self._run_task(self._queued.popleft())
            for array in self._in_state(TaskState.OPEN):
                self._finish_array_if_done(self.stored[array])
            for dependent in self._in_state(TaskState.WAITING):
                self._check_dependencies(dependent)
        await self.notify()

    def _finish_array_if_done(self, array: TaskRow) -> None:
        count = self._count(array)
        if count["unmaterialized"] + count["queued"] + count["running"]:
            return
        if count["succeeded"] == count["total"]:
            state = TaskState.SUCCEEDED
        else:
            state = TaskState.CANCELLED if decode_record(array.record).cancel_requested else TaskState.FAILED
        reason = ", ".join(f"{count[name]} {name}" for name in ("succeeded", "failed", "cancelled") if count[name])
        self.change(id_text(array.id), state, reason=reason)

    def _check_dependencies(self, task_id: bytes) -> None:
        """Cancel a waiting task if one of its conditions has failed, or release it if all are met."""
        spec = decode_spec(self.stored[task_id].spec)
        finished = [
            (condition, upstream)
            for condition in spec.after
            if (upstream := self.stored.get(condition.id)) and upstream.state in FINAL
        ]
        for condition, upstream in finished:
            has_succeeded = None if decode_record(upstream.record).is_skipped else upstream.state == TaskState.SUCCEEDED
            if not condition.is_satisfied(has_succeeded):
                is_skipped = has_succeeded is not False
                self.change(id_text(task_id), TaskState.CANCELLED, reason_code="dependency", is_skipped=is_skipped)
                return
        if len(finished) < len(spec.after):
            return
        now_utc = self.now_utc()
        if (due_utc := max(spec.not_before_utc, now_utc + spec.delay_s)) > now_utc:
            self.change(id_text(task_id), TaskState.SCHEDULED, due_utc=due_utc)
        else:
            self.change(id_text(task_id), TaskState.QUEUED if spec.array is None else TaskState.OPEN)
            self._queued.append(task_id)

    def _in_state(self, *states: TaskState) -> list[bytes]:
        return [row.id for row in self.stored.values() if row.state in states]

    # -- Service -------------------------------------------------------------------------------------------------------

    def now_utc(self) -> float:
        return time.time()

    def new_task_id(self) -> bytes:
        return raw_id(new_id())  # Share the in-process clients' generator, so that `last` is always the newest.

    async def submit(
        self, tasks: list[NewTask], run: ScheduledRun | None = None, *, may_use_reserve: bool = False
    ) -> Receipt:
        self.durability = _next_scripted(self.durabilities)
        receipt = await super().submit(tasks, run)
        self._queued += [task.id for task in tasks if task.id not in receipt.known]
        await self._settle()
        return receipt

    async def cancel(self, ids: list[bytes], user: str, *, is_by_id: bool) -> list[bytes]:
        unfinished = await super().cancel(ids, user, is_by_id=is_by_id)
        for task_id in self._in_state(TaskState.CANCELLING):
            if decode_spec(self.stored[task_id].spec).argv != ("stubborn",):
                self._finish(task_id, Report(signal=15))
        await self._settle()
        return unfinished

    async def output(
        self, id: bytes, attempt: int, worker: int, stream: str, offset: int, follow: bool
    ) -> AsyncIterator[tuple[int, bytes]]:
        def has_update() -> bool:
            return len(self._printed(id, stream)) > offset or self.stored[id].state in FINAL

        if offset < 0:
            offset = max(0, len(self._printed(id, stream)) + offset)
        while True:
            if follow:
                await self.wait_for(has_update)
            if not (data := self._printed(id, stream)[offset:]):
                return
            yield offset, data
            offset += len(data)

    async def explain(self, id: bytes) -> Explanation | None:
        explanation = await super().explain(id)
        if explanation is None or not self.explanations:
            return explanation
        return replace(explanation, **_next_scripted(self.explanations))

    def explain_spec(self, spec: TaskSpec) -> Explanation:
        text = "every worker that could run it is busy, and 3 tasks come first"
        fit = NodeFit(ARM, "arm", False, True, "all 4 slots are busy", runs_as_owner=self.runs_as_owner)
        return Explanation("", "queued", "Resources", text, 3, None, [fit])

    def status(self) -> ClusterView:
        return self._status

    async def events(self, event_filter: EventFilter) -> AsyncIterator[list[EventView]]:
        yield [event for event in self.event_views if passes_filter(event, event_filter)]
        await self.wait_for(lambda: self.should_end_events)

    async def live(self, caller: Caller, /) -> AsyncIterator[bytes]:
        """Yield a summary now and whenever the worker changes."""
        while True:
            arm = self.nodes_by_id[ARM]
            node = LiveNode(
                ARM, arm.name, arm.state, arm.slots, arm.running, arm.drain_reason or arm.unavailable_reason
            )
            summary = Live(self.now_utc(), "default", "ok", (), "head", disks=1, tasks=self._status.tasks, nodes=[node])
            yield msgspec.json.encode(replace(summary, slots=(1, 4), reserved={"cpus": (1.0, 4.0)}))
            await self.wait_for(lambda shown=arm: self.nodes_by_id[ARM] != shown)


def _next_scripted(script: list[Any]) -> Any:
    return script.pop(0) if len(script) > 1 else script[0]
