"""Chooses which reasons for waiting are worth a line, for a user who watches a task."""

from __future__ import annotations

from taskd.client.request import Json

USUAL_STEP_S = 3.0  # Each task is assigned and set up. Such a step is news only if it takes longer than this.
REPEAT_S = 120.0  # A long step of the setup shows its progress this often.
BRIEF_REASONS = frozenset({"Starting", "Running", "Ended"})  # These pass too quickly to be read.
USUAL_STEPS = frozenset({"Assigned", "Setup"})


class WaitNotes:
    """The lines about one task. Each reason is printed once."""

    def __init__(self, name: str) -> None:
        """`name` begins a line, as in "task 5b3f2a1c"."""
        self._name = name
        self._subject = ""
        self._due_at: float | None = None  # None: there is nothing more to say about the subject

    def line_for(self, why: Json, now: float) -> str:
        """The line to print for an answer of `explain`; empty if nothing is due. `now` is monotonic.

        A new reason is printed at once, but a usual step only after USUAL_STEP_S. Only steps of the setup are repeated.
        """
        if why["reason"] in BRIEF_REASONS:
            return ""
        text: str = why["text"]
        is_setup = why["reason"] == "Setup"
        subject = text.partition(": ")[0] if is_setup else text  # The number after the colon changes all the time.
        if subject != self._subject:
            self._subject = subject
            self._due_at = now + USUAL_STEP_S if why["reason"] in USUAL_STEPS else now
        if self._due_at is None or now < self._due_at:
            return ""
        self._due_at = now + REPEAT_S if is_setup else None
        return text if is_setup else f"{self._name} is {why['state']}: {text}"
