"""taskd doctor: diagnose problems with this machine, its daemon and the cluster, and suggest fixes."""

import os
import stat
import sys
import time
from collections.abc import Iterator

import click

from taskd.cli.commands import doctor_gpus
from taskd.cli.commands.doctor_machine import FAIL, NOTE, OK, WARN, Finding, Installation, check_machine
from taskd.cli.commands.doctor_service import check_installation
from taskd.cli.commands.doctor_tasks import run_file_tests
from taskd.cli.commands.node import current_nodes
from taskd.cli.output import plural, print_json, sanitize, state_text, wrap_for_terminal
from taskd.cli.problems import problem_texts
from taskd.cli.session import Session, pass_session, sibling_daemon_session
from taskd.client import endpoints
from taskd.client.errors import ApiError
from taskd.errors import TaskdError
from taskd.schema.cluster import ClusterView, Nodes, NodeView, SupervisorView
from taskd.util.formats.natural_order import natural_key
from taskd.util.system import paths
from taskd.version import VERSION

LEVEL_CHARS = 4  # as in "warn"
_ALLOWED_TASKS_BY_LABEL = {
    "taskd.origin": "tasks submitted on a scheduler's machine",
    "taskd.commands": "commands of root",
}


@click.command(
    "doctor",
    epilog="""\b
Examples:
  taskd doctor
  taskd doctor --state-dir /srv/taskd   for a daemon that is not responding
  taskd doctor --access laptop.access   from another machine

This command checks the installed service, and runs a small task as you on each worker that is not busy.
On a worker with GPUs, a second task starts the CUDA driver.
Use sudo to check the system service.
The exit code is 1 if a check fails, or if the cluster has a problem.""",
)
@click.option("--config", metavar="F", type=click.Path(dir_okay=False), help="The configuration file of the daemon.")
@click.option("--state-dir", metavar="D", type=click.Path(file_okay=False), help="The state directory of the daemon.")
@click.option("--json", "as_json", is_flag=True, help="Print all checks as JSON, including those that passed.")
@pass_session
def doctor(session: Session, *, config: str | None, state_dir: str | None, as_json: bool) -> int:
    """Find problems on this machine and in the cluster, and show how to fix them."""
    is_remote = session.transport.is_remote
    if is_remote and (config or state_dir):
        raise click.UsageError(
            "--config and --state-dir are for a daemon on this machine, but --access specifies another machine"
        )
    cluster, daemon_error = _read_cluster(session)
    findings: list[Finding] = []
    # A laptop that uses a remote daemon need not be a node.
    if not is_remote and sys.platform == "linux":
        known_state_dir = state_dir or (cluster.state_dir if cluster else "")
        if config or state_dir:
            installation = Installation(paths.base_directories(), os.environ)
            findings += check_machine(config, known_state_dir, installation, has_daemon=not daemon_error)
        else:
            is_system = None if daemon_error else os.path.dirname(session.transport.path) == paths.SYSTEM.runtime
            findings += check_installation(known_state_dir, is_system=is_system)
    findings += [Finding(FAIL, "daemon", daemon_error)] if cluster is None else _check_cluster(session, cluster)
    if as_json:
        print_json([finding._asdict() for finding in findings])
    else:
        _print_findings(findings)
    return 1 if any(finding.level == FAIL for finding in findings) else 0


def _print_findings(findings: list[Finding]) -> None:
    """Print all notes, warnings, failures and GPU findings, and a count of the other checks that passed."""
    shown = [finding for finding in findings if finding.level != OK or finding.subject == doctor_gpus.SUBJECT]
    width = max((len(finding.subject) for finding in shown), default=0)
    for finding in shown:
        padding = " " * (LEVEL_CHARS - len(finding.level))
        columns = f"{state_text(finding.level)}{padding}  {finding.subject:<{width}}  "
        indent = " " * len(click.unstyle(columns))
        click.echo(columns + wrap_for_terminal(finding.text, indent))
        if finding.advice:
            click.echo(indent + click.style(wrap_for_terminal(finding.advice, indent), dim=True))
    passed = len(findings) - len(shown)
    click.echo(f"{plural(passed, 'other check')} passed" if shown else f"all {passed} checks passed")


# -- The daemon and its cluster ----------------------------------------------------------------------------------------


def _read_cluster(session: Session) -> tuple[ClusterView | None, str]:
    """Return (cluster state, ""), or (None, error message) if the daemon does not respond."""
    try:
        return session.read(endpoints.cluster(), ClusterView), ""
    except TaskdError as error:
        return None, error.message


