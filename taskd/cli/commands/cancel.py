"""taskd cancel: cancel tasks, waiting or running."""

from __future__ import annotations

from typing import Any

import click

from taskd.cli.output import clean, name_of, plural, print_json
from taskd.cli.selection import filters, ids_argument, of_yours, selection
from taskd.cli.session import Session, pass_session
from taskd.cli.sweeps import means_whole_sweep, read_sweeps, warn_of_rest, warn_of_retried_entries
from taskd.client import endpoints
from taskd.client.arrays import spread
from taskd.schema.tasks import TaskView

# The default for `taskd retry`. Tasks that a user has cancelled are not retried.
RETRIED_STATES = ["failed", "timed_out", "expired"]
ENDED_STATES = [*RETRIED_STATES, "succeeded", "cancelled"]


@click.command(
    "cancel",
    epilog="""\b
Examples:
  taskd cancel last
  taskd cancel 5b3f2a1c 77d0e9f4
  taskd cancel --queue bulk --state queued""",
)
@ids_argument()
@filters
@click.option("--json", "as_json", is_flag=True, help="Print the ids of the tasks that were cancelled.")
@click.option("-q", "--quiet", is_flag=True, help="Print nothing.")
@pass_session
def cancel(session: Session, *, ids: tuple[str, ...], filters: dict[str, Any], as_json: bool, quiet: bool) -> None:
    """Cancel tasks. A running command gets TERM, and KILL after its grace time.

    Filters select your own tasks. Administrators select those of others with --owner.

    A second cancel of the same ids, 10 s or more after the first, sends KILL at once.

    The files of --fetch are still returned, however long that takes. If you cancel the task again by its id while
    they are on their way, they are given up.

    The name of a sweep, or its first id, also cancels its retries. The id of a retry cancels only that retry."""
    chosen = selection(ids, filters)
    # The daemon reads a range such as `last.1-20` in one request.
    wanted = {text: session.whole_ids([text])[0] for text in ids if spread(text) == [text]}
    sweeps = read_sweeps(session, wanted.values())
    whole = [sweep for sweep in sweeps if means_whole_sweep(sweep, ids)]
    parts = [array_id for sweep in whole for array_id in sweep.unfinished_arrays]
    if ids:
        chosen["ids"] = [*(wanted.get(text, text) for text in ids), *parts]
    acted = _cancel(session, chosen)
    if as_json:
        print_json({"ids": acted})
    elif not quiet:
        ended = len(set(ids)) - len(acted) if ids else 0
        what = plural(len(acted), "task") + ("" if acted else of_yours(chosen))
        if len(acted) == 1:
            task = session.read(endpoints.task(acted[0]), TaskView)
            what = f"{clean(task.name or task.command)} ({name_of(task)})"
        click.echo(f"cancelled {what}" + (f", {ended:,} had already ended" if ended > 0 else ""))
    for sweep in sweeps:
        warn_of_rest(sweep, "cancel", [*wanted.values(), *parts])
    warn_of_retried_entries(session, "cancel", ids, filters)


def _cancel(session: Session, chosen: dict[str, Any]) -> list[str]:
    """Cancel all tasks of a selection, with as many requests as needed; returns their ids."""
    acted: list[str] = []
    while True:
        answer = session.ask(endpoints.cancel(chosen))
        acted += answer["ids"]
        if not answer["cursor"]:
            return acted
        chosen = {**chosen, "cursor": answer["cursor"]}
