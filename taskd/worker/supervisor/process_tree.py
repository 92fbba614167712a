"""Finds, measures and signals processes through /proc.

Everything in /proc is read as bytes, because tasks control the names of their processes.
"""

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

# Kernels without CONFIG_PROC_CHILDREN do not have these lists, so all processes must be scanned instead.
_HAS_CHILDREN_LISTS = os.path.exists("/proc/thread-self/children")
_STATUS_SIZE = re.compile(rb"\n(RssAnon|RssShmem|RssFile|VmSwap):\s+(\d+)")
# Matches a writable shared file mapping in /proc/PID/maps, and captures its inode.
_SHARED_MAPPING = re.compile(rb" rw[x-]s \S+ \S+ (\d+) ")
_INODE = re.compile(rb"\nino:\s+(\d+)")  # in /proc/PID/fdinfo, since Linux 5.14


def children(parent: int | None = None) -> list[int]:
    """Return the children of a process (default: this one), including zombies."""
    return _children_finder()(parent or os.getpid())


def descendants(parent: int | None = None) -> list[int]:
    """Return all descendants of a process (default: this one), parents first."""
    children_of = _children_finder()
    pids = children_of(parent or os.getpid())
    for pid in pids:  # The loop also visits the items that it appends.
        pids += children_of(pid)
    return pids


def is_descendant(pid: int, ancestor: int) -> bool:
    """Whether `pid` is a descendant of `ancestor`. False if it has exited."""
    while pid > 0:
        pid = read_parent_pid(pid)
        if pid == ancestor:
            return True
    return False


def signal_groups(pids: Iterable[int], signal_number: int) -> None:
    """Signal the process group of each of `pids` once, but never our own group.

    Signaling a group also reaches a process that is being forked concurrently.
    """
    signalled: set[int] = set()
    for pid in pids:
        # The process may have exited, or switched users with sudo.
        with contextlib.suppress(ProcessLookupError, PermissionError):
            group = os.getpgid(pid)
            if group == os.getpgrp():
                os.kill(pid, signal_number)
            elif group not in signalled:
                signalled.add(group)
                os.killpg(group, signal_number)


def read_name(pid: int) -> str:
    """Return a process's name as `ps` shows it, or "" if it has exited."""
    return _read_proc_file(pid, "comm").removesuffix(b"\n").decode(errors="backslashreplace")


def read_program_name(pid: int) -> str:
    """Return the base name of a process's executable. Unlike `name_of`, this is `bash` for a bash script."""
    return os.path.basename(_read_link(pid, "exe").removesuffix(" (deleted)")) or read_name(pid)


def has_signal_handler(pid: int, signal_number: int) -> bool:
    """Whether a process has a handler for a standard (not real-time) signal."""
    fields = _fields_after_name(pid)
    return bool(fields and int(fields[31]) >> (signal_number - 1) & 1)  # the bit mask `sigcatch` in proc(5)


def read_pipe_id(pid: int, descriptor: int) -> str:
    """Return an identifier for the pipe behind a descriptor, the same at both ends, or "" if it is not a pipe."""
    target = _read_link(pid, f"fd/{descriptor}")
    return target if target.startswith("pipe:") else ""


def inodes_open_for_writing(pids: Iterable[int], directory: str) -> set[int]:
    """Return the inodes of the files under `directory` that these processes have open or mapped for writing.

    Snapshots use this to find files that may still be changing. Files that they write elsewhere are included too,
    because a container can expose the directory under another path. Those inodes are read from /proc, because `stat`
    could hang on another disk.
    """
    inodes: set[int] = set()
    for pid in pids:
        for descriptor in _list_proc_directory(pid, "fd"):
            link = f"/proc/{pid}/fd/{descriptor}"
            with contextlib.suppress(OSError):
                path = os.readlink(link) if os.lstat(link).st_mode & stat.S_IWUSR else ""
                if path.startswith(f"{directory}/"):
                    inodes.add(os.stat(link).st_ino)
                elif path.startswith("/") and not path.startswith("/dev/"):
                    inodes.update(map(int, _INODE.findall(_read_proc_file(pid, f"fdinfo/{descriptor}"))))
        inodes.update(map(int, _SHARED_MAPPING.findall(_read_proc_file(pid, "maps"))))
    return inodes


