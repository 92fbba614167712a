"""The core, the client and the PostgreSQL queries each encode the bit layout of array IDs, and must agree."""

import re
from uuid import UUID

from taskd.client import arrays as client
from taskd.core.tasks import arrays as core
from taskd.store.postgres import expressions


def holds_in_sql(condition: str, task_id: bytes) -> bool:
    """Evaluate a condition of the form `get_byte(id, N) BETWEEN A AND B`."""
    match = re.fullmatch(r"get_byte\(id, (\d+)\) BETWEEN (\d+) AND (\d+)", condition)
    assert match is not None, condition
    position, lowest, highest = map(int, match.groups())
    return lowest <= task_id[position] <= highest


def test_core_client_and_sql_classify_ids_identically() -> None:
    for position in range(16):
        for value in range(256):
            task_id = bytes(position) + bytes([value]) + bytes(15 - position)
            text = str(UUID(bytes=task_id))
            is_array_task_for_client = client.short_id(text) == text  # An array task has no short ID without its array.
            assert core.is_array(task_id) == client.is_array(text) == holds_in_sql(expressions.IS_ARRAY, task_id), text
            assert (
                core.is_array_task(task_id)
                == is_array_task_for_client
                == holds_in_sql(expressions.IS_ARRAY_TASK, task_id)
            ), text


def test_core_client_and_sql_compute_same_array_task_ids() -> None:
    for value in range(256):
        array = core.array_id(bytes(range(16)), bytes([value] * 16))
        detail = {"id": str(UUID(bytes=array)), "array_spec": {"numbers": f"0-1,{core.ARRAY_INDEX_MAX}"}}
        array_task_ids = [core.array_task_id(array, number) for number in (0, 1, core.ARRAY_INDEX_MAX)]
        assert [UUID(text).bytes for text in client.array_task_ids(detail)] == array_task_ids
        assert array_task_ids[0][:13] == array[:6] + bytes([array[6] + 8]) + array[7:13]  # as `queries.OLD` computes it
