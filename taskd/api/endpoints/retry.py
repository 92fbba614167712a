"""Runs finished tasks again, as new tasks. The old ones do not change."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from graphlib import TopologicalSorter

import msgspec
from msgspec.structs import replace

from taskd.api.array_results import Chains, Link, numbers_of
from taskd.api.bodies import answer, decode
from taskd.api.conditions import conditions
from taskd.api.endpoints.tasks import SELECTED_MAX, some_tasks
from taskd.api.ids import RequestIds
from taskd.api.selection import ENTRIES_NAMED_MAX, ROWS_AT_ONCE, find_own_row, selected
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.submit.arrays import RANGES_MAX, array_ids
from taskd.api.submit.notifications import notifications_for
from taskd.api.submit.replaced_files import by_task, has_sent_files, with_replaced_files
from taskd.api.submit.validate import NO_TIME_S, with_retry_options
from taskd.api.time_slicing import USER_LISTS_BYTES_MAX
from taskd.api.unwritten_entries import rows_of
from taskd.core.events import NewTask
from taskd.core.tasks.arrays import BLOCK_ITEMS, count_of, is_array
from taskd.core.tasks.spec import (
    CANCELLED,
    FINAL,
    NOTIFY,
    OPEN,
    SUCCEEDED,
    ArraySpec,
    Condition,
    TaskSpec,
    TaskState,
    decode_spec,
    encode,
)
from taskd.errors import Conflict, TooLarge
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import RetriedTasks, RetryPlan, RetryRequest, Selection

SELECTED_BYTES_MAX = 64 << 20  # Total size of the task specs that one call of `retry_selected` retries.

_selection = msgspec.json.Decoder(Selection)
_retry_request = msgspec.json.Decoder(RetryRequest)


async def retry(request: ApiRequest, service: Service) -> ApiResponse:
    """Run a finished task again, or those tasks of an array that did not succeed."""
    row = await find_own_row(request, service)
    if row.state not in FINAL:
        raise Conflict(f"the task has not ended: it is {TaskState(row.state).word}")
    return await _repeat([row], request, service, RetryRequest(ids=(id_text(row.id),)))


async def retry_selected(request: ApiRequest, service: Service) -> ApiResponse:
    """Retry the finished tasks of a selection. Each becomes a new task, but entries of one array become one array."""
    wanted = decode(_retry_request, request.body)
    rows, cursor = await _find(wanted, request, service)
    return await _repeat(rows, request, service, wanted, cursor)


async def plan_retry(request: ApiRequest, service: Service) -> ApiResponse:
    """The tasks that `retry_selected` would repeat, if they have files that the caller can replace."""
    selection = decode(_selection, request.body)
    rows, _ = await _find(selection, request, service)
    repeats = _Repeats(request, service, {}, RetryRequest())
    await repeats.collect(rows[::-1], are_named=bool(selection.ids))
    return answer(RetryPlan(repeats.replaceable))


async def _find(selection: Selection, request: ApiRequest, service: Service) -> tuple[list[TaskRow], bytes | None]:
    """The selected tasks that one call retries, newest first, and the cursor for the next call."""
    found: list[TaskRow] = []
    size = 0
    cursor = None
    async with aclosing(selected(selection, FINAL, request, service)) as batches:
        async for rows in batches:
            # Results and output are not needed, and may be large.
            found += [replace(row, record=b"") for row in rows]
            size += sum(len(row.spec) for row in rows)
            if len(found) >= SELECTED_MAX or size > SELECTED_BYTES_MAX:
                cursor = found[-1].id
                break
    if cursor is not None and any(decode_spec(row.spec).after for row in found):
        raise TooLarge("some of these tasks wait for others, and they are too many to retry together: select fewer")
    return found, cursor


async def _repeat(
    rows: list[TaskRow], request: ApiRequest, service: Service, wanted: RetryRequest, cursor: bytes | None = None
) -> ApiResponse:
    """Submit these tasks again, which are given newest first. Raises Conflict if the user has named the tasks by their
    ids and nothing is left to run."""
    are_named = bool(wanted.ids)
    each = service.time_slicer.each
    # One request per user at a time, because the next request must see which tasks were already retried.
    async with service.time_slicer.lists.hold(request.caller.user, USER_LISTS_BYTES_MAX):
        earlier = await _already_made(request, service)
        made = {spec.retry_of: task_id for task_id, spec in earlier}
        repeats = _Repeats(request, service, made, wanted)
        why = await repeats.collect(rows[::-1], are_named=are_named)
        if why and are_named and not made:
            raise Conflict(why)
        new = await repeats.link()
        if new:
            tasks = await each(lambda pair: NewTask(*pair, encode(pair[1])), new)
            tasks += notifications_for(tasks)
            await service.tasks.submit(tasks, may_use_reserve=request.may_use_reserve)
    retries = earlier + new
    with_old_files = [
        task_id for task_id, spec in retries if has_sent_files(spec) and spec.retry_of not in repeats.replacements
    ]
    retried = RetriedTasks(
        ids=await each(lambda pair: id_text(pair[0]), retries),
        cursor=id_text(cursor) if cursor is not None else None,
        retry_of=await each(lambda pair: id_text(pair[1].retry_of), retries),
        old_files=await each(id_text, with_old_files),
    )
    return answer(retried, did=f"made {some_tasks(retried.ids)}")


class _Repeats:
    """The new tasks of one retry request. `made` maps old ids to new ids.

    If the request is answered a second time, more tasks may be selected by then. Tasks that were already made keep
    their ids, and the others get the next ids.
    """

    def __init__(self, request: ApiRequest, service: Service, made: dict[bytes, bytes], wanted: RetryRequest) -> None:
        self.new: dict[bytes, TaskSpec] = {}
        self.replaceable: dict[str, str | None] = {}  # see RetryPlan
        self.replacements = by_task(wanted.files)
        self._wanted = wanted
        self._user = request.caller.user
        self._made = made
        self._service = service
        self._origin = request.origin
        self._now_s = service.node.now_s()
        self._ids = RequestIds(request.first_id, self._now_s)
        self._chains = Chains(service)

    async def collect(self, rows: list[TaskRow], *, are_named: bool) -> str:
        """Add the tasks to run again. If an array has nothing left to retry, returns the reason."""
        # Entry numbers to retry (None: all), by the id of the newest array in their chain.
        wanted: dict[bytes, set[int] | None] = {}
        upstreams: set[bytes] = set()
        notifications: dict[bytes, TaskSpec] = {}
        why = ""
        for row in rows:  # The list grows: an unsuccessful array is retried before a task that waits for it.
            await asyncio.sleep(0)
            spec = decode_spec(row.spec)
            if spec.type == NOTIFY:
                if are_named or row.state not in (SUCCEEDED, CANCELLED):
                    notifications[row.id] = spec
            elif spec.exec_of is not None:  # It would change the same files again, and lack its terminal.
                entered = id_text(spec.exec_of.task)
                why = f"`taskd exec` has started this task. To run the entered task again: taskd retry {entered}"
            elif spec.entry is not None:
                numbers = wanted.setdefault((await self._chains.of(spec.entry.array))[0].id, set())
                if numbers is not None:
                    numbers.add(spec.entry.number)
            elif spec.array is not None:
                wanted[(await self._chains.of(row.id))[0].id] = None
            elif row.retried_as and spec.files is not None and spec.files.resume:
                # The newest retry is repeated instead, because it has the newest checkpoint.
                later = await self._service.tasks.rows([row.retried_as]) if row.id not in self._made else []
                rows += [one for one in later if one.state in FINAL and one.id not in self._made.values()]
                why = f"it is being retried as {id_text(row.retried_as)[-8:]}"
            elif row.id not in self._made:
                self._add(row.id, spec)
            arrays = {after.id for after in spec.after if is_array(after.id) and not after.allows_failure} - upstreams
            upstreams |= arrays
            found = (
                [one for one in await self._service.tasks.rows(list(arrays)) if one.owner == row.owner]
                if arrays
                else []
            )
            rows += [one for one in found if one.retried_as or one.state in FINAL - {SUCCEEDED}]
        earlier = set(self._made.values())
        for array, numbers in wanted.items():
            chain = await self._chains.of(array)
            if earlier.isdisjoint(link.id for link in chain):
                why = await self._add_array(chain, numbers, are_named=are_named) or why
        for old, spec in notifications.items():
            # The retry of a task brings a new message, which replaces the old message.
            if old not in self._made and not any(after.id in self._made for after in spec.after):
                self._add(old, spec)
        return why

    async def _add_array(self, chain: list[Link], picked: set[int] | None, *, are_named: bool) -> str:
        why = _all_succeeded(chain[-1])
        ranges: list[tuple[int, int]] = []
        numbers = numbers_of(chain) if picked is None else sorted(picked)
        async for number, link, state in self._chains.states(chain, numbers):
            if state not in FINAL:
                why = f"it is being retried as {id_text(link.id)[-8:]}"
            elif state != SUCCEEDED or (picked and are_named):
                first = ranges.pop()[0] if ranges and ranges[-1][1] == number - 1 else number
                ranges.append((first, number))
        if not ranges:
            return why
        _check_at_once(chain)
        if len(ranges) > RANGES_MAX:
            text = f"the tasks that did not succeed are in {len(ranges):,} places, more than {RANGES_MAX:,}"
            raise TooLarge(f"{text}: retry some by their numbers first, such as ID.1-10000")
        wanted = set().union(*(range((first - 1) // BLOCK_ITEMS, -(-last // BLOCK_ITEMS)) for first, last in ranges))
        # Each array stores only the item blocks of its own entries, so collect the blocks from the whole chain.
        blocks = enumerate(zip(*(link.array.items for link in chain), strict=True))
        items = tuple(max(same) if place in wanted else b"" for place, same in blocks)
        array = replace(chain[0].array, numbers=tuple(ranges), items=items)
        spec = chain[0].spec
        chain.insert(0, Link(self._add(chain[0].id, spec, array), OPEN, spec, array))
        return ""

    def _add(self, old: bytes, spec: TaskSpec, array: ArraySpec | None = None) -> bytes:
        task_id = self._ids.id(len(self._made))
        new = task_id if array is None else array_ids(task_id, self._service)[0]
        self._made[old] = new
        spec = replace(spec, array=array)
        if has_sent_files(spec) and spec.owner == self._user:
            self.replaceable[id_text(old)] = id_text(spec.retry_of) if spec.retry_of else None
        if old in self.replacements:
            spec = with_replaced_files(spec, self.replacements[old], self._user)
        if spec.type != NOTIFY:
            spec = with_retry_options(spec, self._wanted)
        self.new[new] = replace(
            spec,
            submitted_s=self._now_s,
            parent=b"",
            not_before_s=NO_TIME_S,
            deadline_s=self._now_s + (spec.deadline_s - spec.submitted_s) if spec.deadline_s else NO_TIME_S,
            retry_of=old,
            # A retry never gets a more trusted origin than the old task had.
            origin=spec.origin if self._origin == "scheduler" else self._origin,
        )
        return new

    async def link(self) -> list[tuple[bytes, TaskSpec]]:
        """The new tasks in the order of submission. They wait for new tasks instead of old ones."""
        if not any(spec.after for spec in self.new.values()):
            return list(self.new.items())
        found: dict[Condition, list[bytes]] = {}
        for task_id, spec in self.new.items():
            for wanted in set(spec.after) - found.keys():
                rows = await rows_of([wanted.id], self._service)
                newest = await self._chains.upstreams(rows[0], wanted) if rows else [wanted.id]
                found[wanted] = [old if is_array(old) else self._made.get(old, old) for old in newest]
            self.new[task_id] = replace(spec, after=conditions((found[after], after) for after in spec.after))
        upstreams = {task_id: [condition.id for condition in spec.after] for task_id, spec in self.new.items()}
        order = TopologicalSorter(upstreams).static_order()
        return [(task_id, self.new[task_id]) for task_id in order if task_id in self.new]


def _check_at_once(chain: list[Link]) -> None:
    """Raise Conflict if an array of this chain still runs with a limit. Each array counts only its own entries."""
    for link in chain:
        if link.array.at_once and link.is_open:
            raise Conflict(
                f"this sweep is still running, so a retry now would exceed --at-once {link.array.at_once}",
                advice=f"retry after its end: taskd wait {id_text(chain[-1].id)[-8:]}",
            )


def _all_succeeded(original: Link) -> str:
    """The reason why an array is not retried, with a command that runs its first range of entries again."""
    first, last = original.array.numbers[0]
    last = min(last, first + ENTRIES_NAMED_MAX - 1)
    example = f"taskd retry {id_text(original.id)[-8:]}.{first}-{last}"
    return f"all {count_of(original.array):,} have succeeded. To run tasks again, name their numbers, as in: {example}"


async def _already_made(request: ApiRequest, service: Service) -> list[tuple[bytes, TaskSpec]]:
    """The new tasks that an earlier copy of this request has already made."""
    ids = RequestIds(request.first_id, service.node.now_s())
    made: list[tuple[bytes, TaskSpec]] = []
    size = 1
    while True:
        wanted = [ids.id(len(made) + place) for place in range(size)]
        rows = await service.tasks.rows(wanted + [array for task_id in wanted for array in array_ids(task_id, service)])
        if not rows:
            return made
        made += [(row.id, decode_spec(row.spec)) for row in rows]
        size = ROWS_AT_ONCE
        await asyncio.sleep(0)
