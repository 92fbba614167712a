"""Verifies that an upload from a machine with only the worker key belongs to an attempt assigned to that machine.

The leader's file server queries its daemon, which reads the task's row. Every scheduler has that row, and it lists lost
attempts too, so the verdict does not depend on which leader assigned the attempt or on the worker's connection.
"""

from __future__ import annotations

import asyncio
import hmac
from collections.abc import Callable
from enum import Enum

from msgspec import Struct

from taskd.core.tasks.checkpoints import CopyId, resume_state
from taskd.core.tasks.spec import SUCCEEDED, decode_record, decode_spec
from taskd.files.keys import attempt_ticket
from taskd.protocol.messages import TaskRow

ANSWER_S = 10.0


class ClaimVerdict(Enum):
    ASSIGNED = "assigned"
    OF_WORKER = "of_worker"  # Also assigned, but a worker key may have invented the task and its owner.
    REFUTED = "refuted"
    UNKNOWN = "unknown"  # A new leader may not have received the attempt's row yet.


class AttemptClaim(Struct, frozen=True, tag=True):
    """A node's claim about which attempt its upload belongs to."""

    node_id: int
    task_id: bytes
    ticket: str  # see `attempt_ticket`
    owner: str
    copy: str  # as in Sender


class CheckedClaim(Struct, frozen=True, tag=True):
    """The daemon's response to an AttemptClaim."""

    claim: AttemptClaim
    verdict: ClaimVerdict


def judge_claim(claim: AttemptClaim, row: TaskRow) -> ClaimVerdict:
    """Check against the task's row whether the uploading node was really assigned the attempt that it claims.

    The attempt must be running or presumed lost. A snapshot must also carry that attempt's fence, and must not
    reference another task's retry chain.
    """
    if row.state == SUCCEEDED or row.owner != claim.owner:
        return ClaimVerdict.REFUTED
    record = decode_record(row.record)
    own = (attempt for attempt in record.attempts if attempt.worker == claim.node_id)
    attempt = next((it for it in own if hmac.compare_digest(attempt_ticket(it.key(row.id)), claim.ticket)), None)
    if attempt is None:
        return ClaimVerdict.UNKNOWN
    if attempt.outcome is not None and not attempt.is_presumed_lost:
        return ClaimVerdict.REFUTED
    spec = decode_spec(row.spec)
    if (copy := CopyId.parse(claim.copy)) is not None:
        is_own_chain = spec.resumes and copy.chain in ("", resume_state(row.id, spec, record).chain.hex())
        if not is_own_chain or copy.fence != attempt.key(row.id).fence:
            return ClaimVerdict.REFUTED
    return ClaimVerdict.OF_WORKER if spec.origin == "worker" else ClaimVerdict.ASSIGNED


class ClaimChecks:
    """Sends the file server's claim checks to the daemon one at a time, so that workers cannot flood it."""

    def __init__(self, send: Callable[[AttemptClaim], None]) -> None:
        self._send = send
        self._lock = asyncio.Lock()
        self._answer: CheckedClaim | None = None
        self._is_answered = asyncio.Event()

    async def check(self, claim: AttemptClaim) -> ClaimVerdict:
        """Request the daemon's verdict on a claim. Returns UNKNOWN on timeout."""
        try:
            async with asyncio.timeout(ANSWER_S), self._lock:
                self._send(claim)
                while True:
                    self._is_answered.clear()
                    await self._is_answered.wait()
                    if self._answer is not None and self._answer.claim == claim:
                        return self._answer.verdict
        except TimeoutError:
            return ClaimVerdict.UNKNOWN

    def on_answer(self, answer: CheckedClaim) -> None:
        self._answer = answer
        self._is_answered.set()
