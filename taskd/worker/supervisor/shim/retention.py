"""Decides whether an attempt's scratch directory is retained, and summarizes its leftover files."""

from __future__ import annotations

import contextlib
import os
from functools import partial

from msgspec.structs import replace

from taskd.core.tasks.spec import LeftFiles, Outcome
from taskd.files.copies.tree import tree_checksum
from taskd.files.left_files import DirectorySurvey, KnownFiles, survey
from taskd.files.staging import Staging
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.descendants import Descendants
from taskd.worker.supervisor.shim.process import SupervisorConnection
from taskd.worker.supervisor.workdirs import remove_contents


class DirectoryRetention:
    """Tracks the known files in the scratch directory, and retains or discards it when the attempt finishes."""

    def __init__(
        self, supervisor: SupervisorConnection, config: AttemptConfig, processes: Descendants, staging: Staging
    ) -> None:
        self._supervisor = supervisor
        self._config = config
        self._processes = processes
        self._staging = staging
        self.may_keep = False  # The command started in a scratch directory that can be retained.
        self.known_files = KnownFiles()
        self._initial_checksum: int | None = None  # of a `resume` directory, before `taskd exec` ran
        self._results_bytes = 0

    def on_files_placed(self) -> None:
        self.known_files = self._staging.known_files()
        if self._config.start.is_guest:
            self._adopt_earlier_directory()

    def on_command_starting(self, *, is_private: bool) -> None:
        """Record whether the directory can be retained, which requires that the command runs in it."""
        self.may_keep = is_private and bool(self._config.start.directory)

    def on_results_returned(self, size_bytes: int) -> None:
        self.known_files = self._staging.known_files(with_results=True)
        self._results_bytes = size_bytes

    def record_known_files(self) -> None:
        """Persist the known files, so that readers can identify the new ones even after a power loss."""
        if self.may_keep and (self.known_files.sent or self.known_files.returned):
            with contextlib.suppress(OSError):  # On failure, all files count as new.
                self.known_files.save(self._config.directory.top)

    def keep_or_discard(
        self, ended: shim_msg.AssignmentEnded, *, has_resumed: bool, lacks_room: bool
    ) -> shim_msg.AssignmentEnded:
        """Retain or discard the scratch directory, and return `result` with the details added.

        The directory is retained if the command ran there and left files behind, did not succeed, or is an exec
        session.
        """
        top = self._config.directory.top
        if self.may_keep and self._processes.first_pid:
            # Scanning a million files is slow. DeliveryBegan keeps the supervisor from killing this shim as overdue.
            announce = partial(self._supervisor.send, shim_msg.DeliveryBegan(ended))
            found = survey(top, self.known_files, self._config.transfer.data, on_many=announce, has_ended=True)
            if found.left or ended.outcome is not Outcome.OK or self._config.start.is_guest:
                announce()
                report = replace(
                    ended.report, left=self._keep_directory(found), has_changed_no_file=self._is_directory_unchanged()
                )
                return replace(ended, report=report, kept=found.usage)
        is_own = self._config.start.directory and self._config.start.owns_directory(has_resumed=has_resumed)
        if is_own and not lacks_room:  # Otherwise the supervisor removes it after seeing the full disk.
            self._config.directory.give_up_top()
        report = replace(
            ended.report, has_changed_no_file=self._config.start.is_guest and self._config.assignment.is_resumable
        )
        return replace(ended, report=report, free_bytes_needed=self._staging.free_bytes_needed, lacks_room=lacks_room)

    def _keep_directory(self, found: DirectorySurvey) -> LeftFiles:
        """Prepare the scratch directory for retention, and return a summary of its leftover files.

        They are significant if the user may miss them: a fetch pattern matched nothing, or more bytes remain here than
        were returned.
        """
        remove_contents(self._config.directory.path)  # Free the space taken by TMPDIR.
        self.record_known_files()
        may_be_missed = not self._staging.has_matched_all or found.left_bytes > self._results_bytes
        is_notable = bool(found.left) and may_be_missed and not self._config.start.is_guest
        largest_bytes = min(max(found.left.values(), default=0), found.left_bytes)
        return LeftFiles(len(found.left), found.left_bytes, largest_bytes, is_notable)

    def _adopt_earlier_directory(self) -> None:
        """For an exec session: load the earlier attempt's known files, and take a checksum to detect changes."""
        earlier = KnownFiles.load(self._config.directory.top)
        self.known_files = replace(earlier, sent=earlier.sent | self.known_files.sent)
        if self._config.assignment.is_resumable:
            self._initial_checksum = self._directory_checksum()

    def _directory_checksum(self) -> int | None:
        with contextlib.suppress(OSError):
            return tree_checksum(os.fsencode(self._config.directory.top))
        return None

    def _is_directory_unchanged(self) -> bool:
        """Whether this is an exec session that changed nothing in a `resume` task's directory."""
        return self._initial_checksum is not None and self._initial_checksum == self._directory_checksum()
