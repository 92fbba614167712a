"""SQL for the PostgreSQL store, and conversions between its rows and taskd's types."""

# ruff: noqa: S608 - the SQL interpolates only our own column names and conditions; values are always bound

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec
from msgspec.structs import astuple

from taskd.core.effects import Commit
from taskd.core.tasks.arrays import ARRAY_KINDS, ARRAY_PREFIX_BYTES, ARRAY_TASK_KINDS, KIND_OFFSET
from taskd.core.tasks.spec import FAILED_STATES, TaskState
from taskd.protocol.messages import CommitId, TaskRow, Term
from taskd.store.base import Query, metadata_values
from taskd.store.postgres.expressions import (
    IS_ARRAY,
    IS_ARRAY_TASK,
    IS_DEPENDENT,
    IS_KEYED,
    IS_NOT_SUPERSEDED,
    POSITION,
    bytea,
)
from taskd.store.searches import COLUMNS, RETAINED_COLUMNS, condition_pattern

SEARCH_PARAMETERS = 3  # Every search has these: $1 and $2 are the ID range, and $3 is a row count.

# The columns that a commit writes, with their types. The order is that of TaskRow and `metadata_values`.
COMMIT_ID_COLUMNS = {"epoch": "int8", "node_id": "int8", "boot": "int8", "lsn": "int8"}
TASK_COLUMNS = {
    "id": "bytea",
    "state": "int",
    "priority": "int",
    "queue": "text",
    "type": "text",
    "name": "text",
    "owner": "text",
    "submitted_s": "float8",
    "changed_s": "float8",
    "finished_s": "float8",
    **COMMIT_ID_COLUMNS,
    "spec": "bytea",
    "record": "bytea",
    "retried_as": "bytea",
    "job_number": "int8",
    "notability": "int",
}
METADATA_KEY = {"kind": "text", "owner": "text", "name": "text"}
METADATA_COLUMNS = {
    **METADATA_KEY,
    "value": "bytea",
    "number": "float8",
    "changed_s": "float8",
    **COMMIT_ID_COLUMNS,
    **{f"created_{column}": type for column, type in COMMIT_ID_COLUMNS.items()},
}
assert tuple(TASK_COLUMNS) == TaskRow.__struct_fields__

_encode = msgspec.msgpack.Encoder().encode

# -- Commits -----------------------------------------------------------------------------------------------------------

# Makes the current transaction wait for the disk, and keeps any stronger setting. This is done per transaction, because
# a value set for the session would hide a later change to the server's configuration.
_DURABLE = """set_config('synchronous_commit',
    coalesce(nullif(current_setting('synchronous_commit'), 'off'), 'local'), true)"""
MAKE_DURABLE = f"SELECT {_DURABLE}"

# The parameters of COMMIT, in the order of `commit_values`. Rows are sent as one array per column.
_COMMIT_PARAMETERS = (
    *COMMIT_ID_COLUMNS,
    "purged",
    *(f"tasks.{column}" for column in TASK_COLUMNS),
    *(f"removed.{column}" for column in METADATA_KEY),
    *(f"metadata.{column}" for column in METADATA_COLUMNS),
)


def commit_values(commit: Commit, commit_id: CommitId) -> tuple[object, ...]:
    """Return the parameter values for COMMIT."""
    return (
        *commit_id_values(commit_id),
        commit.purged,
        *_by_column([astuple(row) for row in (*commit.inserted, *commit.updated)], TASK_COLUMNS),
        *_by_column([row.key for row in commit.metadata if row.is_removal], METADATA_KEY),
        *_by_column([metadata_values(row) for row in commit.metadata if not row.is_removal], METADATA_COLUMNS),
    )


def _by_column(rows: Sequence[tuple[Any, ...]], columns: Mapping[str, str]) -> Sequence[Sequence[Any]]:
    """Transpose rows into one sequence per column, for `unnest`. With no rows, each sequence is empty."""
    return list(zip(*rows, strict=True)) or [()] * len(columns)


def _parameter(name: str) -> str:
    """Return the placeholder for a COMMIT parameter, such as $5. PostgreSQL has no named parameters."""
    return f"${_COMMIT_PARAMETERS.index(name) + 1}"


