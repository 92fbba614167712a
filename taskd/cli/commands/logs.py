"""taskd logs: the output of a task."""

from __future__ import annotations

import json
import re
import sys

import click

from taskd.cli.commands.cancel import ENDED_STATES
from taskd.cli.exit_codes import OUTPUT_MISSING
from taskd.cli.following import BOTH, Printer, follow, print_output, raw_option, save_output
from taskd.cli.output import clean, note, plural, short, warn
from taskd.cli.selection import id_argument
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.arrays import is_array, spread
from taskd.client.errors import ApiError
from taskd.errors import Forbidden


@click.command(
    "logs",
    epilog="""\b
Examples:
  taskd logs -f last
  taskd logs 5b3f2a1c --stderr
  taskd logs 5b3f2a1c --attempt 1 > first-try.log
  taskd logs 5b3f2a1c.17
  taskd logs 5b3f2a1c --to results

\b
The output of an array has the number of its task on each line.

\b
A terminal gets text and colours; other control characters are shown as \\x1b,
unless you add --raw. Files and pipes get the exact bytes.
The exit code is 125 if the worker has not kept all of the output.""",
)
@id_argument
@click.option(
    "-f", "--follow", "is_following", is_flag=True, help="Continue until the task has ended, including retries."
)
@click.option("--stdout", "stream", flag_value="stdout", help="Only its standard output.")
@click.option("--stderr", "stream", flag_value="stderr", help="Only its standard error.")
@click.option("--attempt", type=click.IntRange(min=1), metavar="N", help="Output of this attempt, not the newest.")
@click.option("--to", metavar="DIR", help="Write files: one for each task and stream.")
@raw_option
@pass_session
def logs(
    session: Session,
    task_id: str,
    is_following: bool,
    stream: str | None,
    attempt: int | None,
    to: str | None,
    is_raw: bool,
) -> int:
    """Print the output of a task."""
    streams = (stream,) if stream else BOTH
    printer = Printer(is_raw=is_raw)
    if is_following:
        session.retry_for()
        (whole_id,) = session.whole_ids([task_id])  # `last` may mean another task later.
        if is_array(whole_id):
            raise click.UsageError(f"follow one task of the array: taskd logs -f {task_id}.1")
        follow(session, whole_id, printer, streams, attempt)
        _explain_silence(session, whole_id, printer)
        return printer.exit_code()
    lines = (line for name in spread(task_id) for line in session.transport.lines(endpoints.results(name)))
    names = dict[str, str]()
    unfinished = 0
    for entry in map(json.loads, lines):
        unfinished += entry["index"] is not None and entry["state"] not in ENDED_STATES
        if entry["attempts"]:
            names[entry["id"]] = short(entry["id"]) if entry["index"] is None else str(entry["index"])
    is_one = re.search(r"\.\d+$", task_id) is not None
    if unfinished and not is_one:
        warn(f"{plural(unfinished, 'task')} had not ended, so output is missing")
    if to is not None:
        return 0 if save_output(session, names, to, streams, attempt) else OUTPUT_MISSING
    for one, name in names.items():
        if name != short(one) and not is_one:
            printer.tag = f"{name}\t".encode()
        try:
            print_output(session, one, printer, streams, attempt)
        except ApiError as error:
            if len(names) == 1 or error.status == Forbidden.status:
                raise
            warn(f"{name}: {error.message}")
            printer.is_incomplete = True
    _explain_silence(session, spread(task_id)[0], printer)
    return printer.exit_code()


def _explain_silence(session: Session, task_id: str, printer: Printer) -> None:
    # Explain the empty output: for example, the task's program may not exist.
    if not printer.has_written and sys.stderr.isatty():
        note(f"no output; {clean(session.ask(endpoints.explain(task_id))['text'])}")
