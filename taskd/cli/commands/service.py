"""taskd service: register, deregister and list the HTTP services that run tasks."""

import click

from taskd.cli.output import instant_text, note, plural, print_json, print_table, sanitize, warn
from taskd.cli.parameters import DURATION, integer_type
from taskd.cli.session import Session, pass_session, require_local_daemon
from taskd.client import endpoints
from taskd.client.errors import ApiError
from taskd.errors import NotFound
from taskd.schema.services import (
    CallStatistics,
    DeregisteredService,
    InstanceView,
    RegisteredService,
    ServiceList,
    TypeView,
)
from taskd.util.formats.limits import RETRIES_MAX, SERVICE_CONCURRENCY_MAX, WAIT_S_MAX

_STATISTICS_COLUMNS = ["CALLS", "PER SECOND", "ERRORS", "MEDIAN", "P95"]
_COLORS = {"up": "green", "failing": "red", "down": "red", "no_instance": "red", "offline": "red"}


@click.group("service")
def service() -> None:
    """Register, deregister and list the HTTP services that run tasks. To install taskd itself: taskd install"""


@service.command(
    "register",
    epilog="""\b
Examples:
  taskd service register resize --url http://127.0.0.1:8765/
  taskd service register shop --url http://127.0.0.1:8080/ \\
      --type shop.mail --type shop.invoice --max-concurrent 8 --retries 3""",
)
@click.argument("name")
@click.option("--url", required=True, metavar="URL", help="Where the worker sends the calls.")
@click.option(
    "--type", "types", multiple=True, metavar="TYPE", help="A type that it runs; may be repeated. Default: NAME."
)
@click.option(
    "--max-concurrent",
    type=click.IntRange(1, SERVICE_CONCURRENCY_MAX),
    metavar="N",
    help="Make at most N concurrent calls to this instance. Without it, each call takes a slot of the worker.",
)
@click.option("--timeout", type=DURATION, metavar="TIME", help="For tasks that set none; 0: no limit. Default: 10m.")
@click.option("--retries", type=integer_type(RETRIES_MAX), metavar="N", help="For tasks that set none. Default: 0.")
@click.option("--json", "as_json", is_flag=True, help="Print the registration as JSON.")
@pass_session
def register(session: Session, name: str, *, types: tuple[str, ...], as_json: bool, **fields: object) -> None:
    """Register a service with this machine's worker, or replace its declaration. This survives reboots.

    The service need not be listening yet, so this command suits a unit's ExecStartPost. With a new URL, new calls go
    there, and open calls finish at the old one.

    For administrators, and for the users in [api.restricted_users].
    """
    require_local_daemon(session, "registration")
    session.retry_for()
    declaration = {field: value for field, value in (fields | {"types": types or None}).items() if value is not None}
    registered = session.read(endpoints.register_service(name, declaration), RegisteredService)
    for warning in registered.warnings:
        warn(sanitize(warning))
    if as_json:
        print_json(registered)
    else:
        types_text = plural(len(registered.types), "type")
        click.echo(sanitize(f"registered {name} on {registered.node} with {types_text}; it is {registered.health}"))


@service.command("deregister", epilog="\b\nExample:\n  taskd service deregister shop --url http://127.0.0.1:8080/")
@click.argument("name")
@click.option("--url", metavar="URL", help="Only the instance with this URL. A successor stays registered.")
@click.option("--json", "as_json", is_flag=True, help="Print the result as JSON.")
@pass_session
def deregister(session: Session, name: str, url: str | None, as_json: bool) -> None:
    """Stop sending calls to a service on this machine, and wait until its open calls have finished.

    Then you can stop it without failing a task, so this command suits a unit's ExecStop. It is safe to repeat.
    It fails for a name or a URL that the worker does not know.
    """
    require_local_daemon(session, "deregistration")
    if url == "":
        raise click.BadParameter("the URL is empty: pass a value, or omit the option", param_hint="--url")
    session.retry_for()
    try:
        result = session.read(endpoints.deregister_service(name, url, 0.0), DeregisteredService)
    except ApiError as error:
        if "open_calls" not in error.details:
            raise
        warn(f"waiting for {plural(error.details['open_calls'], 'open call')}")
        result = DeregisteredService(name, _wait_until_drained(session, name, url).node, error.details["removed"])
    if as_json:
        print_json(result)
    else:
        click.echo(sanitize(f"{name} on {result.node} is drained"))


