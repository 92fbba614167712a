"""The settings of a named queue, stored as JSON in a metadata row."""

import msgspec
from msgspec import Struct


class QueueSettings(Struct, frozen=True, omit_defaults=True):
    """A queue's settings, as configured by administrators."""

    # None: no limit. `name` is the key in stored rows.
    max_concurrent: int | None = msgspec.field(default=None, name="at_once")
    paused: bool = False
    priority: int = 0  # higher first; takes precedence over all other ordering
    rate: float | None = None  # maximum tasks dispatched per second; None: no limit

    @property
    def can_block_tasks(self) -> bool:
        return self.paused or self.max_concurrent is not None or self.rate is not None


decode_queue_settings = msgspec.json.Decoder(QueueSettings).decode
