"""taskd cluster: cluster-wide status."""

import time

import click

from taskd.cli.output import (
    duration_text,
    plural,
    print_fields,
    print_json,
    print_table,
    sanitize,
    size_text,
    state_text,
)
from taskd.cli.problems import print_problems
from taskd.cli.session import Session, pass_session
from taskd.client import endpoints
from taskd.schema.cluster import ClusterView, FileStore, SchedulerView


@click.group("cluster")
def cluster() -> None:
    """Show the state of the cluster and of its file store."""


@cluster.command(
    "status",
    epilog="""\b
Exit codes: 0 if a leader responds, 1 if none does, 3 if no daemon responds.

\b
Example:
  taskd cluster status --json | jq -r .durability""",
)
@click.option("--json", "as_json", is_flag=True, help="Print the status as JSON.")
@pass_session
def status(session: Session, as_json: bool) -> int:
    """Show the leader, the standbys, the workers and all problems. Works on any node."""
    view = session.read(endpoints.cluster(), ClusterView)
    if as_json:
        print_json(view)
    else:
        _print_status(view)
    return 1 if view.health == "down" else 0


@cluster.command(
    "files",
    epilog="""\b
LIMIT is how much an owner may use after uploading more files.
OLD is results and states older than finished_age_max. They count toward no
limit, and are deleted when space is needed. To free more, use taskd clean.

\b
Examples:
  taskd cluster files
  taskd clean --owner bob""",
)
@click.option("--json", "as_json", is_flag=True, help="Print the status as JSON.")
@pass_session
def files(session: Session, as_json: bool) -> None:
    """Show how much of the file store each owner uses. Administrators only."""
    store = session.read(endpoints.file_store(), FileStore)
    if as_json:
        print_json(store)
        return
    evictable = (
        f", and {size_text(store.evictable_bytes)} of old files that are deleted when space is needed"
        if store.evictable_bytes
        else ""
    )
    click.echo(f"the file store uses {size_text(store.bytes)} of {size_text(store.bytes_max)}{evictable}")
    if store.owners:
        rows = [
            [
                sanitize(usage.owner) or "(unknown)",
                *map(size_text, (usage.bytes, usage.bytes_max, usage.evictable_bytes)),
            ]
            for usage in store.owners
        ]
        print_table(["OWNER", "SIZE", "LIMIT", "OLD"], rows, flexible=["OWNER"])


def _print_status(view: ClusterView) -> None:
    click.echo(f"cluster {click.style(sanitize(view.cluster), bold=True)} is {state_text(view.health)}")
    print_problems(view.problems, time.time())
    _print_summary(view)
    if view.replicas:
        click.echo()
        _print_schedulers(view)


def _print_summary(view: ClusterView) -> None:
    leader = "none" if view.leader is None else f"{sanitize(view.leader_name or '')} (id {view.leader})"
    tasks = ", ".join(f"{count:,} {state.replace('_', ' ')}" for state, count in view.tasks.items())
    nodes = [plural(view.schedulers, "scheduler")]
    is_from_leader = view.by_leader  # Only the leader knows the worker and task counts.
    slots = caveat = ""
    if is_from_leader:
        drained = view.workers_drained
        drained_slots = view.slots_drained
        nodes.append(plural(view.workers, "worker") + (f" ({drained:,} drained)" if drained else ""))
        slots = f"{view.slots:,}, {view.running:,} busy"
        slots += f", {drained_slots:,} drained" if drained_slots else ""
    else:
        caveat = ", which has no further details without a leader"
    print_fields(
        [
            ("leader", leader + (f", term {view.term}" if view.term is not None else "")),
            ("nodes", ", ".join(nodes)),
            ("slots", slots),
            ("unfinished", (tasks or "no tasks") if is_from_leader else ""),
            ("durability", _durability_text(view) if is_from_leader else ""),
            ("queried", f"{sanitize(view.name)} (id {view.node_id}, {'+'.join(view.roles)}){caveat}"),
            ("version", view.version),
        ]
    )


def _print_schedulers(view: ClusterView) -> None:
    """Print a table of the schedulers with their replication state and lag."""
    now_utc = time.time()
    rows = [
        [
            str(replica.node_id),
            sanitize(replica.name),
            _replication_state_text(replica),
            _lag_text(replica),
            _note_text(replica, view, now_utc),
        ]
        for replica in view.replicas
    ]
    columns = ["ID", "SCHEDULER", "STATE", "BEHIND", "NOTE"]
    if not any(row[-1] for row in rows):
        columns = columns[:-1]
        rows = [row[:-1] for row in rows]
    print_table(columns, rows, flexible=[columns[-1]])


def _durability_text(view: ClusterView) -> str:
    """Describe the cluster's durability, including where accepted tasks are stored."""
    state = state_text(view.durability)
    if view.shares_database:
        count = "two or more servers" if view.durability == "replicated" else "one server"
        return f"{state}: accepted tasks are in PostgreSQL, on {count}"
    if view.durability == "replicated":
        return f"{state}: accepted tasks are on the disks of two or more schedulers"
    if view.refuses:
        return f"{state}: no standby is in sync"
    if len(view.replicas) > 1:
        return f"{state}: accepted tasks are on one disk until a standby is in sync"
    return f"{state}: accepted tasks are on one disk; a second scheduler would keep a replica"


def _replication_state_text(replica: SchedulerView) -> str:
    state = replica.replication
    if state in ("in_sync", "catching_up"):
        return f"standby, {state_text(state)}"
    return "up" if state is None else state_text(state)


def _lag_text(replica: SchedulerView) -> str:
    """Format how far a standby is behind the leader: "nothing" if in sync, "-" if unknown or it is the leader."""
    if replica.lag_commits is None or replica.replication == "leading":
        return "-"
    if not replica.lag_commits:
        return "nothing"
    return f"{plural(replica.lag_commits, 'commit')}, for {duration_text(replica.lag_s)}"


def _note_text(replica: SchedulerView, view: ClusterView, now_utc: float) -> str:
    """Format a scheduler's NOTE column: when it was last seen, its replication progress, or an imminent takeover."""
    state = replica.replication
    if state == "away":
        return f"last seen {duration_text(now_utc - replica.seen)} ago" if replica.seen is not None else ""
    if replica.replicated is not None:
        return f"{plural(replica.replicated, 'task')} replicated so far"
    can_take_over = state == "in_sync" and replica.may_lead
    if can_take_over and view.leader is not None and replica.node_id < view.leader:
        return "will lead soon, because its ID is lower"
    return ""
