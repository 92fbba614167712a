"""Read queries: plain functions on a connection that raise apsw.Error.

Long reads are split into pages. A page examines a bounded number of tasks (newest first for users, in ID order for
schedulers) and returns a cursor for the next one. So no matter how many tasks there are, no reader delays others or
blocks write-ahead log checkpoints.

A cursor is an ID that the caller passes as `before` or `after`. It is empty at the start and at the end.
"""

# ruff: noqa: S608 - the SQL interpolates only our own column names and conditions; values are always bound

from array import array
from collections.abc import Sequence
from contextlib import closing
from functools import cache, partial

import apsw
import msgspec

from taskd.core.events import Loaded
from taskd.core.tasks.arrays import (
    ARRAY_INDEX_MAX,
    ARRAY_PREFIX_BYTES,
    array_id_prefix,
    array_task_id,
    is_array,
    is_array_task,
)
from taskd.core.tasks.backlog import Backlog, BacklogLoader
from taskd.core.tasks.history import RetainedRow
from taskd.core.tasks.id_times import list_position, max_id_at
from taskd.core.tasks.spec import FAILED_STATES, TaskState
from taskd.protocol.messages import CommitId, TaskRow, Term
from taskd.store.base import Query, read_metadata
from taskd.store.searches import (
    COLUMNS,
    ID_UPPER_BOUND,
    KEYED_PAGE_DIVISOR,
    RETAINED_COLUMNS,
    condition_pattern,
    has_labels,
    merge_pages,
    skip_array_tasks,
    task_id_range,
)
from taskd.store.sqlite.expressions import (
    HAS_LABELS,
    IS_ARRAY,
    IS_DEPENDENT,
    IS_KEYED,
    IS_NOT_ARRAY_TASK,
    IS_NOT_SUPERSEDED,
    IS_UNFINISHED,
    IS_UNSUCCESSFUL,
    POSITION,
)
from taskd.store.usage import UsagePage, UsageQuery, sum_usage

PAGE_TASKS = 20_000  # Tasks in one page: about 10 ms.
PAGE_IDS = 100_000  # Tasks per page if only IDs are needed, which is an index-only scan.
PAGE_BYTES_MAX = 4 << 20  # Bytes of specs and records in one page. A single row may be larger.
UNFINISHED_ROWS = 10_000  # Unfinished tasks per response: about 30 ms.
MISSING_ROWS_MAX = 500  # Rows per `missing_rows` response, which is sent to another scheduler as one message.
MISSING_BYTES_MAX = 1 << 20  # Spec and record bytes per `missing_rows` response. A single row may be larger.
FETCH_IDS = 2000  # IDs per request to read tasks.
IDS_PER_RESPONSE = 20_000
RETAINED_ROWS_MAX = 5000  # Tasks per `retained` response.
USAGE_TASKS = 1000  # Tasks in one page of `usage`, which decodes each of them: about 7 ms.

_GET = f"SELECT {COLUMNS} FROM carray(?) CROSS JOIN tasks ON id = value"  # CROSS JOIN keeps the order of the array.
_SIZE = "SELECT total(length(spec) + length(record)) FROM carray(?) CROSS JOIN tasks ON id = value"
_STATES = "SELECT id, state FROM carray(?) CROSS JOIN tasks ON id = value"
_EXISTING = "SELECT value FROM carray(?) CROSS JOIN tasks ON id = value"
_JOBS = """SELECT id FROM tasks INDEXED BY tasks_job_number WHERE job_number > 0 AND job_number = ?
    ORDER BY id DESC LIMIT ?"""

