"""Task search helpers shared by all stores."""

import msgspec
from msgspec import Struct

from taskd.core.tasks.arrays import ARRAY_INDEX_MAX, array_task_id, is_array, is_array_task
from taskd.core.tasks.history import RetainedRow
from taskd.core.tasks.id_times import list_position, max_id_at
from taskd.core.tasks.spec import NOTIFY
from taskd.protocol.messages import TaskRow
from taskd.store.base import DOCTOR_ID_START, Query, Store

ID_UPPER_BOUND = b"\xff" * 17  # sorts after every ID
COLUMNS = ", ".join(TaskRow.__struct_fields__)
RETAINED_COLUMNS = ", ".join(RetainedRow.__struct_fields__)
KEYED_PAGE_DIVISOR = 10  # Keyed pages are smaller, because they are reread if other tasks fill the page.
# More than one row is needed: in a submitted list with dependencies, arrays can have higher IDs than the last task.
LATEST_FIRST_PAGE_ROWS = 10
CLOCK_AHEAD_S_MAX = 60.0  # The clock of the last leader may be a little ahead of ours.
ID_AHEAD_S_MAX = 3600.0  # Clients and other nodes generate IDs from their own clocks; see api/ids.py.
FUTURE_ROWS = 200  # Tasks with a submission time in the future are skipped in steps of this size.


class _Labels(Struct):
    """The labels of a spec, without decoding the rest."""

    labels: dict[str, str] = {}


_decode_labels = msgspec.msgpack.Decoder(_Labels).decode


def has_labels(spec: bytes, labels: tuple[tuple[str, str], ...]) -> bool:
    """Whether the task with this spec has all these labels."""
    if not labels:
        return True
    spec_labels = _decode_labels(spec).labels
    return all(spec_labels.get(key) == value for key, value in labels)


def condition_pattern(prefix: bytes) -> bytes:
    """Return the bytes that a spec contains if it depends on an ID with this prefix."""
    return b"\x93\xc4\x10" + prefix  # In msgpack, a Condition is a 3-element array that starts with a 16-byte ID.


def task_id_range(array: bytes) -> tuple[bytes, bytes]:
    """Return the half-open ID range of this array's tasks, or of all tasks if `array` is empty."""
    return (array_task_id(array, 0), array_task_id(array, ARRAY_INDEX_MAX) + b"\0") if array else (b"", ID_UPPER_BOUND)


def skip_array_tasks(end: bytes) -> bytes:
    """If a descending search cursor is on an array task, move it past the rest of that array's tasks.

    Used by searches that exclude array tasks, because an array can have a million of them.
    """
    return array_task_id(end, 0) if end and is_array_task(end) else end


async def read_full_page(store: Store, query: Query) -> list[TaskRow]:
    """Repeat `store.scan` until `query.limit` tasks are found or the search ends. This implements `Store.list`."""
    rows, before = await store.scan(query)
    while len(rows) < query.limit and before is not None:
        remaining = query.limit - len(rows)
        more, before = await store.scan(msgspec.structs.replace(query, before=before, limit=remaining))
        rows += more
    return rows


def merge_pages(
    keyed: tuple[list[TaskRow], bytes], others: tuple[list[TaskRow], bytes], limit: int
) -> tuple[list[TaskRow], bytes]:
    """Merge two pages of search results into one, newest first by list position.

    `keyed` has the tasks submitted with an idempotency key. They are scanned separately from `others` because they do
    not sort by ID. Both pages start at the same position and are (rows, cursor) pairs; the cursor is empty at the end.
    The result stops at the higher cursor, below which one page is incomplete.
    """
    cursor = max(keyed[1], others[1])
    rows = [row for row in (*keyed[0], *others[0]) if list_position(row) >= cursor]
    rows.sort(key=list_position, reverse=True)
    if len(rows) > limit:
        return rows[:limit], list_position(rows[limit - 1])
    return rows, cursor


async def find_latest_submission(store: Store, owner: str, now_utc: float, *, only_arrays: bool) -> bytes | None:
    """Return the ID of the task or array that this owner submitted last. This implements `Store.latest_submission`."""
    latest_utc = now_utc + CLOCK_AHEAD_S_MAX
    before = max_id_at(now_utc + ID_AHEAD_S_MAX)
    query = Query(
        owners=(owner,), limit=LATEST_FIRST_PAGE_ROWS, only_arrays=only_arrays, before=before, by_position=True
    )
    while page := await store.list(query):
        rows = [row for row in page if not _is_internal_task(row.id, row.type) and row.submitted_s <= latest_utc]
        if rows:
            return max(rows, key=lambda row: (row.submitted_s, not is_array(row.id), row.id)).id
        query = msgspec.structs.replace(query, before=list_position(page[-1]), limit=FUTURE_ROWS)
    return None


def _is_internal_task(task_id: bytes, task_type: str) -> bool:
    """Whether a task is a notification or a `taskd doctor` test task, which never counts as "my last task"."""
    return task_type == NOTIFY or task_id.startswith(DOCTOR_ID_START)
