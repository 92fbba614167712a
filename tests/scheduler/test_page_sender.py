"""Pages for another scheduler: each is sent once, in order, after the previous one is acknowledged."""

from typing import Any

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.tasks.spec import TaskState
from taskd.protocol import messages as msg
from taskd.scheduler.disk.outbox import Outbox
from taskd.scheduler.disk.reads import Reads
from taskd.scheduler.disk.version_vector import VersionVector
from taskd.scheduler.replication.page_sender import PAGE_BYTES, PAGE_ROWS, PageSender

TERM = msg.Term(3, 1, 9)


def row(number: int, size_bytes: int) -> msg.TaskRow:
    return msg.TaskRow(
        number.to_bytes(16, "big"), TaskState.QUEUED, 0, "", "command", "", "", 1.0, 1.0, 0.0, 3, 2, 9, number,
        bytes(size_bytes), b"",
    )  # fmt: skip


class PageSenderHarness:
    """Wraps a PageSender and records its effects. The test completes its store reads manually."""

    def __init__(self, rows: list[msg.TaskRow]) -> None:
        self.rows = {row.id: row for row in rows}
        self.effects: list[Any] = []
        outbox: Any = Outbox()
        outbox.recent_changes.changed_between, outbox.emit_now = (
            lambda theirs, ours: list(self.rows),
            self.effects.append,
        )
        self.reads = Reads(outbox)
        self.sender = PageSender(outbox, self.reads)

    def pending_reads(self) -> list[fx.ReadRows]:
        return [effect for effect in self.effects if isinstance(effect, fx.ReadRows)]

    def complete_read(self, read: fx.ReadRows) -> None:
        self.effects.remove(read)
        self.reads.on_read_done(ev.RowsRead(read.call, [self.rows[task_id] for task_id in read.ids]), 0.0)

    def pages(self) -> list[msg.Page]:
        return [effect.message for effect in self.effects if isinstance(effect, fx.Send)]

    def acknowledge(self, number: int) -> None:
        self.sender.on_page_taken(2, msg.PageTaken(TERM, number))


def test_duplicate_page_acknowledgement_loses_no_rows() -> None:
    """The duplicate may come from an earlier connection, whose pages had the same numbers."""
    rows = [row(number, 2 * PAGE_BYTES // PAGE_ROWS) for number in range(1, 3 * PAGE_ROWS + 1)]
    harness = PageSenderHarness(rows)
    harness.sender.start(2, TERM, VersionVector())
    acknowledged = 0
    while not (pages := harness.pages()) or not pages[-1].is_last:
        for read in harness.pending_reads():
            harness.complete_read(read)
        for page in harness.pages()[acknowledged:]:
            acknowledged = page.number
            harness.acknowledge(acknowledged)
            harness.acknowledge(acknowledged)
            assert len(harness.pending_reads()) <= 1
    assert [page_row.id for page in harness.pages() for page_row in page.rows] == [page_row.id for page_row in rows]
    assert [page.number for page in harness.pages()] == list(range(1, len(harness.pages()) + 1))
