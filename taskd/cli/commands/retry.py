"""taskd retry: rerun finished tasks as new tasks."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING, Any

import click

from taskd.cli.commands.cancel import RETRIED_STATES
from taskd.cli.exit_codes import OUTPUT_MISSING
from taskd.cli.output import clean, note, plural, print_json, warn
from taskd.cli.parameters import DURATION, SIZE
from taskd.cli.selection import ended_within_filter, filters, ids_argument, of_yours, selection
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.arrays import entry_ids, is_array, is_entry
from taskd.client.errors import ApiError
from taskd.schema.tasks import TaskDetail, TaskView

if TYPE_CHECKING:
    from taskd.client.files.retry import Retry


@click.command(
    "retry",
    epilog="""\b
Examples:
  taskd retry last --wait
  taskd retry last --memory 16GiB --timeout 2h --constraint node=lab2
  taskd retry last.1-20     # these tasks of a sweep, even if they succeeded
  taskd retry grid lr=0.1   # the same, by their values
  taskd retry --state failed --label project=x
  taskd retry --type shop.mail --owner www-data --ended-within 30m

\b
By default, filters select your own tasks that failed, timed out or expired.
Use --owner or --state to select others.""",
)
@ids_argument
@filters
@ended_within_filter
@click.option("--wait", is_flag=True, help="Wait for the new tasks, and download their --fetch files.")
@click.option("--memory", type=SIZE, metavar="SIZE", help="Reserve this much memory instead, such as 8GiB.")
@click.option("--timeout", type=DURATION, metavar="TIME", help="Allow this much time instead, such as 2h; 0: no limit.")
@click.option(
    "--constraint",
    "constraints",
    multiple=True,
    metavar="TEXT",
    help="Choose machines, as in node=lab2 or node!=lab3. Replaces old constraints on that label.",
)
@click.option("--same-files", is_flag=True, help="Reuse the files that were sent before, without your edits.")
@click.option(
    "--previous-snapshot",
    is_flag=True,
    help="For --resume: continue from the last snapshot of the running program, if its final state is damaged.",
)
@click.option("--json", "as_json", is_flag=True, help="Print the new IDs as JSON; with --wait, the results.")
@click.option("-q", "--quiet", is_flag=True, help="Print only the new IDs.")
@pass_session
def retry(
    session: Session,
    *,
    ids: tuple[str, ...],
    filters: dict[str, Any],
    wait: bool,
    same_files: bool,
    as_json: bool,
    quiet: bool,
    **options: Any,
) -> int:
    """Rerun finished tasks as new tasks, and print the new IDs.

    Failed prerequisites are retried too, as are the dependents that these failures cancelled, with their own options
    and start times. A warning lists all other dependents, such as finished ones that are now stale.

    You can fix your code first: if you submitted the task on this machine, the current files of --send, --data and
    --project are sent.

    --wait waits only for the new tasks, even if the rest of their sweep is still running. It saves files where
    `submit --wait` would, but rejects a directory whose owner has changed.

    The exit code is 1 if the given IDs leave nothing to retry. With --wait, it is the exit code of `taskd wait`, or 125
    if a returned file cannot be written to its destination.
    """
    chosen = selection(ids, filters)
    if not ids:
        chosen.setdefault("states", RETRIED_STATES)
    options["constraints"] = options["constraints"] or None
    options["previous_snapshot"] = options["previous_snapshot"] or None
    named_ids = session.whole_ids(ids)
    retried = _retry(session, chosen, options, same_files=same_files, quiet=quiet)
    new_ids = retried.ids

    if as_json and not wait:
        print_json({"ids": new_ids, "not_retried": list(retried.not_retried.values())})
    elif not as_json:
        for task_id in new_ids:
            click.echo(task_id)
    unfinished_count = len(named_ids) - _count_retried(session, retried.selected_ids, named_ids)
    if unfinished_count > 0:
        which = "it" if len(named_ids) == 1 else f"{plural(unfinished_count, 'task')} of {len(named_ids):,}"
        advice = "" if new_ids else f"; to wait for completion: taskd wait {shlex.join(ids)}"
        warn(f"{which} has not finished{advice}")
    elif not new_ids and not (as_json or quiet):
        note(f"nothing to run again: no such task{of_yours(chosen)} has failed, or it was retried")

    if wait and new_ids:
        is_partial = "array" in filters or any(map(is_entry, named_ids))
        return _wait(session, new_ids, is_partial=is_partial, as_json=as_json, quiet=quiet)
    return 1 if ids and not new_ids else 0


def _count_retried(session: Session, new_ids: list[str], named: list[str]) -> int:
    """Count the retried tasks, for comparison with the number of `requested_ids`.

    Array tasks of one sweep are retried together as one new array, so if the user specified array tasks, the new arrays
    are expanded before counting.
    """
    return len(_new_tasks(session, new_ids) if any(map(is_entry, named)) else new_ids)


def _new_tasks(session: Session, new_ids: list[str]) -> list[str]:
    """Return `new_ids` with each array replaced by its array tasks."""
    task_ids: list[str] = []
    for new_id in new_ids:
        if is_array(new_id):
            task_ids += entry_ids(session.ask(endpoints.task(new_id)))
        else:
            task_ids.append(new_id)
    return task_ids


def _wait(session: Session, ids: list[str], *, is_partial: bool, as_json: bool, quiet: bool) -> int:
    """Wait for the retries, download their files, and return the exit code.

    With `is_partial`, or while other arrays of a sweep are unfinished, wait only for the retried array tasks instead of
    the whole sweep.
    """
    from taskd.cli.commands.submit import wait_and_print
    from taskd.cli.files import report_fetched, show_bytes
    from taskd.cli.prepared_work import PreparedWork
    from taskd.client.files.fetched_files import unwind_on_signals
    from taskd.client.files.task_files import TaskFiles

    unwind_on_signals()
    sweeps = [session.read(endpoints.task(new), TaskDetail) for new in filter(is_array, ids)]
    is_partial |= any(set(sweep.unfinished_arrays).difference(ids) for sweep in sweeps)
    awaited = _new_tasks(session, ids) if is_partial else session.whole_ids(ids)
    has_result = len(awaited) == 1 and session.read(endpoints.task(ids[0]), TaskView).type != "command"
    work = PreparedWork(())
    retried = TaskFiles(session.transport, show_bytes).of_retries(ids)
    with retried.aborting_on_error():
        code = wait_and_print(
            session, awaited, work, as_json=as_json, quiet=quiet, has_result=has_result, retried=retried
        )
        finished = retried.finish()
    for returned in finished:
        report_fetched(returned)
        code = code or (OUTPUT_MISSING if returned.problem else 0)
    return code


def _retry(
    session: Session, chosen: dict[str, Any], options: dict[str, Any], *, same_files: bool, quiet: bool
) -> Retry:
    """Retry all selected tasks, and report changed files, added tasks and skipped dependents."""
    from taskd.cli.files import show_bytes
    from taskd.cli.work import refusal
    from taskd.client.files.retry import Retry
    from taskd.client.files.task_files import TaskFiles

    retried = Retry(TaskFiles(session.transport, show_bytes), "--same-files", **options)
    try:
        retried.run(chosen, same_files=same_files)
    except BaseException as error:
        if retried.ids:
            warn(f"retried before the error: {plural(len(retried.ids), 'task')}; the others were not")
        if isinstance(error, ApiError) and error.field:
            option, _, _ = error.field.partition("[")
            if option in options:
                raise refusal(error) from None
        raise
    if not quiet and (text := retried.changes_text()):
        warn(clean(text))
    if not quiet and (text := retried.added_text()):
        warn(text)
    for text in filter(None, (retried.warning_text(), *retried.not_retried_lines())):
        warn(clean(text))
    return retried
