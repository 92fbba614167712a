"""taskd node: manage the cluster's machines."""

import time
from collections.abc import Callable
from typing import Any

import click
from msgspec.structs import replace

from taskd.cli.commands import node_deploy, node_users
from taskd.cli.output import (
    amount_text,
    amounts_text,
    duration_text,
    instant_text,
    note,
    pairs_text,
    print_fields,
    print_json,
    print_json_lines,
    print_table,
    sanitize,
    size_text,
    state_text,
)
from taskd.cli.session import Session, daemon_completer, pass_session
from taskd.client import endpoints
from taskd.client.arrays import short_id
from taskd.schema.cluster import GpuView, Nodes, NodeView
from taskd.util.formats.natural_order import natural_key

CLOCK_OFFSET_S_MAX = 1.0  # Larger clock offsets are shown.
DRAIN_POLL_S = 0.5
USED_OUTSIDE_TEXT = "in use outside taskd"


def _node_options(function: Callable[..., Any]) -> Callable[..., Any]:
    """Decorator that adds the NODE argument, the --json option and the session to a single-node command."""
    complete = daemon_completer(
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
        print_json_lines(nodes)
        return
    now_utc = time.time()
    rows = [_machine_row(machine, now_utc) for machine in _group_by_machine(current_nodes(nodes))]
    columns = ["MACHINE", "STATE", "ROLES", "RUNNING", "CPU", "MEMORY", "HAS", "NOTE"]
    print_table(columns, rows, flexible=["MACHINE"], optional=["ROLES", "HAS", "MEMORY", "CPU"])


def _group_by_machine(nodes: list[NodeView]) -> list[list[NodeView]]:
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


def _machine_row(machine: list[NodeView], now_utc: float) -> list[str]:
    """Return the `taskd node list` row for one machine's nodes. The figures come from its first node."""
    first, *others = machine
    usage = first.usage
    notes = ["leader"] if any(node.is_leader for node in machine) else []
    notes.append(_note_text(first, now_utc))
    notes += [f"its scheduler is {other.state}" for other in others if other.state not in ("up", first.state)]
    if abs(first.clock_offset_s or 0) >= CLOCK_OFFSET_S_MAX:
        notes.append(f"clock {_clock_text(first)}")
    return [
        sanitize(first.name),
        state_text(first.state),
        ", ".join(sorted(role for node in machine for role in node.roles)),
        str(first.running) if "worker" in first.roles else "-",
        f"{usage.cpu_load:.0%}" if usage else "-",
        f"{1 - usage.memory_available / usage.memory:.0%}" if usage and usage.memory else "-",
        # Only `taskd node show` prints the process limit.
        amounts_text({name: amount for name, amount in first.capacity.items() if name != "pids"}) or "-",
        ", ".join(filter(None, notes)),
    ]


def current_nodes(nodes: list[NodeView]) -> list[NodeView]:
    """Filter out the stale nodes left by earlier daemons on the same machine.

    Changing roles can give a machine a new node ID, while the old ID stays listed as stopped. So a stopped node loses
    each role that a connected node of the same name has, and is omitted if no role remains.
    """
    active_roles = {(node.name, role) for node in nodes if node.state not in ("stopped", "lost") for role in node.roles}
    shown = []
    for node in nodes:
        roles = [role for role in node.roles if node.state != "stopped" or (node.name, role) not in active_roles]
        if roles:
            shown.append(replace(node, roles=roles))
    return shown


def gpus_used_outside_text(gpus: list[str]) -> str:
    return f"GPU {sanitize(', '.join(gpus))}: {USED_OUTSIDE_TEXT}"


def _note_text(view: NodeView, now_utc: float) -> str:
    """Explain why a node is not up or is not accepting new tasks."""
    is_offline = view.state in ("lost", "stopped") and view.seen
    parts = [f"last seen {duration_text(now_utc - view.seen)} ago" if is_offline else "", sanitize(view.drain_reason)]
    parts.append(sanitize(view.unavailable_reason))
    if outside := [gpu.name for gpu in _gpus(view) if gpu.is_used_outside]:
        parts.append(gpus_used_outside_text(outside))
    return ", ".join(part for part in parts if part)


@node.command("show", epilog="\b\nExample:\n  taskd node show worker-7")
@_node_options
def show(session: Session, node_id: str, as_json: bool) -> None:
    """Show the reserved and used resources, GPUs and tasks of a node, by ID or name."""
    view = session.read(endpoints.node(node_id), NodeView)
    if as_json:
        print_json(view)
    else:
        _print_node(view)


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
    view = session.read(endpoints.drain(node_id, reason), NodeView)
    if view.running and not as_json:
        click.echo(
            f"running tasks continue. To stop them, run `taskd pause --stop` on {view.name}: "
            "they will restart, from their last checkpoint if they have --resume",
            err=True,
        )
    while wait and view.state == "draining":
        session.retry_for()
        time.sleep(DRAIN_POLL_S)
        view = session.read(endpoints.node(str(view.node_id)), NodeView)
    running = f"; {view.running} still running there" if view.running else ""
    _print_outcome(view, as_json, f"is {state_text(view.state)}{running}")
    if not as_json:
        note(f"use it again: taskd node resume {view.name}")
    # A script may reboot the machine next, but tasks may still be running on a node that is lost or was resumed.
    return 1 if wait and view.state not in ("drained", "stopped") else 0


@node.command("resume")
@_node_options
def resume(session: Session, node_id: str, as_json: bool) -> None:
    """Let a drained node accept tasks again."""
    view = session.read(endpoints.resume(node_id), NodeView)
    _print_outcome(view, as_json, f"is {state_text(view.state)}")


@node.command("forget")
@_node_options
def forget(session: Session, node_id: str, as_json: bool) -> None:
    """Forget a node that will not return.

    A name selects all offline nodes of that machine, both scheduler and worker. An ID selects one node.
    Workers are forgotten automatically after a week, unless they are drained or are also schedulers.
    """
    view = session.read(endpoints.forget(node_id), NodeView)
    _print_outcome(view, as_json, "is forgotten")


def _print_outcome(view: NodeView, as_json: bool, predicate: str) -> None:
    """Print the node as JSON, or its name followed by `predicate`, such as "lab2 is drained"."""
    if as_json:
        print_json(view)
    else:
        click.echo(f"{view.name} {predicate}")


def _clock_text(view: NodeView) -> str:
    """Format a node's clock offset in red; "ok" if it is small, and a hyphen if it is unknown."""
    offset_s = view.clock_offset_s
    if offset_s is None:
        return "-"
    if abs(offset_s) < CLOCK_OFFSET_S_MAX:
        return "ok"
    return click.style(f"{'+' if offset_s > 0 else '-'}{duration_text(abs(offset_s))}", fg="red")


def _print_node(view: NodeView) -> None:
    leader_suffix = ", leader" if view.is_leader else ""
    click.echo(f"{click.style(view.name, bold=True)}  {state_text(view.state)}{leader_suffix}")
    round_trip_s = view.round_trip_s
    print_fields(
        [
            ("id", str(view.node_id)),
            ("roles", ", ".join(view.roles)),
            ("version", view.version),
            ("address", view.address),
            ("drained", view.drain_reason),
            ("new tasks", view.unavailable_reason),
            ("slots", f"{view.slots}, {view.running} busy" if view.slots else ""),
            ("waiting there", str(view.waiting or "")),
            *_resource_fields(view),
            *((f"GPU {sanitize(gpu.name)}", _gpu_text(gpu)) for gpu in _gpus(view)),
            ("tasks", _tasks_text(view)),
            ("labels", pairs_text(view.labels)),
            ("runs", ", ".join(view.types)),
            ("clock", _clock_text(view)),
            ("round trip", "" if round_trip_s is None else f"{round_trip_s * 1000:.1f}ms"),
            ("seen", instant_text(view.seen) if view.state in ("lost", "stopped") and view.seen else ""),
        ]
    )


def _resource_fields(view: NodeView) -> list[tuple[str, str]]:
    """Return the reserved amount of each resource, alongside the machine's actual usage."""
    reserved = view.reserved
    texts = {
        name: [f"{amount_text(name, reserved.get(name, 0))} of {amount_text(name, capacity)} reserved"]
        for name, capacity in view.capacity.items()
    }
    usage = view.usage
    if usage is not None:
        cpus = f"{usage.cpu_load * usage.cpus:.1f} of the machine's {usage.cpus} used"
        used_bytes = usage.memory - usage.memory_available
        memory = f"{size_text(used_bytes)} of the machine's {size_text(usage.memory)} used"
        texts.setdefault("cpus", []).append(cpus)
        texts.setdefault("memory", []).append(memory)
        if usage.disk_free is not None:
            texts.setdefault("disk", []).append(f"{size_text(usage.disk_free)} free")
    return [(name, "; ".join(parts)) for name, parts in texts.items()]


def _gpus(view: NodeView) -> list[GpuView]:
    usage = view.usage
    return usage.gpus if usage is not None else []


def _gpu_text(gpu: GpuView) -> str:
    """Describe a GPU on one line: who is using it, its model, its load and its memory."""
    parts = [click.style(USED_OUTSIDE_TEXT, fg="yellow")] if gpu.is_used_outside else []
    if gpu.owners:
        parts.append(f"held by {sanitize(' and '.join(gpu.owners))}")
    parts.append(sanitize(gpu.model) or "unknown model")
    if gpu.load is not None:
        parts.append(f"{gpu.load:.0%} load")
    if gpu.memory is not None and gpu.memory_used is not None:
        parts.append(f"{size_text(gpu.memory_used)} of {size_text(gpu.memory)} used")
    return ", ".join(parts)


def _tasks_text(view: NodeView) -> str:
    """List a node's running tasks, one per line, followed by a count of those that the API left out."""
    tasks = view.tasks
    lines = [
        f"{short_id(task.id)}  {sanitize(task.owner)}  {sanitize(task.name or task.command)}".rstrip() for task in tasks
    ]
    if tasks and view.running > len(tasks):
        lines.append(f"and {view.running - len(tasks):,} more: taskd list --state running")
    return "\n".join(lines)
