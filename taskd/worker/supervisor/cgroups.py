"""Manages the cgroups (v2) of tasks, where a subtree is delegated to taskd.

    daemon/             the supervisor
    tasks/              limited to the machine's memory minus a reserve
        shim-PID/       a shim and the attempt it runs
        shims/          shims that left their cgroups to large attempts: see shim/shim_group.py
        attempt-NAME/   an attempt that requests cpus, memory or pids, or that has `resume`

`memory` maps to memory.max (no swap; the whole task is killed together), and `pids` to pids.max. `cpus` maps to
cpu.weight, so that a busy machine is shared in proportion to the requests. Unless CPUs are shared, it also maps to
cpu.max, which applies even when CPUs are idle. A task without requests stays in its shim's cgroup, because joining a
cgroup doubles the cost of a start.

The first process joins the attempt's cgroup before it execs the command, and the shim stays outside. Moving it in from
outside would race with the command's first children.
"""

import contextlib
import errno
import os
from pathlib import Path

from taskd.util.system.file_status import path_exists
from taskd.util.system.memory import bytes_for_tasks
from taskd.worker.supervisor.messages import ProcessLimits

CONTROLLERS = ("cpu", "memory", "pids")
_CPU_PERIOD_US = 100_000  # The kernel's default.
_CPU_QUOTA_US_MIN = 1000  # The smallest quota that the kernel accepts.
_CPU_WEIGHT_MAX = 10_000
_DAEMON_LEAF = "daemon"
_ATTEMPT_PREFIX = "attempt-"
_SHIM_PREFIX = "shim-"
_SHARED_SHIM_GROUP = "shims"