def _arrays(table: str, columns: Mapping[str, str]) -> str:
    """Return the COMMIT placeholders for a table's rows, one array per column: `$6::bytea[], $7::int[], …`."""
    return ", ".join(f"{_parameter(f'{table}.{column}')}::{type}[]" for column, type in columns.items())


def _upsert(table: str, columns: Mapping[str, str], *, key: Sequence[str], updated_columns: Sequence[str]) -> str:
    """Return the part of COMMIT that upserts into one table. Existing rows change only in `updated_columns`."""
    changes = ", ".join(f"{column} = excluded.{column}" for column in updated_columns)
    return f"""INSERT INTO taskd.{table} ({", ".join(columns)})
        SELECT new.* FROM fence CROSS JOIN unnest({_arrays(table, columns)}) AS new
        ON CONFLICT ({", ".join(key)}) DO UPDATE SET {changes}"""


_WRITE_TASKS = _upsert(
    "tasks",
    TASK_COLUMNS,
    key=["id"],
    updated_columns=["state", "changed_s", "finished_s", *COMMIT_ID_COLUMNS, "record", "retried_as", "notability"],
)
_WRITE_METADATA = _upsert(
    "metadata",
    METADATA_COLUMNS,
    key=list(METADATA_KEY),
    updated_columns=[column for column in METADATA_COLUMNS if column not in METADATA_KEY],
)
_REMOVE_METADATA = f"""DELETE FROM taskd.metadata WHERE (kind, owner, name) IN (
    SELECT old.* FROM fence CROSS JOIN unnest({_arrays("removed", METADATA_KEY)}) AS old)"""

# Nothing is written unless `fence` finds our previous commit. It blocks while another scheduler claims a new term.
COMMIT = f"""WITH fence AS (
    UPDATE taskd.leadership SET lsn = {_parameter("lsn")}
    WHERE epoch = {_parameter("epoch")} AND node_id = {_parameter("node_id")} AND boot = {_parameter("boot")}
        AND lsn = {_parameter("lsn")} - 1
    RETURNING {_DURABLE}
), tasks AS ({_WRITE_TASKS}), metadata AS ({_WRITE_METADATA}), removed AS ({_REMOVE_METADATA}), purged AS (
    DELETE FROM taskd.tasks WHERE id = ANY ({_parameter("purged")}::bytea[]) AND EXISTS (SELECT FROM fence)
) SELECT EXISTS (SELECT FROM fence)"""

# -- Leadership --------------------------------------------------------------------------------------------------------

LAST_COMMIT = "SELECT epoch, node_id, boot, lsn FROM taskd.leadership"
LOCK_LAST_COMMIT = f"{LAST_COMMIT} FOR UPDATE"
# The next three statements take `commit_id_values` as their parameters.
SET_LAST_COMMIT = "UPDATE taskd.leadership SET epoch = $1, node_id = $2, boot = $3, lsn = $4"
SKIP = "UPDATE taskd.leadership SET lsn = $4 WHERE epoch = $1 AND node_id = $2 AND boot = $3"
ADD_EARLIER_TERM = "INSERT INTO taskd.version_vector (epoch, node_id, boot, lsn) VALUES ($1, $2, $3, $4)"
EARLIER_TERMS = "SELECT epoch, node_id, boot, lsn FROM taskd.version_vector"

READ_HEARTBEAT = """SELECT epoch, node_id, boot, lsn, heartbeats, current_setting('synchronous_standby_names') <> ''
    AND current_setting('synchronous_commit') NOT IN ('off', 'local') AS is_replicated FROM taskd.leadership"""
# Losing a heartbeat in a crash is harmless, so this statement does not wait for the disk.
WRITE_HEARTBEAT = """WITH quick AS (SELECT set_config('synchronous_commit', 'off', true))
    UPDATE taskd.leadership SET heartbeats = heartbeats + 1 FROM quick
    WHERE epoch = $1 AND node_id = $2 AND boot = $3"""
# A no-op that fails if the database is read-only. A starting scheduler then waits for the database.
CHECK_WRITABLE = "DELETE FROM taskd.metadata WHERE false"
# Like every write, this statement waits until all earlier writes are on disk and replicated.
WAIT_FOR_REPLICAS = f"UPDATE taskd.leadership SET heartbeats = heartbeats + 1 RETURNING {_DURABLE}"

