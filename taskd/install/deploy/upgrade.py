"""`taskd node upgrade`: installs this version of taskd on all machines, and restarts their daemons together.

Calls cannot survive a restart, so the workers are drained of them first, while the schedulers still accept tasks.
Commands keep running while their worker restarts.
"""

import json
import shlex
import time

from taskd.errors import ConfigError
from taskd.install.deploy.cluster import Node, connected_node, is_connected, wait_for_nodes
from taskd.install.deploy.drain import DRAIN_REASON, drained, resume_workers, wait_for_calls
from taskd.install.deploy.fleet import Fleet
from taskd.install.deploy.inventory import read_inventory
from taskd.install.deploy.machine import ManagedMachine
from taskd.install.deploy.program import Program
from taskd.install.deploy.shell import MachineFailed, Unreachable
from taskd.version import VERSION

LEADER_TIMEOUT_S = 15.0
REJOIN_TIMEOUT_S = 90.0
# The workers' head start over the schedulers. The whole outage must stay below the PHP client's 15 s of retries.
WORKER_HEAD_START_S = 3.0
ABORT_MESSAGE = "no daemon was restarted. Fix this, and run the command again"


def upgrade_machines(fleet: Fleet) -> None:
    """Upgrade this machine and those in the inventory. `fleet.failures` lists those that were not upgraded.

    Raises TaskdError if the upgrade did not start.
    """
    local_machine = fleet.local_machine
    if not local_machine.roles:
        raise ConfigError(
            "taskd is not installed as a service on this machine. Run: taskd install --role scheduler,worker --now"
        )
    program = Program()
    nodes = wait_for_nodes(local_machine, lambda _: True, timeout_s=0)
    if any(node["drain_reason"] == DRAIN_REASON for node in nodes):  # An earlier upgrade was killed.
        resume_workers(fleet)
    inventory = {destination: added.name for destination, added in read_inventory().items()}
    fleet.connect(inventory)
    _check_none_left_behind(fleet, inventory, nodes)
    failed_before = set(fleet.failures)
    machines = [it for it in (local_machine, *fleet.machines) if not _is_current(it, program, nodes)]
    commands: dict[ManagedMachine, list[str]] = {}
    bundles: dict[ManagedMachine, str] = {}
    graces_s: dict[ManagedMachine, float] = {}

    def check(machine: ManagedMachine) -> None:
        machine.check_installed()
        machine.check_compatible(program)
        bundles[machine] = machine.bundle_for(program)

    def prepare(machine: ManagedMachine) -> None:
        """Copy the new version to a machine, and check that it accepts the machine's settings."""
        commands[machine] = machine.ensure_program(program)
        machine.run(shlex.join([*commands[machine], "config", "check"]))
        settings = json.loads(machine.run(shlex.join([*commands[machine], "config", "show", "--json"])))
        graces_s[machine] = settings["worker.stop_grace_s"]

    def abort_on_failure() -> None:
        """Abort the upgrade, before any restart, if an initially reachable machine has failed."""
        if fleet.failures.keys() - failed_before:
            raise ConfigError(ABORT_MESSAGE)

    fleet.run_on_each(check, machines)
    fleet.assemble_bundles(program, bundles)
    abort_on_failure()
    if any("scheduler" in machine.roles for machine in machines):
        _back_up(fleet)
    fleet.run_on_each(prepare, machines)
    abort_on_failure()
    nodes = wait_for_nodes(local_machine, bool, LEADER_TIMEOUT_S)
    if machines and not nodes:
        fleet.console.warn("the cluster has no leader, so the workers cannot be drained, and open calls may run again")
    workers = {it: node for it in machines if (node := connected_node(nodes, it.node_name, "worker")) is not None}
    with drained(fleet, list(workers.values())):
        overdue = wait_for_calls(fleet, {node["node_id"]: graces_s[it] for it, node in workers.items()})
        abort_on_failure()
        fleet.run_on_each(lambda machine: machine.install(commands[machine], machine.roles), machines)
        abort_on_failure()
        _restart_together(fleet, machines, [it for it, node in workers.items() if node["node_id"] in overdue])
        _wait_until_rejoined(fleet, machines)


