"""Named SQL expressions on the `tasks` table, shared by the queries and the migrations in sql/.

PostgreSQL uses a partial or expression index only if a query repeats the expression. Existing databases have indexes
and generated columns on these expressions, so changing one requires a new migration.
"""

import msgspec

from taskd.core.tasks.arrays import ARRAY_KINDS, ARRAY_TASK_KINDS, KIND_OFFSET
from taskd.core.tasks.id_times import KEYED_MARKER, KEYED_MARKER_OFFSET, POSITION_UNITS_PER_S, TIME_PART_BYTES
from taskd.core.tasks.spec import FAILED_STATES, TaskState


def bytea(value: bytes) -> str:
    """Return the SQL literal for `value`."""
    return f"'\\x{value.hex()}'"


def _has_kind(kinds: range) -> str:
    return f"get_byte(id, {KIND_OFFSET}) BETWEEN {kinds[0]} AND {kinds[-1]}"


def _spec_contains(field: str) -> str:
    """Return an SQL condition that the task's spec sets `field`. Callers must recheck for false positives.

    This works because encoded specs omit fields that have their default value.
    """
    return f"position({bytea(msgspec.msgpack.encode(field))}::bytea IN spec) > 0"


IS_ARRAY = _has_kind(ARRAY_KINDS)
IS_ARRAY_TASK = _has_kind(ARRAY_TASK_KINDS)
IS_UNFINISHED = f"state < {TaskState.SUCCEEDED:d}"
# An array is never superseded, because its retry may cover only some of its tasks.
IS_NOT_SUPERSEDED = f"(retried_as = '' OR {IS_ARRAY})"
IS_UNSUCCESSFUL = f"state IN ({', '.join(f'{state:d}' for state in sorted(FAILED_STATES))}) AND {IS_NOT_SUPERSEDED}"
HAS_LABELS = _spec_contains("labels")
IS_DEPENDENT = f"{_spec_contains('after')} AND NOT {IS_ARRAY_TASK}"

# The equivalents of `is_keyed` and `list_position`. Unlike `get_byte`, `substr` counts from 1.
IS_KEYED = f"substr(id, {KEYED_MARKER_OFFSET + 1}, {len(KEYED_MARKER)}) = {bytea(KEYED_MARKER)} AND NOT {IS_ARRAY_TASK}"
POSITION = f"(int8send(trunc(submitted_s * {POSITION_UNITS_PER_S})::int8) || substr(id, {TIME_PART_BYTES + 1}))"
