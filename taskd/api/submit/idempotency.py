"""Detects duplicate submissions by their Idempotency-Key or client-supplied IDs."""

import asyncio
import zlib
from collections.abc import Callable
from decimal import Decimal
from functools import cached_property
from hashlib import blake2s

import msgspec
from msgspec.structs import asdict, replace

from taskd.api.bodies import split_list
from taskd.api.ids import RequestIds, candidate_keyed_ids, keyed_id
from taskd.api.service import ApiRequest, Service
from taskd.api.submit.arrays import array_ids
from taskd.api.submit.same_dependencies import DependencyComparison
from taskd.core.events import NewTask
from taskd.core.tasks.spec import NOTIFY, TaskSpec, decode_spec
from taskd.errors import Conflict
from taskd.protocol.messages import id_text
from taskd.schema.tasks import Submission
from taskd.util.formats.values import is_relative_time

ROWS_PER_BATCH = 100  # Reading one batch takes less than a millisecond.
# Two submissions of one task may differ in these fields. All others are compared, so a new field is never overlooked.
_NOT_COMPARED = {
    "queue",  # `_WrittenFields` compares these.
    "not_before_utc",
    "after",
    "submitted_s",  # Relative times are often computed anew for each request.
    "delay_s",
    "deadline_utc",
    "retries",  # These can be handler defaults, and the workers may have changed since.
    "inherits_retries",
    "timeout_s",
    "disables_timeout",
    "grace_s",
    "backoff",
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
_TRACE_CONTEXT = ("traceparent", "tracestate")  # A redelivered request belongs to another trace.

_submission_decoder = msgspec.json.Decoder(Submission)
_exact_decoder = msgspec.json.Decoder(float_hook=Decimal)
_sorting_encoder = msgspec.json.Encoder(order="sorted", decimal_format="number")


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


async def count_existing(tasks: list[NewTask], service: Service, request: ApiRequest | None = None) -> int:
    """Count the submitted tasks that already exist. Tasks that have since been deleted count as new.

    `request` is the submission that `tasks` were built from, followed by its `notify` tasks. Without it, only the specs
    are compared. Raises Conflict if an existing task has a different owner or content.
    """
    count = 0
    written = _WrittenFields(tasks, request, service) if request is not None else None
    for start in range(0, len(tasks), ROWS_PER_BATCH):
        submitted = tasks[start : start + ROWS_PER_BATCH]
        stored_ids = await service.tasks.stored_ids(submitted)
        rows = {row.id: row for row in await service.tasks.rows(list(stored_ids))} if stored_ids else {}
        for index, task in enumerate(submitted, start):
            if task.id not in rows:
                continue
            stored = decode_spec(rows[task.id].spec)
            is_same = rows[task.id].owner == task.spec.owner and await _has_same_spec(task.spec, stored, service)
            if not is_same or (written is not None and not await written.matches(index, stored)):
                raise Conflict(
                    f"task {id_text(task.id)} already exists with different content: "
                    "use a new Idempotency-Key or a new ID for each new task"
                )
            count += 1
            await asyncio.sleep(0)
        await asyncio.sleep(0)
    return count


class _WrittenFields:
    """Compares the fields whose value in a spec depends on when it was built, as the request has them."""

    def __init__(self, tasks: list[NewTask], request: ApiRequest, service: Service) -> None:
        self._tasks = tasks
        self._request = request
        self._dependencies = DependencyComparison(tasks, request, service)

    @cached_property
    def _items(self) -> list[msgspec.Raw]:
        return split_list(self._request.body)

    async def matches(self, index: int, stored: TaskSpec) -> bool:
        """Whether the task at this index repeats the `stored` one. Indexes must ascend from call to call."""
        spec = self._tasks[index].spec
        if spec.type == NOTIFY:
            return True
        submission = _submission_decoder.decode(self._items[index])
        may_have_handlers_queue = submission.queue is msgspec.UNSET and spec.type != "command"
        if spec.queue != stored.queue and not may_have_handlers_queue:
            return False
        is_relative = isinstance(submission.at, str) and is_relative_time(submission.at)
        if submission.at and not is_relative and spec.not_before_utc != stored.not_before_utc:
            return False
        return await self._dependencies.matches(index, submission.after, stored.after)


async def _has_same_spec(spec: TaskSpec, stored: TaskSpec, service: Service) -> bool:
    """Whether two specs agree in all compared fields, apart from trace context and the order of params."""
    if spec.type == NOTIFY:  # Its params are derived from the tasks that it reports on, which are compared themselves.
        return (spec.type, spec.after, spec.notify) == (stored.type, stored.after, stored.notify)
    if _compared_fields(spec) == _compared_fields(stored):
        return True
    return _compared_fields(await _normalized(spec, service)) == _compared_fields(await _normalized(stored, service))


def _compared_fields(spec: TaskSpec) -> dict[str, object]:
    return {name: value for name, value in asdict(spec).items() if name not in _NOT_COMPARED}


async def _normalized(spec: TaskSpec, service: Service) -> TaskSpec:
    spec = replace(spec, params=_sorted_json(spec.params), labels=_without_trace_context(spec.labels))
    if spec.http is not None:
        spec = replace(spec, http=replace(spec.http, headers=_without_trace_context(spec.http.headers)))
    if spec.array is not None:
        digests = await service.time_slicer.map(
            lambda block: blake2s(_sorted_json(zlib.decompress(block))).digest() if block else b"", spec.array.items
        )
        spec = replace(spec, array=replace(spec.array, items=tuple(digests)))
    return spec


def _sorted_json(text: bytes) -> bytes:
    """Return JSON with sorted keys and without whitespace, or unchanged if it cannot be decoded."""
    try:
        return _sorting_encoder.encode(_exact_decoder.decode(text))
    except msgspec.DecodeError, UnicodeDecodeError, ArithmeticError:
        return text


def _without_trace_context(values: dict[str, str]) -> dict[str, str]:
    return {name: value for name, value in values.items() if name.lower() not in _TRACE_CONTEXT}
