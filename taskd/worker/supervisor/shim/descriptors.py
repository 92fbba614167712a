"""The file descriptors that a shim holds for one attempt."""

from collections.abc import Collection

from taskd.files.staging import StoredFiles
from taskd.util.ipc.frames import close_all
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig


class AttemptDescriptors:
    """Groups an assignment's descriptors by purpose, and owns them until `close`."""

    def __init__(self, config: AttemptConfig, files: list[int]) -> None:
        """Take ownership of `files`.

        It holds, in order: the descriptors that the process inherits, the input archives, the upstream results, the
        cgroup and its freezer. The last three are optional.
        """
        self.cgroup = files[config.start.descriptors] if config.assignment.has_cgroup else None
        self.freezer = files[-1] if config.assignment.has_freezer else None
        self._open_files = files
        received = files[: config.start.descriptors]  # see StartProcess
        inherited_count = 2 if config.start.is_command else len(received) - config.start.input_fd_count
        self.passed = received[:inherited_count]  # what the first process writes to or inherits, starting with stdout
        self.inputs = received.pop() if config.command_line.has_inputs else None
        self.stored = StoredFiles.from_descriptors(config.transfer, received[inherited_count:])

    def close_at_end(self, descriptor: int) -> None:
        self._open_files.append(descriptor)

    def close_unpacked_archives(self, archives: Collection[int]) -> None:
        """Close archives that have been unpacked, because evicting an archive frees no space while it is open."""
        self._open_files = [file for file in self._open_files if file not in archives]
        close_all(archives)

    def close(self) -> None:
        close_all(self._open_files)
