"""Cross-checks three records of the same tasks: client responses, database contents, and actual runs.

Clients record each submission and its response, if any. Each task appends a line to a file when it starts, so runs are
counted independently of taskd. Afterward, every scheduler's database is read directly, whether or not its daemon is
running.
"""

import http.client
import itertools
import json
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple
from uuid import UUID

from taskd.core.tasks.arrays import array_task_id, is_array
from taskd.core.tasks.spec import Outcome, TaskState, decode_report
from taskd.core.tasks.task import Task
from taskd.protocol.messages import TaskRow, id_text
from taskd.store.sqlite.schema import open_reader
from tests.support.cluster import Daemon, UnixConnection

_COLUMNS = ", ".join(TaskRow.__struct_fields__)


@dataclass
class Submission:
    """A submitted task from the client's point of view. Times are monotonic seconds."""

    tag: str  # the task's name, known even if no ID was returned
    node: str
    sent_at: float
    responded_at: float = 0.0
    id: str = ""
    durability: str = ""
    error: str = ""


class StoredTask(NamedTuple):
    """A task as stored in one database."""

    id: str
    tag: str
    state: TaskState
    decided: object  # the commit ID of its decision
    attempts: tuple[tuple[str, Outcome | None, bytes], ...]  # fence, outcome, result

    @property
    def decision(self) -> tuple[object, ...]:
        """The part that must be identical in all stores."""
        results = [result for _, outcome, result in self.attempts if outcome is Outcome.OK]
        return (self.state, self.decided, tuple(results))


@dataclass
class Report:
    """The result of a check. All lists must be empty; the counters are informational."""

    lost: list[str] = field(default_factory=list)  # acknowledged, but in no store
    missing: list[str] = field(default_factory=list)  # in some stores but not all
    doubled: list[str] = field(default_factory=list)  # one submission, several tasks
    unexpected: list[str] = field(default_factory=list)  # never submitted
    unfinished: list[str] = field(default_factory=list)
    unequal: list[str] = field(default_factory=list)  # stores disagree on the decision
    wrong: list[str] = field(default_factory=list)  # did not succeed, or the result matches no recorded run
    restarted: list[str] = field(default_factory=list)  # one fencing token, several runs
    unrecorded: list[str] = field(default_factory=list)  # ran, but no store has the attempt
    answered: int = 0
    replicated: int = 0
    refused: int = 0  # the client got an error, and no task was created
    recovered: int = 0  # the client got no acknowledgment, but the task exists
    runs: int = 0
    second_runs: int = 0
    late_results: int = 0  # recorded in addition to the winning result

    @property
    def violations(self) -> dict[str, list[str]]:
        """Up to five examples of each kind of violation found."""
        kinds = (
            "lost", "missing", "doubled", "unexpected", "unfinished", "unequal", "wrong", "restarted", "unrecorded",
        )  # fmt: skip
        return {kind: getattr(self, kind)[:5] for kind in kinds if getattr(self, kind)}

    @property
    def counters(self) -> dict[str, int]:
        """The counters, for display."""
        kinds = ("answered", "replicated", "refused", "recovered", "runs", "second_runs", "late_results")
        return {kind: getattr(self, kind) for kind in kinds}


