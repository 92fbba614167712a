"""The last phase of an attempt: uploads its final snapshot and its result files."""

import shlex

from taskd.core.tasks.spec import Outcome, ResultFiles, error_info
from taskd.errors import TaskdError, describe
from taskd.files.staging import Staging
from taskd.files.upload import DeliveryProgress, ResultUpload, Wait
from taskd.worker.supervisor import shim_messages as shim_msg
from taskd.worker.supervisor.machine_check import error_type
from taskd.worker.supervisor.shim.attempt_config import AttemptConfig
from taskd.worker.supervisor.shim.attempt_output import AttemptOutput, AttemptWarnings
from taskd.worker.supervisor.shim.descendants import Descendants
from taskd.worker.supervisor.shim.event_loop import RETRY_S, ShimEventLoop
from taskd.worker.supervisor.shim.lifecycle import Interrupted
from taskd.worker.supervisor.shim.process import SupervisorConnection
from taskd.worker.supervisor.shim.retention import DirectoryRetention
from taskd.worker.supervisor.shim.snapshots import AttemptSnapshots
from taskd.worker.supervisor.shim.snapshotter import with_full_store_timeout
from taskd.worker.supervisor.shim.terminator import AttemptTerminator


class ResultDelivery:
    """Uploads an attempt's final snapshot and result files.

    Each upload first sends the attempt's result so far, which the supervisor reports if the upload stalls.
    """

    def __init__(
        self,
        supervisor: SupervisorConnection,
        config: AttemptConfig,
        processes: Descendants,
        terminator: AttemptTerminator,
        output: AttemptOutput,
        warnings: AttemptWarnings,
        snapshots: AttemptSnapshots,
        loop: ShimEventLoop,
        staging: Staging,
        retention: DirectoryRetention,
    ) -> None:
        self._supervisor = supervisor
        self._config = config
        self._processes = processes
        self._terminator = terminator
        self._output = output
        self._warnings = warnings
        self._snapshots = snapshots
        self._loop = loop
        self._staging = staging
        self._retention = retention
        self.result_files: ResultFiles | None = None
        self._wait_with_timeout = with_full_store_timeout(self._wait_before_retry)
        self._reported_reasons: set[str] = set()  # why the upload was delayed

    def send_final_snapshot(self, result: shim_msg.AssignmentFinished) -> None:
        self._supervisor.send(shim_msg.DeliveryStarted(result))
        self._snapshots.upload_final(result.outcome, self._report_delivery, self._wait_with_timeout)

    def send_results(self, result: shim_msg.AssignmentFinished) -> None:
        """Upload the task's result files. If that fails, an otherwise successful attempt fails.

        A cancel or timeout does not interrupt this step. The supervisor aborts it if it stalls: see delivery.py.
        """
        self._supervisor.send(shim_msg.DeliveryStarted(result))
        is_success = result.outcome is Outcome.OK
        snapshot_id = self._snapshots.result_id(is_success=is_success)
        # A failed command's files may be what is filling the store's disk, in which case waiting never helps.
        wait: Wait = self._wait_before_retry if is_success else self._wait_with_timeout
        try:
            members = self._staging.find_results(self._warnings.add, status=self._processes.status)
            manifest = self._staging.manifest
            if members or (manifest and is_success):
                upload = ResultUpload(
                    self._config.transfer, members, self._report_delivery, wait, snapshot_id, manifest
                )
                self.result_files = upload.run(self._warnings.add)
                self._retention.on_results_uploaded(sum(member.size for member in members))
        except (OSError, TaskdError, Interrupted) as error:
            message = f"the task's results cannot be returned: {describe(error)}"
            if self._retention.can_retain:
                message += f". They stay on the worker. To download them: {self._fetch_command()}"
            if is_success:
                self._terminator.fail(error_info(error_type(error), message))
            else:
                self._warnings.add(message)  # The command's own failure is the error.

    def _fetch_command(self) -> str:
        attempt = self._config.command_line.environment["TASKD_ATTEMPT"]
        return f"taskd fetch {self._config.start.task} {shlex.join(self._config.transfer.fetch)} --attempt {attempt}"

    def _report_delivery(self, progress: DeliveryProgress) -> None:
        if self._supervisor.is_writable:  # Never block the upload on a supervisor that is not reading.
            self._supervisor.send(shim_msg.DeliveryAdvanced(progress))

    def _wait_before_retry(self, error: TaskdError) -> None:
        """Pause because the results cannot be stored right now. Raises Interrupted."""
        reason = error.message
        if reason not in self._reported_reasons:
            self._reported_reasons.add(reason)
            self._retention.record_known_files()
            self._output.write_notice(f"waiting to upload files: {reason}")
        self._loop.handle_events(RETRY_S)
        if self._supervisor.is_closed:
            raise Interrupted(f"the task was stopped while waiting to upload files: {reason}")
