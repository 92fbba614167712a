"""Restores a `resume` task's directory, and controls the snapshotter that uploads snapshots of it."""

import contextlib
from collections.abc import Callable

from msgspec.structs import replace

from taskd.core.tasks.checkpoints import SnapshotId
from taskd.core.tasks.spec import FRESH_START_TEXT, ErrorInfo, Outcome, error_info
from taskd.errors import TaskdError, describe
from taskd.files.leftover_files import KnownFiles
from taskd.files.staging import Staging
from taskd.files.upload import DeliveryProgress, Wait
from taskd.protocol.messages import SnapshotStatus
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.machine_check import MACHINE_ERROR
from taskd.worker.supervisor.shim import command
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.attempt_output import AttemptOutput, AttemptWarnings
from taskd.worker.supervisor.shim.descriptors import AttemptDescriptors
from taskd.worker.supervisor.shim.lifecycle import Interrupted
from taskd.worker.supervisor.shim.pause import CgroupFreezer, Freezer, PauseController, SignalFreezer
from taskd.worker.supervisor.shim.process import SupervisorConnection
from taskd.worker.supervisor.shim.resumed_directory import ResumedDirectory
from taskd.worker.supervisor.shim.snapshotter import Snapshotter
from taskd.worker.supervisor.shim.terminator import AttemptTerminator


