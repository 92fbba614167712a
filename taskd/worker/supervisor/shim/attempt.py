"""The shim: a process that manages one attempt at a time, from creating its directory to sending its report.

The supervisor forks it, and it switches to the task's user. It is a child subreaper, so its descendants are exactly the
attempt's processes. It may block: if a file system hangs, only this attempt waits.

A shim imports nothing after the fork, because its user may not be allowed to read taskd's files.

Known files are those that the user already has, namely input files and result files; all others are leftover files. An
exec session runs in an earlier attempt's directory. The snapshotter uploads snapshots of a `resume` task's directory,
from which a later attempt can continue.
"""

import os
import time
import traceback

from taskd.core.tasks.spec import MEMORY_FULL, Outcome, Report, error_info
from taskd.files.staging import Staging
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.shim import command
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.attempt_output import AttemptOutput, AttemptWarnings
from taskd.worker.supervisor.shim.attempt_setup import AttemptSetup
from taskd.worker.supervisor.shim.descendants import Descendants
from taskd.worker.supervisor.shim.descriptors import AttemptDescriptors
from taskd.worker.supervisor.shim.event_loop import ShimEventLoop
from taskd.worker.supervisor.shim.launcher import CommandLauncher
from taskd.worker.supervisor.shim.lifecycle import LEFTOVERS_S, AttemptLifecycle, Interrupted
from taskd.worker.supervisor.shim.memory_monitor import MemoryMonitor
from taskd.worker.supervisor.shim.periodic_checks import PeriodicChecks
from taskd.worker.supervisor.shim.process import OomControls, SupervisorConnection
from taskd.worker.supervisor.shim.reader import read_directory
from taskd.worker.supervisor.shim.result_delivery import ResultDelivery
from taskd.worker.supervisor.shim.retention import DirectoryRetention
from taskd.worker.supervisor.shim.sessions import Sessions
from taskd.worker.supervisor.shim.setup_host import ShimSetupHost
from taskd.worker.supervisor.shim.snapshots import AttemptSnapshots
from taskd.worker.supervisor.shim.spawner import ProcessSpawner
from taskd.worker.supervisor.shim.task_files import AttemptDirectory
from taskd.worker.supervisor.shim.terminator import AttemptTerminator
from taskd.worker.supervisor.shim_messages import ProcessEnvironment, memory_full
from taskd.worker.supervisor.workdirs import remove_contents

RECORD_AFTER_S = 0.05  # A shorter command needs a record of its known files only if its directory is retained.


def serve(
    supervisor: SupervisorConnection, oom: OomControls, directory: str, base_environment: ProcessEnvironment
) -> None:
    """Run the shim's main loop, which executes the supervisor's assignments sequentially.

    Returns when the connection closes, or when an attempt leaves files or processes behind, which makes the shim unsafe
    to reuse.
    """
    while (received := supervisor.next_assignment()) is not None:
        assignment, files = received
        if assignment.start.is_reader:
            supervisor.send(read_directory(supervisor, assignment, files))
        else:
            paths = AttemptDirectory(directory, assignment.sandbox_root)
            attempt = ShimAttempt(supervisor, oom, paths, base_environment, assignment, files)
            supervisor.send(attempt.run())
            if not remove_contents(directory) or attempt.processes.are_alive:
                return
            if oom.group is not None:
                oom.group.reenter()
        supervisor.send(shim_msg.ShimIdle())


