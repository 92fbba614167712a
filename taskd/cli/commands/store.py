"""taskd store: one PostgreSQL database for all schedulers."""

import asyncio
import os
import sys
from pathlib import Path
from types import ModuleType

import click

from taskd.cli.output import plural, print_json
from taskd.errors import ConfigError
from taskd.util.formats.urls import redact_password


@click.group("store")
def store() -> None:
    """Keep the tasks of all schedulers in one PostgreSQL database. See docs/how-to/shared-database.md."""


@store.command("check")
@click.argument("url")
@click.option("--json", "as_json", is_flag=True, help="Print the report as JSON.")
def check(url: str, as_json: bool) -> None:
    """Check whether schedulers can use the database at URL, and how fast it is."""
    report = asyncio.run(_import_migrate().check(url))
    if as_json:
        print_json(report._asdict())
        return
    leader_text = "no tasks yet" if report.last_leader is None else f"node {report.last_leader} was the last leader"
    durability_text = (
        "replicated: commits wait for a second server"
        if report.replicated
        else "local: commits do not wait for a replica"
    )
    click.echo(
        f"ok: PostgreSQL {report.version}, {leader_text}\nround trip: {report.round_trip_ms:.1f} ms\n{durability_text}"
    )


@store.command(
    "move",
    epilog="""\b
Run this on the leader, while it is running, to copy the tasks:
  taskd store move postgresql://taskd@db1/taskd

Then stop all schedulers, and run it again on each of them. Set [store] url
in /etc/taskd/taskd.toml, and start them. Workers keep running meanwhile.""",
)
@click.argument("url")
@click.option("--back", is_flag=True, help="Move the tasks from URL back into the scheduler's local database.")
@click.option("--state-dir", metavar="D", type=click.Path(file_okay=False), help="Where the scheduler keeps its state.")
def move(url: str, state_dir: str | None, *, back: bool) -> None:
    """Move this scheduler's tasks into the database at URL."""
    from taskd.config import settings as config
    from taskd.util.system import paths

    directory = Path(state_dir or config.load(None, os.environ, {}).node.state_dir or paths.base_directories().state)
    if back:
        count = _import_migrate().move_back(directory, url)
        other_scheduler_text = "another scheduler has the tasks: start that one first"
        outcome = other_scheduler_text if count is None else f"moved {plural(count, 'task')} back"
        click.echo(f"{outcome}. Remove `url` from the configuration, and start the scheduler")
        return
    count, is_running = _import_migrate().move(directory, url)
    if is_running and count is not None:
        click.echo(f"copied {plural(count, 'task')}. Now stop all schedulers, and run this again")
        return
    outcome = "another scheduler has already moved the tasks" if count is None else f"moved {plural(count, 'task')}"
    redacted_url = redact_password(url)
    password = "" if redacted_url == url else " with the password instead of ***"
    click.echo(
        f"{outcome}. Set this in /etc/taskd/taskd.toml{password}, and start the scheduler:\n[store]\nurl = "
        f'"{redacted_url}"'
    )


def _import_migrate() -> ModuleType:
    """Import the module that needs the PostgreSQL driver. Raises ConfigError if the driver is missing."""
    try:
        from taskd.daemon.admin import migrate
    except ModuleNotFoundError as error:
        raise ConfigError(f"{error.name} is missing: {sys.executable} -m pip install {error.name}") from None
    return migrate