class AttemptSnapshots:
    """Manages one attempt's snapshots. A no-op unless `restore` is called, which happens only for `resume` tasks."""

    def __init__(
        self,
        supervisor: SupervisorConnection,
        config: AttemptConfig,
        descriptors: AttemptDescriptors,
        terminator: AttemptTerminator,
        output: AttemptOutput,
        warnings: AttemptWarnings,
    ) -> None:
        self._supervisor = supervisor
        self._config = config
        self._descriptors = descriptors
        self._terminator = terminator
        self._output = output
        self._warnings = warnings
        self.resumed: ResumedDirectory | None = None
        self._snapshotter: Snapshotter | None = None
        self._snapshot_status: SnapshotStatus | None = None  # as last reported

    @property
    def has_started(self) -> bool:
        """Whether the task has `resume` and its command has started."""
        return self._snapshot_status is not None

    @property
    def is_directory_replaced(self) -> bool:
        """Whether a later attempt on this machine replaced the scratch directory with a symlink."""
        return self.resumed is not None and self.resumed.is_replaced

    def restore(self, staging: Staging, on_unpacked: Callable[[int], None]) -> None:
        """Fill the directory with the state of the earlier attempt, if any, and with the input files."""
        self.resumed = ResumedDirectory(
            self._config.directory,
            self._config.transfer,
            self._descriptors.stored,
            self._config.start.name,
            on_unpacked,
        )
        self.resumed.fill(staging)
        self._descriptors.close_unpacked_archives(self._descriptors.stored.snapshot)

    def start(self, known_files: KnownFiles) -> None:
        """Start the snapshotter, once the files are staged. Raises OSError or NotStarted.

        The directory's paths in earlier attempts are first symlinked to it, so that paths stored in checkpoints still
        work.
        """
        if self.resumed is None:
            return
        if path := self.resumed.former_paths.find_in_use():
            text = f"an earlier attempt is still running on this machine, in {path}: start its worker again"
            raise command.NotStarted(MACHINE_ERROR, text, command.SETUP_FAILED_STATUS)
        self.resumed.former_paths.link()
        if error := self._stray_path_error():
            raise command.NotStarted(error.type, error.message, command.SETUP_FAILED_STATUS)
        self.resumed.mark_dirty()
        self._snapshotter = self._create_snapshotter(self.resumed, known_files)
        self._terminator.attach_snapshotter(self._snapshotter)
        self._snapshotter.start()

    def on_command_started(self) -> None:
        if self.resumed is not None and self._snapshotter is not None:
            self._announce_origin(self.resumed)
            self._snapshotter.on_command_started()

    def pauses_suppressed(self) -> contextlib.AbstractContextManager[object]:
        return self._snapshotter.pauses.suppressed() if self._snapshotter is not None else contextlib.nullcontext()

    def monitor(self) -> None:
        """Enforce the snapshotter's limits, check for path conflicts, and report any new snapshot or problem."""
        if self._snapshotter is None or self._snapshot_status is None:
            return
        self._snapshotter.check()
        self.fail_if_paths_conflict()
        status = replace(
            self._snapshot_status, newest=self._snapshotter.latest, problem=self._snapshotter.overdue_reason()
        ).bounded()
        if status != self._snapshot_status and self._supervisor.is_writable:
            if status.problem and not self._snapshot_status.problem:
                self._output.write_notice(status.problem)
            self._snapshot_status = status
            self._supervisor.send(shim_msg.SnapshotStatusChanged(status))

    def fail_if_paths_conflict(self) -> None:
        """Fail a `resume` attempt if the path of its directory, or one that it had earlier, now leads elsewhere.

        Programs store absolute paths in their checkpoints, and would write files there, where snapshots would miss
        them.
        """
        assert self.resumed is not None
        if self.resumed.is_replaced:
            self._terminator.fail(
                error_info(MACHINE_ERROR, "a later attempt has replaced the task's directory"), Outcome.LOST
            )
        elif error := self._stray_path_error():
            self._terminator.fail(error)

    def _stray_path_error(self) -> ErrorInfo | None:
        """Return an error if a path that the directory had in an earlier attempt now resolves to something else."""
        assert self.resumed is not None
        if not (path := self.resumed.former_paths.find_unsafe_path()):
            return None
        text = f"the task's former directory {path} exists here, so stored paths could resolve to the wrong files"
        return error_info("StrayDirectory", f"{text}: remove it, or retry with a --constraint for another machine")

    def upload_final(self, outcome: Outcome, on_progress: Callable[[DeliveryProgress], object], wait: Wait) -> None:
        """Stop the snapshotter, and upload a final snapshot for the next attempt. Requires `has_started`.

        No snapshot is needed after a success. A failed upload only adds a warning.
        """
        assert self.resumed is not None
        assert self._snapshotter is not None
        assert self._snapshot_status is not None
        self._snapshotter.join()
        if outcome is Outcome.OK or self.is_directory_replaced:
            return
        self.resumed.mark_clean()  # Before the upload, which never finishes during a cluster-wide shutdown.
        self.monitor()  # The leader also needs the last snapshot of the running program.
        try:
            self._snapshotter.take_final_snapshot(on_progress, wait)
        except (OSError, TaskdError, Interrupted) as error:
            self._warnings.add(
                f"only the task's worker has the latest state, because the snapshot failed: {describe(error)}"
            )
        else:
            self._snapshot_status = SnapshotStatus(self._snapshot_status.origin, self._snapshotter.latest)
            self._supervisor.send(shim_msg.SnapshotStatusChanged(self._snapshot_status))

    def result_id(self, *, is_success: bool) -> SnapshotId | None:
        return self._snapshotter.result_id(is_success=is_success) if self._snapshotter is not None else None

    def close(self) -> None:
        if self._snapshotter is not None:
            self._snapshotter.join()
        if self.resumed is not None:
            self.resumed.former_paths.remove()

    def _create_snapshotter(self, resumed: ResumedDirectory, known_files: KnownFiles) -> Snapshotter:
        """Create the snapshotter, which pauses the command with the cgroup freezer or, failing that, with signals."""
        freezer: Freezer = SignalFreezer()
        if self._descriptors.freezer is not None:
            freezer = CgroupFreezer(self._descriptors.freezer, self._config.assignment.memory_group)
        installed = resumed.installed_states(known_files.sent)
        return Snapshotter(
            self._config.directory,
            self._config.transfer,
            resumed.index,
            installed,
            PauseController(freezer),
            self._output.encode_for_snapshot,
        )

    def _announce_origin(self, resumed: ResumedDirectory) -> None:
        """Report what this attempt resumes from, to the supervisor and to the user on stderr."""
        self._snapshot_status = SnapshotStatus(resumed.describe_origin())
        self._supervisor.send(shim_msg.SnapshotStatusChanged(self._snapshot_status))
        if self._snapshot_status.origin.text != FRESH_START_TEXT:
            self._output.write_notice(self._snapshot_status.origin.text)
        if warning := resumed.moved_warning():
            self._warnings.add(warning)
