"""Decides whether this worker accepts new tasks, based on its configured hours, `taskd pause`, and its health."""

import asyncio
import time
from collections.abc import Callable
from datetime import datetime, timedelta
from pathlib import Path

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from taskd.config.hours import minutes_until_available
from taskd.core import events as ev
from taskd.daemon.logs import log
from taskd.daemon.shell import Shell
from taskd.errors import ConfigError
from taskd.protocol.messages import Offer, UnavailableCode
from taskd.scheduler.disk.nodes import OUT_OF_SYNC_S_MAX
from taskd.schema.cluster import OwnWorker, PauseRequest
from taskd.util.system.private_files import read_private, save_private

# Poll the clock, because a timer would be wrong after a clock change or a suspend.
CHECK_S = 1.0


class _Pause(Struct, frozen=True):
    """The contents of the pause file, which is `null` when not paused."""

    user: str
    until_utc: float = msgspec.field(name="until_s")


_decode = msgspec.json.Decoder(_Pause | None).decode


class Availability:
    """Marks a worker's offer as unavailable or available. The file at `path` persists a pause across restarts."""

    def __init__(self, path: Path) -> None:
        """Restore any `taskd pause` saved at `path` before a restart. An unreadable file is logged and ignored."""
        self.unhealthy_reason = ""  # set while the worker cannot run tasks (health.py)
        self.is_only_low_on_disk = False
        self._path = path
        self._save_lock = asyncio.Lock()
        self._hours: tuple[str, ...] = ()
        self._offered_code: UnavailableCode = ""
        self._offered_reason = ""  # the reason in the last offer
        self._offered_excuse_utc = 0.0
        self._pause: _Pause | None = None
        try:
            self._pause = _decode(read_private(path) or "null")
        except (ConfigError, msgspec.DecodeError) as error:
            log("warning", "cannot read the pause file", path=path, reason=str(error))

    def apply_to(self, offer: Offer, hours: tuple[str, ...]) -> Offer:
        """Return the offer, with zero slots and a reason if this worker is paused, unhealthy or outside its `hours`.

        Records the hours and the reason, so that `run_once` can detect when a new offer is due.
        """
        self._hours = hours
        self._offered_code, self._offered_reason = self._unavailability()
        self._offered_excuse_utc = self._excused_until_utc()
        if not self._offered_reason:
            return offer
        return replace(
            offer,
            slots=0,
            unavailable_reason=self._offered_reason,
            unavailable_code=self._offered_code,
            excused_until_utc=self._offered_excuse_utc,
        )

    def _excused_until_utc(self) -> float:
        """Return the UTC time until which this worker may be offline without being reported as a problem, or 0.

        Outside its configured hours, that is when they next start. During a pause, it is OUT_OF_SYNC_S_MAX after the
        pause ends.
        """
        if self._pause is not None and time.time() < self._pause.until_utc:
            return self._pause.until_utc + OUT_OF_SYNC_S_MAX
        now = datetime.now().replace(second=0, microsecond=0)  # local time
        minutes = minutes_until_available(self._hours, now) if self._hours else 0
        return (now + timedelta(minutes=minutes)).timestamp() if minutes else 0.0

    def _unavailability(self) -> tuple[UnavailableCode, str]:
        """Return a code and a message for why this worker is unavailable. Both are empty if it is available."""
        now = datetime.now()  # local time
        if self._pause is not None and time.time() < self._pause.until_utc:
            until = datetime.fromtimestamp(self._pause.until_utc)
            return "pause", f"paused by {self._pause.user} until {_format_time(until, now)}"
        minutes = minutes_until_available(self._hours, now) if self._hours else 0
        if self.unhealthy_reason:
            allows_exec = self.is_only_low_on_disk and not minutes
            return "disk" if allows_exec else "fault", self.unhealthy_reason
        if minutes:
            return "hours", f"outside its hours until {_format_time(now + timedelta(minutes=minutes), now)}"
        return "", ""

    async def run_once(self, shell: Shell, offer: Callable[[], Offer]) -> None:
        """Send the node a new offer if this worker's availability has changed."""
        offered = (self._offered_code, self._offered_reason, self._offered_excuse_utc)
        if (*self._unavailability(), self._excused_until_utc()) != offered:
            shell.post_event(ev.OfferChanged(offer()))

    async def set_pause(
        self, shell: Shell, offer: Callable[[], Offer], user: str, request: PauseRequest | None
    ) -> OwnWorker:
        """Pause the worker for the requested duration, or resume it if `request` is None.

        The pause is saved so that it survives a restart.
        """
        self._pause = _Pause(user, time.time() + request.duration) if request is not None else None
        node = shell.node
        assert node.worker is not None
        shell.post_event(ev.OfferChanged(offer(), stops_running=request is not None and request.stop))
        response = OwnWorker(node.info.name, self._offered_reason, node.worker.running_count)
        async with self._save_lock:
            try:
                await asyncio.to_thread(self._save)
            except ConfigError as error:
                log("warning", "a restart will undo the last pause or resume", reason=error.message)
        return response

    def _save(self) -> None:
        save_private(self._path, msgspec.json.encode(self._pause).decode(), force=True)


def _format_time(when: datetime, now: datetime) -> str:
    return f"{when:%H:%M}" if when - now < timedelta(days=1) else f"{when:%d %b %H:%M}"
