"""Runs a leadership claim: persist the term, collect the rows of all live schedulers, and load the tasks.

    term durable ─▶ Claim to every live scheduler ─▶ pages and unreplicated rows merged ─▶ tasks loaded ─▶ won
    in a shared database: term durable ─▶ everything loaded ─▶ won

A scheduler stores the new term before responding, and then makes no decisions in a lower term. The new leader therefore
starts with everything that any live standby acknowledged to the previous leader. A scheduler that dies during the claim
is skipped, and rows that only it has are merged when it returns.
"""

from collections.abc import Callable
from functools import partial

from taskd.core.effects import ReadAll, ReadBacklog, ReadMissingRows, ReadRows
from taskd.core.events import BacklogRead, Reloaded, RowsRead
from taskd.core.tasks.backlog import Backlog
from taskd.protocol import messages as msg
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.leader import Leader
from taskd.scheduler.replication.merger import Merger

GROUPS_PER_TICK = 500  # Groups of tasks with the same scheduling class and priority. Each group takes about 20 µs.


class Candidate:
    """One attempt to become leader. On success, `on_won` is called with the new Leader."""

    def __init__(self, context: LeaderContext, on_won: Callable[[Leader, float], None]) -> None:
        self.term = context.term
        self.is_loading = False
        self._context = context
        self._outbox = context.outbox
        self._leader = Leader(context)
        self.merger = Merger(context, self._leader.worker_expiry.on_row_merged)
        self._on_won = on_won
        self._had_unreplicated = False
        # Schedulers that have not yet sent all their pages. Our own ID is included until our term is durable.
        self._awaited_schedulers = {self.term.node_id: None}

    def start(self, others: list[int]) -> None:
        """Persist the new term, and send the leadership claim to `others` unless the database is shared."""
        self._had_unreplicated = self._outbox.has_unreplicated
        self._outbox.start_term(self.term)
        self._context.after_commit(partial(self._stop_waiting_for, self.term.node_id))
        if self._outbox.is_shared:
            return
        for node_id in others:
            self.request_rows(node_id)

    def request_rows(self, node_id: int) -> None:
        """Send our leadership claim to a scheduler, which replies with the rows that we are missing.

        Also called for a scheduler that connects during the claim.
        """
        if self.is_loading or self._outbox.is_shared:
            return
        self._awaited_schedulers[node_id] = None
        self.merger.expect_pages(node_id, self.term, partial(self._stop_waiting_for, node_id))
        self._outbox.send(node_id, msg.Claim(self.term, self._outbox.version_vector.commit_ids()))

    def on_peer_down(self, node_id: int, now: float) -> None:
        """Continue without a scheduler that has disconnected."""
        self.merger.drop_sender(node_id)
        self._stop_waiting_for(node_id, now)

    def close(self) -> None:
        """Abandon the leadership claim. Its pending callbacks are dropped."""
        self._context.is_over = True

    def _stop_waiting_for(self, node_id: int, now: float) -> None:
        """Record that a scheduler has sent all its rows or is gone. After the last one, start loading the tasks."""
        self._awaited_schedulers.pop(node_id, None)
        if not self._awaited_schedulers and not self.is_loading:
            self.is_loading = True
            if self._outbox.is_shared:
                self._context.read(ReadAll, self._on_reloaded)
                return
            if not self._had_unreplicated and not self.merger.has_unreplicated_rows:
                self._outbox.set_has_unreplicated(has_unreplicated=False)  # Every scheduler's pages arrived completely.
            self._context.after_commit(lambda now: self._rewrite_unreplicated(after=b""))

    def _on_reloaded(self, event: Reloaded, now: float) -> None:
        """Load what other schedulers have written to the shared database since our last read."""
        scheduler = self._context.scheduler
        loaded = event.loaded
        self._outbox.reload(loaded.version_vector)
        scheduler.metadata.load(loaded.metadata)
        self._leader = Leader(self._context)
        self._read_backlog(after=b"")

    def _rewrite_unreplicated(self, after: bytes) -> None:
        """Rewrite the unreplicated rows as commits of our own term, then load the tasks.

        Our version vector does not cover these rows, so standbys might not receive them. `after` is the page cursor.
        """
        if self._outbox.has_unreplicated:
            version_vector = self._outbox.version_vector.commit_ids()
            self._context.read(lambda call: ReadMissingRows(call, version_vector, after), self._rewrite_page)
        else:
            self._read_backlog(after=b"")

    def _rewrite_page(self, event: RowsRead, now: float) -> None:
        """Write one page of unreplicated rows as a commit of our own term, and continue when that is durable."""
        outbox = self._outbox
        outbox.write_received_rows([row.with_commit_id(outbox.commit_id) for row in event.rows])
        after = event.after
        if after is None:
            outbox.set_has_unreplicated(has_unreplicated=False)
        self._context.after_commit(lambda now: self._rewrite_unreplicated(after or b""))

    def _read_backlog(self, after: bytes) -> None:
        """Read the next page of unfinished tasks, with IDs above `after`."""
        self._context.read(lambda call: ReadBacklog(call, after), self._on_backlog_read)

    def _on_backlog_read(self, event: BacklogRead, now: float) -> None:
        self._load_parts(event.backlog.split(GROUPS_PER_TICK), event.after, now)

    def _load_parts(self, parts: list[Backlog], after: bytes | None, now: float) -> None:
        """Load one page of unfinished tasks, one part per tick so that the event loop stays responsive.

        `after` is the cursor of the next page. If it is None, this is the last page, and the leadership claim succeeds.
        """
        self._leader.load(parts[0], now)
        if parts[1:]:
            # An empty read yields: it ends this tick, and its result starts the next.
            self._context.read(lambda call: ReadRows(call, []), lambda _, now: self._load_parts(parts[1:], after, now))
        elif after is not None:
            self._read_backlog(after)
        else:
            self._leader.arrays.load(lambda now: self._on_won(self._leader, now), now)
