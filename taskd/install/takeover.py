"""Lets a service take over from the daemons that a user started, manually or as a user service."""

import json
import os
import pwd
import select
import shutil
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from taskd.client import endpoints
from taskd.client.transport import Transport
from taskd.errors import Conflict, TaskdError
from taskd.install.steps import InstallSteps, StepFailed
from taskd.install.unit_files import ROLES, state_in_user_unit, user_unit
from taskd.transport.keyring import load_keys
from taskd.util.system import linux, paths
from taskd.util.system.file_status import path_exists, path_is_dir
from taskd.util.system.private_files import read_private, save_private

STOP_TIMEOUT_S = 60.0


def default_directories(user: pwd.struct_passwd) -> paths.BaseDirectories:
    return paths.base_directories({"HOME": user.pw_dir, "XDG_RUNTIME_DIR": f"/run/user/{user.pw_uid}"}, is_root=False)


def has_other_machines(directories: paths.BaseDirectories) -> bool:
    """Whether other machines share this home directory, judging by other hosts' units or state directories."""
    local_state = Path(directories.state)
    units = Path(directories.config).parent.glob("systemd/user/taskd-*@.service")
    if any(unit.name != user_unit(paths.host_name(), "") for unit in units):
        return True
    states = [path for path in local_state.parent.glob("*") if path_is_dir(path)]
    return any(state != local_state for state in states)


def user_template(directories: paths.BaseDirectories) -> Path:
    """Return the path of the template unit for a user's service on this machine."""
    return Path(directories.config).parent / "systemd/user" / user_unit(paths.host_name(), "")


def state_with_tasks(directories: paths.BaseDirectories, uid: int) -> Path:
    """Find the state directory that holds a user's tasks.

    Try the one in the user's unit, then the one in /var/tmp left by a service with a shared home. Either counts only if
    the user owns it. Fall back to the default directory.
    """
    candidates = []
    if unit_text := _read_text_or_empty(user_template(directories)):
        candidates.append(Path(state_in_user_unit(unit_text) or directories.state))
    candidates.append(Path(f"/var/tmp/taskd-{uid}/state"))  # noqa: S108  # Its owner is checked.
    for state in candidates:
        if os.path.isdir(state) and state.lstat().st_uid == state.parent.lstat().st_uid == uid:
            return state
    return Path(directories.state)


def _read_text_or_empty(path: Path) -> str:
    return path.read_text(errors="replace") if os.path.isfile(path) and os.access(path, os.R_OK) else ""


def check_idle(directories: paths.BaseDirectories) -> None:
    """Raise Conflict if the daemons that use this state directory are running tasks."""
    if _daemon_pids(directories) and (running := _count_running_tasks(directories)):
        raise Conflict(
            f"your current daemon is running tasks on this machine: {running}. Try again when they have finished, "
            "or stop the daemon with Ctrl-C or `systemctl --user stop 'taskd*'`; the tasks will restart later"
        )


def _daemon_pids(directories: paths.BaseDirectories) -> set[int]:
    return {pid for role in ROLES if (pid := _lock_holder(Path(directories.state, role, "lock"))) is not None}


def stop_daemons(steps: InstallSteps, directories: paths.BaseDirectories) -> None:
    """Stop the daemons that use this state directory. Raises Conflict if they are running tasks, StepFailed."""
    check_idle(directories)
    for pid in _daemon_pids(directories):
        steps.report("stop", f"the manually started daemon (process {pid})")
        if not steps.is_dry_run:
            _stop_daemon(pid)


def move_scheduler(steps: InstallSteps, source: Path, target: Path, owner: pwd.struct_passwd | None = None) -> None:
    """Move a scheduler's state to the state directory `target`, unless that already has one.

    The old directory is kept under another name. Raises StepFailed.
    """
    old = source / "scheduler"
    new = target / "scheduler"
    if old == new or not os.path.isdir(old):
        return
    if path_exists(new):
        steps.report("skip", f"the tasks in {old}, because {new} has others")
        return
    steps.report("move", f"the tasks in {old} to {new}")
    if steps.is_dry_run:
        return
    partial = target / "scheduler.partial"
    try:
        shutil.rmtree(partial, ignore_errors=True)
        shutil.copytree(old, partial, symlinks=True)
        if owner is not None:
            for path in (*partial.rglob("*"), partial):
                os.lchown(path, owner.pw_uid, owner.pw_gid)
        os.sync()
        partial.rename(new)
        old.rename(source / f"scheduler.moved-{os.getpid()}")  # Two nodes must never start with the same ID.
    except OSError as error:
        raise StepFailed(f"the tasks in {old} cannot be moved: {error}") from None


