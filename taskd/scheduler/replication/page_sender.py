"""Streams the rows that another scheduler (a candidate, leader or standby) is missing, page by page.

The receiver is missing the rows that its version vector does not cover. These include our unreplicated rows, which may
exist on no other node. If only a few rows are missing, RecentChanges has their IDs; otherwise the whole table is
scanned. For backpressure, a page is sent only once the previous one is durable at the receiver.
"""

from collections.abc import Callable
from typing import Any

from msgspec import Struct

from taskd.core.batches import batches
from taskd.core.effects import ReadIds, ReadMissingRows, ReadRows
from taskd.core.events import IdsRead, RowsRead
from taskd.core.tasks.spec import encode
from taskd.protocol.messages import CommitId, MetadataRow, Page, PageTaken, TaskRow, Term
from taskd.scheduler.disk.outbox import Outbox
from taskd.scheduler.disk.reads import ReadEffect, Reads
from taskd.scheduler.disk.version_vector import VersionVector

PAGE_ROWS = 500
# Maximum bytes of rows of one kind per message, unless a single row is larger. Well below the frame size limit.
PAGE_BYTES = 1 << 20


class PageSender:
    """Manages the outgoing page streams, one per receiver."""

    def __init__(self, outbox: Outbox, reads: Reads) -> None:
        self._outbox = outbox
        self._reads = reads
        self._streams: dict[int, _Stream] = {}

    def start(self, receiver: int, term: Term, their_versions: VersionVector) -> None:
        """Start sending `receiver` the rows that it is missing, in response to its message for `term`.

        If the receiver may have missed a purge, it is also sent all our task IDs. All our rows must be durable.
        """
        last_purge = self._outbox.last_purge
        must_send_ids = last_purge is not None and not their_versions.covers(last_purge)
        our_versions = self._outbox.version_vector
        ids = (
            None
            if self._outbox.has_unreplicated
            else self._outbox.recent_changes.changed_between(their_versions, our_versions)
        )
        metadata = list(self._outbox.durable_metadata.values())
        stream = self._streams[receiver] = _Stream(
            receiver, term, their_versions, our_versions.commit_ids(), metadata, must_send_ids, ids
        )
        self._advance(stream)

    def stop(self, receiver: int) -> None:
        """Stop the stream, because the receiver has disconnected or no longer needs the pages."""
        self._streams.pop(receiver, None)

    def on_page_taken(self, receiver: int, message: PageTaken) -> None:
        """Send the next page, now that the previous one is durable at the receiver.

        Duplicate acknowledgments are ignored. One can come from an earlier connection whose pages had the same numbers,
        and would start a second concurrent read that overwrites the rows of the first.
        """
        stream = self._streams.get(receiver)
        if (
            stream is None
            or not stream.is_awaiting_ack
            or (stream.term, stream.page_number) != (message.term, message.number)
        ):
            return
        stream.is_awaiting_ack = False
        self._advance(stream)

    def sent_count(self, receiver: int) -> int:
        """Return the number of tasks sent to `receiver` so far, or 0 if it has no stream."""
        stream = self._streams.get(receiver)
        return stream.sent_count if stream is not None else 0

    # -- One stream ----------------------------------------------------------------------------------------------------

    def _advance(self, stream: _Stream) -> None:
        """Send the next page to a scheduler that is catching up, or start the database read for that page.

        A stream has three parts: the task rows that the receiver is missing, all task IDs (if it missed a purge, so
        that it can delete the others), and the metadata.
        """
        if stream.rows:
            self._send(stream, stream.pop_rows())
        elif stream.ids:
            ids = stream.ids[:PAGE_ROWS]
            stream.ids = stream.ids[PAGE_ROWS:]
            self._read(stream, lambda call: ReadRows(call, ids), self._on_rows)
        elif stream.ids is None and stream.cursor is not None:
            after = stream.cursor
            version_vector = stream.their_versions.commit_ids()
            self._read(stream, lambda call: ReadMissingRows(call, version_vector, after), self._on_rows)
        elif stream.must_send_ids:
            after = stream.ids_sent_up_to
            self._read(stream, lambda call: ReadIds(call, after), self._on_ids)
        else:
            metadata = stream.pop_metadata()
            self._send(stream, (), metadata=metadata, is_last=not stream.metadata)
            if not stream.metadata:
                self._streams.pop(stream.receiver, None)

    def _read(self, stream: _Stream, make_read: ReadEffect, then: Callable[[_Stream, Any], None]) -> None:
        """Request a read, and call `then` with the result unless the stream has since been stopped or replaced."""

        def on_read(event: Any, now: float) -> None:
            if self._streams.get(stream.receiver) is stream:
                then(stream, event)

        self._reads.request(make_read, on_read)

    def _on_rows(self, stream: _Stream, event: RowsRead) -> None:
        stream.rows = list(event.rows)
        stream.cursor = event.after
        self._advance(stream)

    def _on_ids(self, stream: _Stream, event: IdsRead) -> None:
        """Send all our IDs in one range, so that the receiver can detect which tasks in that range were purged."""
        after = stream.ids_sent_up_to
        until = event.ids[-1] if event.after is not None and event.ids else b""  # Empty: no upper bound.
        stream.ids_sent_up_to = until
        stream.must_send_ids = event.after is not None
        self._send(stream, (), present=tuple(event.ids), after=after, until=until)

    def _send(
        self,
        stream: _Stream,
        rows: tuple[TaskRow, ...],
        *,
        metadata: tuple[MetadataRow, ...] = (),
        is_last: bool = False,
        present: tuple[bytes, ...] | None = None,
        after: bytes = b"",
        until: bytes = b"",
    ) -> None:
        """Send the next page of rows to another scheduler, which must acknowledge it before it gets more.

        `present`, unless None, lists all our task IDs above `after` and up to `until` (empty: no limit), so that the
        receiver can tell which tasks we purged.
        """
        stream.page_number += 1
        stream.is_awaiting_ack = True
        stream.sent_count += len(rows)
        page = Page(
            stream.term,
            stream.page_number,
            rows,
            stream.our_versions,
            is_last=is_last,
            present=present,
            after=after,
            until=until,
            metadata=metadata,
        )
        self._outbox.send(stream.receiver, page)


