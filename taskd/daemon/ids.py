"""Makes task ids: UUIDv7 (RFC 9562). They are ordered by time, so new rows are added at the end of the database's
tree.
"""

from __future__ import annotations

from random import Random, SystemRandom

from taskd.api.ids import FUTURE_S_MAX
from taskd.client.ids import IdGenerator

NO_ID = bytes(16)  # Below every id.


class IdSource(IdGenerator):
    """Makes ids in strictly increasing order, unless the clock is set back by more than FUTURE_S_MAX. Otherwise a clock
    that was a year ahead for a moment would put all later tasks into the future."""

    def __init__(self) -> None:
        # Ids must be unique, not secret, so one random seed from the system is enough.
        random = Random(SystemRandom().getrandbits(256))  # noqa: S311
        super().__init__(random.getrandbits, FUTURE_S_MAX)
