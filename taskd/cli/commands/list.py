"""taskd list: tasks in a table, newest first."""

import sys
import time
from collections import Counter
from contextlib import suppress
from itertools import islice
from typing import Any

import click
from msgspec.structs import replace

from taskd.cli.output import (
    duration_text,
    note,
    print_json_lines,
    print_table,
    sanitize,
    short,
    short_reference,
    state_text,
    warn,
)
from taskd.cli.progress import progress_text
from taskd.cli.selection import ended_within_filter, filter_options
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.arrays import is_array
from taskd.client.request import Deadline
from taskd.errors import TaskdError
from taskd.schema.tasks import Explanation, TaskView
from taskd.util.formats.limits import PAGE_TASKS_MAX

COUNT_DEFAULT = 30
EXPLAINED_MAX = 10
EXPLAIN_TIMEOUT_S = 1.0
TEST_TASK_NAMES = ("taskd doctor", "taskd node add")
REASON_CHARS_MAX = 80  # Longer reasons are truncated. `taskd show` prints them in full.


@click.command(
    "list",
    epilog="""\b
Examples:
  taskd list
  taskd list --state unfinished --queue bulk
  taskd list --state failed --type shop.mail --ended-within 15m
  taskd list --all --state failed --json | jq -r .id""",
)
@filter_options
@ended_within_filter
@click.option(
    "-n",
    "--count",
    type=click.IntRange(min=1),
    default=COUNT_DEFAULT,
    metavar="N",
    help=f"Number of tasks to list. Default: {COUNT_DEFAULT}.",
)
@click.option("-a", "--all", "is_all", is_flag=True, help="List all tasks.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@pass_session
def list_tasks(session: Session, *, filters: dict[str, Any], count: int, is_all: bool, as_json: bool) -> None:
    """List tasks, newest first. A sweep and its retries appear as one row.

    Finished test tasks from `taskd doctor` and `taskd node add` are hidden, unless you use --name or --json.
    """
    if "ended_within" in filters:
        filters.setdefault("states", ["finished"])
    shown_max = None if is_all else count
    # Fetch one extra task to detect whether the list is complete.
    matches = session.tasks(filters, PAGE_TASKS_MAX if is_all else count + 1)
    if as_json:
        print_json_lines(islice(matches, shown_max))
        if next(matches, None) is not None:
            warn(f"these are the newest {shown_max}; add --all for all tasks")
        return

    listed = (task for task in matches if _is_listed(task, filters))
    tasks = list(islice(listed, None if is_all else count + 1))
    is_complete = is_all or len(tasks) <= count
    unmaterialized_text = _unmaterialized_text(session, filters, tasks, is_complete=is_complete)
    if not (tasks or unmaterialized_text):
        note("no tasks match" if filters else "there are no tasks yet; submit one: taskd submit -- hostname")
        return
    shown = tasks[:shown_max]
    if shown:
        named = _strip_shared_name_words(shown) if "array" in filters else shown
        user = session.call(endpoints.me())["user"]
        _print_tasks(named, _stuck_reasons(session, shown), user)
    if unmaterialized_text:
        click.echo(unmaterialized_text)
    if not is_complete:
        note(f"these are the newest {len(shown)}; see more with --count N or --all")
    elif len(shown) > 1:
        counts = Counter(task.state.replace("_", " ") for task in shown)
        note(f"{len(shown):,} tasks: {', '.join(f'{count:,} {state}' for state, count in counts.most_common())}")


def _is_listed(task: TaskView, filters: dict[str, Any]) -> bool:
    """Whether a task appears in the table. taskd's own finished test tasks appear only with --name."""
    return not (task.name in TEST_TASK_NAMES and task.is_finished) or "name" in filters


def _unmaterialized_text(session: Session, filters: dict[str, Any], tasks: list[TaskView], *, is_complete: bool) -> str:
    """For --in: return a line such as "500 not yet created" that counts the sweep's unmaterialized tasks.

    A large sweep materializes its tasks gradually, and a search finds only the materialized ones. The line is empty
    with any filter other than --state. `is_complete` is whether `tasks` contains all matches.
    """
    if filters.keys() - {"states"} != {"array"}:
        return ""
    array = tasks[0].array if tasks else filters["array"]
    sweep = session.read(endpoints.task(array or ""), TaskView)
    counts = Counter(sweep.count)
    states = set(filters.get("states", ("queued", "cancelled")))
    never_started = counts["cancelled"] - sum(task.state == "cancelled" for task in tasks)
    parts = []
    if counts["unmaterialized"] and states & {"queued", "unfinished"}:
        parts.append(f"{counts['unmaterialized']:,} not yet created")
    if never_started > 0 and is_complete and states & {"cancelled", "finished"}:
        parts.append(f"{never_started:,} never started")
    return ", ".join(parts)


def _strip_shared_name_words(tasks: list[TaskView]) -> list[TaskView]:
    """Strip the words that all task names share, because a narrow terminal would otherwise show only those."""
    if not sys.stdout.isatty():
        return tasks
    shared_words = set.intersection(*(set(task.name.split()) for task in tasks))
    names = (" ".join(word for word in task.name.split() if word not in shared_words) for task in tasks)
    return [replace(task, name=name or task.name) for task, name in zip(tasks, names, strict=True)]


def _stuck_reasons(session: Session, tasks: list[TaskView]) -> dict[str, str]:
    """Return the reason for each queued task that no worker can run, by ID.

    Each task costs a request, so only the first EXPLAINED_MAX queued tasks are checked.
    """
    reasons = {}
    with suppress(TaskdError, TimeoutError):  # Explaining needs a leader, but listing must work without one.
        deadline = Deadline(EXPLAIN_TIMEOUT_S)
        for task in islice((task for task in tasks if task.state == "queued" and task.type), EXPLAINED_MAX):
            explanation = session.read(endpoints.explain(task.id), Explanation, deadline)
            if explanation.reason in ("NoHandler", "NoMatchingNode"):
                reasons[task.id] = f"stuck: {sanitize(explanation.text)}"
    return reasons


def _print_tasks(tasks: list[TaskView], stuck_reasons: dict[str, str], user: str) -> None:
    """Print the task table, omitting the OWNER column if all tasks belong to `user`, the caller."""
    now_utc = time.time()
    rows = [_task_row(task, now_utc, stuck_reasons.get(task.id, "")) for task in tasks]
    columns = list(rows[0])
    if all(task.owner == user for task in tasks):
        columns = [column for column in columns if column != "OWNER"]
    cells = ([row[column] for column in columns] for row in rows)
    print_table(columns, cells, flexible=[] if tasks[0].array else ["TASK"], optional=["TOOK", "MACHINE", "OWNER"])


def _task_row(task: TaskView, now_utc: float, stuck_reason: str) -> dict[str, str]:
    """Return a task's cells for `taskd list`, by column. A `stuck_reason` replaces the default note."""
    return {
        "ID": short_reference(task),
        "STATE": state_text(task.state),
        "TASK": sanitize(task.name or task.command),
        "OWNER": sanitize(task.owner),
        "MACHINE": sanitize(task.worker_name or "-"),
        "AGE": duration_text(now_utc - task.submitted),
        "TOOK": duration_text(elapsed_s(task, now_utc)),
        "NOTE": stuck_reason or _note_text(task, now_utc),
    }


def elapsed_s(task: TaskView, now_utc: float) -> float | None:
    """Return how long a task has run: its latest attempt, plus the earlier attempts that it continues with --resume."""
    end_utc = now_utc if task.state in ("running", "cancelling") else task.finished
    if task.started is None or end_utc is None:
        return None
    return end_utc - task.started + task.earlier_seconds


def reason_text(task: TaskView) -> str:
    """Format why a task finished, such as "exit 3: no such file"."""
    reason = sanitize(" ".join(task.reason.splitlines()))
    if len(reason) > REASON_CHARS_MAX:
        reason = reason[: REASON_CHARS_MAX - 1] + "…"
    parts = [f"exit {task.exit_code}" if task.exit_code else "", reason]
    return ": ".join(part for part in parts if part)


def _note_text(task: TaskView, now_utc: float) -> str:
    """Return the note for a task's row in `taskd list`: attempts, retry, progress, checkpoint and reason."""
    if is_array(task.id):
        return reason_text(task) or _progress_note(task)
    retried = task.retried_as
    parts = [
        f"{task.attempts_begun} attempts" if task.attempts_begun > 1 else "",
        f"retried as {short(retried)}" if retried else "",
        _progress_note(task),
        _checkpoint_note(task, now_utc),
        reason_text(task),
    ]
    return ", ".join(part for part in parts if part)


def _checkpoint_note(task: TaskView, now_utc: float) -> str:
    """For a task with --resume: return the age of its latest snapshot, or a note that snapshots are failing."""
    if task.snapshotted is not None and not task.is_finished:
        return f"checkpoint {duration_text(max(0, round(now_utc - task.snapshotted)))} old"
    return "checkpoint not saved" if task.progress is not None and task.progress.snapshot_problem else ""


def _progress_note(task: TaskView) -> str:
    """Format a sweep's task counts by state, or the progress that an unfinished task reported."""
    counts = task.count
    if not counts:
        return progress_text(task) if task.finished is None else ""
    others = [f"{counts[state]:,} {state}" for state in ("failed", "cancelled", "running") if counts[state]]
    return ", ".join([f"{counts['succeeded']:,} of {counts['total']:,} succeeded", *others])
