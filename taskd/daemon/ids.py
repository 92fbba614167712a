"""Makes task ids: UUIDv7 (RFC 9562). They are ordered by time, so new rows are added at the end of the database's
tree.
"""

from __future__ import annotations

from taskd.api.ids import FUTURE_S_MAX
from taskd.client.ids import IdGenerator

NO_ID = bytes(16)  # Below every id.


class IdSource(IdGenerator):
    """Makes ids in strictly increasing order, unless the clock is set back by more than FUTURE_S_MAX. Otherwise a clock
    that was a year ahead for a moment would put all later tasks into the future."""

    def __init__(self) -> None:
        super().__init__(FUTURE_S_MAX)
