"""`taskd node add`: installs the service on other machines, and runs a test task on each."""

import getpass
import ipaddress
import json
import shlex
import socket
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from taskd.config import settings
from taskd.errors import NO_DAEMON_EXIT_CODE, ConfigError
from taskd.install.deploy.cluster import Node, connected_node, list_nodes, wait_for_nodes
from taskd.install.deploy.fleet import Fleet
from taskd.install.deploy.inventory import AddedMachine, read_inventory, update_inventory
from taskd.install.deploy.machine import ManagedMachine
from taskd.install.deploy.machine_facts import PYTHON_VERSION
from taskd.install.deploy.program import Program
from taskd.install.deploy.shell import MachineFailed
from taskd.install.unit_files import ROLES
from taskd.install.user_service import USER_SERVICE_LIMITATIONS
from taskd.util.system import paths, socket_group
from taskd.util.system.file_status import path_exists
from taskd.version import VERSION

JOIN_TIMEOUT_S = 45.0
TEST_TASK_TIMEOUT = "60s"
CLOCK_OFFSET_S_MAX = 1.0
_COLUMNS = ("MACHINE", "PROCESSOR", "LIBC", "PYTHON", "SYSTEMD", "SUDO", "CLOCK", "DISK FREE", "PLAN")
_RESOURCES = {"cpus": "CPU", "gpus": "GPU"}
_TRUST_PROMPT = (
    'Set task_user = "self" on {names}? Tasks that are submitted on workers can then run there too. '
    "But such a task can read the scheduler key, so anyone with the worker key can then get the scheduler key"
)