class _Stream(Struct, eq=False):
    """The state of the page stream to one receiver."""

    receiver: int
    term: Term
    their_versions: VersionVector
    our_versions: tuple[CommitId, ...]
    metadata: list[MetadataRow]  # unsent rows as of `our_versions`; sent after all tasks
    must_send_ids: bool
    ids: list[bytes] | None  # tasks still to be read; None: scan the table
    page_number: int = 0
    is_awaiting_ack: bool = False  # page `page_number` was sent and is not yet acknowledged
    sent_count: int = 0  # the number of tasks sent
    rows: list[TaskRow] = []  # rows that were read but not sent yet
    cursor: bytes | None = b""  # where the table scan continues; None at the end
    ids_sent_up_to: bytes = b""

    def pop_rows(self) -> tuple[TaskRow, ...]:
        batch = next(batches(self.rows, task_bytes, PAGE_BYTES, PAGE_ROWS))
        self.rows = self.rows[len(batch) :]
        return batch

    def pop_metadata(self) -> tuple[MetadataRow, ...]:
        batch = next(batches(self.metadata, encoded_bytes, PAGE_BYTES, PAGE_ROWS), ())
        self.metadata = self.metadata[len(batch) :]
        return batch


def task_bytes(row: TaskRow) -> int:
    """A cheap estimate of a row's size.

    It is at least about half the true size, because the spec repeats the columns.
    """
    return len(row.spec) + len(row.record)


def encoded_bytes(row: MetadataRow) -> int:
    return len(encode(row))