_BY_ID = "INDEXED BY sqlite_autoindex_tasks_1 WHERE true"
_BY_UNFINISHED_ID = f"INDEXED BY tasks_unfinished WHERE {IS_UNFINISHED}"
_BY_UNSUCCESSFUL_ID = f"INDEXED BY tasks_unwell WHERE {IS_UNSUCCESSFUL}"
_BY_LABELLED_ID = f"INDEXED BY tasks_labelled WHERE {HAS_LABELS}"
_BY_DEPENDENT_ID = f"INDEXED BY tasks_dependent WHERE {IS_DEPENDENT}"
_KEYED_COUNTERPART = {
    _BY_UNFINISHED_ID: f"INDEXED BY tasks_keyed_unfinished WHERE {IS_KEYED} AND {IS_UNFINISHED}",
    _BY_UNSUCCESSFUL_ID: f"INDEXED BY tasks_keyed_unwell WHERE {IS_KEYED} AND {IS_UNSUCCESSFUL}",
    _BY_LABELLED_ID: f"INDEXED BY tasks_keyed_labelled WHERE {IS_KEYED} AND {HAS_LABELS}",
}
_BY_KEYED_POSITION = f"INDEXED BY tasks_keyed WHERE {IS_KEYED}"
_FINISHED = f"SELECT finished_s FROM tasks {_BY_ID} AND id >= ? AND id < ? LIMIT 1"

_BACKLOG = f"""SELECT id, state, priority, queue, type, owner, submitted_s, spec, record
    FROM tasks {_BY_UNFINISHED_ID} AND id > ? ORDER BY id LIMIT ?"""

_IS_IN_USAGE = "(finished_s = 0 OR finished_s >= :since_utc) AND :owner IN ('', owner)"
_USAGE = f"""SELECT id, owner, queue, type, finished_s,
    CASE WHEN {_IS_IN_USAGE} THEN spec END, CASE WHEN {_IS_IN_USAGE} THEN record END
    FROM tasks {_BY_ID} AND id > :after ORDER BY id LIMIT :limit"""

_encode = msgspec.msgpack.Encoder().encode
encode_json = msgspec.json.Encoder().encode
_decode_term = msgspec.json.Decoder(Term).decode
_decode_commit_id = msgspec.json.Decoder(CommitId).decode

# Whether the version vector `:cover` covers a task's last change. The casts match the table's column types; without
# them SQLite cannot use the index and would compare each task with every commit ID.
WITH_VERSION_VECTOR = """WITH cover (epoch, node_id, boot, lsn) AS MATERIALIZED (
    SELECT CAST(value ->> '$[0][0]' AS INTEGER), CAST(value ->> '$[0][1]' AS INTEGER),
        CAST(value ->> '$[0][2]' AS INTEGER), CAST(value ->> '$[1]' AS INTEGER)
    FROM json_each(:cover))"""
IS_COVERED = """EXISTS (
    SELECT 1 FROM cover WHERE cover.epoch = tasks.epoch AND cover.node_id = tasks.node_id
    AND cover.boot = tasks.boot AND cover.lsn >= tasks.lsn)"""

_IS_OLD = f"finished_s > 0 AND finished_s < :before_utc AND notability = 0 AND {IS_COVERED}"
_OLD = f"""{WITH_VERSION_VECTOR} SELECT id FROM tasks {_BY_ID} AND id > :after AND id <= :until AND {_IS_OLD}
    ORDER BY id LIMIT :limit"""
_HAS_RECENT = (
    f"{WITH_VERSION_VECTOR} SELECT 1 FROM tasks {_BY_ID} AND id >= :first AND id < :top AND NOT ({_IS_OLD}) LIMIT 1"
)
_RETAINED = f"""SELECT {RETAINED_COLUMNS} FROM tasks INDEXED BY tasks_notable
    WHERE notability > 0 AND notability = ? AND id < ? ORDER BY id DESC LIMIT ?"""

_MISSING = f"""{WITH_VERSION_VECTOR} SELECT {COLUMNS} FROM tasks INDEXED BY sqlite_autoindex_tasks_1
    WHERE id > :after AND id <= :until AND NOT {IS_COVERED} ORDER BY id LIMIT :limit"""


# -- Fast enough for the event loop ------------------------------------------------------------------------------------


