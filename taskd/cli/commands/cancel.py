"""taskd cancel: cancel waiting or running tasks."""

from __future__ import annotations

from typing import Any

import click

from taskd.cli.output import clean, name_of, plural, print_json
from taskd.cli.selection import filters, ids_argument, of_yours, selection
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.arrays import is_array, may_name_several
from taskd.schema.tasks import TaskView

# The default for `taskd retry`. Tasks that a user cancelled are not retried.
RETRIED_STATES = ["failed", "timed_out", "expired"]
ENDED_STATES = [*RETRIED_STATES, "succeeded", "cancelled"]


@click.command(
    "cancel",
    epilog="""\b
Examples:
  taskd cancel last
  taskd cancel 5b3f2a1c 77d0e9f4
  taskd cancel grid lr=0.001 seed=1-3
  taskd cancel --queue bulk --state queued --state assigned""",
)
@ids_argument
@filters
@click.option("--json", "as_json", is_flag=True, help="Print the IDs of the cancelled tasks as JSON.")
@click.option("-q", "--quiet", is_flag=True, help="Print nothing.")
@pass_session
def cancel(session: Session, *, ids: tuple[str, ...], filters: dict[str, Any], as_json: bool, quiet: bool) -> None:
    """Cancel tasks. A running command receives SIGTERM, then SIGKILL after its grace period.

    Filters select your own tasks. Administrators can select another user's tasks with --owner.

    Cancelling a sweep also cancels its retries. To cancel only some of its tasks, add their indexes or values.

    To send SIGKILL immediately, cancel the same IDs again after 10 s or more.

    --fetch files are still returned, however long that takes. To stop the transfer, cancel the task again by ID."""
    chosen = selection(ids, filters)
    if "last" in ids:  # Resolve it now: if the request is retried, `last` may refer to another task.
        chosen["ids"][ids.index("last")] = session.whole_ids(["last"])[0]
    cancelled_ids = _cancel(session, chosen)
    if as_json:
        print_json({"ids": cancelled_ids})
    elif not quiet:
        if len(cancelled_ids) == 1:
            what = _describe_cancelled(session.read(endpoints.task(cancelled_ids[0]), TaskView))
        else:
            what = plural(len(cancelled_ids), "task") + ("" if cancelled_ids else of_yours(chosen))
        already_ended = len(set(ids)) - len(cancelled_ids)
        if already_ended > 0 and not any(map(may_name_several, ids)):
            what += f", {already_ended:,} had already finished"
        click.echo(f"cancelled {what}")


def _describe_cancelled(task: TaskView) -> str:
    """Describe a cancelled task or sweep, noting if the task can still succeed."""
    text = "the whole sweep " if is_array(task.id) else ""
    text += f"{clean(task.name or task.command)} ({name_of(task)})"
    if task.progress is not None and task.progress.phase == "sending_results":
        text += ". Its command has exited, so it can still succeed, unless a second cancel discards its files"
    return text


def _cancel(session: Session, chosen: dict[str, Any]) -> list[str]:
    """Cancel all selected tasks, following the pagination cursor, and return their IDs."""
    cancelled_ids: list[str] = []
    while True:
        answer = session.ask(endpoints.cancel(chosen))
        cancelled_ids += answer["ids"]
        if not answer["cursor"]:
            return cancelled_ids
        chosen = {**chosen, "cursor": answer["cursor"]}
