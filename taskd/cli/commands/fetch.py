"""taskd fetch: download the files that tasks returned or left on their workers."""

import os
import shlex
from itertools import takewhile

import click

from taskd.cli.exit_codes import print_warnings
from taskd.cli.files import report_fetched, report_leftover_files, show_transfer_progress
from taskd.cli.output import print_json, sanitize
from taskd.cli.selection import complete_id, require_id
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.arrays import may_select_several
from taskd.errors import NotFound
from taskd.util.formats.value_lists import SELECTOR


@click.command(
    "fetch",
    epilog="""\b
Examples:
  taskd fetch last
  taskd fetch 5b3f2a1c.17 --to 'runs/{#}'
  taskd fetch last --to 'runs/lr-{lr}/{seed}'
  taskd fetch grid lr=0.1 seed=2 model.pt
  taskd fetch 5b3f2a1c model.pt 'plots/*.{png,pdf}'

\b
By default, this downloads the --fetch files of the latest retry. Add patterns
to download any files in the task's directory, even while the task runs.
`taskd show` lists the files, and `.` selects all new files.

\b
Replaced files move to .taskd-backup, as do --fetch files that a successful
single task deleted. Later fetches trim it to 30 days and 1 GiB.

\b
To protect your files, results go into a new directory task-ID unless you
specified their pattern, either now or when submitting on this machine. A file
also goes there after a conflict, for example if several tasks return the
same name. All files of a failed task go there, unless it has --resume.""",
)
@click.argument(
    "task_id", metavar="ID [NAME=VALUES]...", required=False, shell_complete=complete_id, callback=require_id
)
@click.argument("patterns", nargs=-1, metavar="[PATTERN]...")
@click.option(
    "--to", default=".", metavar="DIR", help="Write to this directory; {#} is each task's index, {NAME} its value."
)
@click.option("--force", is_flag=True, help="Replace your files instead of using task-ID.")
@click.option("--attempt", type=click.IntRange(min=1), metavar="N", help="Files of this attempt, not the latest.")
@click.option("--json", "as_json", is_flag=True, help="Print the names of the files as JSON.")
@pass_session
def fetch(
    session: Session,
    task_id: str,
    patterns: tuple[str, ...],
    to: str,
    *,
    force: bool,
    attempt: int | None,
    as_json: bool,
) -> int:
    """Download the files of a task or a sweep, and print their names."""
    from taskd.client.files.fetched_files import unwind_on_signals
    from taskd.client.files.task_files import TaskFiles

    task_id, patterns = _split_selectors(session, task_id, patterns)
    unwind_on_signals()
    fetched = TaskFiles(session.transport, show_transfer_progress).collect(
        task_id, to, patterns, force=force, attempt=attempt
    )
    paths = [os.path.normpath(path) for path in fetched.written]
    if as_json:
        print_json({"files": paths})
    else:
        for path in paths:
            click.echo(sanitize(path))
    print_warnings(fetched.warnings)
    report_fetched(fetched)
    if not patterns:
        report_leftover_files(session, fetched.with_leftover_files)
    if not (fetched.written or fetched.warnings or fetched.messages()):
        raise NotFound(
            f"no file of {task_id} matches {shlex.join(patterns)}" if patterns else f"task {task_id} not found"
        )
    return 0 if (fetched.written or fetched.removed) and not fetched.problem else 1


def _split_selectors(session: Session, reference: str, arguments: tuple[str, ...]) -> tuple[str, tuple[str, ...]]:
    """Append leading selectors such as lr=0.1 to `reference`, and return it with the remaining patterns.

    An argument such as epoch=3.ckpt is a pattern, unless the sweep has that parameter.
    """
    starts_with_selector = bool(arguments and SELECTOR.match(arguments[0]))
    if not starts_with_selector or may_select_several(reference):
        return reference, arguments
    array = session.call(endpoints.task(reference))["array_spec"]
    names = array.get("names", "item").split(",") if array else ()

    def is_selector(argument: str) -> bool:
        name, equals, _ = argument.partition("=")
        return bool(equals) and name in names

    selectors = list(takewhile(is_selector, arguments))
    return " ".join([reference, *selectors]), arguments[len(selectors) :]
