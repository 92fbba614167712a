"""Logs rejected connections, throttled to one line per minute per source."""

from collections import OrderedDict
from collections.abc import Callable

LOG_INTERVAL_S = 60.0
SOURCES_MAX = 1000
LINES_MAX = 60  # Lines per minute for all sources, because an attacker can have many addresses.
KEY_ADVICE = (
    "run `taskd key show --role ROLE` on a scheduler, and `taskd key import --force` on the other machine. "
    "ROLE is scheduler if that machine runs a scheduler, otherwise worker"
)


class RejectionLog:
    """Counts rejected connections and logs them with throttling."""

    def __init__(self, log: Callable[..., None]) -> None:
        self.count = 0
        self._log = log
        # Per source: when it was last logged, and the number of rejections since then.
        self._sources: OrderedDict[str, tuple[float, int]] = OrderedDict()
        self._minute_started_at = 0.0
        self._lines = 0
        self._unlogged = 0  # rejections not logged because of LINES_MAX

    def record(self, source: str, address: str, reason: str, now: float, *, is_key_error: bool = False) -> None:
        """Count a rejected connection, and log it at most once a minute per `source`."""
        self.count += 1
        advice = {"advice": KEY_ADVICE} if is_key_error else {}
        self.log_throttled(source, now, "warning", "peer refused", address=address, reason=reason, **advice)

    def log_throttled(self, source: str, now: float, level: str, event: str, **fields: object) -> None:
        """Log a line about `source`, unless a line about it was logged within the last minute.

        The field `before` counts the suppressed lines about this source. `others` counts the lines that were dropped
        because of the limit for all sources together.
        """
        logged_at, count = self._sources.pop(source, (now - LOG_INTERVAL_S, 0))
        if now - logged_at < LOG_INTERVAL_S:
            self._sources[source] = (logged_at, count + 1)
            return
        if now - self._minute_started_at >= LOG_INTERVAL_S:
            self._minute_started_at = now
            self._lines = 0
        if len(self._sources) >= SOURCES_MAX:
            self._sources.popitem(last=False)
        if self._lines >= LINES_MAX:
            self._unlogged += 1 + count
            return
        self._lines += 1
        self._sources[source] = (now, 0)
        others = {"others": self._unlogged} if self._unlogged else {}
        self._unlogged = 0
        self._log(level, event, **fields, before=count, **others)
