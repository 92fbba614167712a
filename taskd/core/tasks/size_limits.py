"""Size limits on everything that users, their code and workers can put into a task's row.

A row is replicated in one message, and a report is sent in one message. Stored data that does not fit in a message
would block replication, or a worker, forever. tests/core/test_size_limits.py sums these limits and compares them with
the frame size.

The worker enforces the limits on a report before writing its journal, so no runner can skip them. The leader enforces
them again, because it does not trust a worker key. Splitting a row across messages would not help: it is also read and
written whole.
"""

from msgspec.structs import replace

from taskd.core.tasks.spec import (
    RESULT_BYTES_MAX,
    UNREADABLE_REPORT,
    ErrorInfo,
    Outcome,
    Record,
    Report,
    TaskSpec,
    decode_report,
    encode,
)
from taskd.errors import TooLarge
from taskd.protocol.messages import AttemptEnded, AttemptStarted
from taskd.util.formats.json_depth import exceeds_depth
from taskd.util.formats.limits import TIMESTAMP_MAX

SPEC_BYTES_MAX = 4 << 20
ARRAY_SPEC_BYTES_MAX = 14 << 20  # An array holds its tasks' items, but has no attempts.
REPORT_BYTES_MAX = 2 << 20  # Enough for a maximum-size result, error, two tails and inline files.
# Levels of lists and objects. Recursive Python code fails at 1000, minus the caller's stack depth.
PARAMS_DEPTH_MAX = 512
RESULT_DEPTH_MAX = 200
RECORD_BYTES_MAX = 8 << 20

_OUTCOMES = frozenset(Outcome)


# -- Specs -------------------------------------------------------------------------------------------------------------


def check_spec_size(spec: TaskSpec, spec_bytes: bytes) -> None:
    """Raise TooLarge if the encoded spec exceeds its size limit."""
    bytes_max = SPEC_BYTES_MAX if spec.array is None else ARRAY_SPEC_BYTES_MAX
    if len(spec_bytes) > bytes_max:
        raise TooLarge(f"the task is too large: {len(spec_bytes)} bytes (the limit is {bytes_max})")


# -- Reports -----------------------------------------------------------------------------------------------------------


def sanitize_attempt_ended(ended: AttemptEnded) -> AttemptEnded:
    """Enforce the size and value limits on an attempt's final report, so that every node can store and decode it.

    A report that exceeds the limits gets an error instead. An attempt that loses its result this way counts as failed.
    """
    substitute = _substitute_report(ended.report)
    has_valid_times = 0.0 <= ended.started_utc <= TIMESTAMP_MAX and 0.0 <= ended.ended_utc <= TIMESTAMP_MAX
    if substitute is None and has_valid_times and ended.outcome in _OUTCOMES:
        return ended
    outcome = ended.outcome if ended.outcome in _OUTCOMES else Outcome.EXCEPTION
    if substitute is not None and outcome == Outcome.OK:
        outcome = Outcome.EXCEPTION
    report = ended.report if substitute is None else substitute
    started_utc, ended_utc = _valid_time_utc(ended.started_utc), _valid_time_utc(ended.ended_utc)
    return AttemptEnded(ended.key, outcome, started_utc, ended_utc, report, ended.declared_retries)


def sanitize_attempt_started(started: AttemptStarted) -> AttemptStarted:
    """Replace out-of-range values in an attempt's start or progress report, so that every node accepts it."""
    progress = started.progress.bounded() if started.progress is not None else None
    return AttemptStarted(
        started.key, _valid_time_utc(started.started_utc), progress, started.snapshots, started.memory_bytes
    )


def _valid_time_utc(time_utc: float) -> float:
    """Return `time_utc` if messages can carry it, or else 0, which means unknown."""
    return time_utc if 0.0 <= time_utc <= TIMESTAMP_MAX else 0.0


def _substitute_report(data: bytes) -> bytes | None:
    """Return an error report to store in place of an oversized or unreadable attempt report, else None.

    If only the result is too large or too deeply nested, the rest of the report is kept.
    """
    if len(data) > REPORT_BYTES_MAX:
        message = f"the attempt's report is too large: {len(data)} bytes (the limit is {REPORT_BYTES_MAX})"
        return encode(Report(error=ErrorInfo("ResultTooLarge", message)))
    report = decode_report(data)
    if report is UNREADABLE_REPORT:
        return encode(report)
    result = report.result
    if len(result) > RESULT_BYTES_MAX:
        message = f"the result is too large: {len(result)} bytes of JSON (the limit is {RESULT_BYTES_MAX})"
    elif exceeds_depth(result, RESULT_DEPTH_MAX):
        message = f"the result has more than {RESULT_DEPTH_MAX} levels of lists and objects"
    else:
        return None
    without_result = encode(replace(report, result=b"", error=ErrorInfo("ResultTooLarge", message)))
    return _substitute_report(without_result) or without_result  # The new error may itself exceed the limit.


# -- Records -----------------------------------------------------------------------------------------------------------


def encode_record(record: Record) -> bytes:
    """Encode a record in at most RECORD_BYTES_MAX.

    An oversized record is trimmed in place: first its oldest reports, then its oldest attempts. The last attempt and
    the last one with snapshots are always kept.
    """
    data = encode(record)
    if len(data) <= RECORD_BYTES_MAX:
        return data
    earlier_attempts = record.attempts[:-1]
    excess_bytes = len(data) - RECORD_BYTES_MAX
    for attempt in earlier_attempts:
        if excess_bytes > 0:
            excess_bytes -= len(attempt.report)
            attempt.report = b""
    dropped = set()
    last_with_snapshots = next((attempt for attempt in reversed(record.attempts) if attempt.snapshots), None)
    for attempt in earlier_attempts:
        if excess_bytes > 0 and attempt is not last_with_snapshots:
            excess_bytes -= len(encode(attempt))
            dropped.add(id(attempt))
    record.attempts = [attempt for attempt in record.attempts if id(attempt) not in dropped]
    return encode(record)
