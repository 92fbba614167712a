"""Finds, measures and signals processes through /proc. Everything there is read as bytes, because tasks choose the
names of their processes."""

from __future__ import annotations

import contextlib
import os
import re
import signal
import stat
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from taskd.util.system import linux

LEFTOVERS_S_MAX = 5.0  # How long a new supervisor waits for killed processes. The kernel may never release them.
LEFTOVERS_POLL_S = 0.01

# Some kernels lack these lists (CONFIG_PROC_CHILDREN). Then all processes of the machine have to be read.
_HAS_CHILDREN_LISTS = os.path.exists("/proc/thread-self/children")
_STATUS_SIZE = re.compile(rb"\n(RssAnon|RssShmem|RssFile|VmSwap):\s+(\d+)")
# A line of /proc/PID/maps for a file that is changed through memory, with its inode.
_SHARED_MAPPING = re.compile(rb" rw[x-]s \S+ \S+ (\d+) ")
_INODE = re.compile(rb"\nino:\s+(\d+)")  # in /proc/PID/fdinfo, since Linux 5.14


def children(parent: int | None = None) -> list[int]:
    """The children of a process, by default of this one, including zombies."""
    return _children_finder()(parent or os.getpid())


def descendants(parent: int | None = None) -> list[int]:
    """The children of a process, by default of this one, their children, and so on. Parents come first."""
    children_of = _children_finder()
    found = children_of(parent or os.getpid())
    for pid in found:  # The loop also visits the items that it appends.
        found += children_of(pid)
    return found


def is_descendant(pid: int, ancestor: int) -> bool:
    """Whether a process is a child of `ancestor`, or a child of a child, and so on. False if it has ended."""
    while pid > 0:
        pid = parent_of(pid)
        if pid == ancestor:
            return True
    return False


def signal_groups(pids: Iterable[int], number: int) -> None:
    """Send a signal once to the process group of each of these processes, but never to our own group.

    A signal to a group also reaches a process that is being forked at this moment.
    """
    signalled: set[int] = set()
    for pid in pids:
        # The process may have ended, or have become another user by sudo.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            group = os.getpgid(pid)
            if group == os.getpgrp():
                os.kill(pid, number)
            elif group not in signalled:
                signalled.add(group)
                os.killpg(group, number)


def name_of(pid: int) -> str:
    """The name of a process as `ps` shows it; empty if it has ended."""
    return _read(pid, "comm").removesuffix(b"\n").decode(errors="backslashreplace")


def program_of(pid: int) -> str:
    """The base name of the executable of a process. Unlike `name_of`, this is `bash` for a script of bash."""
    return os.path.basename(_read_link(pid, "exe").removesuffix(" (deleted)")) or name_of(pid)


def catches(pid: int, number: int) -> bool:
    """Whether a process has a handler for a signal, which is not a real-time signal."""
    fields = _fields_after_name(pid)
    return bool(fields and int(fields[31]) >> (number - 1) & 1)  # the bit mask `sigcatch` in proc(5)


def pipe_of(pid: int, descriptor: int) -> str:
    """A name for the pipe behind a descriptor, which is the same at both ends. Empty if it is not a pipe."""
    target = _read_link(pid, f"fd/{descriptor}")
    return target if target.startswith("pipe:") else ""


def inodes_open_for_writing(pids: Iterable[int], directory: str) -> set[int]:
    """The inodes of the files below `directory` that these processes have open or mapped for writing.

    The result also includes the files that they write elsewhere, because a container can show a file of the directory
    under another path. Those inodes are read from /proc, because `stat` could hang on another disk.
    """
    found: set[int] = set()
    for pid in pids:
        for descriptor in _list(pid, "fd"):
            link = f"/proc/{pid}/fd/{descriptor}"
            with contextlib.suppress(OSError):
                path = os.readlink(link) if os.lstat(link).st_mode & stat.S_IWUSR else ""
                if path.startswith(f"{directory}/"):
                    found.add(os.stat(link).st_ino)
                elif path.startswith("/") and not path.startswith("/dev/"):
                    found.update(map(int, _INODE.findall(_read(pid, f"fdinfo/{descriptor}"))))
        found.update(map(int, _SHARED_MAPPING.findall(_read(pid, "maps"))))
    return found


def stands_still(pid: int) -> bool:
    """Whether all threads of a process are stopped, or have ended."""
    lines = (_read(pid, f"task/{thread}/stat") for thread in _list(pid, "task"))
    return all(line.rpartition(b") ")[2][:1] in (b"T", b"t", b"Z", b"X", b"") for line in lines)


def command_line_of(pid: int) -> bytes:
    """The arguments of a process, separated by NUL; empty if it has ended."""
    return _read(pid, "cmdline")


def is_running(pid: int) -> bool:
    """Whether a process exists and is not a zombie."""
    return bool(_read_memory(pid, "statm"))


def cpu_s(pid: int) -> float:
    """The CPU time of a process, and of the children that it has waited for. 0 if the process has ended."""
    return sum(map(int, _fields_after_name(pid)[11:15])) / os.sysconf("SC_CLK_TCK")  # utime, stime, cutime, cstime


def written_bytes(pid: int) -> int:
    """What a process has written to files and pipes. 0 if the process has ended, or does not show it."""
    counters = dict(line.split(b": ") for line in _read(pid, "io").splitlines())
    return int(counters.get(b"wchar", 0))


class ProcessMemory(NamedTuple):
    """The pages of one process, including those that it shares with others."""

    own_bytes: int  # anonymous, shared and swapped pages
    file_bytes: int  # pages of mapped files, which the kernel can drop


