"""Finds the first problem that prevents an installed service from running a task."""

import os
import shlex
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec

from taskd.client import endpoints
from taskd.client.request import Deadline, HttpRequest
from taskd.client.transport import Transport
from taskd.config import settings
from taskd.errors import TaskdError
from taskd.install.command_check import diagnose_command, installed_command, system_command_advice
from taskd.install.daemons import ServiceDaemons
from taskd.install.key_file import key_show_command
from taskd.install.request import InstallRequest
from taskd.install.unit_files import ROLES
from taskd.schema.cluster import ClusterView, Nodes, NodeView
from taskd.schema.problems import NO_LEADER
from taskd.transport.keyring import load_keys
from taskd.util.system import paths

READY_TIMEOUT_S = 20.0  # Longer than a round of mDNS queries (14 s) or an election.
ANNOUNCE_AFTER_S = 3.0  # A longer wait is announced.
RESPONSE_TIMEOUT_S = 5.0
POLL_S = 0.2
_REQUEST_ERRORS = (TaskdError, OSError, msgspec.DecodeError)


class ReadinessProblem(NamedTuple):
    """What prevents a service from working, and what to do next. Waiting may fix it if `is_transient`."""

    description: str
    next_step: str
    is_transient: bool = False


@dataclass(frozen=True)
class Readiness:
    """The readiness checks for a service that `request` just installed.

    Attributes:
        enabled_roles: All of the service's roles, including those from earlier installs.
        config: The service's settings.
        taskd: The command that its owner uses to run taskd, such as "sudo taskd".
    """

    request: InstallRequest
    daemons: ServiceDaemons
    enabled_roles: Sequence[str]
    config: settings.Config
    key_path: Path
    taskd: str

    def wait(self, on_long_wait: Callable[[str], None]) -> ReadinessProblem | None:
        """Return None as soon as the service works, or its problem after at most READY_TIMEOUT_S. Raises TaskdError."""
        if (problem := self._check_command() or self._check_key()) is not None:
            return problem
        if not self.request.is_now:
            return ReadinessProblem(
                "this command has not started or restarted the service", self._install_command(self.request.roles)
            )
        started_at = time.monotonic()
        is_announced = False
        while (problem := self._check_daemons()) is not None:
            waited_s = time.monotonic() - started_at
            if not problem.is_transient or waited_s > READY_TIMEOUT_S:
                break
            if waited_s > ANNOUNCE_AFTER_S and not is_announced:
                is_announced = True
                on_long_wait(f"waiting for up to {READY_TIMEOUT_S:.0f} s: {problem.description}")
            time.sleep(POLL_S)
        return problem

    def remote_leader_name(self) -> str | None:
        """Return the leader's name if it is known to be another machine."""
        with suppress(*_REQUEST_ERRORS), self._connect(self.request.roles[0]) as daemon:
            cluster = _query(daemon, endpoints.cluster(), ClusterView)
            if cluster.leader_name != cluster.name:
                return cluster.leader_name
        return None

    def _check_command(self) -> ReadinessProblem | None:
        """For the system service: check that other users get the same version when they run `taskd`."""
        if not self.daemons.is_system:
            return None  # The only user just ran a command that works.
        command = installed_command(is_system=True)
        if command is None:
            return ReadinessProblem(
                "other users cannot run the command `taskd`", "install taskd into this environment with pip"
            )
        if diagnosis := diagnose_command(command, self.request.program):
            return ReadinessProblem(diagnosis, system_command_advice(command, self.request.program, self.request.roles))
        return None

    def _check_key(self) -> ReadinessProblem | None:
        """Report a missing cluster key, with the command that imports it. A scheduler creates its own key."""
        if "scheduler" in self.enabled_roles or load_keys(self.key_path) is not None:
            return None
        command = f"{self.taskd} key import"
        if not self.request.is_now:
            command += f" && {self._install_command(self.request.roles)}"
        show_key = key_show_command("worker", is_system=self.daemons.is_system)
        return ReadinessProblem(f"the cluster key is missing, which `{show_key}` prints on a scheduler", command)

    def _check_daemons(self) -> ReadinessProblem | None:
        """Return the first problem with the requested daemons, or with the default socket that clients use."""
        for role in self.request.roles:
            try:
                with self._connect(role) as daemon:
                    problem = self._check_daemon(daemon, role)
            except _REQUEST_ERRORS as error:
                reason = self.daemons.status_text(role) or getattr(error, "problem", str(error))
                problem = ReadinessProblem(
                    f"the {role} is not responding ({reason})", self.daemons.log_command(role), is_transient=True
                )
            if problem is not None:
                return self._check_other_role() or problem
        socket = settings.socket_path(self.config.node, ROLES)
        if not paths.is_listening(socket):
            move = f"{'sudo ' if self.daemons.is_system else ''}{shlex.join(['mv', socket, f'{socket}.away'])}"
            next_step = move if os.path.lexists(socket) else f"{self.taskd} status"
            return ReadinessProblem(
                f"{socket} does not connect to a daemon", next_step, is_transient=os.path.islink(socket)
            )
        return None

    def _check_daemon(self, daemon: Transport, role: str) -> ReadinessProblem | None:
        """Check one daemon for what still prevents tasks from running: no leader, a rejecting leader, or no worker."""
        cluster = _query(daemon, endpoints.cluster(), ClusterView)
        status = f"{self.taskd} status"
        for cluster_problem in cluster.problems:
            if cluster_problem.kind == NO_LEADER and cluster_problem.node_id is None:
                return ReadinessProblem(
                    cluster_problem.text, self._advice_without_leader(cluster_problem.advice), is_transient=True
                )
        if not cluster.by_leader:
            return ReadinessProblem("the leader is not responding", status, is_transient=True)
        if cluster.refuses:
            return ReadinessProblem(cluster.refuses, status, is_transient=True)
        if role == "worker":
            return self._check_worker(_query(daemon, endpoints.node(str(cluster.node_id)), NodeView))
        if "worker" not in self.request.roles and cluster.workers == cluster.workers_drained:
            nodes = _query(daemon, endpoints.nodes(), Nodes).nodes
            may_return = any("worker" in node.roles and node.state == "lost" for node in nodes)
            next_step = f"{self._install_command(['worker'])}, here or on another machine"
            return ReadinessProblem(
                "no worker is accepting tasks", next_step, may_return or "worker" in self.enabled_roles
            )
        return None

    def _advice_without_leader(self, daemon_advice: str) -> str:
        """Return the daemon's no-leader advice, plus how to add or specify a scheduler if this machine has none."""
        if "scheduler" in self.enabled_roles:
            return daemon_advice
        keys = load_keys(self.key_path)
        if keys is not None and keys.role == "scheduler":
            return f"{daemon_advice}. For a scheduler on this machine: {self._install_command(['scheduler'])}"
        return f"{daemon_advice}. If mDNS cannot reach it: {self._install_command(['worker'])} --join SCHEDULER"

    def _check_worker(self, worker: NodeView) -> ReadinessProblem | None:
        """Return why this machine's worker is not accepting tasks, or None if it is."""
        if worker.state in ("draining", "drained"):
            return ReadinessProblem("the worker is drained", f"{self.taskd} node resume {shlex.quote(worker.name)}")
        if worker.state != "up":
            return ReadinessProblem("the worker has not joined the leader", f"{self.taskd} status", is_transient=True)
        if worker.unavailable_reason:
            command = "resume" if worker.unavailable_code == "pause" else "status"
            is_transient = worker.unavailable_code in ("fault", "disk", "restart", "stop")
            return ReadinessProblem(
                f"the worker is not accepting tasks ({worker.unavailable_reason})",
                f"{self.taskd} {command}",
                is_transient,
            )
        return None

    def _check_other_role(self) -> ReadinessProblem | None:
        """Report this machine's other role if it is enabled but stopped, as the likely cause of a problem."""
        for role in self.enabled_roles:
            if role not in self.request.roles and not self.daemons.is_running(role):
                return ReadinessProblem(
                    f"the {role} of this machine is stopped", self._install_command(ROLES), is_transient=True
                )
        return None

    def _install_command(self, roles: Sequence[str]) -> str:
        return f"{self.taskd} install --role {','.join(roles)} --now"

    def _connect(self, role: str) -> closing[Transport]:
        return closing(Transport(settings.socket_path(self.config.node, [role])))


def _query[View](daemon: Transport, request: HttpRequest, response_type: type[View]) -> View:
    return msgspec.json.decode(daemon.request(request, Deadline(RESPONSE_TIMEOUT_S)), type=response_type)