def is_stopped(pid: int) -> bool:
    """Whether all threads of a process are stopped or have exited."""
    return all(state in (b"T", b"t") for state in _live_thread_states(pid))


def read_command_line(pid: int) -> bytes:
    """Return a process's NUL-separated argv, or b"" if it has exited."""
    return _read_proc_file(pid, "cmdline")


def is_running(pid: int) -> bool:
    """Whether a process has a thread that is not a zombie.

    An exiting process counts until the kernel has freed its memory, closed its files and reparented its children. With
    a large heap, that takes seconds.
    """
    return any(_live_thread_states(pid))


def cpu_s(pid: int) -> float:
    """Return the CPU time of a process and its reaped children, or 0 if it has exited."""
    return sum(map(int, _fields_after_name(pid)[11:15])) / os.sysconf("SC_CLK_TCK")  # utime, stime, cutime, cstime


def written_bytes(pid: int) -> int:
    """Return the bytes that a process has written to files and pipes, or 0 if it has exited or is inaccessible."""
    counters = dict(line.split(b": ") for line in _read_proc_file(pid, "io").splitlines())
    return int(counters.get(b"wchar", 0))


class ProcessMemory(NamedTuple):
    """The memory usage of one process, including pages that it shares with others."""

    non_file_bytes: int  # anonymous, shared and swapped pages
    file_bytes: int  # pages of mapped files, which the kernel can drop


def read_memory_usage(pid: int) -> ProcessMemory:
    """Return a process's memory usage, or zeros if it has exited.

    This is fast but counts shared pages in full, so the sum of `non_file_bytes` is an upper bound for `used_bytes`.
    """
    for thread in _list_proc_directory(pid, "task"):  # The main thread may have exited.
        if sizes := {
            name: int(kib) << 10 for name, kib in _STATUS_SIZE.findall(_read_proc_file(pid, f"task/{thread}/status"))
        }:
            file_bytes = sizes.pop(b"RssFile", 0)
            return ProcessMemory(sum(sizes.values()), file_bytes)
    return ProcessMemory(0, 0)


def used_bytes(pids: Iterable[int]) -> int:
    """Return the combined memory usage of these processes, counting shared pages once. Errs on the low side."""
    total = 0
    largest_hidden = 0  # Non-dumpable processes do not reveal what they share with each other.
    for pid in pids:
        if not linux.shares_address_space(pid, read_parent_pid(pid)):
            size = _proportional_bytes(pid)
            if size is None:
                largest_hidden = max(largest_hidden, read_memory_usage(pid).non_file_bytes)
            else:
                total += size
    return total + largest_hidden


def _proportional_bytes(pid: int) -> int | None:
    """Return the proportional set size (PSS), in which a page shared by N processes counts as 1/N, or None on error.

    File-backed pages are excluded where the kernel reports them, because it can drop them at any time. A cgroup would
    not kill a task for such pages either. See smaps_rollup in proc(5).
    """
    sizes_kib = {}
    for line in _read_memory_file(pid, "smaps_rollup").splitlines():
        if line.startswith((b"Pss", b"SwapPss")):
            name, size_kib, _ = line.split()
            sizes_kib[name] = int(size_kib)
    if not sizes_kib:
        return None
    return (sizes_kib[b"Pss:"] + sizes_kib.get(b"SwapPss:", 0) - sizes_kib.get(b"Pss_File:", 0)) * 1024


