"""The diagram in docs/reference/states.md matches the state transition table."""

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
    *(
        (state, next_state)
        for state in TRANSITIONS
        for next_state in TRANSITIONS[state]
        if S.DEFERRED in (state, next_state)
    ),
    # An array shows as `running`, but is not assigned to a worker.
    *(
        (state, next_state)
        for state in TRANSITIONS
        for next_state in TRANSITIONS[state]
        if S.OPEN in (state, next_state)
    ),
}


def test_state_diagram_matches_transition_table() -> None:
    transitions = {(state, next_state) for state in TRANSITIONS for next_state in TRANSITIONS[state]}
    assert transitions >= NOT_DRAWN, "a transition in NOT_DRAWN no longer exists"
    arrows = " ".join(re.findall(r'data-steps="([^"]+)"', DIAGRAM.read_text()))
    assert set(arrows.split()) == {
        f"{state.display_name}:{next_state.display_name}" for state, next_state in transitions - NOT_DRAWN
    }
