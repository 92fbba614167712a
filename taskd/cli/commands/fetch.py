"""taskd fetch: download the files that tasks returned or left on their workers."""

from __future__ import annotations

import os
import shlex
from itertools import takewhile

import click

from taskd.cli.exit_codes import print_warnings
from taskd.cli.files import report_fetched, report_left, show_bytes
from taskd.cli.output import clean, print_json
from taskd.cli.selection import complete_id, given_id
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.arrays import may_name_several
from taskd.errors import NotFound
from taskd.util.formats.value_lists import CHOICE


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
By default, this downloads the --fetch files of the newest retry. Add patterns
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
@click.argument("task_id", metavar="ID [NAME=VALUES]...", required=False, shell_complete=complete_id, callback=given_id)
@click.argument("patterns", nargs=-1, metavar="[PATTERN]...")
@click.option(
    "--to", default=".", metavar="DIR", help="Write to this directory; {#} is each task's index, {NAME} its value."
)
@click.option("--force", is_flag=True, help="Replace your files instead of using task-ID.")
@click.option("--attempt", type=click.IntRange(min=1), metavar="N", help="Files of this attempt, not the newest.")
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

    task_id, patterns = _with_choices(session, task_id, patterns)
    unwind_on_signals()
    returned = TaskFiles(session.transport, show_bytes).collect(task_id, to, patterns, force=force, attempt=attempt)
    paths = [os.path.normpath(path) for path in returned.written]
    if as_json:
        print_json({"files": paths})
    else:
        for path in paths:
            click.echo(clean(path))
    print_warnings(returned.warnings)
    report_fetched(returned)
    if not patterns:
        report_left(session, returned.with_left_files)
    if not (returned.written or returned.warnings or returned.sentences()):
        raise NotFound(
            f"no file of {task_id} matches {shlex.join(patterns)}" if patterns else f"there is no task {task_id}"
        )
    return 0 if (returned.written or returned.removed) and not returned.problem else 1


def _with_choices(session: Session, task: str, words: tuple[str, ...]) -> tuple[str, tuple[str, ...]]:
    """Append leading selectors such as lr=0.1 to `reference`, and return it with the remaining patterns.

    An argument such as epoch=3.ckpt is a pattern, unless the sweep has that parameter.
    """
    starts_with_choice = bool(words and CHOICE.match(words[0]))
    if not starts_with_choice or may_name_several(task):
        return task, words
    array = session.ask(endpoints.task(task))["array_spec"]
    names = array.get("names", "item").split(",") if array else ()

    def is_choice(word: str) -> bool:
        name, equals, _ = word.partition("=")
        return bool(equals) and name in names

    choices = list(takewhile(is_choice, words))
    return " ".join([task, *choices]), words[len(choices) :]