IN_USE = """SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()
    AND application_name = 'taskd')"""


def commit_id_values(commit_id: CommitId) -> tuple[int, int, int, int]:
    term = commit_id.term
    return term.epoch, term.node_id, term.boot, commit_id.lsn


def read_commit_id(row: Mapping[str, Any]) -> CommitId:
    return CommitId(Term(row["epoch"], row["node_id"], row["boot"]), row["lsn"])


# -- Metadata ----------------------------------------------------------------------------------------------------------

METADATA = f"SELECT {', '.join(METADATA_COLUMNS)} FROM taskd.metadata"

# -- Tasks -------------------------------------------------------------------------------------------------------------

ROWS = f"SELECT {COLUMNS} FROM taskd.tasks WHERE id = ANY ($1)"
JOBS = "SELECT id FROM taskd.tasks WHERE job_number > 0 AND job_number = $1 ORDER BY id DESC LIMIT $2"
BACKLOG = """SELECT id, state, priority, queue, type, owner, submitted_s, spec, record
    FROM taskd.tasks WHERE is_open AND id > $1 ORDER BY id LIMIT $2"""
ARRAY_TASK_COUNTS = """SELECT state, count(*) AS count, (array_agg(id ORDER BY id DESC))[1] AS last_id
    FROM taskd.tasks WHERE id >= $1 AND id < $2 GROUP BY state"""
# An array task can be purged once its array is old too. An array can be purged once it has no tasks left. $5 to $8 are
# the columns of the version vector `old_commits`.
_IS_OLD = """{0}.finished_s > 0 AND {0}.finished_s < $3 AND {0}.notability = 0 AND EXISTS (
    SELECT FROM unnest($5::int8[], $6::int8[], $7::int8[], $8::int8[]) AS cover (epoch, node_id, boot, lsn)
    WHERE (cover.epoch, cover.node_id, cover.boot) = ({0}.epoch, {0}.node_id, {0}.boot) AND cover.lsn >= {0}.lsn)"""
# The IDs of an array and of its tasks share a prefix, except for the kind byte (core/tasks/arrays.py).
_PREFIX = f"substr(task.id, 1, {ARRAY_PREFIX_BYTES})"
_KIND = f"get_byte(task.id, {KIND_OFFSET})"
_KIND_DISTANCE = ARRAY_TASK_KINDS.start - ARRAY_KINDS.start
_PREFIX_OF_ARRAY = f"set_byte({_PREFIX}, {KIND_OFFSET}, {_KIND} - {_KIND_DISTANCE})"
_PREFIX_OF_ARRAY_TASKS = f"set_byte({_PREFIX}, {KIND_OFFSET}, {_KIND} + {_KIND_DISTANCE})"
_AFTER_ANY_SUFFIX = bytea(b"\xff" * 4)
PURGEABLE = f"""SELECT id FROM taskd.tasks AS task WHERE id > $1 AND id <= $2 AND {_IS_OLD.format("task")} AND CASE
    WHEN {IS_ARRAY_TASK} THEN NOT EXISTS (
        SELECT FROM taskd.tasks AS array_ WHERE NOT ({_IS_OLD.format("array_")})
        AND array_.id >= {_PREFIX_OF_ARRAY} AND array_.id <= {_PREFIX_OF_ARRAY} || {_AFTER_ANY_SUFFIX})
    WHEN {IS_ARRAY} THEN NOT EXISTS (
        SELECT FROM taskd.tasks AS entry
        WHERE entry.id >= {_PREFIX_OF_ARRAY_TASKS} AND entry.id <= {_PREFIX_OF_ARRAY_TASKS} || {_AFTER_ANY_SUFFIX})
    ELSE true END ORDER BY id LIMIT $4"""
# The last ID of one PURGEABLE step, which reads $3 tasks. The history may have millions.
PURGEABLE_STEP_END = "SELECT id FROM taskd.tasks WHERE id > $1 AND id <= $2 ORDER BY id OFFSET $3 LIMIT 1"
RETAINED = f"""SELECT {RETAINED_COLUMNS} FROM taskd.tasks WHERE notability > 0 AND notability = $1 AND id < $2
    ORDER BY id DESC LIMIT $3"""

