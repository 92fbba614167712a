"""taskd retry: rerun finished tasks as new tasks."""

import shlex
from typing import TYPE_CHECKING, Any

import click

from taskd.cli.commands.cancel import RETRIED_STATES
from taskd.cli.exit_codes import OUTPUT_MISSING
from taskd.cli.output import note, plural, print_json, sanitize, warn
from taskd.cli.parameters import DURATION, SIZE
from taskd.cli.selection import build_selector, ended_within_filter, filter_options, ids_argument, ownership_suffix
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.arrays import array_task_ids, is_array, is_array_task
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
@filter_options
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
    help="For --resume: continue from the last snapshot of the running program, if its final state is corrupt.",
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

    A failed task whose retry has succeeded is not run again. To repeat it anyway, specify the ID of that retry.

    You can fix your code first: if you submitted the task on this machine, the current files of --send, --data and
    --project are sent.

    --wait waits only for the new tasks, even if the rest of their sweep is still running. It saves files where
    `submit --wait` would, but rejects a directory whose owner has changed.

    The exit code is 1 if the given IDs leave nothing to retry. With --wait, it is the exit code of `taskd wait`, or 125
    if a result file cannot be written to its destination.
    """
    selector = build_selector(ids, filters)
    if not ids:
        selector.setdefault("states", RETRIED_STATES)
    options["constraints"] = options["constraints"] or None
    options["previous_snapshot"] = options["previous_snapshot"] or None
    requested_ids = session.resolve_ids(ids)
    retried = _retry_selected(session, selector, options, same_files=same_files, quiet=quiet)
    new_ids = retried.ids

    if as_json and not wait:
        print_json({"ids": new_ids, "not_retried": list(retried.not_retried.values()), "skipped": retried.skipped})
    elif not as_json:
        for task_id in new_ids:
            click.echo(task_id)
    handled_count = len(retried.skipped) + _count_retried(session, retried.selected_ids, requested_ids)
    unfinished_count = len(requested_ids) - handled_count
    if unfinished_count > 0:
        subject = (
            "the task" if len(requested_ids) == 1 else f"{plural(unfinished_count, 'task')} of {len(requested_ids):,}"
        )
        advice = "" if new_ids else f"; to wait for completion: taskd wait {shlex.join(ids)}"
        warn(f"{subject} has not finished{advice}")
    elif not new_ids and not (as_json or quiet or retried.skipped):
        note(f"nothing to run again: no such task{ownership_suffix(selector)} has failed, or it was retried")

    if wait and new_ids:
        is_partial = "array" in filters or any(map(is_array_task, requested_ids))
        return _wait_for_retries(session, new_ids, is_partial=is_partial, as_json=as_json, quiet=quiet)
    return 1 if ids and not new_ids else 0


def _count_retried(session: Session, new_ids: list[str], requested_ids: list[str]) -> int:
    """Count the retried tasks, for comparison with the number of `requested_ids`.

    Array tasks of one sweep are retried together as one new array, so if the user specified array tasks, the new arrays
    are expanded before counting.
    """
    return len(_expand_arrays(session, new_ids) if any(map(is_array_task, requested_ids)) else new_ids)


def _expand_arrays(session: Session, new_ids: list[str]) -> list[str]:
    """Return `new_ids` with each array replaced by its array tasks."""
    task_ids: list[str] = []
    for new_id in new_ids:
        if is_array(new_id):
            task_ids += array_task_ids(session.call(endpoints.task(new_id)))
        else:
            task_ids.append(new_id)
    return task_ids


def _wait_for_retries(session: Session, ids: list[str], *, is_partial: bool, as_json: bool, quiet: bool) -> int:
    """Wait for the retries, download their files, and return the exit code.

    With `is_partial`, or while other arrays of a sweep are unfinished, wait only for the retried array tasks instead of
    the whole sweep.
    """
    from taskd.cli.commands.submit import wait_and_print
    from taskd.cli.files import report_fetched, show_transfer_progress
    from taskd.cli.prepared_submission import PreparedSubmission
    from taskd.client.files.fetched_files import unwind_on_signals
    from taskd.client.files.task_files import TaskFiles

    unwind_on_signals()
    sweeps = [session.read(endpoints.task(new), TaskDetail) for new in filter(is_array, ids)]
    is_partial |= any(set(sweep.unfinished_arrays).difference(ids) for sweep in sweeps)
    awaited = _expand_arrays(session, ids) if is_partial else session.resolve_ids(ids)
    has_result = len(awaited) == 1 and session.read(endpoints.task(ids[0]), TaskView).type != "command"
    submission = PreparedSubmission(())
    retried = TaskFiles(session.transport, show_transfer_progress).of_retries(ids)
    with retried.aborting_on_error():
        exit_code = wait_and_print(
            session, awaited, submission, as_json=as_json, quiet=quiet, has_result=has_result, retried=retried
        )
        finished = retried.finish()
    for fetched in finished:
        report_fetched(fetched)
        exit_code = exit_code or (OUTPUT_MISSING if fetched.problem else 0)
    return exit_code


def _retry_selected(
    session: Session, selector: dict[str, Any], options: dict[str, Any], *, same_files: bool, quiet: bool
) -> Retry:
    """Retry all selected tasks, and report changed files, added tasks and skipped dependents."""
    from taskd.cli.files import show_transfer_progress
    from taskd.cli.submission import to_usage_error
    from taskd.client.files.retry import Retry
    from taskd.client.files.task_files import TaskFiles

    retried = Retry(TaskFiles(session.transport, show_transfer_progress), "--same-files", **options)
    try:
        retried.run(selector, same_files=same_files)
    except BaseException as error:
        if retried.ids:
            warn(f"retried before the error: {plural(len(retried.ids), 'task')}; the others were not")
        if isinstance(error, ApiError) and error.field:
            option, _, _ = error.field.partition("[")
            if option in options:
                raise to_usage_error(error) from None
        raise
    if not quiet and (text := retried.changes_text()):
        warn(sanitize(text))
    if not quiet and (text := retried.added_text()):
        warn(text)
    for text in filter(None, (retried.warning_text(), *retried.not_retried_lines())):
        warn(sanitize(text))
    return retried