class History:
    """The submissions of one test and their responses. Thread-safe."""

    def __init__(self, directory: Path) -> None:
        self.submissions: list[Submission] = []
        self.runs_file = directory / "runs"
        self._tags = itertools.count(1)

    # -- Client operations ---------------------------------------------------------------------------------------------

    def handler(self, seconds: float = 0.0) -> dict[str, Any]:
        """Return a handler task that records its run and sleeps for `seconds`."""
        return {"type": "note", "params": {"runs": str(self.runs_file), "seconds": seconds}, "on_lost": "retry"}

    def command(self, shell: str = "true") -> dict[str, Any]:
        """Return a command task that records its run and then runs `shell`."""
        line = "$TASKD_TASK_ID $TASKD_ATTEMPT $TASKD_FENCE $$"
        return {"shell": f'echo "{line}" >> {self.runs_file}; {shell}', "on_lost": "retry"}

    def submit(self, node: Daemon, *tasks: dict[str, Any], timeout_s: float = 60) -> list[str]:
        """Submit tasks through a node and record the response. Return their IDs, or [] on error."""
        with closing(UnixConnection(node.socket, timeout_s)) as connection:
            submissions = self.submit_on(connection, node.home.name, tasks)
        return [submission.id for submission in submissions if submission.id]

    def submit_on(
        self, connection: http.client.HTTPConnection, node: str, tasks: Sequence[dict[str, Any]],
        path: str = "/v1/tasks",
    ) -> list[Submission]:  # fmt: skip
        """Submit tasks on an open connection and record the response. A transport error closes the connection."""
        sent_at = time.monotonic()
        submissions = [Submission(f"tag-{next(self._tags)}", node, sent_at) for _ in tasks]
        self.submissions += submissions
        metadata = [{**task, "name": submission.tag} for task, submission in zip(tasks, submissions, strict=True)]
        try:
            connection.request("POST", path, json.dumps(metadata))
            response = connection.getresponse()
            status, raw = response.status, response.read()
        except (OSError, http.client.HTTPException) as error:
            connection.close()
            status, raw = 0, repr(error).encode()
        responded_at = time.monotonic()
        if status != 200:
            for submission in submissions:
                submission.error = f"{status}: {raw.decode(errors='replace')[:300]}"
                submission.responded_at = responded_at
            return submissions
        reply = json.loads(raw)
        for submission, task_id in zip(submissions, reply["ids"], strict=True):
            submission.id, submission.durability, submission.responded_at = task_id, reply["durability"], responded_at
        return submissions

    def sweep(self, node: Daemon, count: int, **fields: Any) -> str:
        """Submit an array, record each of its tasks as acknowledged, and return the array's ID."""
        tag = f"sweep-{next(self._tags)}"
        reply = node.ok(
            "POST",
            "/v1/tasks",
            {**self.handler(), "array": {"numbers": f"1-{count}"}, **fields, "name": f"{tag}-{{#}}"},
        )
        array, now = UUID(reply["ids"][0]).bytes, time.monotonic()
        self.submissions.append(
            Submission(f"{tag}-{{#}}", node.home.name, now, now, id_text(array), reply["durability"])
        )
        self.submissions += [
            Submission(f"{tag}-{number}", node.home.name, now, now, id_text(array_task_id(array, number)))
            for number in range(1, count + 1)
        ]
        return id_text(array)

    @property
    def ids(self) -> list[str]:
        """The IDs of all acknowledged tasks."""
        return [submission.id for submission in self.submissions if submission.id]

    def errors(self, *nodes: str) -> list[str]:
        """Return the errors that clients of these nodes received (all nodes by default)."""
        return [
            f"{submission.node}: {submission.error}"
            for submission in self.submissions
            if submission.error and (not nodes or submission.node in nodes)
        ]

    def errors_since(self, start: int) -> list[str]:
        """Return the errors of submissions from index `start` on."""
        return [f"{submission.node}: {submission.error}" for submission in self.submissions[start:] if submission.error]

    # -- Verification --------------------------------------------------------------------------------------------------

    def check(self, stores: Iterable[Path]) -> Report:
        """Compare the recorded submissions with the given databases and the recorded runs."""
        contents = [read_store(path) for path in stores]
        report = Report()
        by_tag: dict[str, set[str]] = defaultdict(set)
        known = {task_id for store in contents for task_id in store}
        for store in contents:
            for task in store.values():
                by_tag[task.tag].add(task.id)
        for submission in self.submissions:
            ids = by_tag.pop(submission.tag, set())
            if len(ids) > 1:
                report.doubled.append(f"{submission.tag}: {sorted(ids)}")
            if not submission.id:
                report.recovered += bool(ids)
                report.refused += bool(submission.error) and not ids
                continue
            report.answered += 1
            report.replicated += submission.durability == "replicated"
            if submission.id not in known:
                report.lost.append(f"{submission.id} ({submission.tag}, {submission.durability}, by {submission.node})")
        report.unexpected += [f"{tag}: {sorted(ids)}" for tag, ids in by_tag.items()]
        runs = self._runs()
        for task_id in sorted(known):
            self._check_task(report, task_id, [store.get(task_id) for store in contents], runs.pop(task_id, []))
        report.unrecorded += [f"{task_id}: unknown task" for task_id in runs]
        return report

    def _runs(self) -> dict[str, list[str]]:
        """Return the fencing tokens of all runs, by task ID."""
        runs: dict[str, list[str]] = defaultdict(list)
        if self.runs_file.exists():
            for line in self.runs_file.read_text().splitlines():
                task_id, _, token, _ = line.split()
                runs[task_id].append(token)
        return runs

    @staticmethod
    def _check_task(report: Report, task_id: str, replicas: list[StoredTask | None], runs: list[str]) -> None:
        present = [replica for replica in replicas if replica is not None]
        if len(present) < len(replicas):
            report.missing.append(f"{task_id}: in {len(present)} of {len(replicas)} stores")
        unfinished = [replica for replica in present if not replica.state.is_final]
        if unfinished:
            report.unfinished.append(
                f"{task_id}: {[replica.state.display_name for replica in present]} {unfinished[0].attempts}"
            )
        elif len({replica.decision for replica in present}) > 1:
            report.unequal.append(f"{task_id}: {[replica.decision for replica in present]}")
        elif present[0].state is not TaskState.SUCCEEDED:
            report.wrong.append(f"{task_id}: {present[0].state.display_name} {present[0].attempts}")
        elif is_array(UUID(task_id).bytes):
            return  # The array itself does not run.
        else:
            good = [
                token
                for token, outcome, result in present[0].attempts
                if outcome is Outcome.OK and token in runs and result in (b"", json.dumps(token).encode())
            ]
            if not good:
                report.wrong.append(f"{task_id}: runs {runs}, attempts {present[0].attempts}")
            report.late_results += sum(outcome is Outcome.OK for _, outcome, _ in present[0].attempts) - 1
        attempts = {token for replica in present for token, _, _ in replica.attempts}
        count = Counter(runs)
        report.runs += len(runs)
        report.second_runs += max(0, len(count) - 1)
        report.restarted += [f"{task_id}: {token} {times} times" for token, times in count.items() if times > 1]
        report.unrecorded += [f"{task_id}: {token}" for token in count.keys() - attempts]

    def settle(self, stores: Sequence[Path], timeout_s: float = 60) -> Report:
        """Wait until all stores agree that every task has finished. On timeout, the report lists the violations."""
        deadline = time.monotonic() + timeout_s
        while True:
            report = self.check(stores)
            if not report.violations or time.monotonic() > deadline:
                return report
            time.sleep(0.2)


def read_store(path: Path) -> dict[str, StoredTask]:
    """Return all tasks in a scheduler's database, by ID. The database may be in use."""
    with closing(open_reader(path)) as connection:
        rows: list[Any] = connection.execute(f"SELECT {_COLUMNS} FROM tasks").fetchall()
    return {task.id: task for task in map(_decode_row, rows)}


@lru_cache(100_000)  # Most rows are identical across stores and polls.
def _decode_row(row: tuple[Any, ...]) -> StoredTask:
    task = Task.from_row(TaskRow(*row))
    attempts = []
    for attempt in task.record.attempts:
        result = decode_report(attempt.report).result if attempt.report else b""
        attempts.append((attempt.key(task.id).fence, attempt.outcome, result))
    return StoredTask(id_text(task.id), task.spec.name, task.state, task.record.decided, tuple(attempts))
