"""taskd status: the cluster on one screen, once or until Ctrl-C."""

import json
import sys
import time
from collections.abc import Generator
from contextlib import closing, nullcontext, suppress
from math import inf
from shutil import get_terminal_size

import click

from taskd.cli.output import note, print_json, sanitize
from taskd.cli.screen import has_screen, open_screen
from taskd.cli.session import Session, parse_response, pass_session
from taskd.cli.status_screen import render_frame
from taskd.client import endpoints
from taskd.client.request import is_retryable
from taskd.errors import TaskdError
from taskd.schema.cluster import ClusterView
from taskd.schema.live import Failure, Failures, Live
from taskd.schema.problems import NO_LEADER, ProblemView

IDLE_TIMEOUT_S = 2.0  # After this long without data, check whether the cluster has a leader.
RETRY_DELAY_S = 0.5  # The delay between retries while no daemon responds.
FAILURES_INTERVAL_S = 5.0  # How often to request the failures, which cost more than a summary.


@click.command(
    "status",
    epilog="""\b
Examples:
  taskd status
  taskd status -w

\b
Exit codes: 0 if a leader responds, 1 if none does, 3 if no daemon responds.""",
)
@click.option("-w", "--watch", is_flag=True, help="Refresh every second, until Ctrl-C.")
@click.option("--json", "as_json", is_flag=True, help="Print the status as JSON.")
@pass_session
def status(session: Session, watch: bool, as_json: bool) -> int:
    """Show the state of the cluster: problems, load, waiting tasks and recent failures.

    "Reserved" is what tasks requested. "Used" is measured, and includes programs outside taskd.
    """
    is_screen = watch and not as_json and has_screen()
    with closing(_status_updates(session)) as updates, open_screen() if is_screen else nullcontext() as draw:
        for live, failures in updates:
            if draw is not None:
                draw("\n".join(render_frame(live, failures, *get_terminal_size())))
            elif as_json:
                print_json({"live": live, "failures": failures})
            else:  # Pipes and files get everything, with an empty line between frames.
                width = get_terminal_size().columns if sys.stdout.isatty() else sys.maxsize
                end = "\n" if watch else ""
                click.echo("\n".join(render_frame(live, failures, width, None)) + end)
            if not watch:
                break
    if not as_json and sys.stderr.isatty():
        _print_moved_port_hints(session)
    if failures and not as_json:
        note("failures: taskd list --state failed,timed_out,expired; again: taskd retry ID")
    return 1 if live.health == "down" else 0


def _print_moved_port_hints(session: Session) -> None:
    """Print a hint for each scheduler that listens on another port because its default port was taken.

    This is not a cluster problem: two schedulers may share a machine, and mDNS finds any port.
    """
    with suppress(TaskdError):
        for moved in session.read(endpoints.cluster(), ClusterView).moved_ports:
            note(
                f"{sanitize(moved.node)} listens on port {moved.port}, because another program was using "
                f"{moved.usual}. "
                "A firewall or --join may still expect that port. "
                f"To find the program: sudo ss -ltnp 'sport = :{moved.usual}'"
            )


def _status_updates(session: Session) -> Generator[tuple[Live, list[Failure]]]:
    """Yield the summary and the failures whenever they change. Without a leader, yield the daemon's own view.

    Raises NoDaemon and ApiError if the first request fails.
    """
    cluster: ClusterView | None = None
    while True:
        try:
            cluster = session.read(endpoints.cluster(), ClusterView)
            if _has_leader(cluster):
                yield from _live_updates(session)
            else:
                yield _down_summary(cluster, cluster.problems), []
        except TaskdError as error:
            if cluster is None or not is_retryable(error, is_repeatable=True, has_responded=True):
                raise
            yield _down_summary(cluster, (_problem_from_error(error),)), []
        time.sleep(RETRY_DELAY_S)


def _down_summary(cluster: ClusterView, problems: tuple[ProblemView, ...]) -> Live:
    """Return the summary for a cluster that is down, where only its problems are known."""
    return Live(at=time.time(), cluster=cluster.cluster, health="down", problems=problems)


def _problem_from_error(error: TaskdError) -> ProblemView:
    return ProblemView(NO_LEADER, node_id=None, node="", since=time.time(), text=error.message, advice="")


def _has_leader(cluster: ClusterView) -> bool:
    return cluster.leader is not None and cluster.health != "down"


def _live_updates(session: Session) -> Generator[tuple[Live, list[Failure]]]:
    """Yield the summary and the failures until the stream closes or the cluster has no leader."""
    failures: list[Failure] = []
    failures_requested_at = -inf
    for line in session.transport.lines_or_silence(endpoints.live(), IDLE_TIMEOUT_S):
        if line is None and not _has_leader(session.read(endpoints.cluster(), ClusterView)):
            return  # Without a leader, the stream would report no further changes.
        if line is None or not line.startswith(b"data:"):
            continue
        event = json.loads(line.removeprefix(b"data:"))
        if "health" not in event:
            continue  # A different kind of event: a leader change.
        if time.monotonic() - failures_requested_at >= FAILURES_INTERVAL_S:
            with suppress(TaskdError):  # The rest is worth showing without the failures.
                failures = session.read(endpoints.failures(), Failures).failures
            failures_requested_at = time.monotonic()
        yield parse_response(event, Live), failures