def load(connection: apsw.Connection) -> Loaded:
    """Load the state that a scheduler needs at startup, except tasks.

    Also raises msgspec.DecodeError if the database is corrupt.
    """
    with connection:  # The transaction gives all reads the same snapshot.
        meta = dict(
            connection.execute(
                "SELECT key, value FROM meta WHERE key IN ('term', 'purged', 'unreplicated', 'restored')"
            )
        )
        version_vector = [
            CommitId(Term(epoch, node_id, boot), lsn)
            for epoch, node_id, boot, lsn in connection.execute("SELECT epoch, node_id, boot, lsn FROM version_vector")
        ]
        newest_id = connection.execute("SELECT max(id) FROM tasks").get
        metadata = [read_metadata(values) for values in connection.execute("SELECT * FROM metadata")]
    term = _decode_term(meta["term"]) if "term" in meta else None
    purged = _decode_commit_id(meta["purged"]) if "purged" in meta else None
    has_unreplicated = meta.get("unreplicated") == bytes([True])
    has_replicated_tasks = newest_id is not None and not has_unreplicated
    was_in_sync = bool(version_vector) or has_replicated_tasks
    is_empty = not was_in_sync or "restored" in meta
    assert newest_id is None or isinstance(newest_id, bytes)
    return Loaded(
        term,
        version_vector,
        purged,
        is_empty,
        has_unreplicated=has_unreplicated,
        metadata=metadata,
        newest_id=newest_id or bytes(16),
    )


def moved_to(connection: apsw.Connection) -> object:
    """Return the URL of the shared database that the tasks were moved to, or None."""
    return connection.execute("SELECT CAST(value AS TEXT) FROM meta WHERE key = 'moved'").get


def size_bytes(connection: apsw.Connection, ids: Sequence[bytes]) -> float:
    """Return the total size of these tasks' specs and records, to decide whether to read them on the event loop.

    This is cheap, because SQLite gets a blob's length without reading it.
    """
    if not ids:
        return 0
    total = connection.execute(_SIZE, (apsw.carray(tuple(ids)),)).get
    assert isinstance(total, float)
    return total


def get(connection: apsw.Connection, ids: Sequence[bytes]) -> list[TaskRow]:
    """Return the rows for those of `ids` that exist, in the same order."""
    if not ids:
        return []
    return [TaskRow(*row) for row in connection.execute(_GET, (apsw.carray(tuple(ids)),))]


def existing(connection: apsw.Connection, ids: list[bytes]) -> set[bytes]:
    """Return the subset of `ids` that exist."""
    if not ids:
        return set()
    return {id for (id,) in connection.execute(_EXISTING, (apsw.carray(tuple(ids)),))}


def jobs(connection: apsw.Connection, number: int, limit: int) -> list[bytes]:
    """Return the IDs of the Slurm jobs with this number, newest first."""
    return [id for (id,) in connection.execute(_JOBS, (number, limit))]


def encode_version_vector(version_vector: Sequence[CommitId]) -> bytes:
    """Encode a version vector as the JSON parameter of WITH_VERSION_VECTOR."""
    return encode_json(version_vector)


# -- Long reads in pages, newest first --------------------------------------------------------------------------------


def scan(connection: apsw.Connection, query: Query, limit: int) -> tuple[list[TaskRow], bytes]:
    """Return one page of up to `limit` matching tasks, newest first, and the next cursor."""
    if not query.by_position or query.array:
        return _scan_by_id(connection, query, limit)
    keyed = _scan_keyed(connection, query, limit)
    others = _scan_by_id(connection, query, limit, lowest=keyed[1], extra_condition=f"AND NOT ({IS_KEYED})")
    return merge_pages(keyed, others, limit)


def _scan_by_id(
    connection: apsw.Connection, query: Query, limit: int, lowest: bytes = b"", extra_condition: str = ""
) -> tuple[list[TaskRow], bytes]:
    """Scan one page in descending ID order, down to `lowest`. Return the matching tasks and the next cursor."""
    index_and_where, conditions, values = _conditions(query)
    first, upper_bound = task_id_range(query.array)
    before = min(query.before or ID_UPPER_BOUND, upper_bound)
    end = max(first, lowest, _lowest_id_of_page(connection, index_and_where, before, PAGE_TASKS))
    sql = (
        f"SELECT {COLUMNS} FROM tasks {index_and_where} AND id < ? AND id >= ? {extra_condition} {conditions} ORDER BY "
        "id DESC"
    )
    rows, is_truncated = _matching_rows(connection.execute(sql, (before, end, *values)), query, limit)
    if is_truncated:
        return rows, rows[-1].id
    if not (query.array or query.with_array_tasks):
        end = skip_array_tasks(end)
    return rows, end if end > first else b""


