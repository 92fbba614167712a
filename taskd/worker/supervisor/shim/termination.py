"""Staged SIGTERM: signals a command's main program first, so that it can save its work while its helpers still run.

This mimics a manual `kill PID`. A command may be a script, a pipeline or a wrapper, so the main program is not known.
It is assumed to be each topmost process that catches SIGTERM and is not a shell. See
docs/decisions/0117-staged-sigterm.md.
"""

import contextlib
import math
import os
import re
import signal
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from taskd.worker.supervisor import process_tree
from taskd.worker.supervisor.shim import apptainer

POLL_S = 0.05  # Only a parent is notified when a process exits, so poll.
DRAIN_S = 1.0  # After a program exits, `tee` or `gzip` gets this long to drain its pipe.
_SHELLS = re.compile(r"((a|ba|da|k|mk|z|c|tc|bsd-c|fi|ya|po)?sh|busybox)(-static|[-.\d]*)")
# These catch SIGTERM only to clean up, and then die.
_FILTERS = frozenset({"gzip", "pigz", "bzip2", "xz", "zstd", "sort", "pv"})
# These would forward SIGTERM to all of their program's helpers too. They exit with it anyway. The last two are
# torchrun.
_GROUP_LAUNCHERS = frozenset({"timeout", "script", "torchrun", "pt_elastic"})


class LiveProcess(NamedTuple):
    """A running (non-zombie) process of a task."""

    parent: int
    group: int  # its process group
    program: str  # the name of its executable file
    name: str  # as `ps` shows it
    has_handler: bool  # for SIGTERM
    is_runtime: bool  # of a container

    @property
    def catches_term(self) -> bool:
        """Whether the process may save its work on SIGTERM: it has a handler and is not a known filter or launcher."""
        return self.has_handler and self.name not in _FILTERS | _GROUP_LAUNCHERS

    @property
    def is_shell(self) -> bool:
        return _SHELLS.fullmatch(self.program) is not None


class _TermRound(NamedTuple):
    """The PIDs involved in one round of signals."""

    programs: set[int]  # the topmost non-shell processes that catch SIGTERM and have not received it yet
    targets: set[int]  # These get SIGTERM now.
    awaited: set[int]  # The next round starts once these have exited.
    held: set[int]  # These get SIGTERM in a later round, because their exit would tear down a container.
    runtime: set[int]  # These keep containers running.


class StagedTermination:
    """Sends SIGTERM once to each of a task's processes, in rounds.

    Args:
        should_hang_up: Also send SIGHUP when there is no program to wait for. Interactive shells ignore SIGTERM.
        find_pids: Returns the task's current processes, parents first. By default, all descendants of this process.
    """

    def __init__(self, *, should_hang_up: bool, find_pids: Callable[[], list[int]] = process_tree.descendants) -> None:
        self.due_at = math.inf  # monotonic; when to call `advance` next
        self._should_hang_up = should_hang_up
        self._find_pids = find_pids
        self._initial_pids: set[int] = set()
        self._signalled: set[int] = set()
        self._awaited: set[int] = set()

    def start(self, now: float) -> None:
        """Send the first round."""
        processes = _live_processes(self._find_pids())
        self._initial_pids = set(processes)
        self._send_round(processes, now)

    def advance(self, now: float) -> None:
        """Poll the awaited processes, and send the next round shortly after they all exit. Call this at `due_at`."""
        if self._awaited:
            self._awaited = set(filter(process_tree.is_running, self._awaited))
            self.due_at = now + (POLL_S if self._awaited else DRAIN_S)
        else:
            self._send_round(_live_processes(self._find_pids()), now)

    def _send_round(self, processes: Mapping[int, LiveProcess], now: float) -> None:
        """Send SIGTERM to the next set of processes, and record which must exit before the following round."""
        plan = _plan_round(processes, self._unsignaled_pids(processes))
        self._signalled |= plan.targets
        self._awaited = plan.awaited
        self.due_at = now + POLL_S if plan.awaited else math.inf
        _send_term(plan, processes)
        if self._should_hang_up and not plan.programs:
            process_tree.signal_groups(processes, signal.SIGHUP)

    def _unsignaled_pids(self, processes: Mapping[int, LiveProcess]) -> set[int]:
        """Return the processes that still need SIGTERM.

        New descendants of an already signaled process are spared, because its SIGTERM handler may have started them to
        clean up.
        """
        spared = set(self._signalled)
        for pid, process in processes.items():
            if pid not in self._initial_pids and process.parent in spared:
                spared.add(pid)
        return processes.keys() - spared


def _live_processes(pids: Iterable[int]) -> dict[int, LiveProcess]:
    """Return the non-zombie processes among `pids` by PID, in the same order."""
    return {
        pid: LiveProcess(
            parent=process_tree.read_parent_pid(pid),
            group=process_tree.read_process_group(pid),
            program=process_tree.read_program_name(pid),
            name=process_tree.read_name(pid),
            has_handler=process_tree.has_signal_handler(pid, signal.SIGTERM),
            is_runtime=apptainer.is_runtime(pid),
        )
        for pid in pids
        if process_tree.is_running(pid)
    }


