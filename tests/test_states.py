"""The diagram in docs/reference/states.md matches the state transition table."""

from __future__ import annotations

import re
from pathlib import Path

from taskd.core.tasks.spec import TRANSITIONS, TaskState

DIAGRAM = Path(__file__).parent.parent / "docs" / "reference" / "states.svg"
S = TaskState

# Rare transitions that would clutter the diagram. The text below it explains them.
NOT_DRAWN = {
    (S.SCHEDULED, S.SUCCEEDED),
    (S.WAITING, S.SUCCEEDED),
    (S.WAITING, S.SCHEDULED),
    (S.WAITING, S.EXPIRED),
    (S.QUEUED, S.SUCCEEDED),
    (S.RETRYING, S.SUCCEEDED),
    # A result can arrive before the message that the task has started.
    *((S.ASSIGNED, state) for state in (S.SUCCEEDED, S.FAILED, S.TIMED_OUT, S.RETRYING)),
    # Failures are deferred only while a scheduler is missing.
    *((state, then) for state in TRANSITIONS for then in TRANSITIONS[state] if S.DEFERRED in (state, then)),
    # An array shows as `running`, but is not assigned to a worker.
    *((state, then) for state in TRANSITIONS for then in TRANSITIONS[state] if S.OPEN in (state, then)),
}


def test_the_diagram_of_states_is_the_table_of_transitions() -> None:
    steps = {(state, then) for state in TRANSITIONS for then in TRANSITIONS[state]}
    assert steps >= NOT_DRAWN, "a transition in NOT_DRAWN no longer exists"
    arrows = " ".join(re.findall(r'data-steps="([^"]+)"', DIAGRAM.read_text()))
    assert set(arrows.split()) == {f"{state.display_name}:{then.display_name}" for state, then in steps - NOT_DRAWN}
