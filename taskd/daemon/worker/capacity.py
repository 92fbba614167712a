"""Finds out what this machine can give to tasks: processors, memory and labels, unless the settings name them.

Limits of control groups (cgroup v2) count, because a container or a service may only use a part of the machine. Their
files are expected at their usual paths.
"""

from __future__ import annotations

import os
import platform
import re
import socket
import sys
from collections.abc import Iterator
from pathlib import Path

from taskd.config.settings import WorkerSection
from taskd.core.tasks.spec import NOTIFY, THOUSANDTHS_PER_UNIT, to_thousandths
from taskd.protocol.messages import HandlerInfo, Offer
from taskd.util.system.memory import bytes_for_tasks
from taskd.util.system.small_files import read_or_empty

PIDS_DEFAULT = 32_768  # The kernel's process limit, used if no lower limit is found.


def offer(settings: WorkerSection, handlers: tuple[HandlerInfo, ...], root: Path = Path("/")) -> Offer:
    """What the worker offers, apart from GPUs. Tests pass another `root` of the file system."""
    cpus = settings.cpus or usable_cpus(root)
    memory = settings.memory or usable_memory_bytes(root)
    capacity = {
        "cpus": to_thousandths(cpus),
        "memory": memory * THOUSANDTHS_PER_UNIT,
        "pids": to_thousandths(usable_pids(root)),
    }
    for name, given in settings.resources.items():
        capacity[name] = to_thousandths(len(given) if isinstance(given, tuple) else given)
    labels = default_labels(root) | settings.labels
    types = (*settings.types, "python", NOTIFY) if "command" in settings.types else settings.types
    return Offer(settings.slots or max(1, int(cpus)), capacity, labels, types, handlers)


def usable_cpus(root: Path = Path("/")) -> float:
    """The processors that this process may use, or the quota of the control group if that is less."""
    cpus = [float(len(os.sched_getaffinity(0)))]
    for text in _limits(root, "cpu.max"):  # "quota period" in microseconds
        quota, period = map(_number, text.partition(" ")[::2])
        if quota and period:
            cpus.append(quota / period)
    return min(cpus)


def usable_memory_bytes(root: Path = Path("/")) -> int:
    """The memory of the machine less a reserve, or the limit of the control group if that is less."""
    sizes = [limit for limit in map(_number, _limits(root, "memory.max")) if limit is not None]
    total = re.search(r"^MemTotal:\s+(\d+) kB$", read_or_empty(root / "proc/meminfo"), re.MULTILINE)
    if total is not None:
        sizes.append(bytes_for_tasks(int(total[1]) * 1024))
    return min(sizes, default=0)


def usable_pids(root: Path = Path("/")) -> int:
    """The maximum number of processes and threads: the limit of the machine, or of the control group if that is
    less."""
    limits = map(_number, (read_or_empty(root / "proc/sys/kernel/pid_max"), *_limits(root, "pids.max")))
    return min((limit for limit in limits if limit is not None), default=PIDS_DEFAULT)


def default_labels(root: Path = Path("/")) -> dict[str, str]:
    """Labels that every worker has."""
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


def _limits(root: Path, name: str) -> Iterator[str]:
    """Yield the content of the file `name` in our control group and in each parent, because each may set a limit.

    A missing file reads as empty. In a container, only the files at the mount point may exist, and those are its own.
    """
    own = re.search(r"^0::/(.*)$", read_or_empty(root / "proc/self/cgroup"), re.MULTILINE)
    if own is not None:
        group = Path(own[1])
        for directory in (group, *group.parents):
            yield read_or_empty(root / "sys/fs/cgroup" / directory / name)


def _number(text: str) -> int | None:
    """A number; None for "max" or an empty text."""
    return int(text) if text.strip().isdecimal() else None