class ShimAttempt:
    """One attempt of a command, or one handler or function process. See `run` for the steps."""

    def __init__(
        self,
        supervisor: SupervisorConnection,
        oom: OomControls,
        directory: AttemptDirectory,
        base_environment: ProcessEnvironment,
        assignment: shim_msg.Assign,
        files: list[int],
    ) -> None:
        config = AttemptConfig(assignment, directory, base_environment)
        descriptors = AttemptDescriptors(config, files)
        processes = Descendants()
        sessions = Sessions(has_terminal=config.command_line.has_terminal)
        warnings = AttemptWarnings()
        spawner = ProcessSpawner(config, oom)

        # The event loop and the components that it drives in every phase.
        lifecycle = AttemptLifecycle(
            time.monotonic(), config.start.timeout_s, config.start.grace_s, config.start.term_delay_s
        )
        terminator = AttemptTerminator(supervisor, config, processes, lifecycle)
        output = AttemptOutput(config, descriptors, terminator)
        memory = MemoryMonitor(supervisor, config, oom, processes, lifecycle, terminator, output, warnings)
        snapshots = AttemptSnapshots(supervisor, config, descriptors, terminator, output, warnings)
        checks = PeriodicChecks(supervisor, config, processes, output, memory, snapshots)
        loop = ShimEventLoop(supervisor, config, processes, lifecycle, terminator, output, memory, sessions, checks)

        # The phases.
        host = ShimSetupHost(supervisor, config, descriptors, lifecycle, terminator, warnings, checks, loop, spawner)
        staging = Staging(config.transfer, directory.work, descriptors.stored.names, host.on_unpacked)
        retention = DirectoryRetention(supervisor, config, processes, staging)
        self._setup = AttemptSetup(config, descriptors, output, warnings, snapshots, loop, host, staging, retention)
        self._launcher = CommandLauncher(
            supervisor, config, descriptors, processes, lifecycle, output, snapshots, sessions, loop, spawner, retention
        )
        self._delivery = ResultDelivery(
            supervisor, config, processes, terminator, output, warnings, snapshots, loop, staging, retention
        )

        self.processes = processes
        self._config = config
        self._descriptors = descriptors
        self._sessions = sessions
        self._warnings = warnings
        self._lifecycle = lifecycle
        self._terminator = terminator
        self._output = output
        self._memory = memory
        self._snapshots = snapshots
        self._loop = loop
        self._retention = retention

    def run(self) -> shim_msg.AssignmentFinished:
        """Run the attempt to completion. An exception in any step aborts the attempt and is included in its report."""
        is_out_of_space = False
        try:
            stdin = self._setup.prepare()
            self._launcher.start_command(stdin, self._setup.activation_variables)
            self._wait_for_command()
            self._launcher.close_sessions()
            self._wait_for_leftovers()
            self._kill_leftovers()
            self._memory.check_for_oom_kill()
            self._report_full_disk()
            self._upload_final_snapshot()
            self._send_results()
            self._warn_if_submit_dir_missed()
            status = self.processes.status
        except Interrupted:
            status = -self._lifecycle.last_signal  # As if the signal had reached the command at its first instruction.
        except command.NotStarted as failure:
            status = failure.status
            is_out_of_space = failure.is_out_of_space
            self._lifecycle.abort(failure.error, Outcome.SPAWN_FAILED)
        except Exception as error:
            status = None
            internal_error = error_info(
                "ShimFailed", f"taskd failed while running this task: {error!r}", traceback.format_exc()
            )
            self._lifecycle.abort(internal_error, Outcome.EXCEPTION)
            self._kill_leftovers()
        self._close()
        result = self._build_report(status)
        return self._retention.retain_or_discard(
            result, has_resumed=self._snapshots.has_started, is_out_of_space=is_out_of_space
        )

    def _wait_for_command(self) -> None:
        """Wait for the command to exit.

        Unless it exits almost immediately, save the list of its input files meanwhile, so that the files it creates can
        be identified even after a crash.
        """
        self._loop.wait_while(lambda: self.processes.status is None, time.monotonic() + RECORD_AFTER_S)
        if self.processes.status is None:
            self._retention.record_known_files()
        self._loop.wait_while(lambda: self.processes.status is None)

    def _wait_for_leftovers(self) -> None:
        """Wait for leftover processes to exit, and warn about those that are about to be killed."""

        def should_wait() -> bool:
            return self.processes.are_alive and not self._lifecycle.must_stop_now

        if self._config.start.terminates_leftovers:
            self._terminator.terminate_leftovers()
        exited_at = time.monotonic()
        # StartGracePeriod races with the exit, so the deadline may move during the wait.
        while should_wait() and time.monotonic() < (deadline := self._lifecycle.leftovers_deadline(exited_at)):
            self._loop.wait_while(should_wait, deadline)
        if self.processes.are_alive and not self._lifecycle.last_signal and (names := self.processes.names()):
            self._warnings.add(
                f"the command left processes behind, which were killed after {LEFTOVERS_S:g} s: {', '.join(names)}. "
                "If they have work to do, end the script with `wait`"
            )

    def _kill_leftovers(self) -> None:
        """Kill leftover processes and drain the output. The attempt fails if a process survives."""
        self._terminator.kill_all(self.processes)
        if self.processes.are_alive:
            self._terminator.fail(
                error_info(
                    "Unkillable", f"the task left processes that do not exit: {', '.join(self.processes.names())}"
                )
            )
        self._output.drain_all()

    def _report_full_disk(self) -> None:
        """Attribute a failure to a full disk if there is one, because many programs exit silently on write errors."""
        has_failed_unsignaled = (
            self._config.start.is_command and self.processes.status and not self._lifecycle.last_signal
        )
        if has_failed_unsignaled and (reason := self._setup.disk_full_reason()):
            self._terminator.fail(error_info("DiskFull", f"the command failed, and {reason}"))

    def _upload_final_snapshot(self) -> None:
        if not self._snapshots.has_started:
            return
        self._snapshots.fail_if_paths_conflict()
        self._delivery.send_final_snapshot(self._build_report(self.processes.status))

    def _send_results(self) -> None:
        if self._config.transfer.fetch and not self._snapshots.is_directory_replaced:
            self._delivery.send_results(self._build_report(self.processes.status))

    def _warn_if_submit_dir_missed(self) -> None:
        """Warn if the command should have run in its submitter's directory but ran in a scratch directory.

        A command that runs as another user gets no warning, because it never starts in the submitter's directory.
        """
        submit_dir = self._config.command_line.submit_dir
        if (
            submit_dir is not None
            and self._launcher.missed_submit_dir
            and self._config.start.is_command
            and self._config.command_line.runs_as_submitter
        ):
            self._warnings.add(
                f"the command ran in a scratch directory, because its worker cannot enter your {submit_dir.path}"
            )

    def _close(self) -> None:
        """Release the attempt's resources and leave its directory."""
        os.chdir("/")
        self._snapshots.close()
        self._sessions.close()
        self._memory.close()
        self._descriptors.close()
        self._output.close()

    def _build_report(self, status: int | None) -> shim_msg.AssignmentFinished:
        """Build the attempt's outcome and report so far. `status` is an exit code or a negated signal number."""
        result = b""
        peak_bytes = self._memory.peak_bytes()
        error = self._lifecycle.error
        if error is not None and error.type == MEMORY_FULL:
            error = memory_full(peak_bytes)  # The size of the killed process is known only after it exits.
        if self._config.start.is_command and self.processes.status is not None:
            result, reported_error = self._config.directory.read_result(has_failed=status != 0)
            error = error or reported_error
        self._output.read_metrics(is_final=True)
        report = Report(
            exit_code=status if status is not None and status >= 0 else None,
            signal=-status if status is not None and status < 0 else None,
            result=result,
            error=error,
            memory_peak_bytes=peak_bytes,
            cpu_s=self.processes.cpu_s,
            files=self._delivery.result_files,
            metrics=self._output.metrics,
            missed_submit_dir=self._launcher.missed_submit_dir,
            warnings=tuple(self._warnings.texts),
        )
        return shim_msg.AssignmentFinished(
            self._lifecycle.outcome(report), self.processes.exited_utc or time.time(), report
        )
