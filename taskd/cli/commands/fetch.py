"""taskd fetch: the files that tasks have returned."""

from __future__ import annotations

import os
import shlex

import click

from taskd.cli.exit_codes import print_warnings
from taskd.cli.files import report_fetched, show_bytes
from taskd.cli.output import clean, print_json
from taskd.cli.selection import id_argument
from taskd.cli.session import Session, pass_session
from taskd.errors import NotFound


@click.command(
    "fetch",
    epilog="""\b
Examples:
  taskd fetch last
  taskd fetch 5b3f2a1c.17 --to 'runs/{#}'
  taskd fetch last --to 'runs/lr-{lr}/{seed}'
  taskd fetch 5b3f2a1c 'result-*.csv'

\b
These are the files that match --fetch of `taskd submit`. Of an array, you get
those of all tasks that have ended. After a retry, you get the newest results.

\b
All files go into a new directory task-ID, unless you have typed their
pattern: in this command, or when you submitted the task on this machine.
A file also goes there instead of replacing yours, if its task did not
succeed and has no --resume.""",
)
@id_argument
@click.argument("patterns", nargs=-1, metavar="[PATTERN]...")
@click.option(
    "--to", default=".", metavar="DIR", help="Write to this directory; {#} is each task's number, {NAME} its value."
)
@click.option("--force", is_flag=True, help="Make no directory task-ID: replace the files that are here.")
@click.option("--json", "as_json", is_flag=True, help="Print the names of the files as JSON.")
@pass_session
def fetch(session: Session, task_id: str, patterns: tuple[str, ...], to: str, *, force: bool, as_json: bool) -> int:
    """Write the files that a task has returned, and print their names."""
    from taskd.client.files.task_files import TaskFiles

    returned = TaskFiles(session.transport, show_bytes).collect(task_id, to, patterns, force=force)
    paths = [os.path.normpath(path) for path in returned.written]
    if as_json:
        print_json({"files": paths})
    else:
        for path in paths:
            click.echo(clean(path))
    print_warnings(returned.warnings)
    report_fetched(returned)
    if not (returned.written or returned.warnings or returned.sentences()):
        raise NotFound(
            f"no file of {task_id} matches {shlex.join(patterns)}" if patterns else f"there is no task {task_id}"
        )
    return 0 if returned.written and not returned.problem else 1
