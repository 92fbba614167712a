"""taskd clean: delete the kept directories and the stored files of finished tasks."""

from typing import Any

import click

from taskd.cli.output import plural, print_json, sanitize, size_text, warn
from taskd.cli.selection import build_selector, filter_options, ids_argument
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.errors import short_list
from taskd.schema.directories import Cleaned

WORKERS_LISTED_MAX = 10


@click.command(
    "clean",
    epilog="""\b
Examples:
  taskd clean last
  taskd clean grid.1-20
  taskd clean --owner me
  taskd clean --owner bob    # for administrators

\b
A sweep selects its finished tasks, including retries. The tasks stay in the
list, with their results, their output, and result files of a few KiB.
To delete shared inputs, clean all their tasks together. A retry then
needs your originals. Files in your own directories are never deleted.
Workers keep their caches of input files until those expire or space runs out.
The exit code is 1 if a worker does not respond.""",
)
@ids_argument
@filter_options
@click.option("--json", "as_json", is_flag=True, help="Print what was deleted as JSON.")
@pass_session
def clean_tasks(session: Session, *, ids: tuple[str, ...], filters: dict[str, Any], as_json: bool) -> int:
    """Delete the files of finished tasks: their directories on the workers, and their input and result files."""
    cleaned = session.read(endpoints.clean(build_selector(ids, filters)), Cleaned)
    if as_json:
        print_json(cleaned)
    else:
        click.echo("\n".join(map(sanitize, _summary_lines(cleaned))))
    if cleaned.unreachable:
        warn(sanitize(f"no response from {', '.join(cleaned.unreachable)}, so the directories there were not deleted"))
    return int(bool(cleaned.unreachable))


def _summary_lines(cleaned: Cleaned) -> list[str]:
    """Return one line for what was deleted, and one per kind of file that was kept."""
    directories = "1 directory" if cleaned.directories == 1 else f"{cleaned.directories:,} directories"
    stored = f", and {size_text(cleaned.stored_bytes)} of files on the schedulers" if cleaned.stored_bytes else ""
    noun = "directory or result" if cleaned.in_use == 1 else "directories or results"
    in_use = f"; kept {cleaned.in_use:,} {noun} that other tasks still use" if cleaned.in_use else ""
    lines = [f"deleted {directories}{stored}{in_use}"]
    if cleaned.shared_inputs:
        lines.append("kept input files that other tasks share: to delete them, clean those tasks together")
    if cleaned.inline_files:
        lines.append(f"kept {plural(cleaned.inline_files, 'small result file')}, stored with the task")
    if cleaned.cached_on:
        lines.append(f"input files may still be in the caches of {short_list(cleaned.cached_on, WORKERS_LISTED_MAX)}")
    return lines
