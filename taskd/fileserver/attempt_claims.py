"""Verifies that an upload from a machine with only the worker key belongs to an attempt assigned to that machine.

The leader's file server queries its daemon, which reads the task's row. Every scheduler has that row, and it lists lost
attempts too, so the verdict does not depend on which leader assigned the attempt or on the worker's connection.
"""

import asyncio
import hmac
from collections.abc import Callable
from enum import Enum

from msgspec import Struct

from taskd.core.tasks.checkpoints import SnapshotId, resume_state
from taskd.core.tasks.spec import SUCCEEDED, decode_record, decode_spec
from taskd.files.keys import attempt_ticket
from taskd.protocol.messages import TaskRow

RESPONSE_TIMEOUT_S = 10.0


class ClaimVerdict(Enum):
    ASSIGNED = "assigned"
    ASSIGNED_WORKER_ORIGIN = "of_worker"  # Also assigned, but a worker key may have invented the task and its owner.
    REFUTED = "refuted"
    UNKNOWN = "unknown"  # A new leader may not have received the attempt's row yet.


class AttemptClaim(Struct, frozen=True, tag=True):
    """A node's claim about which attempt its upload belongs to."""

    node_id: int
    task_id: bytes
    ticket: str  # see `attempt_ticket`
    owner: str
    snapshot: str  # as in Uploader


class CheckedClaim(Struct, frozen=True, tag=True):
    """The daemon's response to an AttemptClaim."""

    claim: AttemptClaim
    verdict: ClaimVerdict


def verify_claim(claim: AttemptClaim, row: TaskRow) -> ClaimVerdict:
    """Check against the task's row whether the uploading node was assigned the attempt that it claims.

    The attempt must be running or presumed lost. A snapshot must also carry that attempt's fence, and must not
    reference another task's retry chain. The verdict is UNKNOWN if the row does not list the attempt.
    """
    if row.state == SUCCEEDED or row.owner != claim.owner:
        return ClaimVerdict.REFUTED
    record = decode_record(row.record)
    node_attempts = (attempt for attempt in record.attempts if attempt.worker == claim.node_id)
    attempt = next(
        (it for it in node_attempts if hmac.compare_digest(attempt_ticket(it.key(row.id)), claim.ticket)), None
    )
    if attempt is None:
        return ClaimVerdict.UNKNOWN
    if attempt.outcome is not None and not attempt.is_presumed_lost:
        return ClaimVerdict.REFUTED
    spec = decode_spec(row.spec)
    if (snapshot_id := SnapshotId.parse(claim.snapshot)) is not None:
        is_same_chain = spec.resumes and snapshot_id.chain in ("", resume_state(row.id, spec, record).chain.hex())
        if not is_same_chain or snapshot_id.fence != attempt.key(row.id).fence:
            return ClaimVerdict.REFUTED
    return ClaimVerdict.ASSIGNED_WORKER_ORIGIN if spec.origin == "worker" else ClaimVerdict.ASSIGNED


class ClaimChecker:
    """Sends the file server's claim checks to the daemon one at a time, so that workers cannot flood it."""

    def __init__(self, send: Callable[[AttemptClaim], None]) -> None:
        self._send = send
        self._lock = asyncio.Lock()
        self._response: CheckedClaim | None = None
        self._response_received = asyncio.Event()

    async def check(self, claim: AttemptClaim) -> ClaimVerdict:
        """Request the daemon's verdict on a claim, one query at a time. Returns UNKNOWN on timeout."""
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S), self._lock:
                self._send(claim)
                while True:
                    self._response_received.clear()
                    await self._response_received.wait()
                    if self._response is not None and self._response.claim == claim:
                        return self._response.verdict
        except TimeoutError:
            return ClaimVerdict.UNKNOWN

    def on_response(self, response: CheckedClaim) -> None:
        self._response = response
        self._response_received.set()
