"""taskd list: tasks in a table, newest first."""

from __future__ import annotations

import time
from collections import Counter
from itertools import islice
from typing import Any

import click

from taskd.cli.output import clean, duration_text, name_of, note, print_lines, print_table, short, state_text, warn
from taskd.cli.progress import progress_text
from taskd.cli.selection import filters
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.schema.tasks import TaskView

COUNT = 30
REASON_CHARS_MAX = 80  # A longer reason is cut off. `taskd show` prints the whole reason.


@click.command(
    "list",
    epilog="""\b
Examples:
  taskd list
  taskd list --state unfinished --queue bulk
  taskd list --all --state failed --json | jq -r .id""",
)
@filters
@click.option(
    "-n", "--count", type=click.IntRange(min=1), default=COUNT, metavar="N", help=f"Number of tasks; default {COUNT}."
)
@click.option("-a", "--all", "is_all", is_flag=True, help="List all tasks.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@pass_session
def list_tasks(session: Session, *, filters: dict[str, Any], count: int, is_all: bool, as_json: bool) -> None:
    """List tasks, newest first."""
    wanted = None if is_all else count
    found = session.tasks(filters, None if wanted is None else wanted + 1)
    if as_json:
        print_lines(islice(found, wanted))
        if next(found, None) is not None:
            warn(f"these are the newest {wanted}; add --all for all tasks")
        return
    tasks = list(found)
    if not tasks:
        note("no tasks match" if filters else "there are no tasks yet; submit one: taskd submit -- hostname")
        return
    now_s = time.time()
    shown = tasks if wanted is None else tasks[:wanted]
    rows = [_row(task, now_s) for task in shown]
    print_table(["ID", "STATE", "TASK", "NODE", "AGE", "TOOK", "NOTE"], rows, flexible="TASK")
    if "array" in filters:
        array = session.read(endpoints.task(tasks[0].array or ""), TaskView)
        if array.count and (to_come := array.count["to_come"]):
            click.echo(f"{to_come:,} {'never started' if array.finished else 'to come'}")
    if len(shown) < len(tasks):
        note(f"these are the newest {len(shown)}; see more with --count N or --all")
    elif len(shown) > 1:
        counts = Counter(task.state.replace("_", " ") for task in shown)
        note(f"{len(shown):,} tasks: {', '.join(f'{count:,} {state}' for state, count in counts.most_common())}")


def _row(task: TaskView, now_s: float) -> list[str]:
    return [
        name_of(task),
        state_text(task.state),
        clean(task.name or task.command),
        clean(task.worker_name or "-"),
        duration_text(now_s - task.submitted),
        duration_text(took_s(task, now_s)),
        _note(task),
    ]


def took_s(task: TaskView, now_s: float) -> float | None:
    """The duration of the newest attempt."""
    if task.started is None:
        return None
    if task.finished is not None:
        return task.finished - task.started
    return now_s - task.started if task.state in ("running", "cancelling") else None


def reason_text(task: TaskView) -> str:
    """Why a task ended, in one or two lines: "exit 3: no such file"."""
    reason = clean(" ".join(task.reason.splitlines()))
    if len(reason) > REASON_CHARS_MAX:
        reason = reason[: REASON_CHARS_MAX - 1] + "…"
    parts = [f"exit {task.exit_code}" if task.exit_code else "", reason]
    return ": ".join(part for part in parts if part)


def _note(task: TaskView) -> str:
    retried = task.retried_as
    parts = [
        f"attempt {task.attempt}" if task.attempt > 1 else "",
        f"retried as {short(retried)}" if retried else "",
        progress_text(task) if task.finished is None else "",
        reason_text(task),
    ]
    return ", ".join(part for part in parts if part)