def _wait_until_drained(session: Session, name: str, url: str | None) -> DeregisteredService:
    """Wait until a deregistered service has no calls in flight, so that it can be stopped safely.

    A worker that restarted during the wait no longer knows the service, which is reported as an error.
    """
    try:
        return session.read(endpoints.deregister_service(name, url, WAIT_S_MAX), DeregisteredService)
    except ApiError as error:
        if error.code != NotFound.code:
            raise
        text = "the worker restarted during the drain, so the service may still be working on interrupted calls"
        raise click.ClickException(text) from None


@service.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print types and instances as JSON.")
@pass_session
def list_services(session: Session, as_json: bool) -> None:
    """List the types and instances of services and Python handlers, with their calls in the last 15 minutes."""
    listing = session.read(endpoints.services(), ServiceList)
    if as_json:
        print_json(listing)
        return
    if not listing.types:
        note("no service is registered; register one: taskd service register NAME --url URL")
        return
    optional = ["P95", "PER SECOND"]
    columns = ["TYPE", "HEALTH", "INSTANCES", "OPEN", "BACKLOG", *_STATISTICS_COLUMNS]
    print_table(columns, map(_type_row, listing.types), flexible=["TYPE"], optional=optional)
    if listing.instances:
        click.echo()
        columns = ["SERVICE", "MACHINE", "HEALTH", "OPEN", *_STATISTICS_COLUMNS, "URL"]
        print_table(columns, map(_instance_row, listing.instances), flexible=["SERVICE"], optional=["URL", *optional])
    note(f"calls are counted since {instant_text(listing.since, listing.at)}")


def _type_row(view: TypeView) -> list[str]:
    """Return the table row that shows the health, load and call statistics of one service type."""
    return [
        sanitize(view.type),
        _health_text(view.health),
        f"{view.healthy_instances}/{view.instances}",
        _open_calls_text(view),
        f"{view.backlog:,}",
        *_statistics_cells(view.statistics),
    ]


def _instance_row(view: InstanceView) -> list[str]:
    return [
        sanitize(view.name) if view.kind == "service" else "(Python handlers)",
        sanitize(view.node),
        _health_text(view.health),
        _open_calls_text(view),
        *_statistics_cells(view.statistics),
        sanitize(view.url),
    ]


def _open_calls_text(view: TypeView | InstanceView) -> str:
    text = f"{view.open_calls + view.abandoned_calls}/{view.capacity}"
    return f"{text} ({view.abandoned_calls} abandoned)" if view.abandoned_calls else text


def _health_text(health: str) -> str:
    return click.style(health.replace("_", " "), fg=_COLORS.get(health, "yellow"))


def _statistics_cells(statistics: CallStatistics | None) -> list[str]:
    """Format a service's table cells: calls, calls per second, failures, and median and p95 latency."""
    if statistics is None:
        return ["-"] * len(_STATISTICS_COLUMNS)
    return [
        f"{statistics.calls:,}",
        f"{statistics.throughput:,.2f}",
        f"{statistics.failures:,} ({statistics.error_rate:.1%})" if statistics.failures else "0",
        _latency_text(statistics.median),
        _latency_text(statistics.p95),
    ]


def _latency_text(seconds: float | None) -> str:
    if seconds is None:
        return "-"
    return f"{seconds * 1000:.3g} ms" if seconds < 0.9995 else f"{seconds:,.1f} s"
