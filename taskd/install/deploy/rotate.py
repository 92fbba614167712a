"""`taskd key rotate` for a cluster built with `taskd node add`: distributes the new key to all its machines."""

import time

from taskd.install.deploy.cluster import is_connected, list_nodes
from taskd.install.deploy.fleet import Fleet
from taskd.install.deploy.inventory import AddedMachine, read_inventory
from taskd.install.deploy.machine import ManagedMachine
from taskd.install.deploy.shell import MachineFailed
from taskd.transport.keyring import Keys, parse_keys
from taskd.util.formats.values import format_instant


def rotate_everywhere(fleet: Fleet, grace_s: float | None) -> None:
    """Create a new key, and revoke the old one once all machines have the new one.

    Otherwise `grace_s` limits how long the old key is accepted; None means the setting. `fleet.failures` lists the
    machines that did not get the new key. Raises TaskdError.
    """
    local_machine = fleet.local_machine
    inventory = read_inventory()
    fleet.connect(inventory)
    known = {local_machine.node_name, *(added.name for added in inventory.values())}
    for name in sorted({node["name"] for node in list_nodes(local_machine) if is_connected(node)} - known):
        fleet.failures[name] = MachineFailed(
            "the machine was not added from here: install the key with `taskd key import`"
        )
    if grace_s == 0:
        local_machine.taskd("key", "end-grace")
    # Two valid keys mean that an earlier rotation is incomplete, so complete it first. A new rotation must still
    # follow, because a machine may have left with that key since.
    elif len(_read_keys(local_machine).valid_keys(time.time())) > 1 and not _distribute_key(fleet, inventory):
        return
    local_machine.taskd("key", "rotate", "--only-here", *([] if grace_s is None else [f"--grace={grace_s:f}s"]))
    if _distribute_key(fleet, inventory):
        fleet.console.info("the old key is no longer accepted")


def _read_keys(local_machine: ManagedMachine) -> Keys:
    return parse_keys(local_machine.taskd("key", "show", "--role", "scheduler"))


def _distribute_key(fleet: Fleet, inventory: dict[str, AddedMachine]) -> bool:
    """Distribute this machine's key to the others and revoke the previous key. Returns whether that succeeded."""
    local_machine = fleet.local_machine
    keys = _read_keys(local_machine)
    _reload(local_machine)

    def install_key(machine: ManagedMachine) -> None:
        """Install the key on one machine: only the worker key, unless the inventory lists it as a scheduler."""
        machine.check_installed()
        machine_keys = keys if inventory[machine.label].is_scheduler else keys.for_workers()
        machine.taskd("key", "import", stdin=machine_keys.text)
        _reload(machine)
        fleet.console.info(f"{machine.label} has the key {keys.current.fingerprint}")

    fleet.run_on_each(install_key)
    if keys.previous is None:
        return True
    if not fleet.failures:
        fleet.run_on_each(_end_grace)
    if fleet.failures:
        fleet.console.warn(
            f"the old key is still accepted, until {format_instant(keys.until_utc)}. "
            "Run the command again when all machines are back, or revoke the old key now with --grace 0"
        )
        return False
    _end_grace(local_machine)  # Do this machine last, because its key file records whether a rotation is complete.
    return True


def _end_grace(machine: ManagedMachine) -> None:
    """Make a machine stop accepting the previous key."""
    machine.taskd("key", "end-grace")
    _reload(machine)


def _reload(machine: ManagedMachine) -> None:
    """Make a machine's running daemons reload the key, and wait until they have.

    A stopped service reads it on start. Without a service, the daemon is assumed to have been started manually.
    """
    if machine.facts.scheduler_command or machine.facts.worker_command or not machine.roles:
        machine.taskd("reload")