def _plan_round(processes: Mapping[int, LiveProcess], unsignaled: set[int]) -> _TermRound:
    """Choose which processes get SIGTERM in the next round, and which to wait for.

    The main programs and their ancestors go first. If none is left, nearly everything is signaled.
    """
    runtime = _container_runtime(processes)
    waiting = unsignaled - runtime
    catchers = {pid for pid, process in processes.items() if process.catches_term} - runtime
    programs = _topmost_programs(waiting, processes)
    launchers = {pid for pid in waiting if processes[pid].name in _GROUP_LAUNCHERS}
    if programs:
        ancestors = _all_ancestors(programs, processes)
        targets = (waiting - launchers) & (programs | ancestors)
        awaited = programs
    else:
        # A shell runs its trap only after its current command exits, so that command needs SIGTERM too. Only readers of
        # the shell's output, such as `tee`, are spared until the trap has run.
        targets = waiting - _find_pipe_readers(catchers, waiting - catchers)
        awaited = catchers if targets != waiting else set()

    # A container is torn down when its init process exits, so hold that process while a program below it saves.
    init_by_pid = _container_inits(programs or catchers, runtime, processes)
    held = set(init_by_pid.values())
    if held and not programs:
        awaited = init_by_pid.keys() - held  # A shell outside the container would wait for the held process.
    held |= _find_group_parents(held, processes) - runtime
    targets -= held
    targets -= launchers & _all_ancestors(runtime, processes)  # They would forward SIGTERM to the image server.
    return _TermRound(programs, targets, awaited, held, runtime)


def _send_term(plan: _TermRound, processes: Mapping[int, LiveProcess]) -> None:
    """Stop the held shells, send SIGTERM to the targets, and resume all other stopped processes."""
    # A shell would move on to its next command. Any other parent may need to read or respond to the program.
    stopped = {pid for pid in plan.held if processes[pid].is_shell}
    _signal_each(stopped, signal.SIGSTOP)
    if not plan.programs and len(plan.targets) == len(processes):
        process_tree.signal_groups(processes, signal.SIGTERM)
    else:
        # Signal parents first, so that no script moves on to its next command.
        _signal_each([pid for pid in processes if pid in plan.targets], signal.SIGTERM)
    # A stopped process would not handle SIGTERM.
    if plan.held:
        _signal_each(processes.keys() - stopped - plan.runtime, signal.SIGCONT)  # The runtime would forward SIGCONT.
    else:
        process_tree.signal_groups(processes, signal.SIGCONT)


def _signal_each(pids: Collection[int], signal_number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.kill(pid, signal_number)


def _container_runtime(processes: Mapping[int, LiveProcess]) -> set[int]:
    """Return the processes that keep containers running. They need no SIGTERM, since they exit with the container.

    The runtime of a container that is still starting is not included.
    """
    runtimes = {pid for pid, process in processes.items() if process.is_runtime}
    servers = {pid for pid, process in processes.items() if process.name in apptainer.IMAGE_SERVERS}
    workload = processes.keys() - runtimes - servers
    in_use = runtimes & _all_ancestors(workload, processes)
    return in_use | {pid for pid in servers if processes[pid].parent in in_use}


def _container_inits(pids: set[int], runtime: set[int], processes: Mapping[int, LiveProcess]) -> dict[int, int]:
    """Map each of `pids` that runs in a container to its init process, a child of a `runtime` process."""
    init_by_pid = {}
    for pid in pids:
        for ancestor in _ancestors(pid, processes):
            if ancestor not in runtime and processes[ancestor].parent in runtime:
                init_by_pid[pid] = ancestor
    return init_by_pid


def _find_group_parents(pids: set[int], processes: Mapping[int, LiveProcess]) -> set[int]:
    """Return the ancestors of `pids` whose exit would orphan a process group, such as that of `timeout`.

    They must not get SIGTERM while `pids` are paused with SIGSTOP: the kernel sends SIGHUP to all members of an
    orphaned group if one of them is stopped.
    """
    parents = set()
    for pid in _all_ancestors(pids, processes):
        child = processes[pid]
        if child.parent in processes and processes[child.parent].group != child.group:
            parents.add(child.parent)
    return parents


def _topmost_programs(pids: Collection[int], processes: Mapping[int, LiveProcess]) -> set[int]:
    """Guess which of `pids` are the command's main programs, which get SIGTERM first so that they can save.

    These are the processes that catch SIGTERM, are not shells, and have no such process as an ancestor. Of several in
    one pipeline, only the first counts. If their pipes form a cycle, all count.
    """
    programs = {pid for pid in pids if processes[pid].catches_term and not processes[pid].is_shell}
    topmost = {pid for pid in programs if programs.isdisjoint(_ancestors(pid, processes))}
    return topmost - _find_pipe_readers(topmost, set(pids)) or topmost


def _ancestors(pid: int, processes: Mapping[int, LiveProcess]) -> Iterator[int]:
    while (pid := processes[pid].parent) in processes:
        yield pid


def _all_ancestors(pids: set[int], processes: Mapping[int, LiveProcess]) -> set[int]:
    return {ancestor for pid in pids for ancestor in _ancestors(pid, processes)}


def _find_pipe_readers(writers: Collection[int], candidates: set[int]) -> set[int]:
    """Return the `candidates` that read the stdout or stderr of `writers`, directly or further down a pipeline.

    All are PIDs. Readers such as `tee` get SIGTERM later, so that they outlive a program that is saving its work.
    """
    readers: set[int] = set()
    while writers:
        pipes = {process_tree.read_pipe_id(pid, descriptor) for pid in writers for descriptor in (1, 2)} - {""}
        writers = {pid for pid in candidates - readers if process_tree.read_pipe_id(pid, 0) in pipes}
        readers.update(writers)
    return readers