def _check_none_left_behind(fleet: Fleet, inventory: dict[str, str], nodes: list[Node]) -> None:
    """Raise ConfigError if a running machine would miss the upgrade, because it is not listed or has failed.

    `inventory` maps ssh destinations to node names. Only an offline machine may miss the upgrade; its failure message
    then advises upgrading again later.
    """
    outdated = {node["name"] for node in nodes if is_connected(node) and node["version"] != VERSION}
    if unknown := outdated - {fleet.local_machine.node_name, *inventory.values()}:
        names = " ".join(sorted(unknown))
        raise ConfigError(
            f"these machines were not added from here, and would be cut off: {names}. Stop taskd on them, or add "
            f"them with the current version: {shlex.join(fleet.local_machine.program)} node add {names}"
        )
    connected = {node["name"] for node in nodes if is_connected(node)}
    for destination, error in fleet.failures.items():
        if inventory[destination] in connected or not isinstance(error, Unreachable):
            raise ConfigError(ABORT_MESSAGE)
    for destination, error in fleet.failures.items():
        fleet.failures[destination] = Unreachable(f"{error.message}\nWhen it is back, run `taskd node upgrade` again")


def _is_current(machine: ManagedMachine, program: Program, nodes: list[Node]) -> bool:
    """Whether a machine needs no upgrade: it runs this build, or its preexisting installation has this version."""
    if not machine.has_preexisting_installation:
        return bool(machine.roles) and machine.is_running_program(program)
    return _has_joined(machine, nodes)


def _has_joined(machine: ManagedMachine, nodes: list[Node]) -> bool:
    """Whether all daemons of the machine are connected, with this version."""
    daemons = [connected_node(nodes, machine.node_name, role) for role in machine.roles]
    return all(node is not None and node["version"] == VERSION for node in daemons)


def _back_up(fleet: Fleet) -> None:
    """Back up this machine's scheduler before the upgrade, or warn why not. Raises ConfigError if the backup fails."""
    local_machine = fleet.local_machine
    if not local_machine.facts.scheduler_command:
        fleet.console.warn("no backup is made, because no scheduler runs on this machine")
        return
    # Without a leader, this command still prints its result, but exits with 1.
    status = local_machine.run(f"{shlex.join([*local_machine.program, 'cluster', 'status', '--json'])} || test $? = 1")
    if status.strip() and json.loads(status)["shares_database"]:
        fleet.console.warn("no backup is made, because the tasks are in PostgreSQL: back it up with pg_dump")
        return
    directory = "/var/backups" if local_machine.scope == "system" else local_machine.facts.user_directory
    path = f"{directory}/taskd-before-{VERSION}-{time.strftime('%Y%m%d-%H%M%S')}.tar"
    local_machine.run(f"mkdir -p {shlex.quote(directory)}")
    try:
        local_machine.taskd("backup", path)
    except MachineFailed as error:
        raise ConfigError(f"the backup failed, so nothing was changed: {error.message}") from None
    fleet.console.info(f"the backup is in {path}")


def _restart_together(fleet: Fleet, machines: list[ManagedMachine], overdue: list[ManagedMachine]) -> None:
    """Restart all daemons on the new version, and interrupt the calls that are still open on the `overdue` machines.

    The schedulers stop first, so that no old leader rejects a new worker and reassigns its tasks. They wait only
    briefly for the workers, because no tasks can be submitted meanwhile. The new leader then waits `restart_grace_s`.
    """
    schedulers = [machine for machine in machines if "scheduler" in machine.roles]
    workers = [machine for machine in machines if "worker" in machine.roles]
    for machine in overdue:
        fleet.console.warn(f"{machine.label}: the calls that are still open are interrupted, and will run again")
    try:
        fleet.run_on_each(lambda machine: machine.systemctl("stop", ["scheduler"]), schedulers)
        fleet.run_on_each(lambda it: it.restart_worker(WORKER_HEAD_START_S, interrupts_calls=it in overdue), workers)
    finally:  # Even after Ctrl-C, or the cluster would be left without a leader.
        fleet.run_on_each(ManagedMachine.start_scheduler, schedulers)
    fleet.run_on_each(lambda machine: machine.systemctl("start", ["worker"]), workers)  # Waits for the restart.


def _wait_until_rejoined(fleet: Fleet, machines: list[ManagedMachine]) -> None:
    """Wait for the restarted machines to rejoin with the new version, and mark the rest as failed."""
    restarted = [machine for machine in machines if machine.label not in fleet.failures]
    nodes = wait_for_nodes(
        fleet.local_machine, lambda nodes: all(_has_joined(it, nodes) for it in restarted), REJOIN_TIMEOUT_S
    )

    def report(machine: ManagedMachine) -> None:
        if not _has_joined(machine, nodes):
            raise MachineFailed(f"taskd was restarted, but has not rejoined\n{machine.last_log_lines()}".strip())
        fleet.console.info(f"{machine.label} runs taskd {VERSION}")

    fleet.run_on_each(report, restarted)
    if not machines:
        fleet.console.info(f"all machines that were reached already run this taskd {VERSION}")
