"""The exception for a violated invariant."""


class Violation(AssertionError):
    """An invariant was violated. `invariant` is its number."""

    def __init__(self, invariant: str, text: str) -> None:
        super().__init__(f"invariant {invariant}: {text}")
        self.invariant = invariant
