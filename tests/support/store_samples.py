"""Sample rows and commits for store tests."""

from collections.abc import Iterable
from typing import Any

import msgspec

from taskd.core.effects import Commit
from taskd.core.tasks.backlog import Backlog
from taskd.core.tasks.spec import Record, TaskSpec, TaskState, encode
from taskd.protocol.messages import CommitId, MetadataRow, NodeRow, TaskRow, Term
from taskd.store.base import Query, Store

BOOT = (1 << 63) - 1
ALL_OLD = (CommitId(Term(1, 5, BOOT), 1 << 40),)  # covers the rows of `task_row`
EMPTY_RECORD = encode(Record([]))


def task_id(number: int) -> bytes:
    """Return a task ID that sorts by `number`."""
    return (number << 40).to_bytes(10) + number.to_bytes(6)


def task_row(number: int, state: TaskState = TaskState.QUEUED, **columns: Any) -> TaskRow:
    """Build a TaskRow with the given column overrides; `labels` and `env` go into its spec."""
    spec = TaskSpec("noop", labels=columns.pop("labels", {}), env=columns.pop("env", {}))
    row = TaskRow(
        id=task_id(number),
        state=int(state),
        priority=0,
        queue="default",
        type="noop",
        name="",
        owner="ann",
        submitted_s=1_767_225_600.5,
        changed_s=1_767_225_600.5,
        finished_s=0.0,
        epoch=1,
        node_id=5,
        boot=BOOT,
        lsn=1,
        spec=encode(spec),
        record=EMPTY_RECORD,
    )
    return msgspec.structs.replace(row, **columns)


def commit(
    inserted: Iterable[TaskRow] = (),
    updated: Iterable[TaskRow] = (),
    term: Term | None = None,
    **fields: Any,
) -> Commit:
    """Build a Commit with the given field overrides."""
    return Commit(1, term, list(inserted), list(updated), **fields)


def commit_id(epoch: int, node_id: int, boot: int, lsn: int) -> CommitId:
    return CommitId(Term(epoch, node_id, boot), lsn)


async def unfinished(store: Store) -> list[TaskRow]:
    """Return all unfinished tasks in ID order."""
    states = tuple(state for state in TaskState if not state.is_final)
    return (await store.list(Query(states=states, limit=100_000)))[::-1]


async def backlog(store: Store) -> tuple[list[Backlog], list[bytes]]:
    """Load the backlog as a leader does; return the pages and the cursor after each but the last."""
    pages, cursors = [], []
    after: bytes | None = b""
    while after is not None:
        page, after = await store.backlog(after)
        pages.append(page)
        cursors += [after] if after is not None else []
    return pages, cursors


def numbers(rows: Iterable[TaskRow]) -> list[int]:
    """Return the numbers that were passed to `task_id` for these rows."""
    return [int.from_bytes(row.id[10:]) for row in rows]


def node_row(node: NodeRow) -> MetadataRow:
    """Return the metadata row for a node."""
    changed, created = CommitId(Term(4, 2, (1 << 63) - 1), 9), CommitId(Term(3, 1, 7), 5)
    return MetadataRow("node", "", str(node.node_id), msgspec.json.encode(node), 0.0, node.seen_utc, changed, created)
