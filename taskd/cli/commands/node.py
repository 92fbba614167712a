"""taskd node: manage the cluster's machines."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import click
from msgspec.structs import replace

from taskd.cli.commands import node_deploy, node_users
from taskd.cli.output import (
    amount_text,
    amounts_text,
    clean,
    duration_text,
    instant_text,
    note,
    pairs_text,
    print_fields,
    print_json,
    print_lines,
    print_table,
    size_text,
    state_text,
)
from taskd.cli.session import Session, completion, pass_session
from taskd.client import endpoints
from taskd.client.arrays import short_id
from taskd.schema.cluster import GpuView, Nodes, NodeView
from taskd.util.formats.natural_order import natural_key

CLOCK_OFFSET_S_MAX = 1.0  # Larger clock offsets are shown.
DRAIN_POLL_S = 0.5
USED_OUTSIDE = "in use outside taskd"


def _node_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Decorator that adds the NODE argument, the --json option and the session to a single-node command."""
    complete = completion(
        lambda session: ((node.name, node.state) for node in session.read(endpoints.nodes(), Nodes).nodes)
    )
    as_json = click.option("--json", "as_json", is_flag=True, help="Print the node as JSON.")
    return click.argument("node_id", metavar="NODE", shell_complete=complete)(as_json(pass_session(function)))


@click.group("node")
def node() -> None:
    """List, add, upgrade, drain and remove the machines of the cluster."""


for _command in (node_deploy.add, node_deploy.upgrade, node_deploy.remove, node_users.users, node_users.free_user):
    node.add_command(_command)


@node.command("list")
@click.option("--json", "as_json", is_flag=True, help="Print a JSON document for each scheduler and each worker.")
@pass_session
def list_nodes(session: Session, as_json: bool) -> None:
    """List all machines, including those that are offline."""
    nodes = session.read(endpoints.nodes(), Nodes).nodes
    if as_json:
        print_lines(nodes)
        return
    now_utc = time.time()
    rows = [_row(machine, now_utc) for machine in _machines(present(nodes))]
    columns = ["MACHINE", "STATE", "ROLES", "RUNNING", "CPU", "MEMORY", "HAS", "NOTE"]
    print_table(columns, rows, flexible=["MACHINE"], optional=["ROLES", "HAS", "MEMORY", "CPU"])


def _machines(nodes: list[NodeView]) -> list[list[NodeView]]:
    """Group nodes by machine: a worker, followed by the separate scheduler of the same name, if any.

    Two workers with the same name count as two machines.
    """
    machines = [[node] for node in nodes if "worker" in node.roles]
    without_scheduler = {machine[0].name: machine for machine in machines if machine[0].roles == ["worker"]}
    for scheduler in (node for node in nodes if "worker" not in node.roles):
        if scheduler.name in without_scheduler:
            without_scheduler.pop(scheduler.name).append(scheduler)
        else:
            machines.append([scheduler])
    return sorted(machines, key=lambda machine: natural_key(machine[0].name))


def _row(machine: list[NodeView], now_utc: float) -> list[str]:
    """Return the `taskd node list` row for one machine's nodes. The figures come from its first node."""
    first, *others = machine
    usage = first.usage
    notes = ["leader"] if any(node.is_leader for node in machine) else []
    notes.append(_note_text(first, now_utc))
    notes += [f"its scheduler is {other.state}" for other in others if other.state not in ("up", first.state)]
    if abs(first.clock_offset_s or 0) >= CLOCK_OFFSET_S_MAX:
        notes.append(f"clock {_clock_text(first)}")
    return [
        clean(first.name),
        state_text(first.state),
        ", ".join(sorted(role for node in machine for role in node.roles)),
        str(first.running) if "worker" in first.roles else "-",
        f"{usage.cpu_load:.0%}" if usage else "-",
        f"{1 - usage.memory_available / usage.memory:.0%}" if usage and usage.memory else "-",
        # Only `taskd node show` prints the process limit.
        amounts_text({name: amount for name, amount in first.capacity.items() if name != "pids"}) or "-",
        ", ".join(filter(None, notes)),
    ]


