"""Simulates several users with queues and limits, and checks that the limits are enforced.

Uses a separate random generator, so that other simulations are unaffected.
"""

from collections import Counter
from math import inf
from random import Random
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core.tasks.queue_settings import QueueSettings
from taskd.core.tasks.spec import NOTIFY, TaskSpec
from taskd.protocol.messages import AttemptKey, CommitId, TaskRow, Term
from taskd.scheduler.leader.policy import DEFAULT_QUEUE_SETTINGS
from tests.sim.rows import key_of, record_of, spec_of, token_of
from tests.sim.services import SHOP
from tests.sim.trace_format import short
from tests.sim.violation import Violation

if TYPE_CHECKING:
    from tests.sim.clients import ClientRequest
    from tests.sim.host import Host
    from tests.sim.simulation import Simulation

LimitKey = tuple[str, str]  # ("queue" or "limit", name)
QUEUES = ("default", "ci", "gpu")
SETTINGS = (b'{"paused":true}', b'{"paused":true}', b'{"at_once":1}', b'{"at_once":2,"priority":1}', b"")
RATE = b'{"rate":2}'
RATE_TOLERANCE_S = 0.01


class Tenants:
    """Generates queue settings and limits, and checks dispatches against them."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.random = Random(sim.seed ^ 0x0DDE2)
        self.is_enabled = False
        # `_dispatched_at` has, by term and queue, the earliest possible time of the last dispatch.
        self.deliveries: set[AttemptKey] = set()  # All attempts whose delivery has ever started.
        self._dispatched_at: dict[tuple[Term, str], float] = {}
        self._committed_at: dict[Term, float] = {}

    # -- Generation ----------------------------------------------------------------------------------------------------

    def draw(self, length_s: float) -> None:
        """Add queue setting changes to the simulation."""
        self.is_enabled = True
        for _ in range(self.random.choice((0, 1, 4, 8))):
            queue, settings = self.random.choice(QUEUES), self.random.choice(SETTINGS)
            self.sim.engine.at(self.random.uniform(0.5, length_s), self.sim.clients.set_queue, queue, settings)
        if self.sim.seed % 2:
            self.sim.engine.at(0.5, self.sim.clients.set_queue, "ci", RATE)

    def reset_queues(self) -> None:
        """Reset all queues so that their tasks can start, repeatedly because an older request may still be in
        flight.
        """
        for queue in QUEUES if self.is_enabled else ():
            for delay_s in (0.0, 12.0, 25.0):
                self.sim.engine.after(delay_s, self.sim.clients.set_queue, queue, b"")

    def vary_spec(self, spec: TaskSpec) -> TaskSpec:
        """Give the spec a random owner, queue and limit."""
        if not self.is_enabled:
            return spec
        random = self.random
        limits = {"x": random.choice((1, 2, 3))} if random.random() < 0.5 else {}
        return replace(spec, owner=random.choice(("ann", "bob")), queue=random.choice(QUEUES), limits=limits)

    # -- Checks --------------------------------------------------------------------------------------------------------

    def on_reply(self, host: Host, request: ClientRequest) -> None:
        """Check that acknowledged queue settings are durable."""
        may_be_removed = any(it.queue == request.queue and not it.settings for it in self.sim.clients.requests)
        if ("queue", "", request.queue) not in host.database.metadata and not may_be_removed:
            raise Violation("22", f"{host.name} acknowledges settings of {request.queue} that are not on its disk")

    def check_commit(
        self, host: Host, commit: fx.Commit, commit_id: CommitId, leads_since: float, requested_at: float
    ) -> None:
        """Check the tasks that a commit dispatches. With a shared database, this is called after `requested_at`."""
        if not self.is_enabled:
            return
        written = {row.id: row for row in (*commit.inserted, *commit.updated)}
        dispatched = [row for row in written.values() if _is_dispatched_by(row, commit_id)]
        changed = {row.name for row in commit.metadata if row.kind == "queue"}
        self._check_rates(host, commit_id.term, leads_since, requested_at, dispatched, changed)
        if not any(spec_of(row.spec).limits or spec_of(row.spec).queue != "default" for row in dispatched):
            return
        # Count the attempts that remain active. Together with the new ones, they must be within each limit.
        counts, waiting = Counter[LimitKey](), Counter[int]()
        for row in host.database.rows.values():
            if row.id in commit.purged:  # A merge showed that it finished long ago.
                continue
            attempt, now = record_of(row.record).active_attempt, written.get(row.id, row)
            active_attempt = record_of(now.record).active_attempt
            if attempt is not None and active_attempt is not None and token_of(attempt) == token_of(active_attempt):
                counts.update(_limit_keys(row))
                is_uploading = key_of(row, attempt) in self.deliveries
                if row.type not in (NOTIFY, *SHOP.types) and not is_uploading:  # These take no slot.
                    waiting[attempt.worker] += 1
        for row in dispatched:
            spec = spec_of(row.spec)
            self._check_queue(host, row, spec, counts, dispatched, changed)
            for name, limit in spec.limits.items():
                others = sum(1 for other in dispatched if spec_of(other.spec).limits.get(name, limit + 1) <= limit)
                if counts["limit", name] + others > limit:
                    raise Violation("20", f"{host.name} dispatches {short(row.id)} beyond its limit {name}:{limit}")
                self._check_not_prefetched(host, row, waiting)

    def _check_rates(
        self, host: Host, term: Term, leads_since: float, now: float, dispatched: list[TaskRow], changed: set[str]
    ) -> None:
        """Check queue rate limits. A commit's tasks were dispatched at some time since the previous commit was
        requested.
        """
        committed_before = self._committed_at.get(term, leads_since)
        self._committed_at[term] = now
        for queue in changed:
            self._dispatched_at[term, queue] = -inf
        for row in dispatched:
            queue = spec_of(row.spec).queue
            rate = _settings(host, queue).rate
            if rate and queue not in changed:
                allowed_at = self._dispatched_at.get((term, queue), leads_since) + 1 / rate
                if now < allowed_at - RATE_TOLERANCE_S:
                    raise Violation("28", f"{host.name} dispatches {short(row.id)} beyond the rate of {queue}")
                self._dispatched_at[term, queue] = max(allowed_at, committed_before)

    def _check_queue(
        self,
        host: Host,
        row: TaskRow,
        spec: TaskSpec,
        counts: Counter[LimitKey],
        dispatched: list[TaskRow],
        changed: set[str],
    ) -> None:
        settings = _settings(host, spec.queue)
        if spec.queue in changed:
            return  # The dispatch may have come before or after the change.
        if settings.paused:
            raise Violation("21", f"{host.name} dispatches {short(row.id)} of {spec.queue}, which is paused")
        others = sum(1 for other in dispatched if spec_of(other.spec).queue == spec.queue)
        if settings.max_concurrent is not None and counts["queue", spec.queue] + others > settings.max_concurrent:
            raise Violation(
                "20", f"{host.name} dispatches {short(row.id)} beyond the concurrency limit of {spec.queue}"
            )

    def _check_not_prefetched(self, host: Host, row: TaskRow, waiting: Counter[int]) -> None:
        """Check that a task that counts against a limit can start immediately instead of waiting on its worker."""
        worker = record_of(row.record).attempts[-1].worker
        # A cloned disk yields a second host with this ID, which may have fewer slots.
        slots = max(other.offer.slots for other in self.sim.hosts if other.node_id == worker)
        if waiting[worker] >= slots and "changed_offer" not in self.sim.faults:
            raise Violation(
                "20", f"{host.name} prefetches {short(row.id)} to {worker}, although it counts against a limit"
            )


def _settings(host: Host, queue: str) -> QueueSettings:
    row = host.database.metadata.get(("queue", "", queue))
    return (
        msgspec.json.decode(row.value, type=QueueSettings) if row is not None and row.value else DEFAULT_QUEUE_SETTINGS
    )


def _is_dispatched_by(row: TaskRow, commit_id: CommitId) -> bool:
    attempt = record_of(row.record).active_attempt
    return attempt is not None and (attempt.term, attempt.lsn) == (commit_id.term, commit_id.lsn)


def _limit_keys(row: TaskRow) -> list[LimitKey]:
    spec = spec_of(row.spec)
    return [("queue", spec.queue), *(("limit", name) for name in spec.limits)]
