"""Scheduler state shared across all terms, and the state of one term as leader."""

from collections.abc import Callable, Container, Iterable
from random import Random
from typing import Any

from taskd.core.effects import ReadRows
from taskd.core.events import RowsRead
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.schedule import NextAfter
from taskd.protocol.messages import NodeInfo, TaskRow, Term
from taskd.scheduler.disk.ages import Ages
from taskd.scheduler.disk.metadata import MetadataTable
from taskd.scheduler.disk.nodes import KnownNodes
from taskd.scheduler.disk.outbox import Continue, Outbox
from taskd.scheduler.disk.reads import ReadEffect, Reads
from taskd.scheduler.replication.flaps import FlapDetector
from taskd.scheduler.replication.page_sender import PageSender
from taskd.scheduler.signing import Signer
from taskd.scheduler.stats import Stats


class SchedulerContext:
    """The objects shared by all of a scheduler's components, whether or not it is the leader."""

    def __init__(
        self,
        node: NodeInfo,
        settings: SchedulerSettings,
        random: Random,
        utc: Callable[[float], float],
        awake: Callable[[float], float],
        next_after: NextAfter,
    ) -> None:
        self.node = node
        self.settings = settings  # replaced when the configuration is reloaded
        self.is_shared = settings.is_shared
        self.random = random
        self.utc = utc  # converts the monotonic `now` to UTC
        self.awake = awake  # see Node.awake
        self.next_after = next_after
        self.connected: dict[int, NodeInfo] = {}  # the current information about each connected node
        self.outbox = Outbox(is_shared=settings.is_shared)
        self.reads = Reads(self.outbox)
        self.metadata = MetadataTable(self.outbox)
        self.ages = Ages(self.metadata)
        self.nodes = KnownNodes(self.outbox, self.metadata, self.ages)
        self.sender = PageSender(self.outbox, self.reads)
        self.flaps = FlapDetector()
        self.signer = Signer(b"")  # The daemon sets the real secrets at startup, if the cluster has a key.
        self.stats = Stats()


# See Leader.ensure_loaded.
EnsureLoaded = Callable[[list[bytes], Callable[[dict[bytes, TaskRow], float], None], float], None]


class LeaderContext:
    """One of this scheduler's terms. It starts with a leadership claim, and is over when the claim fails or another
    scheduler leads.

    Callbacks go through `after_commit` and `read`, which drop them once the term is over.
    """

    def __init__(self, term: Term, scheduler: SchedulerContext) -> None:
        self.term = term
        self.scheduler = scheduler
        self.outbox = scheduler.outbox
        self.utc = scheduler.utc
        self.is_over = False

    @property
    def settings(self) -> SchedulerSettings:
        return self.scheduler.settings

    def after_commit(self, callback: Callable[[float], None]) -> None:
        """Call `callback` once everything written so far is durable, unless the term is over by then."""

        def on_durable(now: float) -> None:
            if not self.is_over:
                callback(now)

        self.outbox.after_durable(Continue(on_durable))

    def read(self, make_effect: ReadEffect, callback: Callable[[Any, float], None]) -> None:
        """Start a database read, and call `callback` with the result unless this term has ended by then.

        The result includes everything that is durable now.
        """

        def on_result(event: Any, now: float) -> None:
            if not self.is_over:
                callback(event, now)

        self.scheduler.reads.request(make_effect, on_result)

    def read_rows(
        self,
        ids: Iterable[bytes],
        callback: Callable[[dict[bytes, TaskRow], float], None],
        now: float,
        exclude: Container[bytes] = (),
    ) -> None:
        """Read the tasks in `ids` but not in `exclude`, and call `callback` with the existing rows, by ID.

        The rows are current when `callback` is called: the read is repeated if a task changes or leaves `exclude` in
        the meantime.
        """
        rows_read: dict[bytes, TaskRow | None] = {}  # None: the task does not exist

        def deliver_or_read(now: float) -> None:
            """Call `callback` if all required rows have been read and are still current. Otherwise (re)read them."""
            is_outdated = self.outbox.is_outdated
            # If any row is stale, read all rows again: changes are tracked only during a read, so older rows cannot be
            # trusted.
            required_ids = [id for id in ids if id not in exclude]
            if all(id in rows_read and not is_outdated(id, rows_read[id]) for id in required_ids):
                callback({id: row for id, row in rows_read.items() if row is not None and id not in exclude}, now)
                return

            def on_rows(event: RowsRead, now: float) -> None:
                rows_read.clear()
                rows_read.update(dict.fromkeys(required_ids))
                rows_read.update((row.id, row) for row in event.rows)
                deliver_or_read(now)

            self.after_commit(lambda now: self.read(lambda call: ReadRows(call, required_ids), on_rows))

        deliver_or_read(now)
