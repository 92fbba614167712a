"""taskd wait: wait for tasks to finish."""

from typing import Any

import click

from taskd.cli.commands.cancel import FINISHED_STATES
from taskd.cli.exit_codes import OUTPUT_MISSING, TIMED_OUT
from taskd.cli.output import warn
from taskd.cli.parameters import DURATION
from taskd.cli.selection import build_selector, filter_options, ids_argument
from taskd.cli.session import Session, pass_session
from taskd.client.request import Deadline


@click.command(
    "wait",
    epilog="""\b
Examples:
  taskd wait last
  taskd wait 5b3f2a1c 77d0e9f4 --timeout 10m
  taskd wait --queue bulk

The exit code is that of the task. For several tasks: 0 if all succeeded, else 1.
124 means that --timeout expired.

A sweep includes its retries, even those submitted during the wait.""",
)
@ids_argument
@filter_options
@click.option("--timeout", type=DURATION, metavar="TIME", help="Stop waiting after this time. The tasks continue.")
@click.option("--json", "as_json", is_flag=True, help="Print the results as JSON, one line per task.")
@click.option("-q", "--quiet", is_flag=True, help="Print nothing; use the exit code.")
@pass_session
def wait(
    session: Session,
    *,
    ids: tuple[str, ...],
    filters: dict[str, Any],
    timeout: float | None,
    as_json: bool,
    quiet: bool,
) -> int:
    """Wait for tasks to finish. Filters select unfinished tasks; --label also selects finished ones."""
    from taskd.cli.waiting import TaskWaiter

    build_selector(ids, filters)  # Only validates that either IDs or filters are given.
    deadline = Deadline(timeout)
    try:
        if ids or filters.keys() == {"array"}:  # A search would miss unmaterialized array tasks.
            task_ids = session.resolve_ids(ids or [_resolve_sweep_id(session, filters, deadline)], deadline)
        else:
            task_ids = _find_ids(session, filters, deadline)
    except TimeoutError:
        if not quiet:
            warn("the daemon did not find these tasks in time")
        return TIMED_OUT
    if not task_ids:
        warn("no tasks match")
        return 1 if "labels" in filters else 0
    run = filters.get("labels", {}).get("run", "")
    waiting = TaskWaiter(session, task_ids, is_quiet=quiet or as_json, run=run)
    waiting.run(deadline)
    if as_json:
        waiting.print_json()
        if any(result.hidden for result in waiting.results.values()):
            warn("the results of other users' tasks are hidden. To wait only for their state, omit --json")
            return waiting.exit_code or OUTPUT_MISSING
    return waiting.exit_code


def _find_ids(session: Session, filters: dict[str, Any], deadline: Deadline) -> list[str]:
    """Return the IDs of the tasks that the filters select, oldest first. Raises TimeoutError."""
    states = ["unfinished"]
    if "labels" in filters:
        # List the states explicitly, because "finished" would also match failed tasks that were retried.
        states += FINISHED_STATES
    matches = session.tasks({"states": states, **filters}, deadline=deadline)
    ids = [task.id for task in matches if task.type != "notify" or "types" in filters]
    ids.reverse()  # A search lists the newest first.
    return ids


def _resolve_sweep_id(session: Session, filters: dict[str, Any], deadline: Deadline) -> str:
    """Return the ID of the sweep that `--in` refers to, or the option's value if none is found.

    An ordinary lookup would not do: for `--in`, `last` or a name means the latest sweep, even if a single task is
    newer.
    """
    array_task = next(session.tasks(filters, 1, deadline), None)
    return array_task.sweep if array_task is not None and array_task.sweep else str(filters["array"])
