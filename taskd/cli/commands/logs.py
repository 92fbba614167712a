"""taskd logs: the output of a task."""

import os
import re
import sys
from collections.abc import Iterator

import click

from taskd.cli.commands.cancel import FINISHED_STATES
from taskd.cli.exit_codes import OUTPUT_MISSING
from taskd.cli.following import BOTH_STREAMS, Printer, follow_task, print_output, raw_option, save_output
from taskd.cli.following_array import follow_array_tasks, line_prefix
from taskd.cli.output import note, plural, sanitize, short, warn
from taskd.cli.selection import id_argument
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.arrays import is_array, may_select_several
from taskd.client.errors import ApiError
from taskd.client.files.fetch_directory import directory_for
from taskd.client.responses import Result, decode_result
from taskd.errors import Forbidden
from taskd.schema.cluster import Handlers
from taskd.schema.tasks import TaskView


@click.command(
    "logs",
    epilog="""\b
Examples:
  taskd logs -f last
  taskd logs 5b3f2a1c --stderr
  taskd logs 5b3f2a1c --attempt 1 > first-try.log
  taskd logs 5b3f2a1c.17
  taskd logs grid lr=0.1 seed=2
  taskd logs 5b3f2a1c --to results

\b
Each line of a sweep's output begins with the parameters or the index of
its task. -f follows up to 32 unfinished tasks at a time, in order.

\b
In a terminal, colors are kept and other control characters are escaped, as
in \\x1b, unless you add --raw. Files and pipes receive the exact bytes.
The exit code is 125 if the worker did not keep all of the output.""",
)
@id_argument
@click.option(
    "-f", "--follow", "is_following", is_flag=True, help="Follow the output until the task finishes, across retries."
)
@click.option("--stdout", is_flag=True, help="Print only standard output.")
@click.option("--stderr", is_flag=True, help="Print only standard error.")
@click.option("--attempt", type=click.IntRange(min=1), metavar="N", help="Output of this attempt, not the latest.")
@click.option("--to", metavar="DIR", help="Save the output here, in one file per task and stream. Replaces files.")
@raw_option
@pass_session
def logs(
    session: Session,
    task_id: str,
    *,
    is_following: bool,
    stdout: bool,
    stderr: bool,
    attempt: int | None,
    to: str | None,
    is_raw: bool,
) -> int:
    """Print the output of a task."""
    if is_following and to is not None:
        raise click.UsageError(f"-f does not write files. Wait first: taskd wait {task_id}")
    streams = _selected_streams(stdout=stdout, stderr=stderr)
    if is_following:
        return _follow_logs(session, task_id, streams, attempt, is_raw=is_raw)

    printer = Printer(is_raw=is_raw)
    tasks = _resolve_tasks(session, task_id)
    started = [task for task in tasks if task.attempts]
    is_single_task = _selects_one_task(task_id, tasks)
    unfinished = sum(task.index is not None and task.state not in FINISHED_STATES for task in tasks)
    if unfinished and not is_single_task:
        warn(f"{plural(unfinished, 'task')} had not finished, so output is missing")
    if to is not None:
        path_stems = {task.id: os.path.join(directory_for(to, task), str(_index_or_id(task))) for task in started}
        return 0 if save_output(session, path_stems, streams, attempt) else OUTPUT_MISSING
    for task in started:
        if task.index is not None and not is_single_task:
            printer.tag = line_prefix(task)
        try:
            print_output(session, task.id, printer, streams, attempt)
        except ApiError as error:
            if len(started) == 1 or error.status == Forbidden.status:
                raise
            warn(f"{_index_or_id(task)}: {error.message}")
            printer.is_incomplete = True
    _explain_empty_output(session, tasks[0].id if may_select_several(task_id) else task_id, printer)
    return printer.exit_code()


def _follow_logs(session: Session, task_id: str, streams: tuple[str, ...], attempt: int | None, *, is_raw: bool) -> int:
    """For -f: print the output of one or more tasks until they finish, and return the exit code."""
    printer = Printer(is_raw=is_raw)
    session.retry_for()
    full_id, *others = session.resolve_ids([task_id])  # `last` may refer to another task later.
    if others or is_array(full_id):
        batches = [_resolve_tasks(session, task_id)] if others else _task_batches(session, full_id)
        is_complete = True
        for tasks in filter(None, batches):
            is_complete &= follow_array_tasks(session, tasks, streams, attempt, is_raw=is_raw)
        return 0 if is_complete else OUTPUT_MISSING
    follow_task(session, full_id, printer, streams, attempt)
    _explain_empty_output(session, full_id, printer)
    return printer.exit_code()


def _selected_streams(*, stdout: bool, stderr: bool) -> tuple[str, ...]:
    """Return the streams that --stdout and --stderr select. Without either flag, both are printed."""
    if stdout == stderr:
        return BOTH_STREAMS
    return ("stdout",) if stdout else ("stderr",)


def _resolve_tasks(session: Session, task_id: str) -> list[Result]:
    """Return the array tasks of a sweep or of a selector such as `last.1-20`, or the task itself."""
    return list(map(decode_result, session.transport.lines(endpoints.results(task_id))))


def _task_batches(session: Session, sweep_id: str) -> Iterator[list[Result]]:
    """Yield batches of a sweep's tasks for `logs -f`: first the current tasks, then any retries added in the
    meantime.
    """
    seen: set[str] = set()
    while True:
        unseen = [task for task in _resolve_tasks(session, sweep_id) if task.id not in seen]
        if not unseen:
            return
        seen.update(task.id for task in unseen)
        yield unseen


def _selects_one_task(reference: str, tasks: list[Result]) -> bool:
    """Whether the user requested a single task, as opposed to a sweep that happens to have only one."""
    if len(tasks) != 1:
        return False
    has_index_or_parameter = re.search(r"\.\d+$|=", reference) is not None
    return has_index_or_parameter or reference == tasks[0].id


def _index_or_id(task: Result) -> int | str:
    """Return a task's label for file names and warnings: its index in its sweep, or else its short ID."""
    return short(task.id) if task.index is None else task.index


def _explain_empty_output(session: Session, task_id: str, printer: Printer) -> None:
    """If no output was printed, print the likely reason. For example, the task's program may not exist."""
    if printer.has_written:
        return
    task = session.read(endpoints.task(task_id), TaskView)
    try:
        if _may_share_processes(session, task):
            worker = f"the worker {sanitize(task.worker_name)}" if task.worker_name else "their workers"
            warn(f"no output; calls with `concurrency` share a process, whose output is in the log of {worker}")
        elif sys.stderr.isatty():
            note(f"no output; {sanitize(session.call(endpoints.explain(task_id))['text'])}")
    except ApiError as error:
        if error.code != Forbidden.code:  # A restricted user may read the output, but not the reason.
            raise


def _may_share_processes(session: Session, task: TaskView) -> bool:
    """Whether the task's handler runs several calls in one process, so that the task has no separate output."""
    if task.type == "command":
        return False
    handlers = session.read(endpoints.handlers(), Handlers).handlers
    return any(handler.type == task.type and handler.concurrency > 1 for handler in handlers)