# This statement scans every ID. Comparing whole bytes first makes it three times as fast.
IDS_WITH_SUFFIX = f"""SELECT id FROM taskd.tasks
    WHERE substr(id, $1) = $2 AND right(encode(id, 'hex'), $3) = $4 AND NOT {IS_ARRAY_TASK}
    ORDER BY id DESC LIMIT $5"""

# One page for store/usage.py: up to $2 tasks after ID $1, and about $3 bytes. $4 is `since_utc`; $5 is the owner.
USAGE = """WITH slice AS (
    SELECT id, owner, queue, type, finished_s, spec, record,
        (finished_s = 0 OR finished_s >= $4) AND $5 IN ('', owner) AS is_wanted
    FROM taskd.tasks WHERE id > $1 ORDER BY id LIMIT $2
), sized AS (
    SELECT *, sum(octet_length(spec) + octet_length(record)) FILTER (WHERE is_wanted) OVER (ORDER BY id) AS bytes
    FROM slice
), placed AS (
    SELECT *, lag(bytes) OVER (ORDER BY id) AS bytes_before FROM sized
) SELECT id, owner, queue, type, finished_s, CASE WHEN is_wanted THEN spec END, CASE WHEN is_wanted THEN record END
    FROM placed WHERE coalesce(bytes_before, 0) < $3 ORDER BY id"""


def build_condition(query: Query, key: str) -> tuple[str, list[object]]:
    """Translate a query into an SQL condition and the values of its parameters, which are numbered from $4.

    The caller supplies the first three: the range of the sort key `key` as $1 and $2, and a number of rows as $3.
    """
    values: list[object] = []

    def add(condition: str, value: object) -> None:
        values.append(value)
        conditions.append(condition.replace("?", f"${SEARCH_PARAMETERS + len(values)}"))

    conditions = [f"{key} >= $1 AND {key} < $2"]
    if not (query.array or query.with_array_tasks):
        conditions.append(IS_ARRAY if query.only_arrays else f"NOT {IS_ARRAY_TASK}")
    if key == POSITION:
        conditions.append(IS_KEYED)
    elif query.by_position:
        conditions.append(f"NOT ({IS_KEYED})")
    if query.finished_after_utc:
        add("(finished_s = 0 OR finished_s >= ?)", query.finished_after_utc)
    for column, allowed_values in (
        ("queue", query.queues),
        ("type", query.types),
        ("owner", query.owners),
        ("name", query.names),
    ):
        if allowed_values:
            # Task fields never contain NUL.
            add(f"{column} = ANY (?)", [text for text in allowed_values if "\0" not in text])
    for label in query.labels:
        # Search the spec for the label's key followed by its value. The caller must check that these bytes really are a
        # label.
        add("is_labelled AND position(?::bytea IN spec) > 0", b"".join(map(_encode, label)))
    if query.after_prefixes:
        conditions.append(IS_DEPENDENT)
        add(
            "EXISTS (SELECT FROM unnest(?::bytea[]) AS pattern WHERE position(pattern IN spec) > 0)",
            [condition_pattern(prefix) for prefix in query.after_prefixes],
        )
    if query.states:
        add("state = ANY (?)", query.states)
        if all(state < TaskState.SUCCEEDED for state in query.states):
            conditions.append("is_open")
        elif query.skips_retried:
            conditions.append("is_unwell" if FAILED_STATES.issuperset(query.states) else IS_NOT_SUPERSEDED)
    return " AND ".join(conditions), values


def step_end_sql(condition: str, key: str) -> str:
    """Return SQL that finds the lowest sort key for one page of a scan, to limit the rows that it examines.

    The query goes back $3 rows from the key $2, and returns nothing if it reaches $1 first. If `condition` contains the
    predicate of a partial index, only the rows in that index are counted.
    """
    predicates = ("is_open", "is_unwell", "is_labelled", IS_DEPENDENT)
    index = next((predicate for predicate in predicates if predicate in condition), "true")
    if key == POSITION:
        index += f" AND {IS_KEYED}"
    return f"""SELECT {key} FROM taskd.tasks WHERE {index} AND {key} >= $1 AND {key} < $2
        ORDER BY {key} DESC OFFSET $3 LIMIT 1"""