class Cgroup:
    """A cgroup for one attempt or for shims."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def open_for_joining(self) -> int:
        """Open cgroup.procs, to which a process writes "0" to join. Raises OSError.

        The kernel checks the permissions of the opener, so any user can use the descriptor.
        """
        return os.open(self.path / "cgroup.procs", os.O_WRONLY | os.O_CLOEXEC)

    def open_freezer(self) -> int | None:
        """Open cgroup.freeze, so that the unprivileged shim can pause the task's processes for a snapshot.

        Any user who has the descriptor can write "1" to it. Returns None before Linux 5.2. Raises OSError.
        """
        try:
            return os.open(self.path / "cgroup.freeze", os.O_WRONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return None

    def open_oom_group(self) -> int:
        """Open memory.oom.group. Writing "1" makes the OOM killer kill all of the cgroup's processes together.

        Any user can use the descriptor. Requires the memory controller. Raises OSError.
        """
        return os.open(self.path / "memory.oom.group", os.O_WRONLY | os.O_CLOEXEC)

    def kill(self) -> None:
        # The write fails if the group is gone, or if the kernel is older than 5.14. Then signals must suffice.
        with contextlib.suppress(OSError):
            _write_control_file(self.path / "cgroup.kill", "1")

    def cpu_s(self) -> float:
        """Return the CPU time of all processes in the cgroup, including any that were never waited for."""
        return _read_counters(self.path / "cpu.stat").get("usage_usec", 0) / 1e6

    def remove(self) -> None:
        """Remove the group, which must be empty."""
        with contextlib.suppress(OSError):  # The next supervisor removes leftover cgroups.
            os.rmdir(self.path)


class CgroupTree:
    """The delegated cgroup subtree, in which cgroups for attempts are created."""

    def __init__(self, path: Path, controllers: frozenset[str]) -> None:
        self.path = path
        self.controllers = controllers

    def create_for_attempt(self, name: str, limits: ProcessLimits, cpus_are_shared: bool) -> Cgroup:
        """Create the group of an attempt, with the limits that the available controllers can enforce.

        `name` must be unique. With `cpus_are_shared`, the group may also use idle CPUs. Raises OSError.
        """
        if "/" in name:  # The worker chooses the name, and must not make root write anywhere else.
            raise OSError(errno.EINVAL, f"{name!r} cannot be the name of a cgroup")
        group = Cgroup(self.path / f"{_ATTEMPT_PREFIX}{name}")
        _create_readable_group(group.path)
        try:
            if "memory" in self.controllers:
                _write_control_file(group.path / "memory.oom.group", "1")
            if limits.memory_bytes is not None and "memory" in self.controllers:
                _write_control_file(group.path / "memory.max", str(limits.memory_bytes))
                with contextlib.suppress(FileNotFoundError):  # The file is missing if the kernel has no swap.
                    _write_control_file(group.path / "memory.swap.max", "0")
            if limits.cpus is not None and "cpu" in self.controllers:
                _write_control_file(
                    group.path / "cpu.weight", str(min(_CPU_WEIGHT_MAX, max(1, round(limits.cpus * 100))))
                )
                if not cpus_are_shared:
                    quota_us = max(_CPU_QUOTA_US_MIN, round(limits.cpus * _CPU_PERIOD_US))
                    _write_control_file(group.path / "cpu.max", f"{quota_us} {_CPU_PERIOD_US}")
            if limits.processes is not None and "pids" in self.controllers:
                _write_control_file(group.path / "pids.max", str(limits.processes))
        except OSError:
            group.remove()
            raise
        return group

    def group_for_shim(self, pid: int) -> Cgroup:
        return Cgroup(self.path / f"{_SHIM_PREFIX}{pid}")

    def enter_as_shim(self) -> None:
        """Move this process into a dedicated shim cgroup. Raises OSError."""
        group = self.group_for_shim(os.getpid())
        with contextlib.suppress(FileExistsError):
            _create_readable_group(group.path)
        _write_control_file(group.path / "cgroup.procs", "0")

    def shared_shim_group(self) -> Cgroup:
        """Return the cgroup for shims that left their task's (see shim_group.py). Raises OSError.

        It is created if needed.
        """
        group = Cgroup(self.path / _SHARED_SHIM_GROUP)
        with contextlib.suppress(FileExistsError):
            _create_readable_group(group.path)
        if "cpu" in self.controllers:  # These shims relay the output of many tasks, so one task's share is too small.
            _write_control_file(group.path / "cpu.weight", str(_CPU_WEIGHT_MAX))
        return group

    def remove_unused(self) -> None:
        """Remove the cgroups of shims that have exited."""
        for path in self.path.glob(f"{_SHIM_PREFIX}*"):
            if not os.path.exists(f"/proc/{path.name.removeprefix(_SHIM_PREFIX)}"):
                Cgroup(path).remove()

    def clear(self) -> None:
        """Kill and remove the attempt cgroups left by a previous supervisor."""
        for path in self.path.glob(f"{_ATTEMPT_PREFIX}*"):
            group = Cgroup(path)
            group.kill()
            group.remove()


def set_up_delegated_tree(
    root: Path = Path("/sys/fs/cgroup"),
    membership: Path = Path("/proc/self/cgroup"),
) -> CgroupTree | str:
    """Set up and return the cgroup subtree that this process may manage, or return the reason there is none.

    The process moves into a leaf so that controllers can be enabled for sibling cgroups. A cgroup is usable if it is
    writable, has no other processes, and is either marked as delegated (`Delegate=yes` in systemd) or the root of a
    container's cgroup namespace.
    """
    pid = os.getpid()
    try:
        lines = membership.read_text().splitlines()
    except OSError as error:
        return f"no cgroups: {error.strerror}"
    current = next((line.removeprefix("0::") for line in lines if line.startswith("0::")), None)
    if current is None or not path_exists(root / "cgroup.controllers"):
        return "no cgroup v2 at " + str(root)
    path = root / current.strip("/")
    if path.name == _DAEMON_LEAF:  # A previous daemon moved to the leaf, and we were started in its place.
        path = path.parent
    if not path_exists(path / "cgroup.type"):
        return "taskd may not manage the machine's root cgroup"
    if path != root and not _is_marked_delegated(path):
        return f"the cgroup {path} is not delegated to taskd"
    try:
        other_pids = set((path / "cgroup.procs").read_text().split()) - {str(pid)}
        if other_pids:
            return f"the cgroup {path} is shared with other processes"
        available = frozenset((path / "cgroup.controllers").read_text().split()).intersection(CONTROLLERS)
        if not available:
            return f"the cgroup {path} has none of the controllers {', '.join(CONTROLLERS)}"
        tasks = _create_subgroups(path, available, pid)
    except OSError as error:
        return f"the cgroup {path} cannot be managed: {error.strerror}"
    return CgroupTree(tasks, available)


def _create_subgroups(path: Path, available: frozenset[str], pid: int) -> Path:
    """Split the delegated cgroup `path` into a leaf for process `pid` and a group for tasks; return the latter.

    The tasks get the `available` controllers, and the machine's memory minus a reserve. Raises OSError.
    """
    leaf = path / _DAEMON_LEAF
    leaf.mkdir(exist_ok=True)
    _write_control_file(leaf / "cgroup.procs", str(pid))
    tasks = path / "tasks"
    with contextlib.suppress(FileExistsError):
        _create_readable_group(tasks)
    for parent in (path, tasks):
        _write_control_file(parent / "cgroup.subtree_control", " ".join(f"+{name}" for name in sorted(available)))
    if "memory" in available:
        _write_control_file(
            tasks / "memory.max", str(bytes_for_tasks(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")))
        )
    return tasks


def _create_readable_group(path: Path) -> None:
    """Create a cgroup whose counters a shim can read while running as its task's user."""
    os.mkdir(path)
    path.chmod(0o755)


def _is_marked_delegated(path: Path) -> bool:
    try:
        return os.getxattr(path, "user.delegate") == b"1"
    except OSError:
        return False


def _write_control_file(path: Path, text: str) -> None:
    """Write to an existing cgroup file, never creating one."""
    fd = os.open(path, os.O_WRONLY | os.O_CLOEXEC)
    try:
        os.write(fd, text.encode())
    finally:
        os.close(fd)


def _read_counters(path: Path) -> dict[str, int]:
    """Parse a file of `name number` lines. Return {} if it cannot be read."""
    try:
        return {name: int(value) for name, value in (line.split() for line in path.read_text().splitlines())}
    except OSError, ValueError:
        return {}
