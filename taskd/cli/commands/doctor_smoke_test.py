"""Runs one `taskd doctor` test task on each of several workers, and summarizes the outcomes."""

import contextlib
import json
import threading
from collections import defaultdict
from concurrent.futures import Future
from typing import NamedTuple, Protocol

from taskd.cli.commands.doctor_machine import FAIL, NOTE, OK, Finding
from taskd.cli.exit_codes import outcome_text
from taskd.cli.output import sanitize
from taskd.cli.session import Session
from taskd.client import endpoints
from taskd.client.errors import ApiError
from taskd.client.ids import new_id
from taskd.client.request import Deadline, Json
from taskd.client.responses import Result, decode_wait_line
from taskd.errors import TaskdError
from taskd.schema.cluster import Nodes, NodeView
from taskd.schema.tasks import Explanation
from taskd.util.formats.natural_order import natural_key

# The timeout for the test tasks. It is longer than a worker takes to detect that it is out of order.
TIME_S_MAX = 30.0
POLL_INTERVAL_S = 2.0  # How often to check for test tasks that are stuck behind a busy worker.
CANCEL_S_MAX = 5.0
NAMES_SHOWN_MAX = 10
ID_PREFIX = "00000000-d0c7"  # Sorts test tasks as the oldest. See DOCTOR_ID_START in store/base.py.


class TaskVerdict(NamedTuple):
    """The finding level for one worker, and the reason for it."""

    level: str
    reason: str


class SmokeTest(Protocol):
    """One kind of test task, and how to interpret its result."""

    subject: str  # see Finding

    def build_tasks(self, workers: list[NodeView]) -> list[Json]:
        """Return one task per worker, without an ID, constraints or timeouts. Raises TaskdError, OSError."""

    def evaluate(self, result: Result, worker: NodeView) -> TaskVerdict:
        """Return the verdict for a task that succeeded."""

    def success_text(self, names: list[str], reason: str) -> str:
        """Return the message for the workers that passed with this reason."""

    def advice(self, name: str) -> str:
        """Return the advice to show if this worker failed."""


def available_workers(nodes: list[NodeView]) -> list[NodeView]:
    workers = [node for node in nodes if "worker" in node.roles]
    return [worker for worker in workers if worker.state == "up" and not worker.unavailable_reason]


def run_smoke_test(session: Session, workers: list[NodeView], check: SmokeTest) -> list[Finding]:
    """Run a test task as the caller on all workers concurrently. Takes at most about TIME_S_MAX."""
    if not workers:
        return []
    test_run = _SmokeTestRun(session, check)
    try:
        test_run.run(workers)
    except ApiError as error:
        if error.status == 403:
            return [Finding(NOTE, check.subject, f"no test task was run: {sanitize(error.message)}")]
        return [Finding(FAIL, check.subject, f"test tasks cannot be run: {sanitize(error.message)}")]
    except (TaskdError, OSError) as error:
        return [Finding(FAIL, check.subject, f"test tasks cannot be run: {sanitize(str(error))}")]
    finally:
        test_run.cancel()
    return test_run.findings()