def present(nodes: list[NodeView]) -> list[NodeView]:
    """Filter out the stale nodes left by earlier daemons on the same machine.

    Changing roles can give a machine a new node ID, while the old ID stays listed as stopped. So a stopped node loses
    each role that a connected node of the same name has, and is omitted if no role remains.
    """
    taken = {(node.name, role) for node in nodes if node.state not in ("stopped", "lost") for role in node.roles}
    shown = []
    for node in nodes:
        roles = [role for role in node.roles if node.state != "stopped" or (node.name, role) not in taken]
        if roles:
            shown.append(replace(node, roles=roles))
    return shown


def outside_text(gpus: list[str]) -> str:
    """List the GPUs that programs outside taskd are using."""
    return f"GPU {clean(', '.join(gpus))}: {USED_OUTSIDE}"


def _note_text(found: NodeView, now_utc: float) -> str:
    """Explain why a node is not up or is not accepting new tasks."""
    is_away = found.state in ("lost", "stopped") and found.seen
    parts = [f"last seen {duration_text(now_utc - found.seen)} ago" if is_away else "", clean(found.drain_reason)]
    parts.append(clean(found.unavailable_reason))
    if outside := [gpu.name for gpu in _gpus(found) if gpu.is_used_outside]:
        parts.append(outside_text(outside))
    return ", ".join(part for part in parts if part)


@node.command("show", epilog="\b\nExample:\n  taskd node show worker-7")
@_node_options
def show(session: Session, node_id: str, as_json: bool) -> None:
    """Show the reserved and used resources, GPUs and tasks of a node, by ID or name."""
    found = session.read(endpoints.node(node_id), NodeView)
    if as_json:
        print_json(found)
    else:
        _print_node(found)


@node.command(
    "drain",
    epilog="""\b
Examples:
  taskd node drain worker-7 -m 'kernel update'
  taskd node drain worker-7 --wait && ssh worker-7 sudo reboot

\b
With --wait the exit code is 1 if the node is lost or resumed before its last
task has finished.""",
)
@click.option("-m", "--reason", default="", metavar="TEXT", help="The reason, shown in lists and by `taskd explain`.")
@click.option("--wait", is_flag=True, help="Wait until the last task on the node has finished.")
@_node_options
def drain(session: Session, node_id: str, reason: str, wait: bool, as_json: bool) -> int:
    """Stop sending new tasks to a node, for example before maintenance.

    Running tasks continue. To stop them, run `taskd pause --stop` on that machine. The node stays drained until
    `node resume`, even after a restart.
    """
    found = session.read(endpoints.drain(node_id, reason), NodeView)
    if found.running and not as_json:
        click.echo(
            f"running tasks continue. To stop them, run `taskd pause --stop` on {found.name}: "
            "they will restart, from their last checkpoint if they have --resume",
            err=True,
        )
    while wait and found.state == "draining":
        session.retry_for()
        time.sleep(DRAIN_POLL_S)
        found = session.read(endpoints.node(str(found.node_id)), NodeView)
    running = f"; {found.running} still running there" if found.running else ""
    _print_outcome(found, as_json, f"is {state_text(found.state)}{running}")
    if not as_json:
        note(f"use it again: taskd node resume {found.name}")
    # A script may reboot the machine next, but tasks may still be running on a node that is lost or was resumed.
    return 1 if wait and found.state not in ("drained", "stopped") else 0


@node.command("resume")
@_node_options
def resume(session: Session, node_id: str, as_json: bool) -> None:
    """Let a drained node accept tasks again."""
    found = session.read(endpoints.resume(node_id), NodeView)
    _print_outcome(found, as_json, f"is {state_text(found.state)}")


@node.command("forget")
@_node_options
def forget(session: Session, node_id: str, as_json: bool) -> None:
    """Forget a node that will not return.

    A name selects all offline nodes of that machine, both scheduler and worker. An ID selects one node.
    Workers are forgotten automatically after a week, unless they are drained or are also schedulers.
    """
    found = session.read(endpoints.forget(node_id), NodeView)
    _print_outcome(found, as_json, "is forgotten")


