"""Which shim reports count as result upload progress."""

import os

from taskd.core.tasks.spec import Outcome, Report
from taskd.files.upload import DeliveryProgress
from taskd.worker.supervisor.delivery import COUNTED_UPLOADS_MAX, STALL_TIMEOUT_S, Delivery
from taskd.worker.supervisor.shim_messages import AssignmentFinished

SIZE_BYTES = 4 << 20


def try_and_fail(delivery: Delivery, now: float) -> int:
    """Simulate a full upload that the store then rejects, and return the activity value that the worker sees."""
    delivery.record_progress(DeliveryProgress(1, SIZE_BYTES, "model", "sends", 1.0), now)
    report = delivery.poll_report(now + 1.0)
    delivery.record_progress(DeliveryProgress(1, SIZE_BYTES, "model", "sends", 0.0, "the disk is full"), now + 1.0)
    assert report is not None
    return report.activity


def test_repeatedly_failing_upload_counts_as_stalled() -> None:
    delivery = Delivery(AssignmentFinished(Outcome.OK, 0.0, Report()), os.getpid(), now=0.0, owner="ann")
    times = range(0, round(2 * STALL_TIMEOUT_S), 5)
    activities = [try_and_fail(delivery, now) for now in times]
    assert len(set(activities)) == COUNTED_UPLOADS_MAX
    assert "the disk is full" in delivery.stall_reason(stop_requested_at=0.0, now=times[-1])