class _SmokeTestRun:
    """One test task per worker, and the outcomes."""

    def __init__(self, session: Session, check: SmokeTest) -> None:
        self._session = session
        self._check = check
        self._submitted: list[str] = []
        self._pending: dict[str, NodeView] = {}  # workers without a verdict, by task ID
        self._pending_reasons: dict[str, str] = {}  # the latest explanation, by task ID
        # Worker names, by level and reason.
        self._verdicts: defaultdict[tuple[str, str], list[str]] = defaultdict(list)
        self._is_finished = False

    def run(self, workers: list[NodeView]) -> None:
        """Submit the tasks and collect their outcomes. Raises TaskdError, OSError."""
        done = Future[None]()

        def thread_main() -> None:
            try:
                self._submit_and_wait(workers)
            except Exception as error:
                done.set_exception(error)
            else:
                done.set_result(None)

        # Use a thread, because file requests have no timeout and the file server may hang.
        threading.Thread(target=thread_main, daemon=True).start()
        try:
            done.result(TIME_S_MAX)
        except TimeoutError:
            if not self._submitted:
                raise TimeoutError(f"the input file was not stored within {TIME_S_MAX:g} s") from None
        finally:
            self._is_finished = True
        for task_id in list(self._pending):
            reason = self._pending_reasons.get(task_id, "the daemon is not responding")
            self._record_verdict(task_id, FAIL, f"it did not finish within {TIME_S_MAX:g} s: {reason}")

    def cancel(self) -> None:
        """Cancel the unfinished tasks. Best effort: their deadline stops them otherwise."""
        if self._submitted:
            with contextlib.suppress(TaskdError, TimeoutError):
                self._session.call(endpoints.cancel({"ids": self._submitted}), Deadline(CANCEL_S_MAX))

    def findings(self) -> list[Finding]:
        """Convert the verdicts to findings, grouping workers that have the same verdict."""
        subject = self._check.subject
        results = []
        for (level, reason), names in sorted(self._verdicts.items()):
            names.sort(key=natural_key)
            if level == OK:
                results.append(Finding(OK, subject, self._check.success_text(names, reason)))
            elif level == NOTE:
                results.append(Finding(NOTE, subject, sanitize(f"{format_worker_names(names)}: not tested: {reason}")))
            else:
                advice = sanitize(self._check.advice(names[0]))
                results.append(
                    Finding(
                        FAIL, subject, sanitize(f"{format_worker_names(names)}: a test task failed: {reason}"), advice
                    )
                )
        return results

    def _submit_and_wait(self, workers: list[NodeView]) -> None:
        """Submit the tasks, and wait until each worker has a verdict or `run` times out. Runs in a thread."""
        self._submit(workers)
        while self._pending and not self._is_finished:
            for line in self._session.transport.lines(endpoints.wait(list(self._pending), POLL_INTERVAL_S)):
                if "progress" not in json.loads(line):  # A wait for one task also reports its progress.
                    self._handle_result(line)
            if self._pending:
                self._resolve_blocked_tasks()

    def _submit(self, workers: list[NodeView]) -> None:
        """Submit one test task per worker, and record which worker each task ID is testing."""
        for worker in workers:
            self._pending[ID_PREFIX + new_id()[len(ID_PREFIX) :]] = worker
        assignments = zip(self._pending.items(), self._check.build_tasks(workers), strict=True)
        tasks = [_build_test_task(task_id, worker, fields) for (task_id, worker), fields in assignments]
        # Record the IDs first, because an interrupted request may still reach the daemon.
        self._submitted = list(self._pending)
        self._session.call(endpoints.submit(endpoints.encode(tasks)))

    def _handle_result(self, line: bytes) -> None:
        """Record a worker's verdict from its test task's result, which is one line of a wait response."""
        result = decode_wait_line(line)
        worker = self._pending.get(result.id)
        if worker is None:
            return
        if not result.is_success:
            self._record_verdict(result.id, FAIL, outcome_text(json.loads(line)))
            return
        # `evaluate` may hang in a download, in which case `run` reports this reason.
        self._pending_reasons[result.id] = "the result file was not downloaded"
        self._record_verdict(result.id, *self._check.evaluate(result, worker))

    def _resolve_blocked_tasks(self) -> None:
        """Record a verdict for each worker whose test task cannot start now, instead of waiting for it."""
        nodes = {node.node_id: node for node in self._session.read(endpoints.nodes(), Nodes).nodes}
        for task_id, worker in list(self._pending.items()):
            node = nodes.get(worker.node_id, worker)
            explanation = self._session.read(endpoints.explain(task_id), Explanation)
            self._pending_reasons[task_id] = explanation.text
            if verdict := _verdict_for_waiting_task(explanation, node):
                self._record_verdict(task_id, *verdict)

    def _record_verdict(self, task_id: str, level: str, reason: str) -> None:
        """Record the verdict for a test task's worker. Only the first verdict counts."""
        if (worker := self._pending.pop(task_id, None)) is not None:
            self._verdicts[level, reason].append(worker.name)


def _build_test_task(task_id: str, worker: NodeView, fields: Json) -> Json:
    """Add an ID and timeouts to `fields`, and pin the task to one worker."""
    return {
        "id": task_id,
        "name": "taskd doctor",
        **fields,
        "constraints": [f"node={worker.labels['node']}"],
        # Ensure that the task finishes even if this command is killed.
        "deadline": 2 * TIME_S_MAX,
        "timeout": 2 * TIME_S_MAX,
    }


def _verdict_for_waiting_task(explanation: Explanation, node: NodeView) -> TaskVerdict | None:
    """Return the verdict for a worker whose test task has not finished, based on the scheduler's explanation.

    A busy or unsuitable worker counts as not tested, so that `taskd doctor` need not wait for it. None means keep
    waiting.
    """
    reason = explanation.reason
    if unavailable_reason := node.unavailable_reason:
        return TaskVerdict(
            FAIL if node.unavailable_code in ("fault", "disk") else NOTE, f"the worker is {unavailable_reason}"
        )
    if reason == "Resources" and not node.running:  # Its GPUs are unavailable.
        return TaskVerdict(NOTE, explanation.text)
    if reason in ("Resources", "Share", "Priority") or (reason == "Assigned" and node.running >= node.slots):
        return TaskVerdict(NOTE, "busy with other tasks")
    if reason in ("NoMatchingNode", "NoHandler"):
        node_reasons = [fit.reason for fit in explanation.nodes if fit.node_id == node.node_id]
        return TaskVerdict(NOTE, f"the worker {node_reasons[0]}" if node_reasons else explanation.text)
    if reason in ("QueuePaused", "QueueFull", "QueueRate"):
        return TaskVerdict(NOTE, explanation.text)
    return None


def format_worker_names(names: list[str]) -> str:
    omitted = len(names) - NAMES_SHOWN_MAX
    return ", ".join(names[:NAMES_SHOWN_MAX]) + (f" and {omitted} more" if omitted > 0 else "")
