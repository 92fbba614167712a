"""Reads files whose paths a person has named. They may be on a network disk that hangs, so no event loop touches them.

See docs/decisions/0097-stored-files-are-checked-again.md.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from taskd.errors import DiskHangs
from taskd.own_thread import in_own_thread
from taskd.protocol.messages import Problem

HANGS_S = 15.0  # Reading a few small files takes less, even on a busy machine, or if a disk has to spin up.

Result = TypeVar("Result")


class NamedPath:
    """Runs the calls that touch one path, one after the other. A disk that hangs so holds only one thread.

    Args:
        what: The path, for people. It follows the words "the disk of".
        consequence: What does not work while the disk hangs.
    """

    def __init__(self, what: str, consequence: str) -> None:
        self.on_recovered: Callable[[], object] = lambda: None  # called when a call ends that took too long
        self._what = what
        self._text = f"{consequence}, because the disk of {what} does not answer"
        self._turn = asyncio.Lock()
        self._has_timed_out = False

    async def run(self, call: Callable[[], Result]) -> Result:
        """The result of a call in another thread. Raises DiskHangs after HANGS_S, and what the call raises."""
        try:
            async with asyncio.timeout(HANGS_S):
                await self._turn.acquire()
                running = asyncio.wrap_future(in_own_thread(call))
                running.add_done_callback(self._on_done)
                await asyncio.wait([running])  # Unlike awaiting it, this leaves the future alone at a cancellation.
        except TimeoutError:
            self._has_timed_out = self._turn.locked()  # The call may have ended just now.
            raise DiskHangs(self._text) from None
        return running.result()

    def problems(self) -> list[Problem]:
        """The problem of this disk, from when a call has taken too long until that call ends."""
        if not self._has_timed_out:
            return []
        return [Problem("disk", self._text, "check that disk or its server: sudo dmesg | tail", subject=self._what)]

    def _on_done(self, call: asyncio.Future[Result]) -> None:
        call.exception()  # Its caller may have left. Otherwise asyncio would log the error.
        self._turn.release()
        if self._has_timed_out:
            self._has_timed_out = False
            self.on_recovered()
