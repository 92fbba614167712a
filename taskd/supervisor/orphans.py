"""Finds what tasks leave behind: orphans, zombies, and processes of an earlier supervisor.

The supervisor is the sub-reaper of its descendants: a process whose parent dies becomes its child, even after a double
fork and in a session of its own. Such a *stray* is not in the list of the children that the supervisor started itself
(`own`). TASKD_FENCE in its environment shows to which attempt it belongs.

A stray without that variable belongs to the attempt in whose private directory it stands. If it has left that too, it
ends with the last of the attempts that ran when it was first seen: one of them has started it, and the processes of the
others must live.

Never waits for "any child", because others wait for their own processes.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import signal
import time
from collections.abc import Iterator, Mapping

PR_SET_CHILD_SUBREAPER = 36
HANDLER_VARIABLE = "TASKD_HANDLER_PROCESS"  # By which processes that handlers started are known.
LEFTOVERS_S_MAX = 5.0  # How long a start waits for killed leftovers to vanish; those stuck in the kernel may never.
LEFTOVERS_POLL_S = 0.01
CHILDREN_BYTES = 1 << 16

_libc = ctypes.CDLL(None, use_errno=True)


class Strays:
    """The strays of one supervisor. `running` has the marks of the attempts that run."""

    def __init__(self, running: Mapping[str, object]) -> None:
        self._running = running
        self._own_session = os.getsid(0)  # of our own helpers. Each task begins a new one, and no process can join one.
        self._owned: set[int] = set()  # children
        self._strays: dict[int, str] = {}
        self._dead: set[int] = set()
        self._long_dead: set[int] = set()
        self._suspects: dict[int, frozenset[str]] = {}  # by stray: whose it may be, the marks that ran at first sight
        self._children_fd = -1

    def open(self) -> None:
        """Become the sub-reaper. Before any process is started. Raises OSError."""
        if _libc.prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1), 0, 0, 0) != 0:
            raise OSError(ctypes.get_errno(), "prctl(PR_SET_CHILD_SUBREAPER) failed")
        with contextlib.suppress(FileNotFoundError):  # Some kernels, as on a Raspberry Pi, lack it: /proc is searched.
            self._children_fd = os.open(f"/proc/self/task/{os.getpid()}/children", os.O_RDONLY | os.O_CLOEXEC)

    def own(self, pid: int) -> None:
        """This child has an owner, who waits for its end."""
        self._owned.add(pid)

    def disown(self, pid: int) -> None:
        """The owner has waited for it."""
        self._owned.discard(pid)

    def find(self) -> dict[int, str]:
        """The living strays: process id to the mark of the attempt. "" if it has none. Takes a microsecond while there
        are none."""
        raw = self._read_children()
        if not self._strays and not self._dead and raw.count(b" ") == len(self._owned):
            return self._strays
        found: dict[int, str] = {}
        for pid in map(int, raw.split()):
            if pid in self._owned or pid in self._dead:
                continue
            if _is_dead(pid):
                self._dead.add(pid)
            elif _session(pid) != self._own_session:
                found[pid] = self._strays.get(pid) or _mark(pid)
        running = frozenset(self._running) if found else frozenset()
        self._suspects = {pid: self._suspects.get(pid, running) for pid in found}
        self._strays = found
        return found

    def sweep(self) -> None:
        """Once in a while: reap dead strays, and kill those whose attempts have all ended. A dead child may also be a
        task whose starter has just ended, so it is left until the next time."""
        for pid in self._long_dead - self._owned:
            with contextlib.suppress(ChildProcessError):
                os.waitpid(pid, os.WNOHANG)
        self._long_dead, self._dead = self._dead - self._long_dead, set()
        for pid in self.find():
            if self._is_nobodys(pid):
                _kill(pid)

    def bury_group(self, leader: int) -> None:
        """Reap the dead strays of a process group whose leader has been waited for. They would keep the group there."""
        with contextlib.suppress(ChildProcessError):
            while leader not in self._owned and (pid := os.waitpid(-leader, os.WNOHANG)[0]):
                self._dead.discard(pid)

    def left_by(self, mark: str, directory: str) -> list[int]:
        """Of the strays last asked for, those that go with an attempt that ends, whose private directory this is."""
        for pid, of in self._strays.items():
            if of not in self._running and _is_in(pid, directory):
                self._strays[pid] = mark  # For good: one that is dying stands nowhere.
        return [pid for pid, of in self._strays.items() if of == mark or self._is_nobodys(pid)]

    def _is_nobodys(self, pid: int) -> bool:
        """Whether no attempt still runs that can have started this stray, or whose mark it has."""
        return self._strays[pid] not in self._running and self._suspects[pid].isdisjoint(self._running)

    def kill(self, mark: str, directory: str) -> None:
        """Kill the strays of one attempt. Their own children become strays then: ask `strays` until none is left."""
        if self.find():
            for pid in self.left_by(mark, directory):
                _kill(pid)

    def begun_by_dead(self, mark: str, starter: str) -> int:
        """The process of an attempt whose starter has died. 0: it did not begin, -1: nobody can tell. `starter` is the
        name of starters, and of their children as long as these have not become a command."""
        found = 0
        for pid in map(int, self._read_children().split()):
            if pid in self._owned:
                continue
            if _name(pid) == starter:
                _kill(pid)
                found = found if _name(pid) == starter else -1  # It became the command at this moment.
            elif _mark(pid) == mark:
                return pid
            elif _is_dead(pid) and _session(pid) == pid and pid not in self._long_dead:
                found = -1
        return found

    def _read_children(self) -> bytes:
        if self._children_fd < 0:
            return b"".join(b"%d " % pid for pid in _children_searched())
        raw = b""
        while part := os.pread(self._children_fd, CHILDREN_BYTES, len(raw)):  # A page or so at a time.
            raw += part
        return raw


def has_group(pid: int) -> bool:
    """Whether there is a process in this group."""
    try:
        os.killpg(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:  # All of them run as another user, by setuid.
        return True
    return True


def end_leftovers(worker: str) -> int:
    """Kill the processes of tasks that an earlier supervisor of this worker left. Returns how many."""
    mark, killed = f"\0TASKD_WORKER={worker}\0".encode(), set[int]()
    spared = set(_ancestry())
    deadline = time.monotonic() + LEFTOVERS_S_MAX
    while alive := [pid for pid in _process_ids() if pid not in spared and _kill_leftover(pid, mark)]:
        killed.update(alive)
        if time.monotonic() > deadline:
            break
        time.sleep(LEFTOVERS_POLL_S)
    return len(killed)


def _kill_leftover(pid: int, mark: bytes) -> bool:
    """Whether it was one and, when last seen, alive."""
    try:
        # First: should it end now, a signal by this handle cannot hit the process that gets its number.
        handle = os.pidfd_open(pid)
    except OSError:
        return False
    try:
        if mark not in _environment(pid):
            return False
        signal.pidfd_send_signal(handle, signal.SIGKILL)
    except OSError:
        return False
    finally:
        os.close(handle)
    return True


def _is_dead(pid: int) -> bool:
    """Whether this child has ended. It is not reaped."""
    try:
        return os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None
    except ChildProcessError:
        return True


def _kill(pid: int) -> None:
    # A child that nobody has reaped keeps its number: this cannot hit another process.
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.kill(pid, signal.SIGKILL)


def _session(pid: int) -> int:
    try:
        return os.getsid(pid)
    except ProcessLookupError:
        return -1


def _name(pid: int) -> str:
    """Empty where it has ended."""
    try:
        with open(f"/proc/{pid}/comm") as file:
            return file.read().rstrip("\n")
    except OSError:
        return ""


def _environment(pid: int) -> bytes:
    """With a NUL before and after each `NAME=value`; empty where it may not be read or the process has ended."""
    try:
        with open(f"/proc/{pid}/environ", "rb") as file:
            return b"\0" + file.read()
    except OSError:
        return b""


def _mark(pid: int) -> str:
    variables = dict(line.split(b"=", 1) for line in _environment(pid).split(b"\0") if b"=" in line)
    mark = variables.get(HANDLER_VARIABLE.encode()) or variables.get(b"TASKD_FENCE", b"")
    return mark.decode(errors="replace")


def _is_in(pid: int, directory: str) -> bool:
    """Whether its working directory is this one, or below it."""
    try:
        return f"{os.readlink(f'/proc/{pid}/cwd')}/".startswith(f"{os.path.realpath(directory)}/")
    except OSError:  # It has ended, or may not be looked at.
        return False


def _process_ids() -> Iterator[int]:
    return (int(name) for name in os.listdir("/proc") if name.isdigit())


def _ancestry() -> Iterator[int]:
    """This process, its parent, and so on up."""
    pid = os.getpid()
    while pid > 0:
        yield pid
        _, pid = state_and_parent(pid)


def state_and_parent(pid: int) -> tuple[str, int]:
    """Of a process, as in /proc: "D" waits for a disk, or for a child that does. ("?", 0) if it is gone."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            state, parent, *_ = file.read().rpartition(b")")[2].split()
    except (OSError, ValueError):
        return "?", 0
    return state.decode(), int(parent)


def _children_searched() -> Iterator[int]:
    own = os.getpid()
    return (pid for pid in _process_ids() if state_and_parent(pid)[1] == own)
