"""taskd forward: submit the tasks that applications have queued in their PostgreSQL database."""

import sys
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import urlsplit

import click

from taskd.cli.output import plural, print_json_lines, sanitize, warn
from taskd.cli.parameters import DURATION
from taskd.client.request import RETRY_TIMEOUT_S
from taskd.errors import ConfigError
from taskd.util.formats.urls import FORWARD_URL_EXAMPLE, check_database_url

ROLE = "taskd-forward"  # The systemd unit's user. PostgreSQL accepts it locally without a password.


@click.command(
    "forward",
    epilog="""\b
Examples:
  taskd forward --sql shop | sudo -u postgres psql shop    # once
  taskd forward postgresql:///shop --type confirm --type 'mail.*'
  taskd forward postgresql:///shop --status

In the application:  SELECT taskd_outbox.submit('{"type": "confirm", "params": {"order": 42}}')

Put passwords in ~/.pgpass, or in the file named by $PGPASSFILE.
See docs/how-to/postgresql-transactions.md.""",
)
@click.argument("url", required=False)
@click.option("--type", "types", multiple=True, metavar="TYPE", help="Submit tasks of this type; repeatable.")
@click.option("--sql", metavar="ROLE", help="Print the SQL that lets the application with this role submit tasks.")
@click.option(
    "--status", "is_status", is_flag=True, help="Show how many tasks are waiting, and why tasks were rejected."
)
@click.option("--json", "as_json", is_flag=True, help="With --status: print one JSON object per line.")
@click.option(
    "--max-age",
    default="6d",
    show_default=True,
    type=DURATION,
    help="Reject older tasks. Must be less than the schedulers' finished_age_max.",
)
@click.option("--replicated", is_flag=True, help="Keep rows until their tasks are on two disks.")
@click.option(
    "--socket", metavar="PATH", help="The daemon's socket. Default: $TASKD_SOCKET, or the standard locations."
)
@click.option("--access", metavar="F", help="Access file of a daemon on another machine. Default: $TASKD_ACCESS.")
def forward(
    url: str | None,
    types: tuple[str, ...],
    sql: str | None,
    is_status: bool,
    as_json: bool,
    max_age: float,
    replicated: bool,
    socket: str | None,
    access: str | None,
) -> None:
    """Submit the tasks that applications have queued in the PostgreSQL database at URL."""
    if as_json and (sql is not None or not is_status):
        raise click.UsageError("--json requires --status")
    if sql is not None:
        from taskd.integrations.forwarder.schema import outbox_sql

        if url:
            check_database_url(url, FORWARD_URL_EXAMPLE)
        click.echo(outbox_sql(sql, urlsplit(url or "").username or ROLE), nl=False)
        return
    if url is None:
        raise click.UsageError("the database URL is missing. Example: taskd forward postgresql:///shop --status")
    if not (types or is_status):
        raise click.UsageError(
            "--type is missing: specify the types that applications may submit, such as --type confirm"
        )
    import asyncio

    from taskd.client.async_transport import AsyncTransport

    try:
        from taskd.integrations.forwarder import forwarder
    except ModuleNotFoundError as error:
        raise ConfigError(f"{error.name} is missing: {sys.executable} -m pip install {error.name}") from None
    if is_status:
        _print_status(asyncio.run(forwarder.status(url)), as_json=as_json)
        return
    transport = AsyncTransport(socket, access=access, retry_timeout_s=RETRY_TIMEOUT_S)
    asyncio.run(
        forwarder.Forwarder(url, transport, types, max_age, replicated, lambda text: warn(sanitize(text))).run()
    )


def _print_status(rows: Sequence[Mapping[str, Any]], *, as_json: bool) -> None:
    """Print how many tasks in the database await forwarding, and how many were rejected for each reason."""
    if as_json:
        print_json_lines(map(dict, rows))
        return
    if not rows:
        click.echo("no tasks are waiting, and none were rejected")
    for row in rows:
        state = "waiting" if row["refused"] is None else f"rejected: {sanitize(row['refused'])}"
        click.echo(f"{plural(row['count'], 'task')} {state} (oldest: {row['oldest']})")
