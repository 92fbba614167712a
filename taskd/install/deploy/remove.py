"""`taskd node remove`: drains machines, uninstalls taskd from them, and removes their nodes from the cluster."""

from collections.abc import Sequence

from taskd.errors import ConfigError
from taskd.install.deploy.cluster import Node, connected_node, is_connected, list_nodes, wait_for_nodes
from taskd.install.deploy.fleet import Fleet
from taskd.install.deploy.inventory import read_inventory, update_inventory
from taskd.install.deploy.machine import ManagedMachine
from taskd.install.deploy.shell import MachineFailed
from taskd.install.unit_files import ROLES

LEAVE_TIMEOUT_S = 30.0
_REASON_OPTION = "--reason=it is being removed"


def remove_machines(fleet: Fleet, hosts: Sequence[str]) -> None:
    """Remove machines by destination or name. Failures go to `fleet.failures`. Raises TaskdError."""
    local_machine = fleet.local_machine
    names = dict(map(_find_in_inventory, hosts))
    nodes = list_nodes(local_machine)
    remaining = [node for node in nodes if node["name"] not in names.values()]
    if not any(node["replication"] in ("leading", "in_sync") for node in remaining):
        raise ConfigError("no other scheduler has a replica of all tasks yet: see `taskd status`, and try again")
    fleet.connect(names)

    def uninstall(machine: ManagedMachine) -> None:
        """Drain the machine's worker, wait for its tasks, and remove the service with all its data."""
        worker = connected_node(nodes, names[machine.label], "worker")
        if "worker" in machine.roles:
            fleet.console.warn(
                f"{machine.label}: its task directories are deleted, along with all but the tail of their output"
            )
        if worker is not None:
            if worker["running"]:
                fleet.console.info(f"{machine.label}: waiting for its tasks to finish: {worker['running']}")
            local_machine.taskd("node", "drain", str(worker["node_id"]), _REASON_OPTION, "--wait", timeout_s=None)
        if machine.program:
            machine.taskd("uninstall", "--role", ",".join(ROLES), "--purge")

    fleet.run_on_each(uninstall)
    for destination, name in names.items():
        if (error := fleet.failures.get(destination)) is not None:
            fleet.failures[destination] = MachineFailed(f"{error.message}\nIf it is gone for good, add --force")
        else:
            update_inventory({}, [destination])
            _forget_nodes(fleet, destination, name, LEAVE_TIMEOUT_S)


def abandon_machines(fleet: Fleet, hosts: Sequence[str]) -> None:
    """Remove machines without contacting them, because they are gone or cannot be trusted. Raises TaskdError."""
    names = dict(map(_find_in_inventory, hosts))
    update_inventory({}, names)  # First, so that they never get the next key.
    for destination, name in names.items():
        fleet.console.warn(f"{destination} keeps taskd and the key: shut it out with `taskd key rotate`")
        if (worker := connected_node(list_nodes(fleet.local_machine), name, "worker")) is not None:
            fleet.local_machine.taskd("node", "drain", str(worker["node_id"]), _REASON_OPTION)
        _forget_nodes(fleet, destination, name, timeout_s=0)


def _find_in_inventory(text: str) -> tuple[str, str]:
    """Return a machine's ssh destination and name. Raises ConfigError."""
    for destination, added in read_inventory().items():
        if text in (destination, added.name):
            return destination, added.name
    raise ConfigError(
        f"{text} was not added from this machine. Run `taskd uninstall` on it, then `taskd node forget {text}`"
    )


def _forget_nodes(fleet: Fleet, destination: str, name: str, timeout_s: float) -> None:
    """Wait up to `timeout_s` for a machine's nodes to disconnect, and make the cluster forget them."""

    def has_left(nodes: list[Node]) -> bool:
        if not nodes:  # The cluster did not respond.
            return False
        machine_nodes = [node for node in nodes if node["name"] == name]
        return not any(map(is_connected, machine_nodes))

    try:
        for node in wait_for_nodes(fleet.local_machine, has_left, timeout_s):
            if node["name"] == name:
                fleet.local_machine.taskd("node", "forget", str(node["node_id"]))
    except MachineFailed as error:
        fleet.failures[destination] = MachineFailed(f"{error.message}\nLater, run: taskd node forget {name}")
    else:
        fleet.console.info(f"{destination} is removed")
