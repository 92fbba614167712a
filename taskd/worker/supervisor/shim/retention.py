"""Decides whether an attempt's scratch directory is retained, and summarizes its leftover files."""

import contextlib
import os
from functools import partial

from msgspec.structs import replace

from taskd.core.tasks.spec import LeftoverFiles, Outcome
from taskd.files.leftover_files import DirectorySurvey, KnownFiles, survey
from taskd.files.snapshots.tree import tree_checksum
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
        self.can_retain = False  # The command started in a scratch directory that can be retained.
        self.known_files = KnownFiles()
        self._initial_checksum: int | None = None  # of a `resume` directory, before `taskd exec` ran
        self._results_bytes = 0

    def on_files_placed(self) -> None:
        self.known_files = self._staging.known_files()
        if self._config.start.is_exec_session:
            self._adopt_earlier_directory()

    def on_command_starting(self, *, is_in_scratch: bool) -> None:
        """Record whether the directory can be retained, which requires that the command runs in it."""
        self.can_retain = is_in_scratch and bool(self._config.start.directory)

    def on_results_uploaded(self, size_bytes: int) -> None:
        self.known_files = self._staging.known_files(with_results=True)
        self._results_bytes = size_bytes

    def record_known_files(self) -> None:
        """Persist the list of input and result files, so that leftover files can be identified after a power loss."""
        if self.can_retain and (self.known_files.sent or self.known_files.returned):
            with contextlib.suppress(OSError):  # On failure, all files count as new.
                self.known_files.save(self._config.directory.sandbox_root)

    def retain_or_discard(
        self, result: shim_msg.AssignmentFinished, *, has_resumed: bool, is_out_of_space: bool
    ) -> shim_msg.AssignmentFinished:
        """Retain or discard the scratch directory, and return `result` with the details added.

        The directory is retained if the command ran there and has leftover files, did not succeed, or is an exec
        session.
        """
        sandbox_root = self._config.directory.sandbox_root
        if self.can_retain and self._processes.first_pid:
            # Scanning a million files is slow. DeliveryStarted keeps the supervisor from killing this shim as overdue.
            announce_delivery = partial(self._supervisor.send, shim_msg.DeliveryStarted(result))
            directory_survey = survey(
                sandbox_root,
                self.known_files,
                self._config.transfer.data,
                on_many_files=announce_delivery,
                has_exited=True,
            )
            if directory_survey.leftover or result.outcome is not Outcome.OK or self._config.start.is_exec_session:
                announce_delivery()
                report = replace(
                    result.report,
                    leftover=self._retain_directory(directory_survey),
                    has_no_file_changes=self._is_directory_unchanged(),
                )
                return replace(result, report=report, retained_usage=directory_survey.usage)
        owns_directory = self._config.start.directory and self._config.start.owns_directory(has_resumed=has_resumed)
        if owns_directory and not is_out_of_space:  # Otherwise the supervisor removes it after seeing the full disk.
            self._config.directory.discard_sandbox()
        report = replace(
            result.report,
            has_no_file_changes=self._config.start.is_exec_session and self._config.assignment.is_resumable,
        )
        return replace(
            result, report=report, free_bytes_needed=self._staging.free_bytes_needed, is_out_of_space=is_out_of_space
        )

    def _retain_directory(self, directory_survey: DirectorySurvey) -> LeftoverFiles:
        """Prepare the scratch directory for retention, and return a summary of its leftover (not returned) files.

        They are marked significant if the user probably meant to fetch them: a fetch pattern matched nothing, or they
        are larger than the returned results, which suggests that the task's main output was left behind.
        """
        remove_contents(self._config.directory.path)  # Free the space taken by TMPDIR.
        self.record_known_files()
        may_be_missed = not self._staging.has_matched_all or directory_survey.leftover_bytes > self._results_bytes
        is_significant = bool(directory_survey.leftover) and may_be_missed and not self._config.start.is_exec_session
        largest_bytes = min(max(directory_survey.leftover.values(), default=0), directory_survey.leftover_bytes)
        return LeftoverFiles(
            len(directory_survey.leftover), directory_survey.leftover_bytes, largest_bytes, is_significant
        )

    def _adopt_earlier_directory(self) -> None:
        """For an exec session, load the earlier attempt's known files.

        If the task can resume, also take a checksum to detect whether the session modifies the directory.
        """
        earlier = KnownFiles.load(self._config.directory.sandbox_root)
        self.known_files = replace(earlier, sent=earlier.sent | self.known_files.sent)
        if self._config.assignment.is_resumable:
            self._initial_checksum = self._directory_checksum()

    def _directory_checksum(self) -> int | None:
        with contextlib.suppress(OSError):
            return tree_checksum(os.fsencode(self._config.directory.sandbox_root))
        return None

    def _is_directory_unchanged(self) -> bool:
        """Whether this is an exec session that changed nothing in a `resume` task's directory."""
        return self._initial_checksum is not None and self._initial_checksum == self._directory_checksum()
