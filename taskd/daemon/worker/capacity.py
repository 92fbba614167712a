"""Detects the CPUs, memory and labels that this machine can offer, unless the settings specify them.

cgroup v2 limits apply, because a container or service may be restricted to part of the machine. The cgroup files are
expected at their standard paths.
"""

import os
import platform
import re
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

from taskd.config.settings import WorkerSection
from taskd.core.tasks.spec import MILLI_PER_UNIT, NOTIFY, to_milli_units
from taskd.protocol.messages import HandlerInfo, Offer
from taskd.util.system.memory import bytes_for_tasks
from taskd.util.system.small_files import read_or_empty

PIDS_DEFAULT = 32_768  # The kernel's process limit, used if no lower limit is found.


def build_offer(settings: WorkerSection, handlers: tuple[HandlerInfo, ...], root: Path = Path("/")) -> Offer:
    """Build the worker's offer, excluding GPUs. Tests pass a different file system `root`."""
    cpus = settings.cpus or usable_cpus(root)
    memory = settings.memory or usable_memory_bytes(root)
    capacity = {
        "cpus": to_milli_units(cpus),
        "memory": memory * MILLI_PER_UNIT,
        "pids": to_milli_units(usable_pids(root)),
    }
    for name, configured in settings.resources.items():
        capacity[name] = to_milli_units(len(configured) if isinstance(configured, tuple) else configured)
    labels = default_labels(root) | settings.labels
    types = (*settings.types, "python", NOTIFY) if "command" in settings.types else settings.types
    return Offer(settings.slots or max(1, int(cpus)), capacity, labels, types, handlers)


def usable_cpus(root: Path = Path("/")) -> float:
    """Return the number of CPUs that this process may use, capped by the cgroup quota."""
    cpus = [float(len(os.sched_getaffinity(0)))]
    for text in _cgroup_limits(root, "cpu.max"):  # "quota period" in microseconds
        quota, period = map(_parse_limit, text.partition(" ")[::2])
        if quota and period:
            cpus.append(quota / period)
    return min(cpus)


def usable_memory_bytes(root: Path = Path("/")) -> int:
    """Return the machine's memory minus a reserve, capped by the cgroup limit."""
    sizes = [limit for limit in map(_parse_limit, _cgroup_limits(root, "memory.max")) if limit is not None]
    total = re.search(r"^MemTotal:\s+(\d+) kB$", read_or_empty(root / "proc/meminfo"), re.MULTILINE)
    if total is not None:
        sizes.append(bytes_for_tasks(int(total[1]) * 1024))
    return min(sizes, default=0)


def usable_pids(root: Path = Path("/")) -> int:
    """Return the machine's limit on processes and threads, capped by the cgroup limit."""
    limits = map(_parse_limit, (read_or_empty(root / "proc/sys/kernel/pid_max"), *_cgroup_limits(root, "pids.max")))
    return min((limit for limit in limits if limit is not None), default=PIDS_DEFAULT)


def default_labels(root: Path = Path("/")) -> dict[str, str]:
    """Return the labels that every worker has."""
    release = re.search(r'^ID="?([\w.-]+)"?$', read_or_empty(root / "etc/os-release"), re.MULTILINE)
    libc, libc_version = platform.libc_ver()
    labels = {
        "host": socket.gethostname(),
        "os": platform.system().lower(),
        "distro": release[1] if release is not None else "",
        "arch": platform.machine(),
        "glibc": libc_version if libc == "glibc" else "",
        "python": f"{sys.version_info.major}.{sys.version_info.minor}",
    }
    return {name: value[:255] for name, value in labels.items() if value}


def _cgroup_limits(root: Path, name: str) -> Iterator[str]:
    """Yield the contents of the file `name` in our cgroup and each ancestor, because any of them may set a limit.

    A missing file reads as empty. In a container, only the files at the mount point may exist, and they hold the
    container's limits.
    """
    membership = re.search(r"^0::/(.*)$", read_or_empty(root / "proc/self/cgroup"), re.MULTILINE)
    if membership is not None:
        cgroup = Path(membership[1])
        for directory in (cgroup, *cgroup.parents):
            yield read_or_empty(root / "sys/fs/cgroup" / directory / name)


def _parse_limit(text: str) -> int | None:
    """Parse an integer limit. Return None for "max" or an empty string."""
    return int(text) if text.strip().isdecimal() else None
