"""Merges in the rows that another scheduler has and we do not, both during a leadership claim and while leading.

A row that supersedes ours replaces it. Concurrent rows are merged by merge_rules.py. If we do not have a task even
though our version vector covers its acceptance, we purged it, so its row is ignored. Pages are processed one at a time,
so that each is compared with the result of all earlier pages. Metadata is merged as a whole with the last page
(disk/metadata.py).

A row is *unreplicated* if its scheduler's version vector does not cover it, e.g. after an interrupted merge.
"""

from collections import deque
from collections.abc import Callable
from functools import partial

from msgspec import Struct

from taskd.core.effects import AnnounceNode, Log, ReadIds, ReadRows, Superseded
from taskd.core.events import IdsRead, RowsRead
from taskd.core.tasks.spec import TaskState, decode_record
from taskd.protocol.messages import CommitId, MetadataKey, MetadataRow, Page, PageTaken, TaskRow, Term
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.disk.version_vector import VersionVector
from taskd.scheduler.leader.reconcile import Reconciler
from taskd.scheduler.replication.merge_rules import merge_rows


class _Source(Struct, eq=False):
    """Another scheduler that sends us pages."""

    node_id: int
    term: Term
    on_done: Callable[[float], None]
    next_page_number: int = 1
    metadata: dict[MetadataKey, MetadataRow] = {}  # accumulated from the pages so far


