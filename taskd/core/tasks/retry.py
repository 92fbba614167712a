"""Pure functions that decide whether and when a task is retried."""

from collections.abc import Sequence
from itertools import takewhile
from random import Random

from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import Attempt, Backoff, Outcome, Record, TaskSpec, decode_report

UNSTARTED_PER_LOSS = 10
LOSSES_MAX = 20  # Regardless of how long the attempts ran, unless `crash_limit` is higher.
LONG_RUN_S = 600.0  # A task that crashes its worker usually does so sooner.
UNAVAILABLE_S_MAX = 600.0  # This long after a task's first 503, each further 503 counts as a failure.
UNAVAILABLE_DELAY_S_MAX = 30.0

_WITHOUT_RESULT = frozenset({None, Outcome.LOST, Outcome.PREEMPTED, Outcome.RETURNED})
_UNCOUNTED = frozenset({Outcome.LOST, Outcome.PREEMPTED, Outcome.RETURNED, Outcome.UNAVAILABLE, Outcome.OK})


def idempotency_key(task_id: bytes, spec: TaskSpec) -> bytes:
    """Return the ID that identifies a task's work across its attempts and its manual retries."""
    if not spec.key_source:
        return task_id
    return spec.key_source if spec.array_task is None else array_task_id(spec.key_source, spec.array_task.index)


def is_failure(outcome: Outcome | None) -> bool:
    """Whether the task itself failed in an attempt, as opposed to being lost or requeued."""
    return outcome is not None and outcome not in _UNCOUNTED


def allowed_retries(spec: TaskSpec, record: Record) -> int:
    """Return how often a task may be retried after a failure.

    A task that inherits its retries has those of the instance that last ran it, and none before its first result.
    """
    if not spec.inherits_retries:
        return spec.retries
    return next((it.declared_retries for it in reversed(record.attempts) if it.outcome not in _WITHOUT_RESULT), 0)


def count_failures(record: Record) -> int:
    """Count the attempts that count against `retries`."""
    return sum(1 for attempt in without_duplicates(record) if is_failure(attempt.outcome))


def without_duplicates(record: Record) -> list[Attempt]:
    """Return the attempts, without the redundant replacements for one that was presumed lost but reappeared."""
    kept: list[Attempt] = []
    for attempt in record.attempts:
        while kept and kept[-1].number > attempt.number:  # An adoption moves an attempt after its replacements.
            kept.pop()
        kept.append(attempt)
    return kept


def is_unavailable_retry_free(spec: TaskSpec, record: Record, now_utc: float) -> bool:
    """Whether this task may run again after an HTTP 503 without using a retry. This holds only for a limited time."""
    return spec.on_lost != "fail" and _unavailable_for_s(record, now_utc) < UNAVAILABLE_S_MAX


def unavailable_delay_s(record: Record, now_utc: float) -> float:
    """Return the retry delay after a 503: as long as the task has been getting 503s, so that delays double.

    They stop growing at UNAVAILABLE_DELAY_S_MAX, but a longer `Retry-After` wins. The result is capped at the remainder
    of UNAVAILABLE_S_MAX.
    """
    elapsed_s = _unavailable_for_s(record, now_utc)
    delay_s = max(decode_report(record.attempts[-1].report).backoff_s_min, min(elapsed_s, UNAVAILABLE_DELAY_S_MAX))
    return min(delay_s, UNAVAILABLE_S_MAX - elapsed_s)


def _unavailable_for_s(record: Record, now_utc: float) -> float:
    """Return the time since the first attempt that got a 503 was dispatched, or 0 if there is none."""
    for attempt in record.attempts:
        if attempt.outcome is Outcome.UNAVAILABLE:
            return max(0.0, now_utc - attempt.dispatched_utc)
    return 0.0


def is_lost_too_often(record: Record, crash_limit: int) -> bool:
    """Whether the task is probably crashing its workers. Each long run resets the count for `crash_limit`."""
    attempts = without_duplicates(record)
    since_long_run = list(takewhile(lambda attempt: not attempt.has_run_long, reversed(attempts)))
    return count_losses(since_long_run) >= crash_limit or count_losses(attempts) >= max(crash_limit, LOSSES_MAX)


def count_losses(attempts: Sequence[Attempt]) -> int:
    """Count the lost attempts that are evidence that the task crashes its workers.

    An attempt that had started counts fully. One that had not counts a tenth: it was probably only waiting, but may
    have crashed the worker before its start was reported. An attempt abandoned in favor of another does not count.
    """
    lost = [attempt for attempt in attempts if attempt.outcome is Outcome.LOST and not attempt.is_surplus]
    started = sum(1 for attempt in lost if attempt.started_utc)
    return started + (len(lost) - started) // UNSTARTED_PER_LOSS


def backoff_delay_s(backoff: Backoff, failure_count: int, random: Random) -> float:
    """Return the delay after failure number `failure_count` (1-based): capped exponential backoff with jitter.

    The jitter keeps tasks that failed together from retrying together.
    """
    try:
        base_s = backoff.initial_s * backoff.factor ** (failure_count - 1)
    except OverflowError:
        base_s = backoff.max_s if backoff.initial_s else 0.0
    return min(base_s, backoff.max_s) * (1 + backoff.jitter * (2 * random.random() - 1))
