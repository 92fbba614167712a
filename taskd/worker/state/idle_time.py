"""Measures for how long each attempt has made no progress, while it is not running its own code.

This is the one check for all phases and all types of tasks. It knows no causes: a runner only reports a number that
grows (docs/decisions/0068-health-checks-and-stall-detection.md).
"""

from __future__ import annotations

import math
from collections.abc import Collection

from msgspec.structs import replace

from taskd.protocol.messages import AttemptProgress
from taskd.util.formats.limits import BUILT_IN_TYPES
from taskd.worker.state.begun_attempt import BegunAttempt

# Checks are counted instead of time, so a machine that was suspended does not find all its attempts idle.
IDLE_CHECK_S = 5

_HANDLER_PROCESSES = ("", "handler processes")
NO_PROCESS = AttemptProgress(None, "waits for a process to run it", "starting")


def count_idle_time(attempts: Collection[BegunAttempt]) -> bool:
    """Update `idle_s` in the progress of these attempts. To be called every IDLE_CHECK_S. Returns whether any changed.

    An attempt is not idle while an attempt that it may be waiting for makes progress. That is one in the same line,
    which was already there when this attempt last advanced. So later attempts cannot hide one that hangs.
    """
    first_active: dict[tuple[str, str], float] = {}  # for each line, when its oldest active attempt was begun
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
    """A key for the line in which an attempt may be waiting behind other attempts.

    Calls of handlers wait for the handler processes. Otherwise, the attempts of one owner in the same phase form a
    line, because they share downloads, uploads and the cache.
    """
    if attempt.spec.type not in BUILT_IN_TYPES and attempt.phase in ("", "starting"):
        return _HANDLER_PROCESSES
    return attempt.spec.owner, attempt.phase
