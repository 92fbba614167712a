"""taskd cancel: cancel waiting or running tasks."""

from typing import Any

import click

from taskd.cli.output import plural, print_json, sanitize, short_reference
from taskd.cli.selection import build_selector, filter_options, ids_argument, ownership_suffix
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.arrays import is_array, may_select_several
from taskd.schema.tasks import TaskView

# The default for `taskd retry`. Tasks that a user cancelled are not retried.
RETRIED_STATES = ["failed", "timed_out", "expired"]
FINISHED_STATES = [*RETRIED_STATES, "succeeded", "cancelled"]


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
@filter_options
@click.option("--json", "as_json", is_flag=True, help="Print the IDs of the cancelled tasks as JSON.")
@click.option("-q", "--quiet", is_flag=True, help="Print nothing.")
@pass_session
def cancel(session: Session, *, ids: tuple[str, ...], filters: dict[str, Any], as_json: bool, quiet: bool) -> None:
    """Cancel tasks. A running command receives SIGTERM, then SIGKILL after its grace period.

    Filters select your own tasks. Administrators can select another user's tasks with --owner.

    Cancelling a sweep also cancels its retries. To cancel only some of its tasks, add their indexes or values.

    To send SIGKILL immediately, cancel the same IDs again after 10 s or more.

    --fetch files are still returned, however long that takes. To stop the transfer, cancel the task again by ID."""
    selector = build_selector(ids, filters)
    if "last" in ids:  # Resolve it now: if the request is retried, `last` may refer to another task.
        selector["ids"][ids.index("last")] = session.resolve_ids(["last"])[0]
    cancelled_ids = _cancel_all(session, selector)
    if as_json:
        print_json({"ids": cancelled_ids})
    elif not quiet:
        if len(cancelled_ids) == 1:
            description = _describe_cancelled(session.read(endpoints.task(cancelled_ids[0]), TaskView))
        else:
            description = plural(len(cancelled_ids), "task") + ("" if cancelled_ids else ownership_suffix(selector))
        already_finished = len(set(ids)) - len(cancelled_ids)
        if already_finished > 0 and not any(map(may_select_several, ids)):
            description += f", {already_finished:,} had already finished"
        click.echo(f"cancelled {description}")


def _describe_cancelled(task: TaskView) -> str:
    """Describe a cancelled task or sweep, noting if the task can still succeed."""
    text = "the whole sweep " if is_array(task.id) else ""
    text += f"{sanitize(task.name or task.command)} ({short_reference(task)})"
    if task.progress is not None and task.progress.phase == "sending_results":
        text += ". Its command has exited, so it can still succeed, unless a second cancel discards its files"
    return text


def _cancel_all(session: Session, selector: dict[str, Any]) -> list[str]:
    """Cancel all selected tasks, following the pagination cursor, and return their IDs."""
    cancelled_ids: list[str] = []
    while True:
        response = session.call(endpoints.cancel(selector))
        cancelled_ids += response["ids"]
        if not response["cursor"]:
            return cancelled_ids
        selector = {**selector, "cursor": response["cursor"]}
