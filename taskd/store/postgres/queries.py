"""The SQL of the store in PostgreSQL."""

# ruff: noqa: S608 - the SQL is made of column names and conditions of our own; values are always bound

from __future__ import annotations

import msgspec

from taskd.core.tasks.spec import TaskState
from taskd.protocol.messages import FORGOTTEN_MAX, FORGOTTEN_S
from taskd.store.base import Query
from taskd.store.searches import COLUMNS, UNWELL

# See core/tasks/arrays.py.
IS_ENTRY = "get_byte(id, 6) BETWEEN 136 AND 143"
IS_ARRAY = "get_byte(id, 6) BETWEEN 128 AND 135"

_encode = msgspec.msgpack.Encoder().encode


def _upsert(table: str, key: str, columns: str, types: str, first: int, changing: str) -> str:
    """Rows that come as one array for each column, beginning with the parameter `first`."""
    arrays = ", ".join(f"${first + place}::{type}[]" for place, type in enumerate(types.split()))
    changes = ", ".join(f"{name} = excluded.{name}" for name in changing.split())
    return f"""INSERT INTO taskd.{table} ({columns}) SELECT new.* FROM lead CROSS JOIN unnest({arrays}) AS new
        ON CONFLICT ({key}) DO UPDATE SET {changes}"""


_TASKS = _upsert(
    "tasks", "id", COLUMNS,
    "bytea int int text text text text float8 float8 float8 int8 int8 int8 int8 bytea bytea bytea int8", 5,
    "state changed_s finished_s epoch node_id boot lsn record retried_as",
)  # fmt: skip
_NODES = _upsert(
    "nodes", "node_id", "node_id, name, roles, drain_reason, seen_s, has_stopped", "int8 text text text float8 bool",
    24, "name roles drain_reason seen_s has_stopped",
)  # fmt: skip
_NAMED = _upsert(
    "named", "kind, owner, name", "kind, owner, name, value, number, changed_s, epoch, node_id, boot, lsn",
    "text text text bytea float8 float8 int8 int8 int8 int8", 30,
    "value number changed_s epoch node_id boot lsn",
)  # fmt: skip

# Nothing is written unless the first part finds its row. It waits for whoever is about to take the lead.
COMMIT = f"""WITH lead AS (
    UPDATE taskd.reign SET lsn = $4 WHERE epoch = $1 AND node_id = $2 AND boot = $3 AND lsn = $4 - 1 RETURNING 1
), tasks AS ({_TASKS}), nodes AS ({_NODES}), named AS ({_NAMED}), purged AS (
    DELETE FROM taskd.tasks WHERE id = ANY ($23::bytea[]) AND EXISTS (SELECT FROM lead)
) SELECT EXISTS (SELECT FROM lead)"""

SKIP = "UPDATE taskd.reign SET lsn = $4 WHERE epoch = $1 AND node_id = $2 AND boot = $3"

LOOK = """SELECT epoch, node_id, boot, lsn, signs, current_setting('synchronous_standby_names') <> ''
    AND current_setting('synchronous_commit') NOT IN ('off', 'local') FROM taskd.reign"""
# Losing it in a crash does no harm, so it does not wait for the disk.
SIGN = """WITH quick AS (SELECT set_config('synchronous_commit', 'off', true))
    UPDATE taskd.reign SET signs = signs + 1 FROM quick WHERE epoch = $1 AND node_id = $2 AND boot = $3"""

IN_USE = """SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()
    AND application_name = 'taskd')"""
# Like every commit, it waits until all earlier ones are copied.
SETTLE = "UPDATE taskd.reign SET signs = signs + 1"

# See NodeRow and NamedRow.
TIDY = f"""DELETE FROM taskd.nodes WHERE roles = '' AND node_id NOT IN (
        SELECT node_id FROM taskd.nodes WHERE roles = ''
        AND seen_s >= (SELECT max(seen_s) FROM taskd.nodes) - {FORGOTTEN_S}
        ORDER BY seen_s DESC LIMIT {FORGOTTEN_MAX});
    DELETE FROM taskd.named WHERE value = '' AND (kind <> 'mark' OR number = 'infinity')
        AND changed_s < (SELECT max(changed_s) FROM taskd.named) - {FORGOTTEN_S}"""

