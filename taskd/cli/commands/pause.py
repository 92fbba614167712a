"""taskd pause and taskd resume: reserve this machine for the person using it."""

from __future__ import annotations

import click

from taskd.cli.output import clean, plural
from taskd.cli.parameters import DURATION
from taskd.cli.session import Session, daemon_beside, pass_session
from taskd.client import endpoints
from taskd.client.errors import ApiError
from taskd.client.request import HttpRequest
from taskd.schema.cluster import OwnWorker


@click.command("pause", epilog="\b\nExamples:\n  taskd pause\n  taskd pause --for 2h --stop")
@click.option("--for", "duration_s", type=DURATION, default="8h", show_default=True, help="How long, at most 30 days.")
@click.option("--stop", is_flag=True, help="Also stop the tasks running here. They restart on other machines.")
@pass_session
def pause(session: Session, duration_s: float, stop: bool) -> None:
    """Start no new tasks on this machine for a few hours. Running tasks continue.

    For administrators, and for members of the group in the [worker] pause_group setting.
    """
    found = _ask_worker(session, endpoints.pause(duration_s, stop))
    count = found.running
    goes_on = f" {plural(count, 'task')} {'continues' if count == 1 else 'continue'}."
    if stop:
        goes_on = f" {plural(count, 'task')} {'stops' if count == 1 else 'stop'} here and will run elsewhere."
    click.echo(f"{_state_sentence(found)}{goes_on if count else ''} `taskd resume` ends the pause.")


@click.command("resume", epilog="\b\nExample:\n  taskd resume")
@pass_session
def resume(session: Session) -> None:
    """End a pause, so that this machine accepts new tasks again."""
    click.echo(_state_sentence(_ask_worker(session, endpoints.end_pause())))


def _ask_worker(session: Session, call: HttpRequest) -> OwnWorker:
    """Send a request to this machine's worker, which may be a separate daemon alongside a scheduler."""
    if session.transport.is_remote:
        raise click.UsageError("this command affects only the local machine; for another one: taskd node drain NAME")
    try:
        return session.read(call, OwnWorker)
    except ApiError as error:
        worker = daemon_beside(session.transport.path, "worker") if error.code == "conflict" else None
        if worker is None:
            raise
    with worker:
        return worker.read(call, OwnWorker)


def _state_sentence(found: OwnWorker) -> str:
    """Describe whether this machine's worker accepts new tasks, and if not, why."""
    closed = (
        f"is {clean(found.unavailable_reason)}: no new task starts here."
        if found.unavailable_reason
        else "accepts new tasks."
    )
    return f"{clean(found.name)} {closed}"
