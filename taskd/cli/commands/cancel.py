"""taskd cancel, taskd retry: cancel tasks, or run them again."""

from __future__ import annotations

import shlex
from typing import Any

import click

from taskd.cli.output import clean, name_of, note, plural, print_json, warn
from taskd.cli.selection import filters, ids_argument, selection
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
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

    A second cancel by id, 10 s or more after the first, sends KILL at once.

    The files of --fetch are still returned, however long that takes. If you cancel the task again by its id while
    they are on their way, they are given up."""
    acted = _cancel(session, selection(ids, filters))
    if as_json:
        print_json({"ids": acted})
    elif not quiet:
        ended = len(set(ids)) - len(acted) if ids else 0
        what = plural(len(acted), "task")
        if len(acted) == 1:
            task = session.read(endpoints.task(acted[0]), TaskView)
            what = f"{clean(task.name or task.command)} ({name_of(task)})"
        click.echo(f"cancelled {what}" + (f", {ended:,} had already ended" if ended > 0 else ""))


@click.command(
    "retry",
    epilog="""\b
Examples:
  taskd retry last
  taskd retry last.1-20     # these tasks of an array, even if they succeeded
  taskd retry --state failed --label project=x
  taskd wait $(taskd retry last)

\b
Filters mean tasks that failed, timed out or expired, unless they name a
state. --label run=... also means tasks that were cancelled.""",
)
@ids_argument()
@filters
@click.option("--same-files", is_flag=True, help="Use the files that were sent before, not their present state.")
@click.option("--json", "as_json", is_flag=True, help="Print the ids of the new tasks as JSON.")
@click.option("-q", "--quiet", is_flag=True, help="Print the new ids alone.")
@pass_session
def retry(
    session: Session, *, ids: tuple[str, ...], filters: dict[str, Any], same_files: bool, as_json: bool, quiet: bool
) -> int:
    """Run ended tasks again, each as a new task, and print the new ids.

    The paths of --send, --data and --project are sent as they are now, if you have submitted the task on this machine.
    The exit code is 1 where ids are given and none of those tasks has ended."""
    chosen = selection(ids, filters)
    if not ids:
        states = [*RETRIED_STATES]
        if "run" in filters.get("labels", {}):
            states.append("cancelled")  # Tasks of a run are cancelled when an earlier task fails.
        chosen.setdefault("states", states)
    acted = _retry(session, chosen, same_files=same_files, quiet=quiet)
    if as_json:
        print_json({"ids": acted})
    else:
        for task_id in acted:
            click.echo(task_id)
    left = len({text.partition(".")[0] for text in ids}) - len(acted)  # Entries of an array become one array.
    if left > 0:
        which = "it" if len(set(ids)) == 1 else f"{plural(left, 'task')} of {len(set(ids)):,}"
        advice = "" if acted else f"; to wait for the end: taskd wait {shlex.join(ids)}"
        warn(f"{which} has not ended{advice}")
    elif not acted and not (as_json or quiet):
        note("nothing to run again: no such task has failed, or it was retried")
    return 1 if ids and not acted else 0


def _retry(session: Session, chosen: dict[str, Any], *, same_files: bool, quiet: bool) -> list[str]:
    """Retry all tasks of a selection, and print which files they have. Returns the new ids."""
    from taskd.cli.files import show_bytes
    from taskd.client.files.retry import Retry
    from taskd.client.files.task_files import TaskFiles

    retried = Retry(TaskFiles(session.transport, show_bytes), "--same-files")
    try:
        retried.run(chosen, same_files=same_files)
    except BaseException:
        if retried.ids:
            warn(f"retried before the error: {plural(len(retried.ids), 'task')}; the others were not")
        raise
    if not quiet and (text := retried.changes_text()):
        warn(clean(text))
    if text := retried.old_files_text():
        warn(clean(text))
    return retried.ids


def _cancel(session: Session, chosen: dict[str, Any]) -> list[str]:
    """Cancel all tasks of a selection, with as many requests as needed; returns their ids."""
    acted: list[str] = []
    while True:
        answer = session.ask(endpoints.cancel(chosen))
        acted += answer["ids"]
        if not answer["cursor"]:
            return acted
        chosen = {**chosen, "cursor": answer["cursor"]}