def memory_of(pid: int) -> ProcessMemory:
    """The memory of one process; zero if it has ended.

    This is quick to read, but counts shared pages in full. So the sum of `own_bytes` is an upper bound for
    `used_bytes`.
    """
    for thread in _list(pid, "task"):  # The main thread may have exited.
        if sizes := {name: int(kib) << 10 for name, kib in _STATUS_SIZE.findall(_read(pid, f"task/{thread}/status"))}:
            file_bytes = sizes.pop(b"RssFile", 0)
            return ProcessMemory(sum(sizes.values()), file_bytes)
    return ProcessMemory(0, 0)


def used_bytes(pids: Iterable[int]) -> int:
    """The memory of these processes together, with each shared page counted once. In doubt it is too low."""
    total = 0
    largest_hidden = 0  # Processes that are not dumpable do not show what they share with each other.
    for pid in pids:
        if not linux.share_memory(pid, parent_of(pid)):
            size = _proportional_bytes(pid)
            if size is None:
                largest_hidden = max(largest_hidden, memory_of(pid).own_bytes)
            else:
                total += size
    return total + largest_hidden


def _proportional_bytes(pid: int) -> int | None:
    """The proportional set size (PSS), in which a page that N processes share counts as 1/N for each.

    Pages of mapped files are left out where the kernel lists them, because it can drop them at any time. A control
    group does not kill a task for such pages either. See proc(5), smaps_rollup. None if it cannot be read.
    """
    sizes_kib = {}
    for line in _read_memory(pid, "smaps_rollup").splitlines():
        if line.startswith((b"Pss", b"SwapPss")):
            name, size_kib, _ = line.split()
            sizes_kib[name] = int(size_kib)
    if not sizes_kib:
        return None
    return (sizes_kib[b"Pss:"] + sizes_kib.get(b"SwapPss:", 0) - sizes_kib.get(b"Pss_File:", 0)) * 1024


def _read_memory(pid: int, name: str) -> bytes:
    """Read a /proc file about the memory of a process. If the main thread has exited, another thread's file is read."""
    for thread in _list(pid, "task"):
        text = _read(pid, f"task/{thread}/{name}")
        if text and not text.startswith(b"0 "):
            return text
    return b""


def end_leftovers(worker: str) -> int:
    """Kill the processes that tasks of this worker have left under an earlier supervisor. Returns how many.

    There are only any if that supervisor and their shim were both killed. Then no parent knows them any more, and
    TASKD_WORKER in their environment is the only trace.
    """
    mark = f"TASKD_WORKER={worker}".encode()
    spared = set(_ancestors())
    killed: set[int] = set()
    deadline = time.monotonic() + LEFTOVERS_S_MAX
    while True:
        candidates = [pid for pid in _all_processes() if pid not in spared]
        alive = [pid for pid in candidates if _kill_if_marked(pid, mark)]
        killed.update(alive)
        if not alive or time.monotonic() > deadline:
            break
        time.sleep(LEFTOVERS_POLL_S)
    return len(killed)


def _kill_if_marked(pid: int, mark: bytes) -> bool:
    """Kill a process if its environment has the NAME=VALUE pair `mark`. Returns whether the signal was sent."""
    try:
        # Open the pidfd first, so that the signal cannot reach another process that reuses this id.
        pidfd = linux.pidfd_open(pid)
    except OSError:
        return False
    try:
        if mark not in _read(pid, "environ").split(b"\0"):
            return False
        linux.pidfd_send_signal(pidfd, signal.SIGKILL)
    except OSError:
        return False
    finally:
        os.close(pidfd)
    return True


def _children_finder() -> Callable[[int], list[int]]:
    """A function that lists the children of a process, for one walk of the process tree.

    It reads the kernel's lists of children if there are any. Otherwise it uses a snapshot of all processes.
    """
    if _HAS_CHILDREN_LISTS:
        return _listed_children
    by_parent: defaultdict[int, list[int]] = defaultdict(list)
    for pid in _all_processes():
        by_parent[parent_of(pid)].append(pid)
    return lambda parent: by_parent.pop(parent, [])


def _listed_children(pid: int) -> list[int]:
    return [int(child) for thread in _list(pid, "task") for child in _read(pid, f"task/{thread}/children").split()]


def _list(pid: int, directory: str) -> list[str]:
    try:
        return os.listdir(f"/proc/{pid}/{directory}")
    except OSError:
        return []


def _read_link(pid: int, name: str) -> str:
    try:
        return os.readlink(f"/proc/{pid}/{name}")
    except OSError:
        return ""


def _all_processes() -> Iterator[int]:
    return (int(name) for name in os.listdir("/proc") if name.isdigit())


def _ancestors() -> Iterator[int]:
    """This process, its parent, and so on."""
    pid = os.getpid()
    while pid > 0:
        yield pid
        pid = parent_of(pid)


def parent_of(pid: int) -> int:
    """The id of the parent process. 0 if the process has ended."""
    fields = _fields_after_name(pid)
    return int(fields[1]) if fields else 0


def group_of(pid: int) -> int:
    """The id of the process group. 0 if the process has ended."""
    fields = _fields_after_name(pid)
    return int(fields[2]) if fields else 0


def _fields_after_name(pid: int) -> list[bytes]:
    """The fields of /proc/PID/stat after the name, which may contain spaces. Index 0 is field 3 in proc(5)."""
    return _read(pid, "stat").rpartition(b")")[2].split()


def _read(pid: int, name: str) -> bytes:
    """The content of a /proc file of a process. Empty if the process has ended, or the file may not be read."""
    try:
        with open(f"/proc/{pid}/{name}", "rb", buffering=0) as file:
            return file.readall()
    except OSError:
        return b""
