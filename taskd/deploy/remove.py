"""`taskd node remove`: drains machines, uninstalls taskd there, and lets the cluster forget them."""

from __future__ import annotations

from collections.abc import Sequence

from taskd.deploy.cluster import Node, connected_node, is_connected, list_nodes, wait_for_nodes
from taskd.deploy.fleet import Fleet
from taskd.deploy.inventory import change_inventory, read_inventory
from taskd.deploy.machine import ManagedMachine
from taskd.deploy.shell import MachineFailed, Unreachable
from taskd.errors import ConfigError
from taskd.install.unit_files import ROLES

LEAVE_TIMEOUT_S = 30.0


def remove_machines(fleet: Fleet, wanted: Sequence[str], *, is_forced: bool) -> None:
    """Remove machines, given by destination or by name. With `is_forced`, forget those too that cannot be reached.

    `fleet.failures` has the machines that were not removed. Raises TaskdError.
    """
    inventory = read_inventory()
    names = dict(_find(inventory, text) for text in wanted)
    nodes = list_nodes(fleet.here)
    _check_tasks_stay(nodes, set(names.values()))
    fleet.connect(names)

    def uninstall(machine: ManagedMachine) -> None:
        worker = connected_node(nodes, machine.node_name, "worker")
        if worker is not None:
            if worker["running"]:
                fleet.console.say(f"{machine.label}: waiting for its tasks to end: {worker['running']}")
            fleet.here.taskd("node", "drain", str(worker["node_id"]), "--wait", "--reason=it is being removed")
        if machine.program:
            machine.taskd("service", "remove", "--role", ",".join(ROLES), "--purge")

    fleet.each(uninstall)
    for destination, error in list(fleet.failures.items()):
        if isinstance(error, Unreachable) and is_forced:
            del fleet.failures[destination]
            fleet.console.warn(f"{destination} cannot be reached, so it keeps taskd and the key")
        elif isinstance(error, Unreachable):
            fleet.failures[destination] = Unreachable(f"{error.message}\nIf it is gone for good, add --force")
    for destination, name in names.items():
        if destination not in fleet.failures:
            _forget(fleet, destination, name)


def _find(inventory: dict[str, str], text: str) -> tuple[str, str]:
    for destination, name in inventory.items():
        if text in (destination, name):
            return destination, name
    raise ConfigError(
        f"{text} was not added from here. Type `taskd service remove` on that machine, then `taskd node forget {text}`"
    )


def _check_tasks_stay(nodes: list[Node], names: set[str]) -> None:
    """Raises ConfigError unless a scheduler that stays has all tasks."""
    if not any(node["name"] not in names and node["replication"] in ("leading", "in_sync") for node in nodes):
        raise ConfigError("no other scheduler has a copy of all tasks yet: see `taskd status`, and try again")


def _forget(fleet: Fleet, destination: str, name: str) -> None:
    here = fleet.here
    change_inventory({}, {name})  # First, so that a machine that is removed by force never gets the next key.

    def has_left(nodes: list[Node]) -> bool:
        return bool(nodes) and not any(node["name"] == name and is_connected(node) for node in nodes)

    nodes = wait_for_nodes(here, has_left, LEAVE_TIMEOUT_S)
    try:
        for node in nodes:
            if node["name"] == name:
                here.taskd("node", "forget", str(node["node_id"]))
    except MachineFailed as error:
        fleet.failures[destination] = MachineFailed(f"{error.message}\nLater, type: taskd node forget {name}")
    else:
        fleet.console.say(f"{destination} is removed")