def _scan_keyed(connection: apsw.Connection, query: Query, limit: int) -> tuple[list[TaskRow], bytes]:
    """Scan one page of the tasks submitted with an idempotency key. Return the matches and the next cursor.

    These tasks do not sort by ID, so they are read through a separate index on their list position.
    """
    by_id, conditions, values = _conditions(query)
    source = f"FROM tasks {_KEYED_COUNTERPART.get(by_id, _BY_KEYED_POSITION)} AND {POSITION} < ?"
    order = f"ORDER BY {POSITION} DESC"
    before = (query.before or ID_UPPER_BOUND).hex().upper()
    size = PAGE_TASKS // KEYED_PAGE_DIVISOR
    end = connection.execute(f"SELECT {POSITION} {source} {order} LIMIT 1 OFFSET ?", (before, size - 1)).get or ""
    assert isinstance(end, str)
    sql = f"SELECT {COLUMNS} {source} AND {POSITION} >= ? {conditions} {order}"
    rows, is_truncated = _matching_rows(connection.execute(sql, (before, end, *values)), query, limit)
    return rows, list_position(rows[-1]) if is_truncated else bytes.fromhex(end)


def _matching_rows(cursor: apsw.Cursor, query: Query, limit: int) -> tuple[list[TaskRow], bool]:
    """Return the rows that have the query's labels, and whether the result was truncated by count or size."""
    rows: list[TaskRow] = []
    size_bytes = 0
    for values in cursor:
        row = TaskRow(*values)
        if not has_labels(row.spec, query.labels):
            continue
        rows.append(row)
        size_bytes += len(row.spec) + len(row.record)
        if len(rows) >= limit or size_bytes >= PAGE_BYTES_MAX:
            return rows, True
    return rows, False


def scan_ids(connection: apsw.Connection, suffix: str, before: bytes, limit: int) -> tuple[list[bytes], bytes]:
    """Find tasks by short ID: return up to `limit` IDs whose hex form ends with `suffix`, and the next cursor.

    Each call scans one page below `before`, newest first. Array tasks are skipped.
    """
    before = before or ID_UPPER_BOUND
    end = _lowest_id_of_page(connection, _BY_ID, before, PAGE_IDS)
    sql = f"""SELECT id FROM tasks {_BY_ID} AND id < ? AND id >= ? AND {IS_NOT_ARRAY_TASK} AND substr(hex(id), ?) = ?
        ORDER BY id DESC LIMIT ?"""
    cursor = connection.execute(sql, (before, end, -len(suffix), suffix.upper(), limit))
    return [id for (id,) in cursor], skip_array_tasks(end)


def count_array_tasks(connection: apsw.Connection, before: bytes, array: bytes) -> tuple[dict[int, int], bytes]:
    """Count one page of an array's tasks by state. Also return the next cursor."""
    first, upper_bound = task_id_range(array)
    before = before or upper_bound
    end = max(first, _lowest_id_of_page(connection, _BY_ID, before, PAGE_TASKS))
    sql = f"SELECT state, count(*) FROM tasks {_BY_ID} AND id < ? AND id >= ? GROUP BY state"
    return dict(connection.execute(sql, (before, end))), end if end > first else b""


def retained(connection: apsw.Connection, notability: int, before: bytes) -> tuple[list[RetainedRow], bytes]:
    """Return a page of the tasks with the retention mark `notability`, newest first, and the next cursor.

    The cursor is empty at the end.
    """
    rows = [
        RetainedRow(*values)
        for values in connection.execute(_RETAINED, (notability, before or ID_UPPER_BOUND, RETAINED_ROWS_MAX))
    ]
    return rows, rows[-1].id if len(rows) == RETAINED_ROWS_MAX else b""


def _lowest_id_of_page(connection: apsw.Connection, index: str, before: bytes, tasks: int) -> bytes:
    """Return the ID at which a descending scan from `before` must stop to examine only `tasks` rows.

    This bounds the work per page, however few rows match. Returns b"" if fewer rows remain. `index` is an SQL fragment
    that selects the index and ends in a WHERE condition.
    """
    sql = f"SELECT id FROM tasks {index} AND id < ? ORDER BY id DESC LIMIT 1 OFFSET ?"
    end = connection.execute(sql, (before, tasks - 1)).get
    assert end is None or isinstance(end, bytes)
    return end or b""