ROWS = f"SELECT {COLUMNS} FROM taskd.tasks WHERE id = ANY ($1)"
JOBS = "SELECT id FROM taskd.tasks WHERE job_number > 0 AND job_number = $1 ORDER BY id DESC LIMIT $2"
BACKLOG = """SELECT id, state, priority, queue, type, owner, submitted_s, spec, record
    FROM taskd.tasks WHERE is_open AND id > $1 ORDER BY id LIMIT $2"""
ENTRIES = """SELECT state, count(*), (array_agg(id ORDER BY id DESC))[1]
    FROM taskd.tasks WHERE id >= $1 AND id < $2 GROUP BY state"""
# An entry can go when its array is old too, and the array when no entry is left.
OLD = f"""SELECT id FROM taskd.tasks AS task WHERE id > $1 AND id <= $2 AND finished_s > 0 AND finished_s < $3 AND CASE
    WHEN {IS_ENTRY} THEN NOT EXISTS (
        SELECT FROM taskd.tasks AS array_ WHERE NOT (array_.finished_s > 0 AND array_.finished_s < $3)
        AND array_.id >= set_byte(substr(task.id, 1, 13), 6, get_byte(task.id, 6) - 8)
        AND array_.id <= set_byte(substr(task.id, 1, 13), 6, get_byte(task.id, 6) - 8) || '\\xffffffff')
    WHEN {IS_ARRAY} THEN NOT EXISTS (
        SELECT FROM taskd.tasks AS entry WHERE entry.id >= set_byte(substr(task.id, 1, 13), 6, get_byte(task.id, 6) + 8)
        AND entry.id <= set_byte(substr(task.id, 1, 13), 6, get_byte(task.id, 6) + 8) || '\\xffffffff')
    ELSE true END ORDER BY id LIMIT $4"""

# It looks at every id. To compare whole bytes first takes a third of the time.
ENDING = f"""SELECT id FROM taskd.tasks
    WHERE substr(id, $1) = $2 AND right(encode(id, 'hex'), $3) = $4 AND NOT {IS_ENTRY}
    ORDER BY id DESC LIMIT $5"""
SUBMITTED_LAST = f"""SELECT id FROM taskd.tasks WHERE id >= $1 AND id < $2 AND owner = $3 AND NOT {IS_ENTRY}
    ORDER BY submitted_s DESC, id DESC LIMIT 1"""


def matching(query: Query) -> tuple[str, list[object]]:
    """The condition for the tasks of a query with ids from $1 up to $2, and its values from $4 on."""
    values: list[object] = []

    def add(condition: str, value: object) -> None:
        values.append(value)
        conditions.append(condition.replace("?", f"${len(values) + 3}"))

    conditions = ["id >= $1 AND id < $2"]
    if not (query.array or query.with_entries):
        conditions.append(IS_ARRAY if query.only_arrays else f"NOT {IS_ENTRY}")
    if query.ended_after_s:
        add("(finished_s = 0 OR finished_s >= ?)", query.ended_after_s)
    for column, wanted in (
        ("queue", query.queues),
        ("type", query.types),
        ("owner", query.owners),
        ("name", query.names),
    ):
        if wanted:
            add(f"{column} = ANY (?)", [text for text in wanted if "\0" not in text])  # No text of a task has a NUL.
    for label in query.labels:
        # The key, then the value. The caller has to look whether they are labels.
        add("is_labelled AND position(?::bytea IN spec) > 0", b"".join(map(_encode, label)))
    if query.states:
        add("state = ANY (?)", query.states)
        if all(state < TaskState.SUCCEEDED for state in query.states):
            conditions.append("is_open")
        elif query.skips_retried:
            conditions.append("is_unwell" if UNWELL.issuperset(query.states) else "retried_as = ''")
    return " AND ".join(conditions), values


def end_of_step(condition: str) -> str:
    """SQL for the lowest id of the next step of a search. It looks at the same index as the search."""
    index = next((it for it in ("is_open", "is_unwell", "is_labelled") if it in condition.split()), "true")
    return f"SELECT id FROM taskd.tasks WHERE {index} AND id >= $1 AND id < $2 ORDER BY id DESC OFFSET $3 LIMIT 1"
