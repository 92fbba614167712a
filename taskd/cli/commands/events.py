"""taskd events: print one line per cluster event."""

import json
import time
from collections.abc import Generator
from contextlib import closing, suppress
from math import inf

import click

from taskd.cli.output import json_text, sanitize, short, state_text, warn
from taskd.cli.selection import parse_reference_list
from taskd.cli.session import Session, parse_response, pass_session
from taskd.client import endpoints
from taskd.client.errors import ConnectionLost
from taskd.client.request import Deadline, HttpRequest, LineSplitter
from taskd.errors import TaskdError
from taskd.schema.cluster import ClusterView, EventView, Nodes

SUBJECT_CHARS = len("durability")
STATE_CHARS = len("replicated")  # the length of the longest state
# The timeout for looking up a node's name. An event without the name is better than a late event.
NAMES_TIMEOUT_S = 2.0
# The delay before reconnecting. A stopping daemon closes its streams before it removes its socket.
RECONNECT_DELAY_S = 0.2
# {} is the node. Other events use the detail text from the daemon.
MESSAGE_TEMPLATES = {
    "leader.changed": "{} is now the leader",
    "standby.in_sync": "{} has a complete replica",
    "standby.behind": "{} is lagging: its replica does not count for now",
    "standby.gone": "{} no longer keeps a replica",
    "durability.replicated": "a standby now has a complete replica",
    "durability.local": "no standby is in sync: new tasks are on one disk only",
    "node.up": "{}",
}


@click.command(
    "events",
    epilog="""\b
Examples:
  taskd events -f
  taskd events --kind leader --kind standby --kind durability
  taskd events --kind task.failed --json | while read event; do …; done

Shows only new events, until you press Ctrl-C. If the consumer is too slow, the last event is
`gap`: some events were dropped. With -f the command then continues with new events.""",
)
@click.option("-f", "--follow", is_flag=True, help="Continue even if the daemon is unreachable for a while.")
@click.option(
    "--kind",
    multiple=True,
    metavar="KIND",
    help="Only this kind: task, task.failed, schedule, node, leader, standby, durability; repeatable.",
)
@click.option("--task", multiple=True, metavar="ID", help="Only events of this task; may be repeated.")
@click.option("-n", "--count", type=click.IntRange(min=1), metavar="N", help="Stop after this many events.")
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object per line.")
@pass_session
def events(
    session: Session, *, follow: bool, kind: tuple[str, ...], task: tuple[str, ...], count: int | None, as_json: bool
) -> None:
    """Print events: tasks starting and finishing, nodes joining and leaving, leader changes and replication changes."""
    names: dict[int, str] = {}
    ids: list[str] = []
    for text in (text for argument in task for text in parse_reference_list(argument)):
        # In a URL query, a comma would be read as a separator between tasks.
        ids += session.resolve_ids([text]) if "," in text else [text]
    with closing(_stream_events(session, endpoints.events(kinds=kind, tasks=ids), follow)) as stream:
        for seen_count, event in enumerate(stream, 1):
            if as_json:
                click.echo(json_text(event))
            else:
                _print_event(event, _node_text(session, event, names))
            if seen_count == count:
                return


def _stream_events(session: Session, request: HttpRequest, follow: bool) -> Generator[EventView]:
    """Yield events as they arrive. With `follow`, reconnect whenever the stream closes."""
    is_first = True
    while True:
        lines = LineSplitter()
        session.retry_for(inf if follow else 0.0)
        try:
            with session.transport.open(request) as stream:
                session.retry_for(0.0)  # Other requests would delay the stream.
                if not is_first:
                    warn(f"events continue here; some may be missing{_leader_text(session)}")
                while data := stream.read():
                    for line in lines.feed(data):
                        if line.startswith(b"data:"):
                            yield parse_response(json.loads(line.removeprefix(b"data:")), EventView)
        except ConnectionLost:
            if not follow:
                raise
        if not follow:
            return
        is_first = False
        time.sleep(RECONNECT_DELAY_S)


def _leader_text(session: Session) -> str:
    """Describe the current leader for the warning after a reconnect, since a leader change may have been missed."""
    try:
        cluster = session.read(endpoints.cluster(), ClusterView)
    except TaskdError:
        return ""
    return "" if cluster.leader is None else f"; {sanitize(cluster.leader_name or '')} leads, term {cluster.term}"


def _node_text(session: Session, event: EventView, names: dict[int, str]) -> str:
    """Format an event's node, such as "lab2 (id 7)", or only its ID if the name is unknown.

    `names` caches names by ID. It is filled from events that carry a name, or by querying the daemon once.
    """
    node_id = event.node_id
    if node_id is None:
        return ""
    if event.kind.startswith(("node.up", "standby.")) and event.detail:
        names[node_id] = event.detail
    if node_id not in names:
        names[node_id] = ""
        with suppress(TaskdError, TimeoutError):
            nodes = session.read(endpoints.nodes(), Nodes, Deadline(NAMES_TIMEOUT_S)).nodes
            names.update((node.node_id, node.name) for node in nodes)
    return f"{sanitize(names[node_id])} (id {node_id})" if names[node_id] else f"node {node_id}"


def _print_event(event: EventView, node: str) -> None:
    """Print one aligned line of `taskd events`. `node` is the display name of the event's node, or ""."""
    kind = event.kind
    detail = sanitize(event.detail)
    clock_time = time.strftime("%H:%M:%S", time.localtime(event.at))
    subject, _, state = kind.partition(".")
    padding = " " * (STATE_CHARS - len(state))
    if kind in MESSAGE_TEMPLATES:
        text = MESSAGE_TEMPLATES[kind].format(node)
        if detail and kind == "leader.changed":
            text += f", {detail}"
    else:
        short_id = short(event.id) if event.id else ""
        target = " on ".join(part for part in (short_id, node) if part)
        text = "  ".join(part for part in (target, detail) if part)
    time_text = click.style(clock_time, dim=True)
    click.echo(f"{time_text}  {subject:<{SUBJECT_CHARS}}  {state_text(state)}{padding}  {text}".rstrip())