def _conditions(query: Query) -> tuple[str, str, list[apsw.Binding]]:
    """Translate a query into SQL: the clause that selects the best index, further conditions, and their values."""
    conditions = ""
    if not (query.array or query.with_array_tasks):
        conditions = f"AND {IS_ARRAY if query.only_arrays else IS_NOT_ARRAY_TASK}"
    values: list[apsw.Binding] = []
    if query.finished_after_utc:
        conditions += " AND (finished_s = 0 OR finished_s >= ?)"
        values.append(query.finished_after_utc)
    for column, allowed_values in (
        ("queue", query.queues),
        ("type", query.types),
        ("owner", query.owners),
        ("name", query.names),
    ):
        # Task fields never contain NUL, and a carray of strings cannot hold one.
        valid_values = tuple(text for text in allowed_values if "\0" not in text)
        if valid_values:
            conditions += f" AND {column} IN carray(?)"
            values.append(apsw.carray(valid_values))
        elif allowed_values:
            conditions += " AND false"
    for label in query.labels:
        # In msgpack a label is its key followed by its value. Searching for these bytes skips nearly all tasks without
        # the label, and never one that has it.
        conditions += " AND instr(spec, ?)"
        values.append(b"".join(map(_encode, label)))
    index = _BY_LABELLED_ID if query.labels else _BY_ID
    if query.after_prefixes:
        index = _BY_DEPENDENT_ID
        conditions += f" AND ({' OR '.join('instr(spec, ?)' for _ in query.after_prefixes)})"
        values += map(condition_pattern, query.after_prefixes)
    if not query.states:
        return index, conditions, values
    conditions = " AND state IN carray(?)" + conditions
    values.insert(0, apsw.carray(array("q", query.states)))
    if all(state < TaskState.SUCCEEDED for state in query.states):
        return _BY_UNFINISHED_ID, conditions, values
    if not query.skips_retried:
        return index, conditions, values
    only_unsuccessful = FAILED_STATES.issuperset(query.states)
    return _BY_UNSUCCESSFUL_ID if only_unsuccessful else index, f"{conditions} AND {IS_NOT_SUPERSEDED}", values


# -- Long reads in pages, in ID order ---------------------------------------------------------------------------------


def backlog(connection: apsw.Connection, after: bytes) -> tuple[Backlog, bytes]:
    """Return one page of the unfinished tasks, and the next cursor.

    Most tasks enter the backlog as summaries; `add_tasks` yields those whose full rows must be read. Also raises
    msgspec.DecodeError if the database is corrupt.
    """
    backlog_loader = BacklogLoader()
    size_bytes = 0
    end = b""
    full_row_ids: list[bytes] = []
    for columns in backlog_loader.add_tasks(connection.execute(_BACKLOG, (after, UNFINISHED_ROWS))):
        full_row_ids.append(columns[0])
        size_bytes += len(columns[-2]) + len(columns[-1])  # the spec and the record
        if size_bytes > PAGE_BYTES_MAX:
            end = columns[0]
            break
    result = backlog_loader.backlog(get(connection, full_row_ids))
    return result, end or (backlog_loader.last_id if backlog_loader.count == UNFINISHED_ROWS else b"")


def missing_rows(
    connection: apsw.Connection, version_vector: Sequence[CommitId], after: bytes
) -> tuple[list[TaskRow], bytes]:
    """Return one page of the tasks that a peer with `version_vector` is missing, and the next cursor."""
    end = _highest_id_of_page(connection, after, ID_UPPER_BOUND)
    values: apsw.Bindings = {
        "cover": encode_version_vector(version_vector),
        "after": after,
        "until": end or ID_UPPER_BOUND,
        "limit": MISSING_ROWS_MAX,
    }
    rows, is_truncated = _read_rows(connection.execute(_MISSING, values), MISSING_BYTES_MAX)
    return rows, rows[-1].id if is_truncated or len(rows) == MISSING_ROWS_MAX else end


def fetch(connection: apsw.Connection, ids: list[bytes]) -> tuple[list[TaskRow], bytes]:
    """Return as many rows for `ids` as fit in a page, and the last ID read (empty if all were read)."""
    rows, is_truncated = _read_rows(connection.execute(_GET, (apsw.carray(tuple(ids)),)), PAGE_BYTES_MAX)
    return rows, rows[-1].id if is_truncated else b""


