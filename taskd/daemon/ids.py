"""Generates UUIDv7 task IDs (RFC 9562). They are time-ordered, so new rows append to the database's B-tree."""

from taskd.api.ids import FUTURE_S_MAX
from taskd.client.ids import IdGenerator

NO_ID = bytes(16)  # Sorts before every ID.


class IdSource(IdGenerator):
    """Generates strictly increasing IDs, unless the clock is set back by more than FUTURE_S_MAX.

    Without that exception, a clock that was briefly a year ahead would date all later tasks in the future.
    """

    def __init__(self) -> None:
        super().__init__(FUTURE_S_MAX)