class AddOperation:
    """One run of `taskd node add`. Raises TaskdError if this machine cannot add others.

    Args:
        fleet: Collects the machines and their failures.
        roles: The roles to add to those that the machines already have.
        join: The scheduler addresses for them to join. If empty, this machine's addresses.
    """

    def __init__(self, fleet: Fleet, roles: Sequence[str], join: Sequence[str]) -> None:
        self._fleet = fleet
        self._local_machine = local_machine = fleet.local_machine
        self._console = fleet.console
        self._roles = roles
        self._join_addresses = join
        try:
            self._nodes = list_nodes(local_machine)
        except MachineFailed as error:
            advice = "To start a cluster on this machine: taskd install --role scheduler,worker --now"
            if error.details.get("exit_code") != NO_DAEMON_EXIT_CODE:
                raise
            raise ConfigError(f"no daemon is responding on this machine\n{advice}") from None
        leader = next((node for node in self._nodes if node["is_leader"]), None)
        if leader is not None and leader["version"] != VERSION:
            raise ConfigError(
                f"version mismatch: the cluster runs taskd {leader['version']}; first run `taskd node upgrade`"
            )
        if connected_node(self._nodes, local_machine.node_name, "scheduler") is None and not join:
            raise ConfigError("no scheduler runs on this machine: run the command on one that has a scheduler")
        self._program = Program()
        self._settings = _read_local_settings(local_machine)
        self._keys: dict[str, str] = {}  # by role
        self._trusting_machines: list[ManagedMachine] = []  # the machines that get task_user = "self"
        self._bundles: dict[ManagedMachine, str] = {}  # see `ManagedMachine.bundle_for`
        self._installed: set[ManagedMachine] = set()
        self._inventory = read_inventory()

    def run(self, destinations: Sequence[str], *, avoids_sudo: bool) -> None:
        """Survey the machines, show the plan, install taskd on each, and verify that it works.

        Machines that fail end up in `fleet.failures`. Raises TaskdError if the command as a whole cannot continue.
        """
        fleet = self._fleet
        fleet.connect(destinations, avoids_sudo=avoids_sudo)
        surveyed = list(fleet.machines)
        names = Counter(machine.node_name for machine in (self._local_machine, *surveyed))
        names.update(added.name for destination, added in self._inventory.items() if destination not in destinations)
        fleet.run_on_each(lambda machine: self._check_and_plan(machine, names))
        if surveyed:
            self._console.table(_COLUMNS, map(self._plan_row, surveyed))
        fleet.assemble_bundles(self._program, self._bundles)
        if not fleet.machines:
            return
        self._prompt_for_trust()
        for role in {self._key_role(machine) for machine in fleet.machines}:
            self._keys[role] = self._local_machine.taskd("key", "show", "--role", role)
        # Record each machine before it gets the key, so that a key rotation cannot miss it.
        update_inventory(
            {
                added.label: AddedMachine(added.node_name, self._key_role(added) == "scheduler", added.scope)
                for added in fleet.machines
            }
        )
        started = list(fleet.machines)
        fleet.run_on_each(self._install)
        self._nodes = wait_for_nodes(self._local_machine, self._have_all_joined, JOIN_TIMEOUT_S)
        fleet.run_on_each(self._verify)
        self._roll_back([machine for machine in started if machine not in fleet.machines])
        if without_sudo := [machine.label for machine in fleet.machines if machine.scope == "user"]:
            self._console.info(f"without sudo on {', '.join(without_sudo)}: {USER_SERVICE_LIMITATIONS}")
        self._advise_on_group_members()

    def _advise_on_group_members(self) -> None:
        """Print the command that lets the other members of this machine's group `taskd` submit on the new machines.

        Each machine has its own group, and the installation added only the user who logged in.
        """
        system_machines = [machine.label for machine in self._fleet.machines if machine.scope == "system"]
        other_members = [user for user in socket_group.members() if user != getpass.getuser()]
        if system_machines and other_members:
            command = socket_group.add_to_group_command(other_members)
            self._console.info(
                f"to let your colleagues submit on {', '.join(system_machines)} too, run there: {command}"
            )

    # -- Planning ------------------------------------------------------------------------------------------------------

    def _check_and_plan(self, machine: ManagedMachine, names: Counter[str]) -> None:
        """Raise MachineFailed if a machine cannot be added. Otherwise record which bundle it needs, if any.

        `names` counts how many machines use each node name.
        """
        if names[machine.node_name] > 1:
            raise MachineFailed(
                f"the node name {machine.node_name} is already used by this machine, or by another one that you added. "
                "Always refer to a machine by the same name, or rename one with `sudo hostnamectl set-hostname NAME`"
            )
        if "scheduler" in machine.roles and self._key_role(machine) != "scheduler":
            raise MachineFailed(
                "the machine already has a scheduler. To allow it to hold the scheduler key, "
                "add --role scheduler,worker"
            )
        for role in set(machine.roles) - set(self._roles):
            advice = f"To remove it, run there: taskd uninstall --role {role}"
            self._console.warn(f"{machine.label} keeps its {role}. {advice}")
        machine.check_compatible(self._program)
        self._bundles[machine] = machine.bundle_for(self._program)

    def _plan_row(self, machine: ManagedMachine) -> list[str]:
        """Return a machine's row in the `taskd node add` table: its surveyed facts and the planned action."""
        facts = machine.facts
        is_clock_ok = abs(facts.clock_offset_s) <= CLOCK_OFFSET_S_MAX
        plan = f"{'repair' if machine.roles else 'install'} the {machine.scope} service"
        if self._bundles.get(machine):
            plan += " from a bundle"
        return [
            machine.label,
            facts.architecture,
            facts.glibc or "-",
            PYTHON_VERSION if machine.python else "-",
            str(facts.systemd or "-"),
            facts.sudo,
            "ok" if is_clock_ok else f"{facts.clock_offset_s:+.0f}s",
            f"{machine.free_bytes / 2**30:.1f}GiB",
            plan if machine in self._fleet.machines else "nothing: see below",
        ]

    def _prompt_for_trust(self) -> None:
        """Ask whether to let tasks that were submitted on workers run where they could read the scheduler key.

        This concerns machines that run both roles as a user service, whose workers reject such tasks by default. If the
        user agrees, they get `task_user = "self"`. That includes this machine when the first other machine is added.
        """
        local_machine = self._local_machine
        machines = [machine for machine in self._fleet.machines if self._gets_both_roles(machine)]
        is_first_time = len({node["name"] for node in self._nodes}) == 1
        if is_first_time and "worker" in local_machine.roles and not self._settings["worker.task_user"]:
            machines.insert(0, local_machine)
        machines = [machine for machine in machines if machine.scope == "user"]
        if not machines:
            return
        names = ", ".join(machine.label for machine in machines)
        if not (self._console.is_interactive and self._console.confirm(_TRUST_PROMPT.format(names=names))):
            self._console.info(
                f"to protect the cluster key, {names} will not run tasks that are submitted on other workers"
            )
            return
        self._trusting_machines = machines
        if local_machine in machines:
            local_machine.install(local_machine.program, ["worker"], "--task-user=self", "--now")

    def _gets_both_roles(self, machine: ManagedMachine) -> bool:
        """Whether this run makes a machine both a scheduler and a worker."""
        both = list(ROLES)
        return self._final_roles(machine) == both and machine.roles != both

    def _final_roles(self, machine: ManagedMachine) -> list[str]:
        """Return the roles that a machine will have: the requested ones plus those that it already has."""
        return [role for role in ROLES if role in self._roles or role in machine.roles]

    def _key_role(self, machine: ManagedMachine) -> str:
        """Return which key a machine gets: the scheduler key only if the user assigned it that role, now or earlier.

        The roles that the machine reports are not trusted, because a task there could forge them.
        """
        previous = self._inventory.get(machine.label)
        was_scheduler = previous is not None and previous.is_scheduler
        if was_scheduler or "scheduler" in self._roles:
            return "scheduler"
        return "worker"

    def _addresses_for(self, machine: ManagedMachine) -> list[str]:
        """Return the addresses at which a machine can reach our scheduler, for networks where mDNS does not work.

        These are our IP address, preceded by our host name if that machine resolves it to a non-loopback address.
        """
        hosts = [_local_address(machine.facts.connection)]
        with suppress(ValueError):
            if not ipaddress.ip_address(machine.facts.caller_address).is_loopback:
                hosts.insert(0, socket.gethostname())
        listen = self._settings["network.listen"]
        port = listen[0].rpartition(":")[2] if listen else ""
        port = port if port.isdecimal() else str(settings.PORT_DEFAULT)
        return [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host in hosts if host]

    # -- Installation --------------------------------------------------------------------------------------------------

    def _install(self, machine: ManagedMachine) -> None:
        """Copy taskd to a machine if necessary, and install and start its service with the cluster key."""
        options = [f"--join={address}" for address in self._join_addresses or self._addresses_for(machine)]
        if self._settings["node.cluster"] != settings.Config().node.cluster:
            options.append(f"--cluster={self._settings['node.cluster']}")
        if machine in self._trusting_machines:
            options.append("--task-user=self")
        command = machine.ensure_program(self._program)
        key = self._keys[self._key_role(machine)]
        machine.install(command, self._final_roles(machine), *options, "--key-from-stdin", "--now", stdin=key)
        self._installed.add(machine)

    def _have_all_joined(self, nodes: list[Node]) -> bool:
        machines = self._fleet.machines
        return all(connected_node(nodes, it.node_name, role) for it in machines for role in self._final_roles(it))

    def _verify(self, machine: ManagedMachine) -> None:
        """Check that a machine has joined, run a test task if its worker is idle, and report it as ready."""
        nodes = {role: connected_node(self._nodes, machine.node_name, role) for role in self._final_roles(machine)}
        if not all(nodes.values()):
            addresses = " or ".join(self._join_addresses or self._addresses_for(machine))
            raise MachineFailed(
                (
                    f"the machine has not joined through {addresses}. Open that port in the firewall, "
                    f"or specify another address with --join\n{machine.last_log_lines()}"
                ).strip()
            )
        parts = []
        if (worker := nodes.get("worker")) is not None:
            parts += [_amount_text(worker["capacity"].get(name, 0), noun) for name, noun in _RESOURCES.items()]
            if worker["state"] != "up" or worker["running"]:
                parts.append(f"no task was tried, because it is {'busy' if worker['state'] == 'up' else 'drained'}")
            else:
                self._run_test_task(machine)
        if "scheduler" in nodes:
            parts.append("a scheduler")
        self._console.info(f"{machine.label} ready: {', '.join(filter(None, parts))}")
        if abs(offset_s := machine.facts.clock_offset_s) > CLOCK_OFFSET_S_MAX:
            self._console.warn(f"{machine.label}: its clock is off by {offset_s:+.0f} s: sudo timedatectl set-ntp true")

    def _run_test_task(self, machine: ManagedMachine) -> None:
        """Run `true` as a task on this machine. Raises MachineFailed, with the tail of the machine's log."""
        limits = (f"--deadline={TEST_TASK_TIMEOUT}", f"--timeout={TEST_TASK_TIMEOUT}")
        constraint = f"--constraint=node={machine.node_name}"
        try:
            self._local_machine.taskd("run", "--name=taskd node add", constraint, *limits, "--", "true")
        except MachineFailed as error:
            raise MachineFailed(f"{error.message}\n{machine.last_log_lines()}".strip()) from None

    def _roll_back(self, machines: list[ManagedMachine]) -> None:
        """Remove what this run installed on machines that failed. Their preexisting service and data remain."""
        rolled_back: set[str] = set()

        def roll_back(machine: ManagedMachine) -> None:
            """Remove the new service or the unused taskd installation from one machine, unless it may be in use."""
            is_connected = any(connected_node(self._nodes, machine.node_name, role) for role in ROLES)
            # No nodes means that the cluster did not respond, so assume that the machine joined.
            has_joined = not self._nodes or is_connected
            had_service = bool(machine.roles)
            if machine in self._installed and (had_service or has_joined):
                return  # Its worker may be running tasks, and its scheduler may hold the only replica of some.
            if had_service and machine.label in self._inventory:
                return
            if machine.program and not had_service:
                purge = [] if machine.facts.has_data else ["--purge"]
                machine.taskd("uninstall", "--role", ",".join(ROLES), *purge)
            elif self._program.name not in ManagedMachine(machine.shell).facts.program:
                machine.run(shlex.join(["rm", "-rf", f"{machine.programs_directory}/{self._program.name}"]))
            rolled_back.add(machine.label)

        self._fleet.run_on_each(roll_back, machines)
        update_inventory({}, rolled_back)


