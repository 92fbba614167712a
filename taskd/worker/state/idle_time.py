"""Stall detection: measures how long each attempt has made no progress while not running its own code.

This single check covers all phases and task types. It is agnostic to causes: runners only report an increasing activity
counter (docs/decisions/0068-health-checks-and-stall-detection.md).
"""

import math
from collections.abc import Collection

from msgspec.structs import replace

from taskd.protocol.messages import AttemptProgress
from taskd.util.formats.limits import BUILT_IN_TYPES
from taskd.worker.state.launched_attempt import LaunchedAttempt

# Count checks rather than elapsed time, so that a suspend does not make every attempt look idle.
IDLE_CHECK_S = 5

_HANDLER_PROCESSES = ("", "handler processes")
NO_PROCESS = AttemptProgress(None, "waits for a process to run it", "starting")


def update_idle_times(attempts: Collection[LaunchedAttempt]) -> bool:
    """Update each attempt's `idle_s`, and return whether any changed. Call this every IDLE_CHECK_S.

    An attempt is not idle while one that it may be waiting for makes progress: an attempt in the same wait queue that
    was already launched when this one last advanced. Later attempts therefore cannot mask a hung one.
    """
    oldest_active_at: dict[tuple[str, str], float] = {}  # launch time of the oldest active attempt per wait queue
    for attempt in attempts:
        if attempt.has_advanced or not attempt.phase:
            queue_key = _wait_queue_key(attempt)
            oldest_active_at[queue_key] = min(oldest_active_at.get(queue_key, math.inf), attempt.launched_at)
    has_changed = False
    for attempt in attempts:
        if attempt.phase and not attempt.has_advanced:
            waiting_since = max(attempt.launched_at, attempt.advanced_at)
            is_waiting_for_other = oldest_active_at.get(_wait_queue_key(attempt), math.inf) <= waiting_since
            idle_s = 0 if is_waiting_for_other else attempt.idle_s + IDLE_CHECK_S
            progress = replace(attempt.progress or NO_PROCESS, idle_s=idle_s)
            has_changed |= progress != attempt.progress
            attempt.progress = progress
        attempt.has_advanced = False
    return has_changed


def _wait_queue_key(attempt: LaunchedAttempt) -> tuple[str, str]:
    """Return a key shared by attempts that may be waiting for each other.

    Handler calls all wait for the handler processes. Other attempts are grouped by owner and phase, because they share
    downloads, uploads and the cache.
    """
    if attempt.spec.type not in BUILT_IN_TYPES and attempt.phase in ("", "starting"):
        return _HANDLER_PROCESSES
    return attempt.spec.owner, attempt.phase
