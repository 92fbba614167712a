"""Stall detection: measures how long each attempt has made no progress while not running its own code.

This single check covers all phases and task types. It is agnostic to causes: runners only report an increasing activity
counter (docs/decisions/0068-health-checks-and-stall-detection.md).
"""

from __future__ import annotations

import math
from collections.abc import Collection

from msgspec.structs import replace

from taskd.protocol.messages import AttemptProgress
from taskd.util.formats.limits import BUILT_IN_TYPES
from taskd.worker.state.begun_attempt import BegunAttempt

# Count checks rather than elapsed time, so that a suspend does not make every attempt look idle.
IDLE_CHECK_S = 5

_HANDLER_PROCESSES = ("", "handler processes")
NO_PROCESS = AttemptProgress(None, "waits for a process to run it", "starting")


def count_idle_time(attempts: Collection[BegunAttempt]) -> bool:
    """Update each attempt's `idle_s`, and return whether any changed. Call this every IDLE_CHECK_S.

    An attempt is not idle while one that it may be waiting for makes progress: an attempt in the same wait queue that
    was already launched when this one last advanced. Later attempts therefore cannot mask a hung one.
    """
    first_active: dict[tuple[str, str], float] = {}  # launch time of the oldest active attempt per wait queue
    for attempt in attempts:
        if attempt.has_advanced or not attempt.phase:
            line = _line_of(attempt)
            first_active[line] = min(first_active.get(line, math.inf), attempt.begun_at)
    has_changed = False
    for attempt in attempts:
        if attempt.phase and not attempt.has_advanced:
            waits_since = max(attempt.begun_at, attempt.advanced_at)
            waits_for_other = first_active.get(_line_of(attempt), math.inf) <= waits_since
            idle_s = 0 if waits_for_other else attempt.idle_s + IDLE_CHECK_S
            progress = replace(attempt.progress or NO_PROCESS, idle_s=idle_s)
            has_changed |= progress != attempt.progress
            attempt.progress = progress
        attempt.has_advanced = False
    return has_changed


def _line_of(attempt: BegunAttempt) -> tuple[str, str]:
    """Return a key shared by attempts that may be waiting for each other.

    Handler calls all wait for the handler processes. Other attempts are grouped by owner and phase, because they share
    downloads, uploads and the cache.
    """
    if attempt.spec.type not in BUILT_IN_TYPES and attempt.phase in ("", "starting"):
        return _HANDLER_PROCESSES
    return attempt.spec.owner, attempt.phase