def _print_outcome(found: NodeView, as_json: bool, what: str) -> None:
    """Print the node as JSON, or its name followed by `predicate`, such as "lab2 is drained"."""
    if as_json:
        print_json(found)
    else:
        click.echo(f"{found.name} {what}")


def _clock_text(found: NodeView) -> str:
    """Format a node's clock offset in red; "ok" if it is small, and a hyphen if it is unknown."""
    offset_s = found.clock_offset_s
    if offset_s is None:
        return "-"
    if abs(offset_s) < CLOCK_OFFSET_S_MAX:
        return "ok"
    return click.style(f"{'+' if offset_s > 0 else '-'}{duration_text(abs(offset_s))}", fg="red")


def _print_node(found: NodeView) -> None:
    leads = ", leads" if found.is_leader else ""
    click.echo(f"{click.style(found.name, bold=True)}  {state_text(found.state)}{leads}")
    round_trip_s = found.round_trip_s
    print_fields(
        [
            ("id", str(found.node_id)),
            ("roles", ", ".join(found.roles)),
            ("version", found.version),
            ("address", found.address),
            ("drained", found.drain_reason),
            ("new tasks", found.unavailable_reason),
            ("slots", f"{found.slots}, {found.running} busy" if found.slots else ""),
            ("waiting there", str(found.waiting or "")),
            *_resource_fields(found),
            *((f"GPU {clean(gpu.name)}", _gpu_text(gpu)) for gpu in _gpus(found)),
            ("tasks", _tasks_text(found)),
            ("labels", pairs_text(found.labels)),
            ("runs", ", ".join(found.types)),
            ("clock", _clock_text(found)),
            ("round trip", "" if round_trip_s is None else f"{round_trip_s * 1000:.1f}ms"),
            ("seen", instant_text(found.seen) if found.state in ("lost", "stopped") and found.seen else ""),
        ]
    )


def _resource_fields(found: NodeView) -> list[tuple[str, str]]:
    """Return the reserved amount of each resource, alongside the machine's actual usage."""
    reserved = found.reserved
    texts = {
        name: [f"{amount_text(name, reserved.get(name, 0))} of {amount_text(name, has)} reserved"]
        for name, has in found.capacity.items()
    }
    usage = found.usage
    if usage is not None:
        cpus = f"{usage.cpu_load * usage.cpus:.1f} of the machine's {usage.cpus} used"
        used_bytes = usage.memory - usage.memory_available
        memory = f"{size_text(used_bytes)} of the machine's {size_text(usage.memory)} used"
        texts.setdefault("cpus", []).append(cpus)
        texts.setdefault("memory", []).append(memory)
        if usage.disk_free is not None:
            texts.setdefault("disk", []).append(f"{size_text(usage.disk_free)} free")
    return [(name, "; ".join(parts)) for name, parts in texts.items()]


def _gpus(found: NodeView) -> list[GpuView]:
    usage = found.usage
    return usage.gpus if usage is not None else []


def _gpu_text(gpu: GpuView) -> str:
    parts = [click.style(USED_OUTSIDE, fg="yellow")] if gpu.is_used_outside else []
    if gpu.owners:
        parts.append(f"held by {clean(' and '.join(gpu.owners))}")
    parts.append(clean(gpu.model) or "unknown model")
    if gpu.load is not None:
        parts.append(f"{gpu.load:.0%} load")
    if gpu.memory is not None and gpu.memory_used is not None:
        parts.append(f"{size_text(gpu.memory_used)} of {size_text(gpu.memory)} used")
    return ", ".join(parts)


def _tasks_text(found: NodeView) -> str:
    """Format one line per running task that the daemon lists."""
    tasks = found.tasks
    lines = [f"{short_id(task.id)}  {clean(task.owner)}  {clean(task.name or task.command)}".rstrip() for task in tasks]
    if tasks and found.running > len(tasks):
        lines.append(f"and {found.running - len(tasks):,} more: taskd list --state running")
    return "\n".join(lines)
