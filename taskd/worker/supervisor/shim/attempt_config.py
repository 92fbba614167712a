"""The attempt configuration shared by all components of a shim."""

from taskd.files.staging import FileTransfer
from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.shim.task_files import AttemptDirectory
from taskd.worker.supervisor.shim.task_setup import WITHOUT_USER_PACKAGES
from taskd.worker.supervisor.shim_messages import ProcessEnvironment

NO_FILES = FileTransfer(socket="", key="")


class AttemptConfig:
    """The supervisor's immutable configuration for one attempt."""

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
        """Return the worker's environment variables. Those of the task and of its environment override them."""
        variables = {**self.environment.variables, "TMPDIR": self.directory.tmp}
        if self.transfer.project is not None and not self.command_line.software:
            variables |= WITHOUT_USER_PACKAGES
        return variables
