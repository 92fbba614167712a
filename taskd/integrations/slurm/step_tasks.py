"""Runs a step's processes: starts them, forwards signals, and waits for them to exit."""

import errno
import math
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress

from taskd.integrations.slurm import mpi
from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm.allocation import JobAllocation
from taskd.integrations.slurm.parser import OptionValues
from taskd.integrations.slurm.pmi import PmiServer
from taskd.integrations.slurm.step_streams import StepStreams
from taskd.util.system import job_processes, linux
from taskd.util.system.programs import exec_error_message, is_shell_script, shell_exit_code

KILL_WAIT_S = 30.0  # Time between SIGTERM and SIGKILL when srun terminates its tasks.
LEFTOVER_GRACE_S = 2.0
WAIT_S_MAX = 86_400.0
_UNFORWARDED_SIGNALS = frozenset({signal.SIGCHLD, signal.SIGPIPE})


class StepTasks:
    """A step's tasks: one per item of `environments`, each in its own process group."""

    def __init__(
        self,
        options: OptionValues,
        program: str,
        command: Sequence[str],
        environments: Sequence[Mapping[str, str]],
        allocation: JobAllocation,
    ) -> None:
        self._options = options
        self._program = program
        self._command = command
        self._environments = environments
        self._allocation = allocation
        self._streams = StepStreams(options, len(environments))
        self._may_use_mpi = len(environments) > 1 and options.text(opt.MPI) != "none"
        self._pmi = PmiServer(len(environments))
        self._running: dict[int, subprocess.Popen[bytes]] = {}  # by task number
        self._groups: list[int] = []
        self._exit_code = 0
        self._terminate_at = time.monotonic() + (options.get(opt.TIME) or math.inf)
        self._terminate_reason = "the step reached its time limit"
        self._kill_at = math.inf
        self._is_terminating = False

    def run(self) -> int:
        """Run all tasks to completion and return the highest exit code. A signal counts as 128 plus its number."""
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # If it were ignored, the exit codes would be lost.
        try:
            self._start_all()
            pid_file = job_processes.write_pid_file(
                os.environ["TASKD_TASK_DIR"], "steps", [-group for group in self._groups]
            )
            # Threads start only now, because a process with threads must not fork.
            self._streams.start()
            self._pmi.start()
            while self._running:
                self._handle_next_event()
            os.unlink(pid_file)
            self._wait_for_leftovers()
        finally:
            self._send_signal(signal.SIGKILL)  # As in Slurm, a step leaves no processes behind.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGTERM, signal.SIGINT})
        self._streams.finish()
        if self._exit_code and self._streams.has_open_mpi_error:
            _report_error("this is an Open MPI program: start it with mpirun instead of srun")
        return self._exit_code

    def _start_all(self) -> None:
        """Start every task. If one cannot start, report the reason and terminate those already started."""
        for task, environment in enumerate(self._environments):
            files = self._streams.open_for(task, environment)
            inherited = []
            variables = dict(environment)
            if self._may_use_mpi:
                inherited.append(self._pmi.connect(task))
                variables |= mpi.rank_variables(task, len(self._environments), inherited[0])
            try:
                self._running[task] = self._start(variables, files, inherited)
            except OSError as error:
                is_missing_shebang = error.errno == errno.ENOEXEC and is_shell_script(self._program)
                _report_error(
                    f"{self._program} has no shebang: start it with the line #!/bin/bash"
                    if is_missing_shebang
                    else exec_error_message(error, self._program)
                )
                self._exit_code = error.errno or 1
                self._terminate("a task could not start")
                return
            finally:
                for descriptor in (*files, *inherited):
                    os.close(descriptor)
            self._groups.append(self._running[task].pid)

    def _start(self, variables: dict[str, str], files: Sequence[int], inherited: list[int]) -> subprocess.Popen[bytes]:
        """Start one task in a new process group, with `files` as its streams and the descriptors `inherited` open."""
        stdin, stdout, stderr = files
        return subprocess.Popen(
            self._command,
            executable=self._program,
            env=variables,
            stdin=stdin,
            stdout=stdout,
            stderr=stderr,
            pass_fds=inherited,
            process_group=0,
            preexec_fn=_prepare_task,  # noqa: PLW1509  # No thread has started yet.
        )

    def _handle_next_event(self) -> None:
        """Wait for a signal or the next deadline, and handle it.

        Signals are forwarded to the tasks, and exited tasks are reaped. An MPI failure or a time limit terminates the
        step, with SIGKILL after KILL_WAIT_S.
        """
        wait_s = min(self._terminate_at, self._kill_at) - time.monotonic()
        event = signal.sigtimedwait(signal.valid_signals(), max(0.0, min(wait_s, WAIT_S_MAX)))
        # The shim sends its signals to the tasks itself.
        if (
            event is not None
            and event.si_signo not in _UNFORWARDED_SIGNALS
            and event.si_pid != self._allocation.shim_pid
        ):
            self._send_signal(event.si_signo)
        for task, process in list(self._running.items()):
            if process.poll() is not None:
                del self._running[task]
                self._on_task_exited(task, process.returncode)
        if self._pmi.problem:
            self._exit_code = self._exit_code or 1
            self._terminate(self._pmi.problem)
        if time.monotonic() >= self._terminate_at:
            self._exit_code = self._exit_code or 1
            self._terminate(self._terminate_reason)
        if time.monotonic() >= self._kill_at:
            self._kill_at = math.inf
            self._send_signal(signal.SIGKILL)

    def _on_task_exited(self, task: int, status: int) -> None:
        """Record a task's exit status and report a failure. Then apply --kill-on-bad-exit or --wait to the others."""
        self._exit_code = max(self._exit_code, shell_exit_code(status))
        if status:
            description = f"Exited with exit code {status}" if status > 0 else signal.strsignal(-status)
            _report_error(f"{self._allocation.host}: task {task}: {description}")
        wait_s = self._options.get(opt.WAIT_FOR_OTHERS)
        if status and self._options.get(opt.KILL_ON_BAD_EXIT):
            self._terminate(f"task {task} failed")
        elif wait_s and time.monotonic() + wait_s < self._terminate_at:
            self._terminate_at = time.monotonic() + wait_s
            self._terminate_reason = f"task {task} exited {wait_s} s ago"

    def _wait_for_leftovers(self) -> None:
        """Briefly wait for leftover processes, such as `gzip` in `tee >(gzip)`, to finish."""
        deadline = time.monotonic() + LEFTOVER_GRACE_S
        while any(map(_has_processes, self._groups)) and not self._is_terminating:
            if time.monotonic() > deadline:
                _report_error(
                    f"the step left processes behind, which are killed after {LEFTOVER_GRACE_S:g} s. End it with `wait`"
                )
                return
            time.sleep(LEFTOVER_GRACE_S / 100)

    def _terminate(self, reason: str) -> None:
        """Report the reason, send SIGTERM to all tasks, and schedule SIGKILL. Only the first call sends anything."""
        self._terminate_at = math.inf
        if self._running and not self._is_terminating:
            self._is_terminating = True
            self._kill_at = time.monotonic() + KILL_WAIT_S
            _report_error(f"terminating all tasks because {reason}")
            self._send_signal(signal.SIGTERM)

    def _send_signal(self, signal_number: int) -> None:
        """Send a signal to the process group of each task in this srun step."""
        for group in self._groups:
            # An exited task's process group may be empty and its ID reused.
            with suppress(ProcessLookupError, PermissionError):
                if _is_in_our_session(group):
                    os.killpg(group, signal_number)


def _has_processes(group: int) -> bool:
    """Whether this process group still has a process that we may signal."""
    try:
        os.killpg(group, 0)
    except OSError:
        return False
    return True


def _is_in_our_session(group: int) -> bool:
    """Whether a process group is still in srun's session, so its ID was not reused by an unrelated process."""
    try:
        return os.getsid(group) == os.getsid(0)
    except ProcessLookupError:
        return True  # The group leader exited, and Linux does not reuse the ID while members remain.


def _prepare_task() -> None:
    """Between fork and exec, make the task die with srun and inherit no blocked or ignored signals."""
    linux.prctl(linux.PR_SET_PDEATHSIG, signal.SIGKILL)
    for signal_number in (signal.SIGINT, signal.SIGQUIT):  # A shell ignores these for `srun ... &`.
        signal.signal(signal_number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())


def _report_error(message: str) -> None:
    with suppress(OSError):
        print(f"srun: error: {message}", file=sys.stderr, flush=True)
