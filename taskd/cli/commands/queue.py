"""taskd queue: queue priorities and concurrency limits."""

import shlex
from collections.abc import Callable
from typing import Any

import click

from taskd.cli.output import note, plural, print_json, print_table, sanitize
from taskd.cli.parameters import ParsedType, integer_type
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.client.request import Json
from taskd.schema.cluster import Limits, Queues, QueueView
from taskd.util.formats.limits import LIMIT_MAX
from taskd.util.formats.values import format_rate, parse_rate_per_s


def _queue_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Decorator that adds the NAME argument and the --json option to a single-queue command."""
    as_json = click.option("--json", "as_json", is_flag=True, help="Print the queue as JSON.")
    return click.argument("name")(as_json(pass_session(function)))


@click.group("queue")
def queue() -> None:
    """List, limit, pause and resume queues. A queue exists as soon as a task uses it: taskd submit --queue NAME"""


@queue.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print queues and limits as JSON.")
@pass_session
def list_queues(session: Session, as_json: bool) -> None:
    """List queues that have settings or unfinished tasks, and the limits that tasks use."""
    queues = session.read(endpoints.queues(), Queues).queues
    limits = session.read(endpoints.limits(), Limits).limits
    if as_json:
        print_json({"queues": queues, "limits": limits})
        return
    if not queues:
        note("no queue has settings or unfinished tasks")
    else:
        columns = ["QUEUE", "RUNNING", "WAITING", "MAX CONCURRENT", "RATE", "PRIORITY", "NOTE"]
        print_table(columns, [_queue_row(view) for view in queues], flexible=["QUEUE"])
    if limits:
        click.echo()
        rows = [[sanitize(limit.name), str(limit.running), sanitize(", ".join(limit.owners))] for limit in limits]
        print_table(["LIMIT", "RUNNING", "USERS"], rows, flexible=["USERS"])


def _queue_row(view: QueueView) -> list[str]:
    max_concurrent = view.max_concurrent
    paused = click.style("paused", fg="yellow") if view.paused else ""
    rate = format_rate(view.rate) if view.rate else "-"
    values = [view.running, view.waiting, "-" if max_concurrent is None else max_concurrent, rate, view.priority]
    return [sanitize(view.name), *map(str, values), paused]


def _parse_rate(text: str) -> float:
    """Parse --rate into starts per second. A bare 0, which removes the limit, needs no unit."""
    return 0.0 if text == "0" else parse_rate_per_s(text)


@queue.command(
    "set",
    epilog="\b\nExamples:\n  taskd queue set gpu --max-concurrent 8 --priority 10\n  taskd queue set mail --rate 10/m",
)
@click.option(
    "--max-concurrent",
    type=integer_type(LIMIT_MAX),
    metavar="N",
    help="Run at most N of its tasks concurrently. 0: no limit.",
)
@click.option(
    "--rate",
    type=ParsedType("rate", _parse_rate),
    metavar="N/s",
    help="Maximum start rate, evenly spaced: 10/s, 30/m. 0: no limit.",
)
@click.option("--priority", type=int, metavar="N", help="Queues with a higher priority go first; default 0.")
@_queue_options
def set_queue(
    session: Session, name: str, *, max_concurrent: int | None, rate: float | None, priority: int | None, as_json: bool
) -> None:
    """Change a queue's settings. Administrators only."""
    changes: Json = {"max_concurrent": max_concurrent or None} if max_concurrent is not None else {}
    if rate is not None:
        changes["rate"] = rate or None
    if priority is not None:
        changes["priority"] = priority
    if not changes:
        raise click.UsageError(f"Nothing to change. Example: taskd queue set {shlex.quote(name)} --max-concurrent 8")
    _update_queue(session, name, changes, as_json)


@queue.command("pause")
@_queue_options
def pause(session: Session, name: str, as_json: bool) -> None:
    """Stop starting tasks from a queue. Running tasks continue. Administrators only."""
    _update_queue(session, name, {"paused": True}, as_json)


@queue.command("resume")
@_queue_options
def resume(session: Session, name: str, as_json: bool) -> None:
    """Resume starting tasks from a paused queue. Administrators only."""
    _update_queue(session, name, {"paused": False}, as_json)


@queue.command("remove")
@_queue_options
def remove(session: Session, name: str, as_json: bool) -> None:
    """Remove a queue's settings. Its tasks remain. Administrators only."""
    view = session.read(endpoints.remove_queue(name), QueueView)
    if as_json:
        print_json(view)
    else:
        waiting_text = f"; {plural(view.waiting, 'waiting task')} may start now" if view.paused else ""
        click.echo(f"{sanitize(name)} no longer has any settings{waiting_text}")


def _update_queue(session: Session, name: str, changes: Json, as_json: bool) -> None:
    """Change a queue's settings, and print its new state.

    Pausing or resuming an unknown queue is probably a typo, so a similar name is suggested.
    """
    before = session.find(endpoints.queue(name), QueueView)
    is_pausing_unknown_queue = before is None and "paused" in changes  # Other settings often precede the first task.
    names = (
        [queue.name for queue in session.read(endpoints.queues(), Queues).queues] if is_pausing_unknown_queue else []
    )
    after = session.read(endpoints.set_queue(name, changes), QueueView)
    if as_json:
        print_json(after)
        return
    max_concurrent = after.max_concurrent
    limit_text = f"at most {max_concurrent} running" if max_concurrent else "no concurrency limit"
    parts = ["paused" if after.paused else limit_text]
    parts += [f"rate {format_rate(after.rate)}"] if after.rate else []
    parts += [f"priority {after.priority}"] if after.priority else []
    tasks = f"{after.running} running, {plural(after.waiting, 'task')} waiting"
    if before is None:
        from difflib import get_close_matches

        tasks = "no unfinished task uses this queue"
        tasks += "".join(f"; did you mean {sanitize(other)}?" for other in get_close_matches(name, names, 1))
    click.echo(f"{sanitize(name)}: {', '.join(parts)}; {tasks}")
    if after.paused:
        note(f"start its tasks again: taskd queue resume {shlex.quote(name)}")
