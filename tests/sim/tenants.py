"""Simulates several users with queues and limits, and checks that the limits are enforced.

Uses a separate random generator, so that other simulations are unaffected.
"""

from __future__ import annotations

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
    from tests.sim.clients import Wish
    from tests.sim.host import Host
    from tests.sim.world import World

Cap = tuple[str, str]  # ("queue" or "limit", name)
QUEUES = ("default", "ci", "gpu")
SETTINGS = (b'{"paused":true}', b'{"paused":true}', b'{"at_once":1}', b'{"at_once":2,"priority":1}', b"")
RATE = b'{"rate":2}'
RATE_TOLERANCE_S = 0.01


class Tenants:
    """Generates queue settings and limits, and checks dispatches against them."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.random = Random(world.seed ^ 0x0DDE2)
        self.is_connected = False
        # `_dispatched_at` has, by term and queue, the earliest possible time of the last dispatch.
        self.deliveries: set[AttemptKey] = set()  # All attempts whose delivery has ever started.
        self._handed_out_at: dict[tuple[Term, str], float] = {}
        self._committed_at: dict[Term, float] = {}

    # -- Generation ----------------------------------------------------------------------------------------------------

    def draw(self, length_s: float) -> None:
        """Add queue setting changes to the simulation."""
        self.is_connected = True
        for _ in range(self.random.choice((0, 1, 4, 8))):
            queue, settings = self.random.choice(QUEUES), self.random.choice(SETTINGS)
            self.world.engine.at(self.random.uniform(0.5, length_s), self.world.clients.set_queue, queue, settings)
        if self.world.seed % 2:
            self.world.engine.at(0.5, self.world.clients.set_queue, "ci", RATE)

    def end(self) -> None:
        """Reset all queues so that their tasks can start, repeatedly because an older request may still be in
        flight.
        """
        for queue in QUEUES if self.is_connected else ():
            for delay_s in (0.0, 12.0, 25.0):
                self.world.engine.after(delay_s, self.world.clients.set_queue, queue, b"")

    def dress(self, spec: TaskSpec) -> TaskSpec:
        """Give the spec a random owner, queue and limit."""
        if not self.is_connected:
            return spec
        random = self.random
        limits = {"x": random.choice((1, 2, 3))} if random.random() < 0.5 else {}
        return replace(spec, owner=random.choice(("ann", "bob")), queue=random.choice(QUEUES), limits=limits)

    # -- Checks --------------------------------------------------------------------------------------------------------

    def on_reply(self, host: Host, wish: Wish) -> None:
        """Check that acknowledged queue settings are durable."""
        may_be_removed = any(it.queue == wish.queue and not it.settings for it in self.world.clients.wishes)
        if ("queue", "", wish.queue) not in host.database.metadata and not may_be_removed:
            raise Violation("22", f"{host.name} acknowledges settings of {wish.queue} that are not on its disk")

    def judge(self, host: Host, commit: fx.Commit, commit_id: CommitId, leads_since: float, asked_at: float) -> None:
        """Check the tasks that a commit dispatches. With a shared database, this is called after `requested_at`."""
        if not self.is_connected:
            return
        written = {row.id: row for row in (*commit.inserted, *commit.updated)}
        begun = [row for row in written.values() if _is_begun_by(row, commit_id)]
        changed = {row.name for row in commit.metadata if row.kind == "queue"}
        self._check_rates(host, commit_id.term, leads_since, asked_at, begun, changed)
        if not any(spec_of(row.spec).limits or spec_of(row.spec).queue != "default" for row in begun):
            return
        # Count the attempts that remain open. Together with the new ones, they must be within each limit.
        counts, waiting, shop_calls = Counter[Cap](), Counter[int](), Counter[int]()
        for row in host.database.rows.values():
            if row.id in commit.purged:  # A merge showed that it finished long ago.
                continue
            attempt, now = record_of(row.record).open_attempt, written.get(row.id, row)
            open_now = record_of(now.record).open_attempt
            if attempt is not None and open_now is not None and token_of(attempt) == token_of(open_now):
                counts.update(_caps(row))
                is_delivery = key_of(row, attempt) in self.deliveries
                shop_calls[attempt.worker] += row.type in SHOP.types
                is_throttled = row.type in SHOP.types and shop_calls[attempt.worker] > SHOP.max_concurrent
                if row.type != NOTIFY and not is_delivery and not is_throttled:  # These take no slot.
                    waiting[attempt.worker] += 1
        for row in begun:
            spec = spec_of(row.spec)
            self._check_queue(host, row, spec, counts, begun, changed)
            for name, most in spec.limits.items():
                others = sum(1 for other in begun if spec_of(other.spec).limits.get(name, most + 1) <= most)
                if counts["limit", name] + others > most:
                    raise Violation("20", f"{host.name} begins {short(row.id)} beyond its limit {name}:{most}")
                self._check_place(host, row, waiting)

    def _check_rates(
        self, host: Host, term: Term, leads_since: float, now: float, begun: list[TaskRow], changed: set[str]
    ) -> None:
        """Check queue rate limits. A commit's tasks were dispatched at some time since the previous commit was
        requested.
        """
        committed_before = self._committed_at.get(term, leads_since)
        self._committed_at[term] = now
        for queue in changed:
            self._handed_out_at[term, queue] = -inf
        for row in begun:
            queue = spec_of(row.spec).queue
            rate = _settings(host, queue).rate
            if rate and queue not in changed:
                allowed_at = self._handed_out_at.get((term, queue), leads_since) + 1 / rate
                if now < allowed_at - RATE_TOLERANCE_S:
                    raise Violation("28", f"{host.name} begins {short(row.id)} beyond the rate of {queue}")
                self._handed_out_at[term, queue] = max(allowed_at, committed_before)

    def _check_queue(
        self, host: Host, row: TaskRow, spec: TaskSpec, counts: Counter[Cap], begun: list[TaskRow], changed: set[str]
    ) -> None:
        settings = _settings(host, spec.queue)
        if spec.queue in changed:
            return  # The dispatch may have come before or after the change.
        if settings.paused:
            raise Violation("21", f"{host.name} begins {short(row.id)} of {spec.queue}, which is paused")
        others = sum(1 for other in begun if spec_of(other.spec).queue == spec.queue)
        if settings.max_concurrent is not None and counts["queue", spec.queue] + others > settings.max_concurrent:
            raise Violation(
                "20", f"{host.name} dispatches {short(row.id)} beyond the concurrency limit of {spec.queue}"
            )

    def _check_place(self, host: Host, row: TaskRow, waiting: Counter[int]) -> None:
        """Check that a task that counts against a limit can start immediately instead of waiting on its worker."""
        worker = record_of(row.record).attempts[-1].worker
        # A cloned disk yields a second host with this ID, which may have fewer slots.
        slots = max(other.offer.slots for other in self.world.hosts if other.node_id == worker)
        if waiting[worker] >= slots and "changed_offer" not in self.world.faults:
            raise Violation(
                "20", f"{host.name} prefetches {short(row.id)} to {worker}, although it counts against a limit"
            )


def _settings(host: Host, queue: str) -> QueueSettings:
    row = host.database.metadata.get(("queue", "", queue))
    return (
        msgspec.json.decode(row.value, type=QueueSettings) if row is not None and row.value else DEFAULT_QUEUE_SETTINGS
    )


def _is_begun_by(row: TaskRow, commit_id: CommitId) -> bool:
    attempt = record_of(row.record).open_attempt
    return attempt is not None and (attempt.term, attempt.lsn) == (commit_id.term, commit_id.lsn)


def _caps(row: TaskRow) -> list[Cap]:
    spec = spec_of(row.spec)
    return [("queue", spec.queue), *(("limit", name) for name in spec.limits)]
