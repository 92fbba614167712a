"""taskd pause and taskd resume: reserve this machine for the person using it."""

import click

from taskd.cli.output import plural, sanitize
from taskd.cli.parameters import DURATION
from taskd.cli.session import Session, pass_session, sibling_daemon_session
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
    worker_view = _send_to_local_worker(session, endpoints.pause(duration_s, stop))
    count = worker_view.running
    running_text = f" {plural(count, 'task')} {'continues' if count == 1 else 'continue'}."
    if stop:
        running_text = f" {plural(count, 'task')} {'stops' if count == 1 else 'stop'} here and will run elsewhere."
    click.echo(f"{_availability_text(worker_view)}{running_text if count else ''} `taskd resume` ends the pause.")


@click.command("resume", epilog="\b\nExample:\n  taskd resume")
@pass_session
def resume(session: Session) -> None:
    """End a pause, so that this machine accepts new tasks again."""
    click.echo(_availability_text(_send_to_local_worker(session, endpoints.unpause())))


def _send_to_local_worker(session: Session, request: HttpRequest) -> OwnWorker:
    """Send a request to this machine's worker, which may be a separate daemon alongside a scheduler."""
    if session.transport.is_remote:
        raise click.UsageError("this command affects only the local machine; for another one: taskd node drain NAME")
    try:
        return session.read(request, OwnWorker)
    except ApiError as error:
        worker = sibling_daemon_session(session.transport.path, "worker") if error.code == "conflict" else None
        if worker is None:
            raise
    with worker:
        return worker.read(request, OwnWorker)


def _availability_text(worker_view: OwnWorker) -> str:
    """Return a sentence that says whether this machine's worker accepts new tasks, and if not, why."""
    availability = (
        f"is {sanitize(worker_view.unavailable_reason)}: no new task starts here."
        if worker_view.unavailable_reason
        else "accepts new tasks."
    )
    return f"{sanitize(worker_view.name)} {availability}"
