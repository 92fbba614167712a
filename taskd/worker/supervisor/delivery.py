"""The supervisor's view of a result upload: its progress, its stall timeout, and the outcome if it is abandoned.

The shim packs and uploads the files, and may block while doing so. The supervisor therefore aborts a delivery by
killing the shim, and reports the command's outcome on its behalf.
"""

from msgspec.structs import replace

from taskd.core.tasks.spec import Outcome, error_info
from taskd.files.leftover_files import DiskUsage
from taskd.files.upload import DeliveryProgress
from taskd.protocol.messages import AttemptProgress
from taskd.util.formats.sizes import format_size
from taskd.worker.supervisor import process_tree
from taskd.worker.supervisor.shim_messages import AssignmentFinished

# After a cancel or stop, a delivery is abandoned after this long without progress. Otherwise it has no time limit.
STALL_TIMEOUT_S = 60.0
# After the last byte, the leader replicates the archive to its standbys before responding. It gives up below this rate.
REPLICATION_BYTES_PER_S_MIN = 1 << 20
# An upload restarts after a failover. After this many uploads, only bytes past the high-water mark count as progress.
COUNTED_UPLOADS_MAX = 3
REPORT_AFTER_S = 0.2  # A shorter delivery is not reported to the worker, so it keeps its slot.
REPORT_IMMEDIATELY_BYTES = 1 << 20
REPORT_INTERVAL_S = 1.0
NAME_CHARS_MAX = 200


class Delivery:
    """Tracks an attempt's files from the exit of its command until they are stored. All times are monotonic.

    Args:
        command_result: The command's outcome, without its files.
    """

    def __init__(self, command_result: AssignmentFinished, shim_pid: int, now: float, owner: str) -> None:
        self.command_result = command_result
        self.owner = owner
        # Owners whose commands were starved of disk space by these files, and the free space they are waiting for.
        self.starved_owners: dict[str, DiskUsage] = {}
        self._was_reported = False
        self._shim_pid = shim_pid
        self._progress: DeliveryProgress | None = None  # None while the shim is still scanning for files.
        self._advanced_at = now
        self._upload_count = 0  # uploads that have sent bytes, up to COUNTED_UPLOADS_MAX
        self._high_water_mark = (0, 0.0)  # furthest (upload number, fraction) so far; upload 0 is packing
        self._search_cpu_s = 0.0
        self.activity = 0  # incremented on each sign of progress
        self._report_at = now + REPORT_AFTER_S

    @property
    def usage(self) -> DiskUsage:
        """The disk space and inodes that the files occupy. Zero until the shim has found them."""
        return DiskUsage() if self._progress is None else DiskUsage(self._progress.size_bytes, self._progress.files)

    @property
    def is_snapshot(self) -> bool:
        """Whether the shim is uploading the final snapshot of a `resume` directory rather than result files."""
        return self._progress is not None and not self._progress.files

    def record_progress(self, progress: DeliveryProgress, now: float) -> None:
        """Record the progress of a result upload, and reset the stall timer if it got further than ever before.

        A restarted upload counts as progress only up to COUNTED_UPLOADS_MAX times, so endless retries still time out.
        Each part of a snapshot starts afresh.
        """
        previous = self._progress
        self._progress = progress
        has_started_upload = bool(progress.archive) and not (previous and previous.archive)  # A client may follow it.
        if (has_started_upload or not self._was_reported) and progress.size_bytes >= REPORT_IMMEDIATELY_BYTES:
            self._report_at = now
        if previous is not None and progress.part != previous.part:
            self._upload_count = 0
            self._high_water_mark = (0, 0.0)
        if not progress.fraction:
            return
        if progress.step == "sends" and (previous is None or not previous.fraction):
            self._upload_count = min(self._upload_count + 1, COUNTED_UPLOADS_MAX)
        if (point := (self._upload_count, progress.fraction)) > self._high_water_mark:
            self._high_water_mark = point
            self._advanced_at = now
            self.activity += 1

    def poll_report(self, now: float) -> AttemptProgress | None:
        """Return the progress to report to the worker and schedule the next report, or return None if none is due.

        `activity` shows the worker that the delivery is not stuck, so it also increases in the two phases that send no
        bytes: while the shim spends CPU time scanning for files, and while the leader replicates them to its standbys.
        """
        if now < self._report_at:
            return None
        self._report_at = now + REPORT_INTERVAL_S
        self._was_reported = True
        progress = self._progress
        if progress is None:
            cpu_s = process_tree.cpu_s(self._shim_pid)
            self.activity += cpu_s != self._search_cpu_s
            self._search_cpu_s = cpu_s
            return AttemptProgress(None, "looks for the files to return", "sending_results", self.activity)
        if progress.wait_reason:
            text = f"waits to send {_describe_files(progress)}: {progress.wait_reason}"
            return AttemptProgress(None, text, "sending_results", self.activity, progress.is_store_full).bounded()
        if now < self._advanced_at + _replication_s(progress):
            self.activity += 1
        text = f"{progress.step} {_describe_files(progress)}"
        return AttemptProgress(progress.fraction, text, "sending_results", self.activity, archive=progress.archive)

    def stall_reason(self, stop_requested_at: float, now: float) -> str:
        """Return the reason to abandon this delivery, or "" if it may continue.

        Args:
            stop_requested_at: When the attempt was first cancelled or stopped, or infinity if it was not.
        """
        progress = self._progress
        limit_s = STALL_TIMEOUT_S + (_replication_s(progress) if progress is not None else 0.0)
        if now < max(self._advanced_at, stop_requested_at) + limit_s:
            return ""
        cause = f" ({progress.wait_reason})" if progress is not None and progress.wait_reason else ""
        return f"the task had to stop, and its upload made no progress for {limit_s:.0f} s{cause}"

    def result_without_files(self, reason: str) -> AssignmentFinished:
        """Return the attempt's outcome when its result upload is abandoned, with a warning about the files.

        `reason` completes a "because ..." clause. A success without its files does not count, so the task runs again
        unless it was cancelled.
        """
        progress = self._progress
        if progress is None:
            subject = "the result files are"
        elif not progress.files:
            subject = "the latest state of the task's directory is"
        elif progress.files == 1:
            subject = f"{progress.first_name[:NAME_CHARS_MAX]} ({format_size(progress.size_bytes)}) is"
        else:
            subject = f"{_describe_files(progress)}, including {progress.first_name[:NAME_CHARS_MAX]}, are"
        command_result = self.command_result
        warning = f"{subject} only on the worker, because {reason}"
        report = replace(command_result.report, warnings=(*command_result.report.warnings, warning))
        if command_result.outcome is not Outcome.OK:
            return replace(command_result, report=report)
        error = error_info("FilesLost", "the command succeeded, but its files were not uploaded")
        return replace(command_result, outcome=Outcome.PREEMPTED, report=replace(report, error=error))


def _replication_s(progress: DeliveryProgress) -> float:
    """Return the time allowed for replicating the files to the standbys, or 0 until the last byte is sent."""
    is_sent = progress.step == "sends" and progress.fraction == 1
    return progress.size_bytes / REPLICATION_BYTES_PER_S_MIN if is_sent else 0.0


def _describe_files(progress: DeliveryProgress) -> str:
    if not progress.files:
        return f"a snapshot of its directory ({format_size(progress.size_bytes)})"
    files = "1 file" if progress.files == 1 else f"{progress.files:,} files"
    return f"{files} ({format_size(progress.size_bytes)})"
