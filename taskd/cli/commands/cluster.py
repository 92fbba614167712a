"""taskd cluster: the state of the whole cluster."""

from __future__ import annotations

import time

import click

from taskd.cli.output import (
    clean,
    duration_text,
    plural,
    print_fields,
    print_json,
    print_table,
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
Exit codes: 0 if a leader answers, 1 if none does, 3 if no daemon answers.

\b
Example:
  taskd cluster status --json | jq -r .durability""",
)
@click.option("--json", "as_json", is_flag=True, help="Print the status as JSON.")
@pass_session
def status(session: Session, as_json: bool) -> int:
    """Show the leader, the standbys, the workers and all problems. Any node can be asked."""
    found = session.read(endpoints.cluster(), ClusterView)
    if as_json:
        print_json(found)
    else:
        _print_status(found)
    return 1 if found.health == "down" else 0


@cluster.command(
    "files",
    epilog="""\b
LIMIT is how much an owner may use after sending more files.
OLD are results and states beyond finished_age_max. They count toward no
limit, and are deleted when space is needed. To free more, use taskd clean.

\b
Examples:
  taskd cluster files
  taskd clean --owner bob""",
)
@click.option("--json", "as_json", is_flag=True, help="Print the status as JSON.")
@pass_session
def files(session: Session, as_json: bool) -> None:
    """Show how much of the file store each owner uses. Only for administrators."""
    found = session.read(endpoints.file_store(), FileStore)
    if as_json:
        print_json(found)
        return
    old = (
        f", and {size_text(found.old_bytes)} of old files that are deleted when space is needed"
        if found.old_bytes
        else ""
    )
    click.echo(f"the file store has {size_text(found.bytes)} of {size_text(found.bytes_max)}{old}")
    if found.owners:
        rows = [
            [clean(usage.owner) or "(unknown)", *map(size_text, (usage.bytes, usage.bytes_max, usage.old_bytes))]
            for usage in found.owners
        ]
        print_table(["OWNER", "SIZE", "LIMIT", "OLD"], rows, flexible=["OWNER"])


def _print_status(found: ClusterView) -> None:
    click.echo(f"cluster {click.style(clean(found.cluster), bold=True)} is {state_text(found.health)}")
    print_problems(found.problems, time.time())
    leader = "nobody" if found.leader is None else f"{clean(found.leader_name or '')} (id {found.leader})"
    tasks = ", ".join(f"{count:,} {state.replace('_', ' ')}" for state, count in found.tasks.items())
    nodes = [plural(found.schedulers, "scheduler")]
    is_from_leader = found.by_leader  # Only the leader knows the numbers of workers and tasks.
    slots = alone = ""
    if is_from_leader:
        drained = found.workers_drained
        drained_slots = found.slots_drained
        nodes.append(plural(found.workers, "worker") + (f" ({drained:,} drained)" if drained else ""))
        slots = f"{found.slots:,}, {found.running:,} busy"
        slots += f", {drained_slots:,} drained" if drained_slots else ""
    else:
        alone = ", which needs a leader to know more"
    print_fields(
        [
            ("leader", leader + (f", term {found.term}" if found.term is not None else "")),
            ("nodes", ", ".join(nodes)),
            ("slots", slots),
            ("unfinished", (tasks or "no tasks") if is_from_leader else ""),
            ("durability", _durability_text(found) if is_from_leader else ""),
            ("asked", f"{clean(found.name)} (id {found.node_id}, {'+'.join(found.roles)}){alone}"),
            ("version", found.version),
        ]
    )
    if found.replicas:
        click.echo()
        now_utc = time.time()
        rows = [
            [
                str(replica.node_id),
                clean(replica.name),
                _stage_text(replica),
                _lag_text(replica),
                _note(replica, found, now_utc),
            ]
            for replica in found.replicas
        ]
        columns = ["ID", "SCHEDULER", "STATE", "BEHIND", "NOTE"]
        if not any(row[-1] for row in rows):
            columns = columns[:-1]
            rows = [row[:-1] for row in rows]
        print_table(columns, rows, flexible=[columns[-1]])


def _durability_text(found: ClusterView) -> str:
    state = state_text(found.durability)
    if found.shares_database:
        count = "two or more servers" if found.durability == "replicated" else "one server"
        return f"{state}: accepted tasks are in PostgreSQL, on {count}"
    if found.durability == "replicated":
        return f"{state}: accepted tasks are on the disks of two or more schedulers"
    if found.refuses:
        return f"{state}: no standby is in sync"
    if len(found.replicas) > 1:
        return f"{state}: accepted tasks are on one disk until a standby is in sync"
    return f"{state}: accepted tasks are on one disk; a second scheduler would keep a copy"


def _stage_text(replica: SchedulerView) -> str:
    stage = replica.replication
    if stage in ("in_sync", "catching_up"):
        return f"standby, {state_text(stage)}"
    return "up" if stage is None else state_text(stage)


def _lag_text(replica: SchedulerView) -> str:
    if replica.lag_commits is None or replica.replication == "leading":
        return "-"
    if not replica.lag_commits:
        return "nothing"
    return f"{plural(replica.lag_commits, 'commit')}, for {duration_text(replica.lag_s)}"


def _note(replica: SchedulerView, found: ClusterView, now_utc: float) -> str:
    """Remarks about a scheduler."""
    stage = replica.replication
    if stage == "away":
        return f"last seen {duration_text(now_utc - replica.seen)} ago" if replica.seen is not None else ""
    if replica.copied is not None:
        return f"{plural(replica.copied, 'task')} copied so far"
    is_next = stage == "in_sync" and replica.may_lead
    if is_next and found.leader is not None and replica.node_id < found.leader:
        return "will lead soon, because its id is lower"
    return ""
