"""Launches an attempt's command with its working directory, environment, port and terminal."""

import os
import time
from collections.abc import Sequence
from functools import partial

from msgspec.structs import replace

from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.shim import apptainer, command, directories
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.attempt_output import AttemptOutput
from taskd.worker.supervisor.shim.descendants import Descendants
from taskd.worker.supervisor.shim.descriptors import AttemptDescriptors
from taskd.worker.supervisor.shim.event_loop import ShimEventLoop
from taskd.worker.supervisor.shim.lifecycle import AttemptLifecycle, Interrupted
from taskd.worker.supervisor.shim.process import SupervisorConnection
from taskd.worker.supervisor.shim.retention import DirectoryRetention
from taskd.worker.supervisor.shim.sessions import Sessions
from taskd.worker.supervisor.shim.snapshots import AttemptSnapshots
from taskd.worker.supervisor.shim.spawner import ProcessSpawner
from taskd.worker.supervisor.shim.task_files import INPUTS_VARIABLE

ATTACH_S_MAX = 60.0
LAST_OUTPUT_S = 10.0  # Time for clients to read the last output of their sessions.


class CommandLauncher:
    """Starts the command, and any `taskd exec` processes with the same directory and environment."""

    def __init__(
        self,
        supervisor: SupervisorConnection,
        config: AttemptConfig,
        descriptors: AttemptDescriptors,
        processes: Descendants,
        lifecycle: AttemptLifecycle,
        output: AttemptOutput,
        snapshots: AttemptSnapshots,
        sessions: Sessions,
        loop: ShimEventLoop,
        spawner: ProcessSpawner,
        retention: DirectoryRetention,
    ) -> None:
        self._supervisor = supervisor
        self._config = config
        self._descriptors = descriptors
        self._processes = processes
        self._lifecycle = lifecycle
        self._output = output
        self._snapshots = snapshots
        self._sessions = sessions
        self._loop = loop
        self._spawner = spawner
        self._retention = retention
        self.missed_submit_dir = False

    def start_command(self, stdin: int, activation_variables: dict[str, str]) -> None:
        """Start the first process with its directory, environment and streams. Raises NotStarted or Interrupted."""
        command_line = self._config.command_line
        command.require_software(command_line)
        working_directory = self._enter_working_directory()
        environment = {
            **apptainer.container_variables(
                self._config.directory.path, self._config.environment.variables.get("HOME", "")
            ),
            **self._config.worker_variables(),
            "PWD": working_directory,
            **command_line.environment,
            **activation_variables,
        }
        if command_line.has_inputs:
            environment[INPUTS_VARIABLE] = self._config.directory.inputs
        if self._config.start.is_command:
            environment |= self._config.directory.variables()

        files = [stdin, *self._output.files_for_command()]
        if command_line.has_port:
            command_line = self._with_port(command_line)
            environment["TASKD_PORT"] = str(self._sessions.port)
        if self._config.start.is_command:
            directories.require_mounts(command_line.argv)
        program = command.require_program(command_line, environment)

        is_in_scratch = not os.path.isabs(command_line.cwd) and (
            command_line.submit_dir is None or self.missed_submit_dir
        )
        self._retention.on_command_starting(is_in_scratch=is_in_scratch)
        self._supervisor.send(shim_msg.CommandStarting(self._retention.can_retain))
        if command_line.has_terminal:
            terminal, environment["TERM"] = self._wait_for_terminal()
            files = [stdin or terminal, terminal, terminal]  # `stdin` is 0 if the task has no input.

        self._loop.raise_if_stopping()
        self._processes.add_first(
            self._spawner.spawn(command_line, environment, files, self._descriptors.cgroup, program)
        )
        self._snapshots.on_command_started()
        os.chdir("/")  # A file system cannot be unmounted while it holds our working directory.
        self._sessions.on_task_started(self._processes.first_pid)
        self._sessions.start_command = partial(self._start_exec_process, working_directory, environment)

    def close_sessions(self) -> None:
        """Kill the processes started by clients, and give the clients LAST_OUTPUT_S to read the remaining output."""
        if self._sessions:
            self._sessions.on_task_finished()
            deadline = time.monotonic() + LAST_OUTPUT_S
            self._loop.wait_while(lambda: self._sessions.are_open and not self._lifecycle.must_stop_now, deadline)
        self._sessions.start_command = None

    def _enter_working_directory(self) -> str:
        """Change to the command's working directory and return its path. Raises NotStarted.

        In order of precedence: the submitter's directory, an absolute `cwd`, the scratch directory.
        """
        command_line = self._config.command_line
        if command_line.submit_dir is not None:
            # Another user might not be able to write in the submitter's directory.
            if command_line.runs_as_submitter and directories.enter_submit_dir(command_line.submit_dir):
                return command_line.submit_dir.path
            self.missed_submit_dir = True
        if os.path.isabs(command_line.cwd):
            return directories.enter_cwd(command_line.cwd)
        return directories.enter_directory(
            os.path.join(self._config.directory.work, self._config.transfer.directory, command_line.cwd)
        )

    def _with_port(self, command_line: msg.CommandLine) -> msg.CommandLine:
        """Choose a free port for the task, and return the command line with `{port}` filled in."""
        self._sessions.choose_port()
        return replace(
            command_line,
            argv=tuple(argument.replace("{port}", str(self._sessions.port)) for argument in command_line.argv),
        )

    def _wait_for_terminal(self) -> tuple[int, str]:
        """Wait for a client to attach, so that no output is lost. Raises Interrupted or NotStarted.

        Returns the command's end of the terminal and the client's TERM variable.
        """
        self._loop.wait_while(
            lambda: self._sessions.task_terminal is None and not self._lifecycle.last_signal,
            time.monotonic() + ATTACH_S_MAX,
        )
        if self._lifecycle.last_signal:
            raise Interrupted
        if self._sessions.task_terminal is None:
            message = f"no client attached to the task's terminal within {ATTACH_S_MAX:g} s: use `taskd run -t`"
            raise command.NotStarted("NoTerminal", message, command.SETUP_FAILED_STATUS)
        return self._sessions.task_terminal

    def _start_exec_process(
        self,
        directory: str,
        environment: dict[str, str],
        argv: Sequence[str],
        extra_variables: dict[str, str],
        files: Sequence[int],
    ) -> int:
        """Start a `taskd exec` process the same way the command was started. Raises NotStarted."""
        directories.enter_directory(directory)
        try:
            with self._snapshots.pauses_suppressed():
                return self._spawner.spawn(
                    replace(self._config.command_line, argv=tuple(argv)),
                    environment | extra_variables,
                    files,
                    self._descriptors.cgroup,
                )
        finally:
            os.chdir("/")
