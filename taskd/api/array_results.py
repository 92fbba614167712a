"""The results of the entries of an array.

An array and the arrays that retry its entries form a chain. In a chain, each number has one newest result.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import suppress
from heapq import merge
from itertools import groupby, islice, pairwise

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from taskd.api.bodies import LINES, encode_lines
from taskd.api.parameters import Flag, Words
from taskd.api.selection import ROWS_AT_ONCE, find_row
from taskd.api.service import ApiRequest, ApiResponse, Caller, Service
from taskd.api.submit.arrays import read_range
from taskd.api.task_views import parameters_of, result_of_row
from taskd.api.unwritten_entries import is_being_deleted
from taskd.core.tasks.arrays import (
    NUMBER_MAX,
    Entries,
    count_of,
    entry_id,
    has_number,
    is_array,
    number_of,
    numbers_from,
)
from taskd.core.tasks.spec import CANCELLED, QUEUED, SUCCEEDED, ArraySpec, Condition, TaskSpec, TaskState, decode_spec
from taskd.errors import Conflict, InvalidRequest, NotFound
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import TaskDetail, TaskResult

STATES_AT_ONCE = 1000
SELECTED_RANGES_MAX = 100
RETRIED_COUNTED_MAX = 10_000  # about 0.1 s
_COUNTED = ("queued", "running", "succeeded", "failed", "cancelled")

NUMBERS = Words("numbers", f"Only these entries: up to {SELECTED_RANGES_MAX} numbers or ranges, such as 1-50,72")
WITH_ARRAY = Flag("with_array", "Begin with a line for the array itself")


class Link(Struct, frozen=True):
    """One array in a chain: the original array, or an array that retries some of its entries."""

    id: bytes
    state: int
    spec: TaskSpec
    array: ArraySpec
    is_being_deleted: bool = False

    @property
    def is_open(self) -> bool:
        """Whether the array has not ended."""
        return self.state < SUCCEEDED

    @property
    def absent(self) -> TaskState:
        """The state of entries without a row. An array that has ended creates no more rows.

        Raises NotFound if such entries were deleted.
        """
        if self.is_being_deleted:
            raise NotFound(f"the array {id_text(self.id)} is older than finished_age_max, and is being deleted")
        return QUEUED if self.is_open else CANCELLED


async def results(request: ApiRequest, service: Service) -> ApiResponse:
    """The newest result of each entry of an array, including retries, in the order of their numbers.

    For any other task, its result. This request does not wait: the state shows whether an entry has ended.
    """
    row = await find_row(request, service)
    ranges = _selected_ranges(request)
    if not is_array(row.id):
        if NUMBERS.read(request.query):
            raise InvalidRequest("this task is not an array, so it has no entries to select", field=NUMBERS.name)
        return ApiResponse(content_type=LINES, body=encode_lines([result_of_row(row, service, request.caller)]))
    first = [result_of_row(row, service, request.caller)] if WITH_ARRAY.read(request.query) else []
    chain = await Chains(service).of(row.id)
    lines = _lines(first, chain, _numbers_in(chain, ranges), service, request.caller)
    return ApiResponse(content_type=LINES, stream=lines)


async def with_retries(array: TaskDetail, row: TaskRow, service: Service) -> TaskDetail:
    """An array with the count, the state and the end of its whole chain.

    Each retried entry is read for that. If there are more than RETRIED_COUNTED_MAX, the array stays as it is.
    """
    chains = Chains(service)
    chain = await chains.of(row.id)
    *retries, original = chain
    open_links = [link for link in chain if link.is_open]
    array = replace(array, unfinished_arrays=[id_text(link.id) for link in open_links])
    if not 0 < sum(count_of(link.array) for link in retries) <= RETRIED_COUNTED_MAX:
        return array
    rows = await service.tasks.rows([link.id for link in chain])
    if len(rows) < len(chain):  # A part of the chain may have been purged a moment ago.
        return array
    count = Counter(await service.tasks.count(rows[-1]))
    if without_row := count.pop("to_come", 0):
        count[_counted_as(original.absent)] += without_row
    replaced = (number for number in numbers_of(retries) if has_number(original.array, number))
    count.subtract([_counted_as(state) async for _, _, state in chains.states([original], replaced)])
    count.update([_counted_as(state) async for _, _, state in chains.states(retries, numbers_of(retries))])
    counts = {word: count[word] for word in (*_COUNTED, "to_come")}
    counts["total"] = sum(counts.values())
    if open_links:
        return replace(array, count=counts, state=TaskState(open_links[0].state).word, reason="", finished=None)
    state = next((word for word in ("failed", "cancelled") if count[word]), "succeeded")
    return replace(array, count=counts, state=state, reason="", finished=max(row.finished_s for row in rows))


def _counted_as(state: int) -> str:
    word = TaskState(state).word
    if word in _COUNTED:
        return word
    if state >= SUCCEEDED:
        return "failed"
    return "running" if word == "cancelling" else "queued"


def _selected_ranges(request: ApiRequest) -> list[tuple[int, int]]:
    ranges = sorted(read_range(text, NUMBERS.name) for text in NUMBERS.read(request.query))
    if len(ranges) > SELECTED_RANGES_MAX or any(last >= first for (_, last), (first, _) in pairwise(ranges)):
        raise InvalidRequest(f"give at most {SELECTED_RANGES_MAX} ranges that do not overlap", field=NUMBERS.name)
    return ranges or [(0, NUMBER_MAX)]


def _numbers_in(chain: list[Link], ranges: list[tuple[int, int]]) -> Iterator[int]:
    for first, last in ranges:
        for number in numbers_of(chain, first):
            if number > last:
                break
            yield number


async def _lines(
    first: list[TaskResult], chain: list[Link], numbers: Iterator[int], service: Service, caller: Caller
) -> AsyncIterator[bytes]:
    if first:
        yield encode_lines(first)
    makers = {link.id: Entries(link.id, link.spec) for link in chain}
    while part := dict(newest(chain, number) for number in islice(numbers, ROWS_AT_ONCE)):
        found = {row.id: result_of_row(row, service, caller) for row in await service.tasks.rows(list(part))}
        yield encode_lines(
            [found.get(entry) or _without_row(entry, link, makers[link.id]) for entry, link in part.items()]
        )
        await asyncio.sleep(0)


def _without_row(entry: bytes, link: Link, entries: Entries) -> TaskResult:
    number = number_of(entry)
    parameters: dict[str, str] = {}
    with suppress(ValueError, msgspec.DecodeError):  # The leader cancels the array at an item that cannot be read.
        if link.array.names:
            parameters = entries.parameters(number)
        elif link.array.items:
            parameters = parameters_of(entries.spec(number))
    return TaskResult(id_text(entry), link.absent.word, index=number, array=id_text(link.id), parameters=parameters)


def numbers_of(chain: list[Link], start: int = 0) -> Iterator[int]:
    """The entry numbers of all arrays in the chain from `start` on, in order and without duplicates."""
    return (number for number, _ in groupby(merge(*(numbers_from(link.array, start) for link in chain))))


def newest(chain: list[Link], number: int) -> tuple[bytes, Link]:
    """The entry with the newest result of a number, and its array."""
    link = chain[0] if len(chain) == 1 else next(link for link in chain if has_number(link.array, number))
    return entry_id(link.id, number), link


class Chains:
    """Finds and caches the chains that one request needs. A chain is a list of arrays, newest first."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._known: dict[bytes, list[Link]] = {}  # the chain of each array, by array id

    async def of(self, array: bytes) -> list[Link]:
        """The chain of an array. Raises NotFound."""
        if array not in self._known:
            chain: list[Link] = []
            older = await self._newest(array)
            while older and (rows := await self._service.tasks.rows([older])):
                spec = decode_spec(rows[0].spec)
                assert spec.array is not None
                chain.append(
                    Link(older, rows[0].state, spec, spec.array, await is_being_deleted(rows[0], self._service))
                )
                older = spec.retry_of
            if not chain:
                raise NotFound(f"there is no array {id_text(array)}")
            self._known |= dict.fromkeys([array, *(link.id for link in chain)], chain)
        return self._known[array]

    async def states(self, chain: list[Link], numbers: Iterable[int]) -> AsyncIterator[tuple[int, Link, int]]:
        """Each of these numbers, with the array that has its newest result, and the state of that result."""
        left = iter(numbers)
        while part := dict(newest(chain, number) for number in islice(left, STATES_AT_ONCE)):
            states = await self._service.tasks.states(list(part))
            for entry, link in part.items():
                state = states.get(entry)
                yield number_of(entry), link, link.absent if state is None else state

    async def upstreams(self, row: TaskRow, wanted: Condition) -> list[bytes]:
        """The ids to wait for in place of a task that may have been retried.

        The first id gives access to all results. Raises Conflict if their ends would not show whether `wanted` holds.
        """
        spec = decode_spec(row.spec)
        if spec.entry is not None:
            return [newest(await self.of(spec.entry.array), spec.entry.number)[0]]
        if spec.array is None:
            return [await self._newest(row.id)]
        chain = await self.of(row.id)
        found = {chain[0].id: None}
        if len(chain) == 1:
            return list(found)
        newest_results = Counter[bytes]()  # by array
        async for _, link, state in self.states(chain, numbers_of(chain)):
            newest_results[link.id] += 1
            if state != SUCCEEDED:
                found[link.id] = None
        for link in chain[1:]:
            # An array ends as failed even if its failed entries were retried. And conditions cannot say "one of these
            # arrays fails".
            has_retried_entries = newest_results[link.id] < count_of(link.array)
            if link.is_open and (not wanted.allows_success or (has_retried_entries and not wanted.allows_failure)):
                name = id_text(chain[-1].id)[-8:]
                raise Conflict(
                    "this sweep and a retry of it overlap, so a task cannot wait for its success or failure yet",
                    advice=f"wait for its end first: taskd wait {name}. Or accept any end: --after any:{name}",
                )
        return list(found)

    async def _newest(self, task_id: bytes) -> bytes:
        found = task_id
        while task_id and (rows := await self._service.tasks.rows([task_id])):
            found = task_id
            task_id = rows[0].retried_as
        return found