def _check_cluster(session: Session, cluster: ClusterView) -> Iterator[Finding]:
    """Check the responding daemon and then, if there is a leader, all nodes. Runs test tasks."""
    path = session.transport.path
    yield Finding(OK, "daemon", f"{cluster.name} ({'+'.join(cluster.roles)}) responds on {path}")
    if not session.transport.is_remote:
        yield _check_socket(path)
        yield from _check_local_worker(cluster, path)
    if cluster.version != VERSION:
        advice = "restart the daemon after an upgrade"
        yield Finding(
            WARN, "version", f"the daemon is version {cluster.version}, but this command is {VERSION}", advice
        )
    for problem in problem_texts(cluster.problems, time.time()):
        yield Finding(FAIL, problem.kind.replace("_", " "), problem.text, problem.advice)
    if cluster.health == "down":
        return
    yield Finding(OK, "leader", f"{cluster.leader_name} leads cluster {cluster.cluster}")
    try:
        nodes = current_nodes(session.read(endpoints.nodes(), Nodes).nodes)
    except ApiError as error:
        yield Finding(FAIL, "nodes", f"the leader is not responding: {error.message}", "see the logs of both daemons")
        return
    yield from _check_workers(nodes)
    yield from run_file_tests(session, nodes)
    yield from doctor_gpus.run_gpu_tests(session, nodes)
    yield from _check_task_users(nodes)
    yield _check_keys(nodes)
    if len(cluster.read) > 1:
        on_leader, local = cluster.read[:2]
        text = (
            f"[api] read is {on_leader!r} on the leader, {local!r} here: what users see depends on which node responds"
        )
        yield Finding(WARN, "privacy", text, "set the same value on each scheduler, and restart taskd there")


def _check_local_worker(cluster: ClusterView, path: str) -> Iterator[Finding]:
    """Check the supervisor of this machine's worker, whether that is the daemon at `path` or a separate one."""
    worker: ClusterView | None = cluster
    if "worker" not in cluster.roles and (other := sibling_daemon_session(path, "worker")):
        with other:
            worker, _ = _read_cluster(other)
    if worker is not None and worker.supervisor is not None:
        yield from _check_supervisor(worker, worker.supervisor)


def _check_supervisor(worker: ClusterView, supervisor: SupervisorView) -> Iterator[Finding]:
    """Check the supervisor's version, and whether it isolates users and enforces resource limits."""
    if supervisor.version not in ("", worker.version):
        text = f"version {supervisor.version} is still running tasks. It will be replaced when they finish"
        drain_advice = f"to keep new ones from starting: taskd node drain {worker.name}"
        yield Finding(NOTE, "supervisor", text, f"{drain_advice}. Afterwards: taskd node resume {worker.name}")
    if user := supervisor.shared_user:
        text = f"the tasks of all users share the system user {user}, so they can spy on and kill each other"
        advice = (
            "to give each owner a separate system user, remove task_user from /etc/taskd/taskd.toml, then: "
            "sudo systemctl restart taskd@worker"
        )
        yield Finding(WARN, "task user", text, advice)
    if supervisor.no_limits_reason:
        text = f"a task can exceed its CPUs, and briefly its memory before it is killed: {supervisor.no_limits_reason}"
        advice = "strict limits require both cgroup v2 and the system service"
        yield Finding(NOTE, "limits", text, advice)
    else:
        yield Finding(OK, "limits", "tasks cannot use more memory and CPU time than they reserve")


def _check_workers(nodes: list[NodeView]) -> Iterator[Finding]:
    """Report how many workers are up and which are unavailable, with a warning if none is available.

    Yields nothing if no worker is up. Worker faults are reported with the cluster's problems.
    """
    workers = [node for node in nodes if "worker" in node.roles]
    up = [node for node in workers if node.state == "up"]
    unavailable = [f"{node.name} is {sanitize(node.unavailable_reason)}" for node in up if node.unavailable_reason]
    is_any_available = len(unavailable) < len(up)
    unavailable += [f"{node.name} is {node.state}" for node in workers if node.state != "up"]
    if is_any_available:
        yield Finding(NOTE if unavailable else OK, "workers", "; ".join([f"{len(up)} up", *unavailable]))
    elif up:
        is_paused = any(node.unavailable_code == "pause" for node in up)
        advice = "to unpause a worker, run on that machine: taskd resume" if is_paused else ""
        yield Finding(WARN, "workers", "; ".join(unavailable), advice)


def _check_task_users(nodes: list[NodeView]) -> Iterator[Finding]:
    """Report the workers that run only certain tasks, because they have no separate system user for tasks."""
    workers_by_restriction: dict[str, list[str]] = {}
    for node in nodes:
        allowed = " and ".join(text for label, text in _ALLOWED_TASKS_BY_LABEL.items() if label in node.labels)
        if allowed:
            workers_by_restriction.setdefault(allowed, []).append(node.name)
    for allowed, workers in workers_by_restriction.items():
        advice = "to change that, set [worker] task_user there: docs/how-to/configuration.md, Which user tasks run as"
        yield Finding(NOTE, "task user", f"{', '.join(workers)}: only {allowed} run there", advice)


def _check_keys(nodes: list[NodeView]) -> Finding:
    """Check that all connected nodes agree on the latest cluster key. They differ during a key rotation."""
    names_by_key: dict[str, set[str]] = {}
    for node in nodes:
        if node.fingerprint:
            names_by_key.setdefault(node.fingerprint, set()).add(node.name)
    text = "; ".join(
        f"{key}: {', '.join(sorted(names, key=natural_key))}" for key, names in sorted(names_by_key.items())
    )
    if len(names_by_key) > 1:
        return Finding(
            WARN, "keys", text, "the key is being rotated: give all nodes the new one before the old one expires"
        )
    return Finding(OK, "keys", text)


def _check_socket(path: str) -> Finding:
    """Warn if every local user can connect to the daemon's socket."""
    mode = os.stat(path).st_mode
    if mode & stat.S_IWOTH:
        advice = "every user may submit: see [api] socket_mode and socket_group"
        return Finding(WARN, "socket", f"{path} is open to every user ({stat.filemode(mode)})", advice)
    return Finding(OK, "socket", stat.filemode(mode))
