"""Checks that an upload from a machine with only the worker key belongs to an attempt that was assigned to it.

The leader's file process asks its daemon, which reads the row of the task. Every scheduler has that row, and it also
lists lost attempts. So the answer depends neither on who has assigned the attempt, nor on the worker's connection.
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
    OF_WORKER = "of_worker"  # The attempt is assigned too, but a worker key may have invented its task and its owner.
    REFUTED = "refuted"
    UNKNOWN = "unknown"  # A new leader may still get the row of the attempt.


class AttemptClaim(Struct, frozen=True, tag=True):
    """What a node says about its upload."""

    node_id: int
    task_id: bytes
    ticket: str  # see `attempt_ticket`
    owner: str
    copy: str  # as in Sender


class CheckedClaim(Struct, frozen=True, tag=True):
    """The daemon's answer."""

    claim: AttemptClaim
    verdict: ClaimVerdict


def judge_claim(claim: AttemptClaim, row: TaskRow) -> ClaimVerdict:
    """Decide from the task's row whether the uploading node was really assigned the attempt that it names.

    The attempt must be running or presumed lost. A copy of a directory must also carry the fence of that attempt, and
    must not name another task's chain of retries.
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
    """The side of the file process. It asks one question at a time, so that no worker can flood the daemon."""

    def __init__(self, send: Callable[[AttemptClaim], None]) -> None:
        self._send = send
        self._lock = asyncio.Lock()
        self._answer: CheckedClaim | None = None
        self._is_answered = asyncio.Event()

    async def check(self, claim: AttemptClaim) -> ClaimVerdict:
        """Ask the daemon for its verdict on a claim. Returns UNKNOWN if it does not answer in time."""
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