def states(connection: apsw.Connection, ids: list[bytes]) -> dict[bytes, int]:
    """Return the states of those of `ids` that exist."""
    return dict(connection.execute(_STATES, (apsw.carray(tuple(ids)),)))


def ids(connection: apsw.Connection, after: bytes) -> tuple[list[bytes], bytes]:
    """Return one page of task IDs greater than `after`, and the next cursor, which is empty at the end."""
    cursor = connection.execute(
        f"SELECT id FROM tasks {_BY_ID} AND id > ? ORDER BY id LIMIT ?", (after, IDS_PER_RESPONSE)
    )
    ids = [id for (id,) in cursor]
    return ids, ids[-1] if len(ids) == IDS_PER_RESPONSE else b""


def usage(connection: apsw.Connection, query: UsageQuery, after: bytes) -> UsagePage:
    """Sum the usage of one page of tasks. Also raises msgspec.DecodeError if the database is corrupt."""
    values: apsw.Bindings = {"since_utc": query.since_utc, "owner": query.owner, "after": after, "limit": USAGE_TASKS}
    with closing(connection.execute(_USAGE, values)) as rows:
        return sum_usage(rows, query)


def purgeable_ids(
    connection: apsw.Connection, before_utc: float, old_commits: Sequence[CommitId], after: bytes, limit: int
) -> tuple[list[bytes], bytes]:
    """Return up to `limit` purgeable task IDs from one page, and the next cursor.

    These tasks finished before `before_utc`, and the version vector `old_commits` includes their last change. IDs embed
    their creation time, so IDs later than `before_utc` are not examined. If a page ends inside an array that must be
    kept, the cursor skips the rest of its tasks.
    """
    until = max_id_at(before_utc)
    end = _highest_id_of_page(connection, after, until)
    age_parameters: dict[str, apsw.SQLiteValue] = {
        "before_utc": before_utc,
        "cover": encode_version_vector(old_commits),
    }
    candidates = [
        id
        for (id,) in connection.execute(_OLD, {**age_parameters, "after": after, "until": end or until, "limit": limit})
    ]
    if len(candidates) == limit:
        end = candidates[-1]
    can_purge = cache(partial(_can_purge, connection, age_parameters))  # An array's tasks share an ID prefix.
    if end and is_array_task(end) and not can_purge(end[:ARRAY_PREFIX_BYTES]):
        end = array_task_id(end, ARRAY_INDEX_MAX)
    return [id for id in candidates if can_purge(id[:ARRAY_PREFIX_BYTES])], end


def _can_purge(connection: apsw.Connection, age_parameters: dict[str, apsw.SQLiteValue], id: bytes) -> bool:
    """Whether a task that is past its retention period can be purged.

    An array task can only if its array has expired too. An array can only once all its tasks are purged.
    """
    if is_array(id):
        return connection.execute(_FINISHED, task_id_range(id)).get is None
    if not is_array_task(id):
        return True
    array = array_id_prefix(id)
    return (
        connection.execute(_HAS_RECENT, {**age_parameters, "first": array, "top": array + ID_UPPER_BOUND}).get is None
    )


def _read_rows(cursor: apsw.Cursor, bytes_max: int) -> tuple[list[TaskRow], bool]:
    """Read rows from `cursor` up to `bytes_max`. Also return whether the result was truncated."""
    rows: list[TaskRow] = []
    size_bytes = 0
    for values in cursor:
        row = TaskRow(*values)
        rows.append(row)
        size_bytes += len(row.spec) + len(row.record)
        if size_bytes >= bytes_max:
            return rows, True
    return rows, False


def _highest_id_of_page(connection: apsw.Connection, after: bytes, until: bytes) -> bytes:
    """Return the highest ID in the page after `after`, or b"" for the last page, which ends at `until`.

    This bounds the rows that a scan examines, however few match.
    """
    sql = f"SELECT id FROM tasks {_BY_ID} AND id > ? AND id <= ? ORDER BY id LIMIT 1 OFFSET ?"
    end = connection.execute(sql, (after, until, PAGE_TASKS - 1)).get
    assert end is None or isinstance(end, bytes)
    return end or b""
