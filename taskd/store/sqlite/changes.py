"""Applies a commit to the database, inside an open transaction."""

# ruff: noqa: S608 - the SQL interpolates only our own column names and conditions; values are always bound

import apsw

from taskd.core.effects import Purge
from taskd.errors import StoreError
from taskd.protocol.messages import TaskRow
from taskd.store.searches import COLUMNS, ID_UPPER_BOUND
from taskd.store.sqlite import wire
from taskd.store.sqlite.queries import IS_COVERED, WITH_VERSION_VECTOR, encode_version_vector

MUTABLE_COLUMNS = (
    "id",
    "state",
    "changed_s",
    "finished_s",
    "epoch",
    "node_id",
    "boot",
    "lsn",
    "record",
    "retried_as",
    "notability",
)
"""The columns of an updated row, in wire order: the ID and everything that can change in a task."""

INSERT = f"INSERT INTO tasks ({COLUMNS}) VALUES ({', '.join('?' * len(TaskRow.__struct_fields__))})"
_ASSIGNMENTS = ", ".join(f"{name} = ?{n}" for n, name in enumerate(MUTABLE_COLUMNS, 1) if n > 1)
UPDATE = f"UPDATE tasks SET {_ASSIGNMENTS} WHERE id = ?1"

# Same ordering as protocol.messages.CommitId.rank. The whole row is replaced, so the highest commit ID alone determines
# what is stored.
_UPSERT_IF_NEWER = f"""{INSERT} ON CONFLICT (id) DO UPDATE
    SET {", ".join(f"{name} = excluded.{name}" for name in TaskRow.__struct_fields__ if name != "id")}
    WHERE (excluded.epoch, -excluded.node_id, excluded.boot, excluded.lsn) > (epoch, -node_id, boot, lsn)"""
_METADATA_COLUMN_COUNT = 14  # See `metadata_values`.
_METADATA = f"INSERT OR REPLACE INTO metadata VALUES ({', '.join('?' * _METADATA_COLUMN_COUNT)})"
_REMOVE_METADATA = "DELETE FROM metadata WHERE (kind, owner, name) = (?, ?, ?)"
_META = "INSERT OR REPLACE INTO meta VALUES (?, ?)"
_VERSION_VECTOR = """INSERT INTO version_vector VALUES (?, ?, ?, ?)
    ON CONFLICT DO UPDATE SET lsn = excluded.lsn WHERE excluded.lsn > lsn"""
_CLEAR_RESTORED = "DELETE FROM meta WHERE key = 'restored'"
_REMOVE = "DELETE FROM tasks WHERE id IN carray(?)"
_REMOVE_ABSENT = f"""{WITH_VERSION_VECTOR} DELETE FROM tasks
    WHERE id > :after AND id <= :until AND id NOT IN (SELECT value FROM carray(:present)) AND {IS_COVERED}"""
_REMOVE_ALL = f"{WITH_VERSION_VECTOR} DELETE FROM tasks WHERE id > :after AND id <= :until AND {IS_COVERED}"


def apply_write(connection: apsw.Connection, write: wire.Write) -> None:
    """Execute the SQL for one commit: task rows, metadata, purges and replication state.

    On apsw.Error or StoreError, the commit may be partially applied. `write.taken` holds rows from other schedulers,
    which replace only older versions. Rows are written first and purges last: when several leader commits are combined,
    a purge is always a task's last change.
    """
    execute = connection.execute
    execute_many = connection.executemany
    if write.term is not None:
        execute(_META, ("term", write.term))
        execute(_CLEAR_RESTORED)  # This scheduler now knows a leader, or is the leader.
    if write.metadata:
        execute_many(_METADATA, write.metadata)
    if write.removed_metadata:
        execute_many(_REMOVE_METADATA, write.removed_metadata)
    if write.inserted:
        execute_many(INSERT, write.inserted)
    if write.taken:
        execute_many(_UPSERT_IF_NEWER, write.taken)
    if write.updated:
        _update(connection, write.updated)
    if write.purged:
        execute(_REMOVE, (apsw.carray(tuple(write.purged)),))
    for purge in write.purges:
        _purge(connection, purge)
    if write.version_vector:
        execute_many(_VERSION_VECTOR, write.version_vector)
    if write.last_purge is not None:
        execute(_META, ("purged", write.last_purge))
    if write.has_unreplicated is not None:
        execute(_META, ("unreplicated", bytes([write.has_unreplicated])))


def _update(connection: apsw.Connection, updated: list[list[apsw.SQLiteValue]]) -> None:
    """Update existing tasks. Raises StoreError if any of them is not in the database."""
    changes = connection.total_changes()
    connection.executemany(UPDATE, updated)
    missing = len(updated) - (connection.total_changes() - changes)
    if missing:
        raise StoreError(f"{connection.filename} is missing {missing} of {len(updated)} tasks to be updated")


def _purge(connection: apsw.Connection, purge: Purge) -> None:
    """Delete the tasks in an ID range that another scheduler has purged.

    These are the tasks that it no longer lists as `present`, although its version vector shows that it had them.
    """
    values = {
        "after": purge.after,
        "until": purge.until or ID_UPPER_BOUND,
        "cover": encode_version_vector(purge.version_vector),
    }
    if purge.present:
        connection.execute(_REMOVE_ABSENT, {**values, "present": apsw.carray(purge.present)})
    else:  # An empty array cannot be bound.
        connection.execute(_REMOVE_ALL, values)
