"""Detects duplicate submissions by their Idempotency-Key or client-supplied IDs."""

import asyncio
from collections.abc import Callable

from msgspec.structs import asdict

from taskd.api.ids import RequestIds, candidate_keyed_ids, keyed_id
from taskd.api.service import Service
from taskd.api.submit.arrays import array_ids
from taskd.core.events import NewTask
from taskd.core.tasks.spec import TaskSpec, decode_spec
from taskd.errors import Conflict
from taskd.protocol.messages import TaskRow, id_text

ROWS_PER_BATCH = 100  # Reading one batch takes less than a millisecond.
# Two submissions of one task may differ in these fields. All others are compared, so a new field is never overlooked.
_NOT_COMPARED = {
    "submitted_s",  # Times depend on when the task is submitted.
    "not_before_utc",
    "deadline_utc",
    "retries",  # These can be handler defaults, and the workers may have changed since.
    "timeout_s",
    "disables_timeout",
    "grace_s",
    "backoff",
    "after",  # `last` may refer to another task the second time.
    "owner",  # These describe the submitter, who may resubmit from somewhere else.
    "origin",
    "parent",
    "submit_dir",
    "umask",
    "array_task",  # The leader sets these.
    "job_number",
    "retry_of",
    "many",
}


async def ids_for_idempotency_key(
    user: str, key: str, body: bytes, service: Service
) -> tuple[Callable[[int], bytes], bool]:
    """Return a function that maps a task index to its ID, and whether this Idempotency-Key was used before.

    The key was used before if any candidate ID of its first task exists, in which case the same IDs are reused. After a
    cluster key rotation, IDs derived from the previous cluster key are also checked.
    """
    may_be_array = b'"array"' in body  # If the first task is an array, its ID is different.
    now_utc = service.node.now_utc()
    digests = service.node.digests(f"{user}\0{key}")
    for digest in digests:
        candidates = candidate_keyed_ids(digest, now_utc)
        first_id_by_row_id = {first: first for first in candidates}
        if may_be_array:
            first_id_by_row_id |= {array: first for first in candidates for array in array_ids(first, service)}
        if earlier := await service.tasks.rows(list(first_id_by_row_id)):
            return RequestIds(first_id_by_row_id[earlier[0].id], now_utc).id, True
    return RequestIds(keyed_id(digests[0], now_utc), now_utc).id, False


async def count_existing(tasks: list[NewTask], service: Service) -> int:
    """Count the submitted tasks that already exist. Tasks that have since been deleted count as new.

    Raises Conflict if an existing task has a different owner or content.
    """
    count = 0
    for start in range(0, len(tasks), ROWS_PER_BATCH):
        submitted = tasks[start : start + ROWS_PER_BATCH]
        if not (stored := await service.tasks.stored_ids(submitted)):
            await asyncio.sleep(0)
            continue
        specs_by_id = {task.id: task.spec for task in submitted}

        def check_same_task(row: TaskRow, specs_by_id: dict[bytes, TaskSpec] = specs_by_id) -> None:
            spec = specs_by_id[row.id]
            if row.owner != spec.owner or _compared_fields(decode_spec(row.spec)) != _compared_fields(spec):
                raise Conflict(
                    f"task {id_text(row.id)} already exists with different content: "
                    "use a new Idempotency-Key or a new ID for each new task"
                )

        count += len(await service.time_slicer.map(check_same_task, await service.tasks.rows(list(stored))))
    return count


def _compared_fields(spec: TaskSpec) -> dict[str, object]:
    return {name: value for name, value in asdict(spec).items() if name not in _NOT_COMPARED}
