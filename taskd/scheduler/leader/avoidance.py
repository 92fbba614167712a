"""Makes a task temporarily avoid the workers where it failed or could not start.

Otherwise a broken worker would get every retry, because it fails quickly and so always has a free slot. Avoidance is
derived from the task's record alone, so it survives a leader change.
"""

from taskd.core.tasks.retry import is_failure
from taskd.core.tasks.spec import Attempt, Outcome
from taskd.core.tasks.task import Task

# How long a retry avoids the workers where its task has failed. The time counts from when the retry is ready, because
# the backoff can be longer.
AVOID_S = 60.0


def avoided_workers(task: Task, now_utc: float) -> frozenset[int]:
    """Return the node IDs of the workers where a task failed or could not start, until avoidance expires."""
    if not task.record.attempts:
        return frozenset()
    if abs(now_utc - avoidance_start_utc(task)) >= avoidance_duration_s(task):  # The clock may have been set back.
        return frozenset()
    return frozenset(attempt.worker for attempt in task.record.attempts if _is_failed_or_rejected(attempt))


def avoidance_duration_s(task: Task) -> float:
    """Return how long a task's retry stays away from the workers where it failed: usually AVOID_S.

    An HTTP 503 is often brief. So if all failures were 503s, the duration is only as long as the task has been getting
    them.
    """
    failed = [attempt for attempt in task.record.attempts if _is_failed_or_rejected(attempt)]
    if failed and all(attempt.outcome is Outcome.UNAVAILABLE for attempt in failed):
        return min(avoidance_start_utc(task) - failed[0].dispatched_utc, AVOID_S)
    return AVOID_S


def avoidance_start_utc(task: Task) -> float:
    """Return when a retry starts avoiding workers: when it became ready, or was first dispatched.

    Recalling a retry therefore does not restart the period.
    """
    since_utc = task.changed_s
    for attempt in reversed(task.record.attempts):
        if _is_failed_or_rejected(attempt):
            break
        since_utc = attempt.dispatched_utc
    return since_utc


def _is_failed_or_rejected(attempt: Attempt) -> bool:
    return is_failure(attempt.outcome) or attempt.outcome in (Outcome.RETURNED, Outcome.UNAVAILABLE)
