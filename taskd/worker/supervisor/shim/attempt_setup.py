"""The first phase of an attempt: its directories, pipes, standard input and files."""

import contextlib
import errno
import os
import stat
from functools import partial

from taskd.errors import TaskdError, describe
from taskd.files.staging import Staging
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.machine_check import MACHINE_ERROR, check_space, error_type
from taskd.worker.supervisor.shim import command, directories
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.attempt_output import AttemptOutput, AttemptWarnings
from taskd.worker.supervisor.shim.descriptors import AttemptDescriptors
from taskd.worker.supervisor.shim.event_loop import ShimEventLoop
from taskd.worker.supervisor.shim.retention import DirectoryRetention
from taskd.worker.supervisor.shim.setup_host import ShimSetupHost
from taskd.worker.supervisor.shim.snapshots import AttemptSnapshots
from taskd.worker.supervisor.shim.task_setup import TaskSetup


class AttemptSetup:
    """Prepares everything that the command needs before it starts."""

    def __init__(
        self,
        config: AttemptConfig,
        descriptors: AttemptDescriptors,
        output: AttemptOutput,
        warnings: AttemptWarnings,
        snapshots: AttemptSnapshots,
        loop: ShimEventLoop,
        host: ShimSetupHost,
        staging: Staging,
        retention: DirectoryRetention,
    ) -> None:
        self._config = config
        self._descriptors = descriptors
        self._output = output
        self._warnings = warnings
        self._snapshots = snapshots
        self._loop = loop
        self._host = host
        self._staging = staging
        self._retention = retention
        self.activation_variables: dict[str, str] = {}  # the variables that activate the project's environment

    def prepare(self) -> int:
        """Create the directories and pipes, stage the input files, and return the descriptor for stdin."""
        try:
            os.umask(0o077)
            self._make_directories()
            if self._config.command_line.needs_home:
                directories.require_home(self._config.environment.variables["HOME"])
            if self._config.start.is_command and not self._config.start.is_exec:
                self._require_space()
            self._output.open_pipes(self._loop.pause_before_retry)

            stored = self._descriptors.stored
            has_files_to_unpack = stored.send or stored.after_files or stored.input or self._config.start.chain
            if has_files_to_unpack:
                self._host.report_step(shim_msg.SetupStep("unpacking", "unpacks its files"))
            stdin = self._open_stdin()
            if self._descriptors.inputs is not None:
                self._write_inputs_file(self._descriptors.inputs)

            # The files above stay private. Those below follow the user's umask.
            os.umask(self._config.command_line.umask)
            if self._config.transfer.resume is not None:
                self._snapshots.restore(self._staging, self._host.on_unpacked)
            elif self._config.command_line.files is not None:
                self._staging.unpack_inputs(self._descriptors.stored)
            if self._staging.missing_inputs_warning:
                self._warnings.add(self._staging.missing_inputs_warning)
            if self._config.start.cached:
                self._set_up_from_cache()

            self._retention.on_files_placed()
            self._snapshots.start(self._retention.known_files)
        except (OSError, TaskdError) as error:
            raise _setup_failure(error) from None
        self._host.finish()
        return stdin

    def disk_full_reason(self) -> str:
        """Return a message if the disk of the command's directory or output is full, otherwise ""."""
        for path_or_fd, name in (
            (self._config.directory.work, "the scratch directory"),
            (self._descriptors.passed[0], "the task's output"),
        ):
            with contextlib.suppress(OSError):  # The command may have removed its directory.
                if problem := check_space(path_or_fd, name):
                    return problem.text
        return ""

    def _make_directories(self) -> None:
        """Create the attempt's directories, and check that its cached directories are accessible. Raises NotStarted.

        Any failure is a machine error, because the supervisor chose all of these paths.
        """
        try:
            self._config.directory.create()
            for path in self._config.assignment.cached.values():
                os.stat(path)
        except OSError as error:
            message = f"the task's user cannot use the worker's directories: {describe(error)}"
            raise command.NotStarted(MACHINE_ERROR, message, command.SETUP_FAILED_STATUS) from None

    def _require_space(self) -> None:
        """Raise NotStarted if the disk is full.

        Empty files can often still be created, so the command would otherwise start and then fail.
        """
        if reason := self.disk_full_reason():
            raise command.NotStarted(MACHINE_ERROR, reason, command.SETUP_FAILED_STATUS)

    def _open_stdin(self) -> int:
        """Return the descriptor for the command's standard input: a new file with the task's input, or /dev/null."""
        if not self._config.command_line.input and self._descriptors.stored.input is None:
            if not stat.S_ISCHR(os.fstat(0).st_mode):  # Our own standard input is /dev/null.
                message = (
                    "/dev/null is not a device on this machine, so the command's standard input would not be empty"
                )
                raise command.NotStarted(MACHINE_ERROR, message, command.SETUP_FAILED_STATUS)
            return 0
        with open(self._config.directory.input, "xb") as file:
            if self._descriptors.stored.input is not None:
                self._staging.copy_input(self._descriptors.stored.input, file)
            else:
                file.write(self._config.command_line.input)
        stdin = os.open(self._config.directory.input, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
        self._descriptors.close_at_end(stdin)
        return stdin

    def _write_inputs_file(self, inputs_fd: int) -> None:
        """Write the read-only file that the task finds through INPUTS_VARIABLE."""
        with open(self._config.directory.inputs, "xb", opener=partial(os.open, mode=0o400)) as file:
            self._staging.copy_input(inputs_fd, file)

    def _set_up_from_cache(self) -> None:
        """Set up the task's data and environment from the worker's cache, then close the data archives."""
        setup = TaskSetup(
            self._host,
            self._config.assignment,
            self._config.transfer,
            self._staging,
            directory=self._config.directory,
            worker_variables=self._config.worker_variables(),
            task_variables=self._config.command_line.environment,
        )
        self.activation_variables = setup.run(self._descriptors.stored, self._snapshots.resumed)
        self._descriptors.close_unpacked_archives(
            {archive for parts in self._descriptors.stored.data.values() for archive in parts.values()}
        )


def _setup_failure(error: OSError | TaskdError) -> command.NotStarted:
    message = f"cannot set up the task's files: {describe(error)}"
    is_out_of_space = isinstance(error, OSError) and error.errno == errno.ENOSPC
    return command.NotStarted(error_type(error), message, command.SETUP_FAILED_STATUS, is_out_of_space=is_out_of_space)
