"""Starts processes with their attempt's cgroup and OOM score."""

from collections.abc import Sequence

from taskd.worker.supervisor import messages as msg
from taskd.worker.supervisor.shim import command
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.process import OomControls


class ProcessSpawner:
    """Starts the command, setup tools and `taskd exec` processes."""

    def __init__(self, config: AttemptConfig, oom: OomControls) -> None:
        self._config = config
        self._oom = oom

    def spawn(
        self,
        command_line: msg.CommandLine,
        variables: dict[str, str],
        files: Sequence[int],
        cgroup: int | None,
        program: str = "",
    ) -> int:
        """Call `command.start_process` with this task's OOM score, and return the PID. Raises NotStarted."""
        if cgroup is None and self._oom.group is not None:
            cgroup = self._oom.group.fd_for_children
        with self._oom.score.for_children(has_reservation=self._config.reserved_bytes is not None):
            return command.start_process(command_line, variables, files, cgroup, program)
