"""taskd events: print one line per cluster event."""

from __future__ import annotations

import json
import time
from collections.abc import Generator
from contextlib import closing, suppress
from math import inf

import click

from taskd.cli.output import clean, json_text, short, state_text, warn
from taskd.cli.selection import listed_references
from taskd.cli.session import Session, as_answer, pass_session
from taskd.client import endpoints
from taskd.client.errors import ConnectionLost
from taskd.client.request import Deadline, HttpRequest, LineSplitter
from taskd.errors import TaskdError
from taskd.schema.cluster import ClusterView, EventView, Nodes

SUBJECT_CHARS = len("durability")
WORD_CHARS = len("replicated")  # the length of the longest state
# The timeout for looking up a node's name. An event without the name is better than a late event.
NAMES_TIMEOUT_S = 2.0
# The delay before reconnecting. A stopping daemon closes its streams before it removes its socket.
REOPEN_S = 0.2
# {} is the node. Other events use the detail text from the daemon.
SENTENCES = {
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
    for text in (text for given in task for text in listed_references(given)):
        # In a URL query, a comma would be read as a separator between tasks.
        ids += session.whole_ids([text]) if "," in text else [text]
    with closing(_read(session, endpoints.events(kinds=kind, tasks=ids), follow)) as found:
        for number, event in enumerate(found, 1):
            if as_json:
                click.echo(json_text(event))
            else:
                _print(event, _node_text(session, event, names))
            if number == count:
                return


def _read(session: Session, call: HttpRequest, follow: bool) -> Generator[EventView]:
    """Yield events as they arrive. With `follow`, reconnect whenever the stream closes."""
    is_first = True
    while True:
        lines = LineSplitter()
        session.retry_for(inf if follow else 0.0)
        try:
            with session.transport.open(call) as stream:
                session.retry_for(0.0)  # Other requests would delay the stream.
                if not is_first:
                    warn(f"events continue here; some may be missing{_leader_text(session)}")
                while data := stream.read():
                    for line in lines.feed(data):
                        if line.startswith(b"data:"):
                            yield as_answer(json.loads(line.removeprefix(b"data:")), EventView)
        except ConnectionLost:
            if not follow:
                raise
        if not follow:
            return
        is_first = False
        time.sleep(REOPEN_S)


def _leader_text(session: Session) -> str:
    """Describe the current leader for the warning after a reconnect, since a leader change may have been missed."""
    try:
        found = session.read(endpoints.cluster(), ClusterView)
    except TaskdError:
        return ""
    return "" if found.leader is None else f"; {clean(found.leader_name or '')} leads, term {found.term}"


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
    return f"{clean(names[node_id])} (id {node_id})" if names[node_id] else f"node {node_id}"


def _print(event: EventView, node: str) -> None:
    """Print an event as one line: its time, the two parts of its kind, and a description."""
    kind = event.kind
    detail = clean(event.detail)
    at = time.strftime("%H:%M:%S", time.localtime(event.at))
    subject, _, word = kind.partition(".")
    padding = " " * (WORD_CHARS - len(word))
    if kind in SENTENCES:
        text = SENTENCES[kind].format(node)
        if detail and kind == "leader.changed":
            text += f", {detail}"
    else:
        short_id = short(event.id) if event.id else ""
        about = " on ".join(part for part in (short_id, node) if part)
        text = "  ".join(part for part in (about, detail) if part)
    click.echo(f"{click.style(at, dim=True)}  {subject:<{SUBJECT_CHARS}}  {state_text(word)}{padding}  {text}".rstrip())