def move_worker_identity(
    steps: InstallSteps, source: Path, target: Path, users: tuple[pwd.struct_passwd, pwd.struct_passwd] | None = None
) -> None:
    """Move a worker's node ID to another state directory, so that the cluster does not see the old worker as lost.

    A root caller passes the owners of both directories as `users`. The files are accessed with their privileges,
    because they could have planted symlinks there. Raises StepFailed, ConfigError.
    """
    old = source / "worker" / paths.IDENTITY_NAME
    new = target / "worker" / paths.IDENTITY_NAME
    if not os.path.isfile(old) or os.path.lexists(new):
        return
    steps.report("move", f"the worker's node ID in {old} to {new}")
    if steps.is_dry_run:
        return
    old_user, new_user = users or (None, None)
    try:
        with _acting_as(old_user):
            identity = read_private(old) or ""
            old.unlink()  # Two nodes must never start with the same ID.
        with _acting_as(new_user):
            new.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            save_private(new, identity.strip(), force=True)
    except OSError as error:
        raise StepFailed(f"{old} cannot be moved: {error}") from None


def delete_key(steps: InstallSteps, user: pwd.struct_passwd, service_key_path: Path) -> None:
    """Delete the user's key, which the service now has at `service_key_path`.

    Otherwise any program or task running as that user could act as a node. Raises StepFailed, ConfigError.
    """
    directories = default_directories(user)
    user_key_path = Path(directories.config, paths.KEY_NAME)
    if has_other_machines(directories):
        steps.report("skip", f"{user_key_path}: delete it when no other machine with this home directory needs it")
    elif steps.is_dry_run:
        steps.report("remove", str(user_key_path))
    # The service may have received only the same cluster's worker key.
    elif _key_text(user_key_path) == _key_text(service_key_path):
        steps.report("remove", str(user_key_path))
        try:
            with _acting_as(user):
                user_key_path.unlink(missing_ok=True)
        except OSError as error:
            raise StepFailed(f"{user_key_path} cannot be deleted: {error}") from None


def _key_text(path: Path) -> str:
    keys = load_keys(path)
    return "" if keys is None else keys.text


@contextmanager
def _acting_as(user: pwd.struct_passwd | None) -> Iterator[None]:
    """Drop root's privileges to those of `user` for the duration of the block. With None, change nothing."""
    if user is None:
        yield
        return
    group = os.getegid()
    groups = os.getgroups()
    try:
        os.setgroups([])
        os.setegid(user.pw_gid)
        os.seteuid(user.pw_uid)
        yield
    finally:
        os.seteuid(0)
        os.setegid(group)
        os.setgroups(groups)


def _lock_holder(lock: Path) -> int | None:
    """Return the PID recorded in this lock file, if that process still has the file open."""
    try:
        pid = int(lock.read_text().partition(" ")[0])
        descriptors = list(Path(f"/proc/{pid}/fd").iterdir())
    except OSError, ValueError:
        return None
    return pid if any(os.path.realpath(path) == os.path.realpath(lock) for path in descriptors) else None


def _count_running_tasks(directories: paths.BaseDirectories) -> int:
    """Count the tasks that the daemons of these directories are running. An unresponsive daemon counts as 0."""
    running = {}
    for directory in (directories.runtime, f"{directories.state}/run"):
        for socket in filter(os.path.exists, (f"{directory}/{name}" for name in paths.SOCKET_NAMES)):
            transport = Transport(socket)
            try:
                node_id = json.loads(transport.request(endpoints.cluster()))["node_id"]
                running[node_id] = json.loads(transport.request(endpoints.node(str(node_id))))["running"]
            except TaskdError, OSError:
                continue
            finally:
                transport.close()
    return sum(running.values())


def _stop_daemon(pid: int) -> None:
    """Send SIGTERM to a daemon, and wait for it to exit. Raises StepFailed after STOP_TIMEOUT_S."""
    try:
        process = linux.pidfd_open(pid)
    except ProcessLookupError:
        return
    try:
        linux.pidfd_send_signal(process, signal.SIGTERM)
        if not select.select([process], [], [], STOP_TIMEOUT_S)[0]:
            raise StepFailed(f"the daemon with PID {pid} did not stop within {STOP_TIMEOUT_S:.0f} s")
    finally:
        os.close(process)