class Merger:
    """Receives pages from other schedulers, until each sender's last page is durable."""

    def __init__(
        self, context: LeaderContext, on_node_changed: Callable[[int], None], reconciler: Reconciler | None = None
    ) -> None:
        self._context = context
        self._outbox = context.outbox
        self._on_node_changed = on_node_changed  # called with the ID of each node whose row a merge changed
        # Receives the rows while we lead. None during a claim, when rows are written directly to disk.
        self._reconciler = reconciler
        self._sources: dict[int, _Source] = {}
        self._pages: deque[tuple[_Source, Page]] = deque()
        self._is_processing_page = False
        self.has_unreplicated_rows = False  # some merged rows are not covered by a version vector

    @property
    def is_busy(self) -> bool:
        """Whether more pages are expected from any scheduler."""
        return bool(self._sources)

    def expect_pages(self, sender: int, term: Term, on_done: Callable[[float], None]) -> None:
        """Accept pages of `term` from `sender`, and call `on_done` when the last page is durable."""
        self._sources[sender] = _Source(sender, term, on_done)

    def drop_sender(self, sender: int) -> None:
        """Abandon the merge from scheduler `sender`, for example because it disconnected.

        Rows already merged are kept, but are flagged as unreplicated, because our version vector does not cover them.
        """
        source = self._sources.pop(sender, None)
        if source is not None:
            self.has_unreplicated_rows = True
            self._pages = deque((other, page) for other, page in self._pages if other is not source)

    def on_page(self, sender: int, page: Page, now: float) -> None:
        """Queue a page of another scheduler's rows for merging. A page that is out of sequence is ignored."""
        source = self._sources.get(sender)
        if source is not None and (source.term, source.next_page_number) == (page.term, page.number):
            source.next_page_number += 1
            self._pages.append((source, page))
            self._process_next_page(now)

    def _process_next_page(self, now: float) -> None:
        """Start merging the next queued page by reading our versions of its tasks, unless a page is in progress."""
        if self._is_processing_page or not self._pages:
            return
        self._is_processing_page = True
        source, page = self._pages.popleft()
        ids = [row.id for row in page.rows]
        in_memory = self._reconciler.tasks if self._reconciler is not None else ()
        self._context.read_rows(ids, partial(self._merge_page, source, page), now, exclude=in_memory)

    def _merge_page(self, source: _Source, page: Page, stored_rows: dict[bytes, TaskRow], now: float) -> None:
        """Merge a page's rows with the local ones (in memory or in `stored_rows`), then apply the sender's purges."""
        if self._is_abandoned(source):
            self._drop_page(now)
            return
        their_versions = VersionVector(page.version_vector)
        reconciler = self._reconciler
        for row in page.rows:
            in_memory = reconciler.row_in_memory(row.id) if reconciler is not None else None
            self._merge_row(row, in_memory or stored_rows.get(row.id), their_versions, now)
        source.metadata.update((row.key, row) for row in page.metadata)
        if reconciler is None and page.rows:
            if any(not their_versions.covers(row.commit_id) for row in page.rows):
                self.has_unreplicated_rows = True  # These rows were already unreplicated at the sender.
            if self.has_unreplicated_rows or not page.is_last:
                self._outbox.set_has_unreplicated(has_unreplicated=True)
        if page.present is not None:
            self._apply_purges(source, page, now)
        else:
            self._finish_page(source, page, now)

    def _is_abandoned(self, source: _Source) -> bool:
        """Whether the sender has disconnected since this page arrived. The sender may have started a new stream."""
        return self._sources.get(source.node_id) is not source

    def _drop_page(self, now: float) -> None:
        """Skip a page from an abandoned sender. Its rows must not be written now: the tasks may be in memory."""
        self._is_processing_page = False
        self._process_next_page(now)

    def _apply_purges(self, source: _Source, page: Page, now: float) -> None:
        """Purge the tasks that the sender has purged, then finish the page.

        The page lists all IDs that the sender has in a range. If the sender once had one of our tasks in that range but
        does not list it, it has purged that task.
        """
        outbox = self._outbox
        reconciler = self._reconciler
        present = frozenset(page.present or ())
        their_versions = VersionVector(page.version_vector)
        after: bytes | None = page.after  # where to continue; None at the end of the range

        def read_local_ids(now: float) -> None:
            assert after is not None
            start = after
            self._context.read(lambda call: ReadIds(call, start), on_local_ids)

        def on_local_ids(event: IdsRead, now: float) -> None:
            """Select the local IDs in the page's range that the sender does not list."""
            nonlocal after
            ids = [task_id for task_id in event.ids if not page.until or task_id <= page.until]
            after = event.after if len(ids) == len(event.ids) else None
            read_unlisted_rows([task_id for task_id in ids if task_id not in present])

        def read_unlisted_rows(missing: list[bytes]) -> None:
            self._context.read(lambda call: ReadRows(call, missing), purge_unlisted)

        def purge_unlisted(event: RowsRead, now: float) -> None:
            """Purge the rows that the sender has purged, then reread changed rows or continue with the next IDs."""
            if self._is_abandoned(source):
                self._drop_page(now)
                return
            changed: list[bytes] = []  # tasks that changed during the read
            for row in event.rows:
                if not _was_purged(row, their_versions):
                    continue
                if outbox.is_outdated(row.id, row):
                    changed.append(row.id)
                    continue
                if reconciler is not None:
                    reconciler.drop_purged(row)
                outbox.purge([row.id])
            if changed:
                self._context.after_commit(lambda now: read_unlisted_rows(changed))
            elif after is not None:
                read_local_ids(now)
            else:
                # Record the purge even if we had none of its tasks: other schedulers may have missed it.
                outbox.record_purge(outbox.commit_id)
                self._finish_page(source, page, now)

        self._context.after_commit(read_local_ids)  # Commit our changes first, because reads see only durable rows.

    def _finish_page(self, source: _Source, page: Page, now: float) -> None:
        """Acknowledge a merged page of another scheduler's task rows, and continue with the next page.

        After the last page we have all its commits, so its metadata and version vector are merged too.
        """
        if page.is_last:
            self._merge_metadata(source.metadata, VersionVector(page.version_vector))
            self._outbox.advance_version_vector(page.version_vector)
        self._outbox.send(source.node_id, PageTaken(page.term, page.number))
        if page.is_last:
            self._context.after_commit(partial(self._on_last_page_durable, source))
        self._is_processing_page = False
        self._process_next_page(now)

    def _merge_metadata(self, rows: dict[MetadataKey, MetadataRow], their_versions: VersionVector) -> None:
        """Merge the sender's metadata, announce the overwritten settings, and report the changed nodes."""
        scheduler = self._context.scheduler
        nodes_before = dict(scheduler.nodes)
        for overwritten in scheduler.metadata.merge(rows, their_versions):
            description = f"{overwritten.kind} {overwritten.name}"
            self._outbox.after_durable(
                AnnounceNode(
                    "setting.replaced", overwritten.commit_id.term.node_id, description, owner=overwritten.owner
                )
            )
        for node_id in nodes_before | dict(scheduler.nodes):
            if nodes_before.get(node_id) != scheduler.nodes.get(node_id):
                self._on_node_changed(node_id)

    def _on_last_page_durable(self, source: _Source, now: float) -> None:
        """Report that the merge with this sender is complete, unless it was abandoned in the meantime."""
        if self._sources.get(source.node_id) is source:
            del self._sources[source.node_id]
            source.on_done(now)

    # -- Merging a single row ------------------------------------------------------------------------------------------

    def _merge_row(self, row: TaskRow, local_row: TaskRow | None, their_versions: VersionVector, now: float) -> None:
        """Merge another scheduler's `row` with the local row of the same task, if there is one.

        A row that supersedes ours replaces it, and concurrent changes are merged. A task that we once had and purged is
        not restored.
        """
        if local_row is None:
            accepted = decode_record(row.record).accepted
            if accepted is None or not self._outbox.version_vector.covers(accepted):
                self._write(row, None, now)
            elif not self._outbox.version_vector.covers(row.commit_id):
                self._outbox.repeat_purge(row.id)  # A standby may have received this change from the other leader.
        elif local_row.commit_id == row.commit_id or self._outbox.version_vector.covers(row.commit_id):
            pass  # Our row already includes their change.
        elif self._reconciler is None and their_versions.covers(local_row.commit_id):
            self._write(row, local_row, now)
        else:
            # Written even if the content equals our row's, because all stores must end up with the same row.
            merged = merge_rows(local_row, row, self._outbox.commit_id)
            if (
                local_row.finished_s
                and row.finished_s
                and _deciding_commit(local_row) == _deciding_commit(merged) != _deciding_commit(row)
            ):
                self._announce_superseded(
                    row, local_row
                )  # Our result wins. Notify clients that saw the other leader's result.
            self._write(merged, local_row, now)

    def _write(self, row: TaskRow, local_row: TaskRow | None, now: float) -> None:
        """Store a merged row in place of `local_row` (None for a new task).

        Clients are notified if that replaces a finished task's result.
        """
        if (
            local_row is not None
            and local_row.state >= TaskState.SUCCEEDED
            and _deciding_commit(local_row) != _deciding_commit(row)
        ):
            self._announce_superseded(local_row, row)
        if self._reconciler is not None:
            self._reconciler.adopt(row, local_row, now)
        else:
            self._outbox.write_received_rows([row])

    def _announce_superseded(self, loser: TaskRow, winner: TaskRow) -> None:
        """Notify clients and log that a task's result was replaced by a conflicting one from another leader.

        `loser` and `winner` are the two versions of the task's row. Clients may already have seen the losing result.
        """
        before = TaskState(loser.state)
        after = TaskState(winner.state)
        self._outbox.after_durable(Superseded(loser.id, before, after))
        fields: dict[str, object] = {"task": loser.id.hex(), "before": before.display_name, "after": after.display_name}
        self._outbox.after_durable(Log("warning", "a result was superseded by a result from another leader", fields))


def _was_purged(row: TaskRow, their_versions: VersionVector) -> bool:
    """Whether another scheduler is missing this task because it purged it, rather than never received it.

    If so, we should delete it too. This holds if its version vector covers the task's last change. For a task that is
    unfinished here, covering the acceptance and all attempts is enough: the task finished on that scheduler, and our
    only later change was to make it ready.
    """
    if their_versions.covers(row.commit_id):
        return True
    if row.state >= TaskState.SUCCEEDED:
        return False
    record = decode_record(row.record)
    if record.accepted is None or not their_versions.covers(record.accepted):
        return False
    return all(their_versions.covers(CommitId(attempt.term, attempt.lsn)) for attempt in record.attempts)


def _deciding_commit(row: TaskRow) -> CommitId | None:
    return decode_record(row.record).decided
