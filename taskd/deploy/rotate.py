"""`taskd key rotate` for a cluster that `taskd node add` has made: brings the new key to all its machines."""

from __future__ import annotations

import time

from taskd.deploy.cluster import is_connected, list_nodes
from taskd.deploy.fleet import Fleet
from taskd.deploy.inventory import read_inventory
from taskd.deploy.machine import ManagedMachine
from taskd.deploy.shell import MachineFailed
from taskd.net.keyring import parse_keys
from taskd.values import format_instant


def rotate_everywhere(fleet: Fleet, grace_s: float | None) -> None:
    """Make a new key, or continue a rotation. The old key ends when all machines have the new one.

    `grace_s` limits how long the old key is accepted otherwise; None means the setting. `fleet.failures` has the
    machines that lack the new key. Raises TaskdError.
    """
    here = fleet.here
    inventory = read_inventory()
    connected = {node["name"] for node in list_nodes(here) if is_connected(node)}
    fleet.connect(inventory)
    keys = parse_keys(here.taskd("key", "show", "--role", "scheduler"))
    is_continued = len(keys.valid(time.time())) > 1
    if is_continued and grace_s == 0:
        here.taskd("key", "end-grace")
    if not is_continued or grace_s == 0:
        here.taskd("key", "rotate", "--only-here", *([] if grace_s is None else [f"--grace={grace_s:f}s"]))
        keys = parse_keys(here.taskd("key", "show", "--role", "scheduler"))
    _reload(here)

    def bring_key(machine: ManagedMachine) -> None:
        machine.check_installed()
        machine.taskd("key", "import", stdin=(keys if "scheduler" in machine.roles else keys.of_workers()).text)
        _reload(machine)
        fleet.console.say(f"{machine.label} has the key {keys.current.fingerprint}")

    fleet.each(bring_key)
    for name in sorted(connected - {here.node_name, *inventory.values()}):
        fleet.failures[name] = MachineFailed("it was not added from here: bring the key with `taskd key import`")
    if fleet.failures and keys.previous is not None:
        fleet.console.warn(
            f"the old key is still accepted, until {format_instant(keys.until_s)}. "
            "Type the command again to finish, or end the old key now with --grace 0"
        )
        return
    fleet.each(_end_grace)
    if not fleet.failures:  # This machine is the last, because its file shows whether a rotation has to be continued.
        _end_grace(here)
        fleet.console.say("the old key is no longer accepted")


def _end_grace(machine: ManagedMachine) -> None:
    machine.taskd("key", "end-grace")
    _reload(machine)


def _reload(machine: ManagedMachine) -> None:
    """Returns when the daemons of the machine use the key. Daemons that are stopped read it when they start."""
    if machine.facts.scheduler_command or machine.facts.worker_command or not machine.roles:
        machine.taskd("reload")
