"""Decides which wait reasons to print for a user who is watching a task."""

from taskd.client.request import Json

ROUTINE_STEP_S = 3.0  # Every task is assigned and set up. Such a step is reported only if it takes longer than this.
REPEAT_S = 120.0  # A long setup step shows its progress this often.
BRIEF_REASONS = frozenset({"Starting", "Running", "Ended"})  # These pass too quickly to be read.
ROUTINE_STEPS = frozenset({"Assigned", "Setup"})


class WaitNotes:
    """Produces the status lines for one waiting task. Each reason is printed once."""

    def __init__(self, name: str) -> None:
        """`name` begins a line, as in "task 5b3f2a1c"."""
        self._name = name
        self._subject = ""
        self._due_at: float | None = None  # None if there is nothing more to report about the subject

    def line_for(self, explanation: Json, now: float) -> str:
        """Return the line to print for an `explain` response, or "" if none is due. `now` is monotonic.

        A new reason is printed immediately, but a routine step only after ROUTINE_STEP_S. Only setup steps are
        repeated.
        """
        if explanation["reason"] in BRIEF_REASONS:
            return ""
        text: str = explanation["text"]
        is_setup = explanation["reason"] == "Setup"
        subject = text.partition(": ")[0] if is_setup else text  # The number after the colon changes all the time.
        if subject != self._subject:
            self._subject = subject
            self._due_at = now + ROUTINE_STEP_S if explanation["reason"] in ROUTINE_STEPS else now
        if self._due_at is None or now < self._due_at:
            return ""
        self._due_at = now + REPEAT_S if is_setup else None
        return text if is_setup else f"{self._name} is {explanation['state']}: {text}"