def _read_local_settings(local_machine: ManagedMachine) -> dict[str, Any]:
    """Return this machine's settings by `section.key`. The system service's may be readable only by root."""
    if local_machine.scope == "system":
        values: dict[str, Any] = json.loads(local_machine.taskd("config", "show", "--json"))
        return values
    path = Path(paths.base_directories().config, paths.CONFIG_NAME)
    config = settings.load(path if path_exists(path) else None, {})
    return {key: settings.get_setting(config, key) for key in settings.SETTINGS}


def _local_address(ssh_connection: str) -> str:
    """Return our IP address on the route to a machine, given its SSH_CONNECTION variable, or "" if unknown.

    The client address in that variable is not used, because it may belong to a jump host.
    """
    with suppress(OSError, IndexError):
        machine_address = ssh_connection.split()[2]
        with socket.socket(socket.AF_INET6 if ":" in machine_address else socket.AF_INET, socket.SOCK_DGRAM) as probe:
            probe.connect((machine_address, settings.PORT_DEFAULT))  # This chooses a route, and sends nothing.
            return str(probe.getsockname()[0])
    return ""


def _amount_text(amount: float, noun: str) -> str:
    if not amount:
        return ""
    unit = noun if amount == 1 else f"{noun}s"
    return f"{amount:g} {unit}"
