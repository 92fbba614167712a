"""A FakeService whose tasks run by themselves, on a cluster of the scheduler `head` and the worker `arm`.

A task's type, or the first word of its command, selects its behavior. Start times and dependencies are ignored.

    echo             handler: returns params["value"]
    fail             handler: raises ValueError("no luck")
    hold             handler or command: runs until `release` or a cancel
    stubborn         command: runs until `release`
    print TEXT...    command: writes TEXT to stdout, each argument after the first to stderr
    exit N TEXT...   command: writes each TEXT to stderr and exits with this exit code
    signal N         command: is killed by this signal
    timeout, expire  command: times out or expires
    true             command: exit code 0

Any other task stays queued.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from typing import Any, Literal

import msgspec
from msgspec.structs import replace

from taskd.api.service import Caller, Receipt
from taskd.client.ids import new_id
from taskd.core.events import NewTask
from taskd.core.tasks.arrays import indexes_from
from taskd.core.tasks.schedule import ScheduledRun
from taskd.core.tasks.spec import FINAL, ErrorInfo, Outcome, Report, TaskSpec, TaskState, decode_spec
from taskd.protocol.messages import id_text
from taskd.schema.cluster import ClusterView, EventFilter, EventView, NodeView, SchedulerView
from taskd.schema.live import Live, LiveNode
from taskd.schema.problems import ProblemView
from taskd.schema.tasks import Explanation, NodeFit
from taskd.version import VERSION
from tests.support.fake_service import FakeService, raw_id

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
        self.node_views = [_HEAD, _ARM]
        self.explanations: list[dict[str, Any]] = []  # fields of the next explanations; the last repeats
        self.durabilities: list[Literal["local", "replicated"]] = ["replicated"]  # likewise, per submission
        self.event_views: list[EventView] = []  # Every subscriber receives all of them.
        self.should_end_events = True  # close the stream after those
        self.runs_as_owner: bool | None = None  # reported for the worker in plans
        self.is_busy = False  # new tasks wait for `run_queued`
        self._status = _CLUSTER
        self._queued: list[bytes] = []
        self._written: dict[tuple[bytes, str], bytes] = {}  # by task and stream
        self._changed = asyncio.Condition()

    # -- Test controls -------------------------------------------------------------------------------------------------

    def change_cluster(self, **fields: Any) -> None:
        self._status = replace(self._status, **fields)

    async def run_queued(self) -> None:
        self.is_busy = False
        for task_id in self._queued:
            self._run_task(task_id)
        self._queued.clear()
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
        if self.stored[task_id].state in FINAL:
            return
        spec = decode_spec(self.stored[task_id].spec)
        if spec.array is not None:
            self.change(id_text(task_id), TaskState.OPEN)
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
                self.change(id_text(task_id), TaskState.EXPIRED)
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
        out, err = self._printed(task_id, "stdout"), self._printed(task_id, "stderr")
        report = replace(report, stdout_tail=out, stdout_bytes=len(out), stderr_tail=err, stderr_bytes=len(err))
        self.finish(
            id_text(task_id), replace(report, memory_peak_bytes=12 << 20, cpu_s=0.5), outcome, state, worker=ARM
        )

    async def _settle(self) -> None:
        """Finish the arrays whose tasks have all finished, and notify waiters."""
        for array in self._in_state(TaskState.OPEN):
            count = await self.count(self.stored[array])
            if not count["queued"] + count["running"]:
                state = TaskState.FAILED if count["failed"] else TaskState.SUCCEEDED
                self.change(id_text(array), state, reason=f"{count['succeeded']} succeeded, {count['failed']} failed")
        await self.notify()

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
        await (self.notify() if self.is_busy else self.run_queued())
        return receipt

    async def cancel(self, ids: list[bytes], user: str, *, is_by_id: bool) -> list[bytes]:
        unfinished = [task_id for task_id in ids if self.stored[task_id].state not in FINAL]
        for task_id in unfinished:
            if decode_spec(self.stored[task_id].spec).argv == ("stubborn",):
                self.change(id_text(task_id), TaskState.CANCELLING)
            elif self.stored[task_id].state == TaskState.RUNNING:
                self._finish(task_id, Report(signal=15), Outcome.SIGNAL, TaskState.CANCELLED)
            else:
                self.change(id_text(task_id), TaskState.CANCELLED)
        await self._settle()
        return unfinished

    async def output(
        self, id: bytes, attempt: int, worker: int, stream: str, offset: int, follow: bool
    ) -> AsyncIterator[tuple[int, bytes]]:
        def has_update() -> bool:
            return len(self._printed(id, stream)) > offset or self.stored[id].state in FINAL

        while True:
            if follow:
                await self.wait_for(has_update)
            if not (data := self._printed(id, stream)[offset:]):
                return
            yield offset, data
            offset += len(data)

    async def explain(self, id: bytes) -> Explanation | None:
        row = self.stored[id]
        if row.state in FINAL:
            return None
        fields = _next_scripted(self.explanations) if self.explanations else {}
        default = self.explain_spec(decode_spec(row.spec))
        return replace(default, id=id_text(id), state=TaskState(row.state).display_name, **fields)

    def explain_spec(self, spec: TaskSpec) -> Explanation:
        text = "every worker that could run it is busy, and 3 tasks come first"
        fit = NodeFit(ARM, "arm", False, True, "all 4 slots are busy", runs_as_owner=self.runs_as_owner)
        return Explanation("", "queued", "Resources", text, 3, None, [fit])

    async def drain(self, node_id: int, reason: str | None) -> None:
        await super().drain(node_id, reason)
        if reason is not None and self._in_state(TaskState.RUNNING):
            self.change_node(node_id, state="draining")

    def status(self) -> ClusterView:
        return self._status

    async def events(self, event_filter: EventFilter) -> AsyncIterator[list[EventView]]:
        yield self.event_views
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
