"""The inputs of an attempt that all parts of a shim share."""

from __future__ import annotations

from taskd.files.staging import FileTransfer
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.shim.task_files import AttemptDirectory
from taskd.worker.supervisor.shim.task_setup import WITHOUT_USER_PACKAGES
from taskd.worker.supervisor.shim_messages import ProcessEnvironment

NO_FILES = FileTransfer(socket="", key="")


class AttemptConfig:
    """What the supervisor has specified for one attempt. It never changes."""

    def __init__(
        self, assignment: shim_msg.Assign, directory: AttemptDirectory, environment: ProcessEnvironment
    ) -> None:
        self.assignment = assignment
        self.start = assignment.start
        self.command_line = msg.decode_command_line(assignment.start.command)
        self.transfer = self.command_line.files or NO_FILES
        self.directory = directory
        self.environment = environment

    @property
    def reserved_bytes(self) -> int | None:
        return self.start.limits.memory_bytes if self.start.limits is not None else None

    def worker_variables(self) -> dict[str, str]:
        """What the task gets from its worker. Its own variables, and those of its environment, replace these."""
        variables = {**self.environment.variables, "TMPDIR": self.directory.tmp}
        if self.transfer.project is not None and not self.command_line.software:
            variables |= WITHOUT_USER_PACKAGES
        return variables
