"""Named SQL expressions on the `tasks` table, shared by the queries and the migrations in sql/.

SQLite uses a partial index only if a query repeats its predicate verbatim, with literals instead of bound parameters.
Existing databases have indexes on these expressions, so changing one requires a new migration.
"""

import msgspec

from taskd.core.tasks.arrays import ARRAY_KINDS, ARRAY_TASK_KINDS, KIND_OFFSET
from taskd.core.tasks.id_times import KEYED_MARKER, KEYED_MARKER_OFFSET, POSITION_UNITS_PER_S, TIME_PART_BYTES
from taskd.core.tasks.spec import TaskState


def blob(value: bytes) -> str:
    """Return the SQL literal for `value`."""
    return f"x'{value.hex()}'"


def _between(kinds: range) -> str:
    return f"BETWEEN {blob(bytes([kinds[0]]))} AND {blob(bytes([kinds[-1]]))}"


def _spec_contains(field: str) -> str:
    """Return an SQL condition that the task's spec sets `field`. Callers must recheck for false positives.

    This works because encoded specs omit fields that have their default value.
    """
    return f"instr(spec, {blob(msgspec.msgpack.encode(field))})"


EMPTY_BLOB = blob(b"")
_KIND = f"substr(id, {KIND_OFFSET + 1}, 1)"  # SQL offsets start at 1.

IS_ARRAY = f"{_KIND} {_between(ARRAY_KINDS)}"
IS_NOT_ARRAY_TASK = f"{_KIND} NOT {_between(ARRAY_TASK_KINDS)}"
IS_UNFINISHED = f"state < {TaskState.SUCCEEDED:d}"
# An array is never superseded, because its retry may cover only some of its tasks.
IS_NOT_SUPERSEDED = f"(retried_as = {EMPTY_BLOB} OR {IS_ARRAY})"
# With `state IN (...)`, SQLite would build a temporary table on every update of a task.
IS_UNSUCCESSFUL = f"state > {TaskState.SUCCEEDED:d} AND state != {TaskState.CANCELLED:d} AND {IS_NOT_SUPERSEDED}"
HAS_LABELS = _spec_contains("labels")
IS_DEPENDENT = f"{_spec_contains('after')} AND {IS_NOT_ARRAY_TASK}"

# The equivalents of `is_keyed` and `list_position`. The position is hex text because SQLite cannot cast an integer to
# big-endian bytes.
IS_KEYED = f"substr(id, {KEYED_MARKER_OFFSET + 1}, {len(KEYED_MARKER)}) = {blob(KEYED_MARKER)} AND {IS_NOT_ARRAY_TASK}"
POSITION = (
    f"printf('%016X', CAST(submitted_s * {POSITION_UNITS_PER_S} AS INTEGER)) || hex(substr(id, {TIME_PART_BYTES + 1}))"
)