def _read_memory_file(pid: int, name: str) -> bytes:
    """Read a memory-related /proc file of a process, from another thread if the main thread has exited."""
    for thread in _list_proc_directory(pid, "task"):
        text = _read_proc_file(pid, f"task/{thread}/{name}")
        if text and not text.startswith(b"0 "):
            return text
    return b""


def kill_leftovers(worker: str) -> int:
    """Kill this worker's task processes left over from a previous supervisor, and return their count.

    They exist only if both that supervisor and their shim were killed. No parent tracks them then, and TASKD_WORKER in
    their environment is the only trace.
    """
    marker = f"TASKD_WORKER={worker}".encode()
    spared = set(_ancestors())
    killed: set[int] = set()
    deadline = time.monotonic() + LEFTOVERS_S_MAX
    while True:
        candidates = [pid for pid in _all_processes() if pid not in spared]
        alive = [pid for pid in candidates if _kill_if_marked(pid, marker)]
        killed.update(alive)
        if not alive or time.monotonic() > deadline:
            break
        time.sleep(LEFTOVERS_POLL_S)
    return len(killed)


def _kill_if_marked(pid: int, marker: bytes) -> bool:
    """Kill a process if its environment contains the NAME=VALUE pair `marker`. Return whether it was signaled."""
    try:
        # Open the pidfd first, so that the signal cannot reach another process that reuses this PID.
        pidfd = linux.pidfd_open(pid)
    except OSError:
        return False
    try:
        if marker not in _read_proc_file(pid, "environ").split(b"\0"):
            return False
        linux.pidfd_send_signal(pidfd, signal.SIGKILL)
    except OSError:
        return False
    finally:
        os.close(pidfd)
    return True


def _children_finder() -> Callable[[int], list[int]]:
    """Return a function that lists a process's children, valid for one walk of the process tree.

    It uses the kernel's children lists if available, and otherwise a snapshot of all processes.
    """
    if _HAS_CHILDREN_LISTS:
        return _listed_children
    by_parent: defaultdict[int, list[int]] = defaultdict(list)
    for pid in _all_processes():
        by_parent[read_parent_pid(pid)].append(pid)
    return lambda parent: by_parent.pop(parent, [])


def _listed_children(pid: int) -> list[int]:
    """Return the PIDs of a process's direct children, from the kernel's per-thread lists in /proc."""
    return [
        int(child)
        for thread in _list_proc_directory(pid, "task")
        for child in _read_proc_file(pid, f"task/{thread}/children").split()
    ]


def _list_proc_directory(pid: int, directory: str) -> list[str]:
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
    """Yield the PID of this process, its parent, and so on."""
    pid = os.getpid()
    while pid > 0:
        yield pid
        pid = read_parent_pid(pid)


def read_parent_pid(pid: int) -> int:
    """Return the parent PID, or 0 if the process has exited."""
    fields = _fields_after_name(pid)
    return int(fields[1]) if fields else 0


def read_process_group(pid: int) -> int:
    """Return the process group ID, or 0 if the process has exited."""
    fields = _fields_after_name(pid)
    return int(fields[2]) if fields else 0


def _live_thread_states(pid: int) -> Iterator[bytes]:
    """Yield the state, as in proc(5), of each thread that has not exited."""
    for thread in _list_proc_directory(pid, "task"):
        state = _read_proc_file(pid, f"task/{thread}/stat").rpartition(b") ")[2][:1]
        if state not in (b"Z", b"X", b""):
            yield state


def _fields_after_name(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat after the name, which may contain spaces. Index 0 is field 3 in proc(5)."""
    return _read_proc_file(pid, "stat").rpartition(b")")[2].split()


def _read_proc_file(pid: int, name: str) -> bytes:
    """Read /proc/PID/NAME. Return b"" if the process has exited or the file is inaccessible."""
    try:
        with open(f"/proc/{pid}/{name}", "rb", buffering=0) as file:
            return file.readall()
    except OSError:
        return b""
