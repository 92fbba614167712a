"""Machine and process faults."""

import itertools
import os
import signal
import subprocess
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from taskd.util.system import linux
from taskd.util.system.subprograms import PROGRAMS
from taskd.worker.supervisor.process_tree import read_command_line, read_name
from taskd.worker.supervisor.shim.process import SHIM_NAME
from tests.faults.fault import Fault, FaultWrapper, OnMachine
from tests.faults.lab import HEALTHY_WORKER, WORKER, Lab
from tests.faults.sweeps import SweepWorkload
from tests.support.cluster import HANDLERS, eventually, supervisor_pid

Finder = Callable[[Lab, str], list[int]]  # finds the processes of one kind on a machine


def daemon(lab: Lab, machine: str) -> list[int]:
    return [lab.pid(machine)]


def supervisor(lab: Lab, machine: str) -> list[int]:
    with suppress(OSError):
        return [supervisor_pid(lab.daemon(machine).home)]
    return []


def named(name: str) -> Finder:
    """Return a finder for processes with this name, as shown by `ps`."""
    return lambda lab, machine: [pid for pid in lab.processes(machine) if read_name(pid) == name]


def running(program: str) -> Finder:
    """Return a finder for the processes of one of taskd's internal programs."""
    module = PROGRAMS[program].encode()
    return lambda lab, machine: [pid for pid in lab.processes(machine) if module in read_command_line(pid)]


shims = named(SHIM_NAME)
file_server = running("files")
store_process = running("store")
handler_processes = running("handlers")
http_processes = running("http")


@dataclass
class SwitchedOff(OnMachine):
    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with lab.switched_off(self.machine):
            yield


@dataclass
class Frozen(OnMachine):
    """All processes on the machine are frozen. Its kernel still accepts connections."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with stopped(lab.processes(self.machine)):
            yield


@dataclass
class DaemonGone(OnMachine):
    """The daemon is killed and not restarted until the repair."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with lab.daemon_killed(self.machine):
            yield


@dataclass
class Restarted(Fault):
    """These machines' daemons get SIGTERM, and start again once they have exited."""

    victims: tuple[str, ...]

    @property
    def machines(self) -> tuple[str, ...]:
        return self.victims

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        pids = {machine: lab.pid(machine) for machine in self.victims}
        for pid in pids.values():
            os.kill(pid, signal.SIGTERM)
        yield
        eventually(lambda: all(lab.pid(machine) != pid for machine, pid in pids.items()))


@dataclass
class _ProcessFault(OnMachine):
    find: Finder

    def pids(self, lab: Lab) -> list[int]:
        return eventually(lambda: self.find(lab, self.machine))


@dataclass
class Killed(_ProcessFault):
    """There is no repair: taskd has to replace its own processes."""

    is_required: bool = True  # If False, it is not an error when no such process is running.

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        kill(self.pids(lab) if self.is_required else self.find(lab, self.machine))
        yield


@dataclass
class Stopped(_ProcessFault):
    """SIGSTOP. The repair is SIGCONT, unless taskd has replaced the process."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with stopped(self.pids(lab)):
            yield


@dataclass
class OutOfDescriptors(_ProcessFault):
    """The process has reached its open file limit."""

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        limits = {pid: _prlimit(pid, "--nofile", "--output=SOFT", "--noheadings") for pid in self.pids(lab)}
        for pid in limits:
            used = {int(name) for name in os.listdir(f"/proc/{pid}/fd")}
            first_free = next(number for number in itertools.count() if number not in used)
            _prlimit(pid, f"--nofile={first_free}:")
        yield
        for pid in limits.keys() & lab.processes(self.machine):
            _prlimit(pid, f"--nofile={limits[pid]}:")


def _prlimit(pid: int, *options: str) -> str:
    """Run `prlimit` as the process's user, because root in a container may not change other users' limits."""
    status = dict(line.split(":", 1) for line in Path(f"/proc/{pid}/status").read_text().splitlines())
    user, group = (int(status[name].split()[0]) for name in ("Uid", "Gid"))
    return subprocess.check_output(["prlimit", f"--pid={pid}", *options], text=True, user=user, group=group).strip()


@dataclass
class BeforeHandlerCall(FaultWrapper):
    """Applies the wrapped fault and makes the sweep depend on a handler call, since handlers have no files
    themselves.
    """

    workload: SweepWorkload = field(
        default=SweepWorkload(options=(*SweepWorkload().options, "--after", "call")), kw_only=True
    )

    def prepare(self, lab: Lab) -> None:
        lab.settings[WORKER] |= HANDLERS

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        with self.fault.active(lab):
            lab.daemon(HEALTHY_WORKER).submit({"type": "noop", "name": "call", "constraints": [f"node={WORKER}"]})
            yield


def kill(pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


@contextmanager
def stopped(pids: Iterable[int]) -> Iterator[None]:
    """Suspend the processes with SIGSTOP for the duration of the block."""
    with ExitStack() as stack:
        for pid in pids:
            with suppress(ProcessLookupError):
                pidfd = linux.pidfd_open(pid)  # Guards against PID reuse if the process is killed meanwhile.
                stack.callback(os.close, pidfd)
                stack.callback(_resume, pidfd)
                linux.pidfd_send_signal(pidfd, signal.SIGSTOP)
        yield


def _resume(pidfd: int) -> None:
    with suppress(ProcessLookupError):
        linux.pidfd_send_signal(pidfd, signal.SIGCONT)
