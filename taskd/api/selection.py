"""Finds the tasks that a request refers to: one task by its id, the end of its id or its job number; or several tasks
by ids or properties."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Sequence
from typing import cast

from msgspec.structs import replace

from taskd.api.ids import parse_id
from taskd.api.service import ApiRequest, Service
from taskd.api.submit.arrays import read_range
from taskd.api.unwritten_entries import rows_of
from taskd.core.tasks.arrays import entry_id, has_number, is_array, is_entry, number_of
from taskd.core.tasks.spec import TaskState, decode_spec
from taskd.errors import Ambiguous, Forbidden, InvalidRequest, NotFound, TooLarge
from taskd.formats.limits import IDS_MAX
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import Selection
from taskd.store.base import Query

ENDINGS_MAX = 100  # Shortened ids (only the last digits) in one request. Few, because each needs a search.
ENTRIES_NAMED_MAX = 10_000  # Array entries that one range such as `ID.1-20` can name.
ROWS_AT_ONCE = 200  # Rows in memory at once. One row can have several MiB of params and output.
CHOICES_SHOWN = 10  # Tasks that an error lists if several have the same job number, or the same end of their ids.

_JOB_NUMBER = re.compile(r"[0-9]{9,10}")
_ENDING = re.compile(r"[0-9a-f-]{4,36}")
_SHOWN_ID = re.compile(r"(?=.*[0-9])(?=.*[a-f])[0-9a-f]{8,}")
_ENTRIES = re.compile(r"(?P<array>.+)\.(?P<numbers>[0-9]+(-[0-9]+)?)", re.DOTALL)
_FORMS = "give a name, an id, at least the last 4 characters of an id, or `last` for your newest task"
_STATE_WORDS = {
    state.word: tuple(int(same) for same in TaskState if same.word == state.word) for state in TaskState
} | {
    "unfinished": tuple(int(state) for state in TaskState if not state.is_final),
    "finished": tuple(int(state) for state in TaskState if state.is_final),
}


# -- One task ----------------------------------------------------------------------------------------------------------


def named_ids(request: ApiRequest) -> list[bytes] | None:
    """The task id in the path of the URL, as a list of one. None if it is not a complete id."""
    task_id = parse_id(request.argument.lower())
    return None if task_id is None else [task_id]


def unnamed(request: ApiRequest) -> list[bytes] | None:
    """The `Route.reads` of requests that can read any task. Always returns None."""
    return None


async def find_row(request: ApiRequest, service: Service, text: str = "", field: str = "id") -> TaskRow:
    """The task in the path, or with this id. Raises NotFound, Ambiguous, InvalidRequest."""
    text = text or request.argument
    ids = await _find_each(text, request, service, field)
    if len(ids) > 1:
        raise InvalidRequest(f"{text} are several tasks; one is expected here", field=field)
    rows = await rows_of(ids, service)
    if not rows:
        raise NotFound(f"there is no task {text}", field=field)
    return rows[0]


async def find_own_row(request: ApiRequest, service: Service) -> TaskRow:
    """The task in the path, if the caller may change it. Also raises Forbidden."""
    row = await find_row(request, service)
    check_owner(row, request)
    return row


def check_owner(row: TaskRow, request: ApiRequest) -> None:
    """Raise Forbidden if the caller may not change this task."""
    if row.owner != request.caller.user and not request.caller.is_admin:
        raise Forbidden(f"the task belongs to {row.owner}; ask them or a member of the group taskd-admin")


async def _find_each(text: str, request: ApiRequest, service: Service, field: str) -> list[bytes]:
    """The ids for a text: of a task, of an entry of an array (`ID.17`), or of several (`ID.1-20`)."""
    entries = _ENTRIES.fullmatch(text)
    if entries is None:
        return [await _find_task(text, request, service, field, only_arrays=False)]
    may_be_name = entries["array"] != "last" and not _is_surely_id(entries["array"])
    if may_be_name and (named := await _find_by_name(text, request, service, only_arrays=False)):
        return [named]  # A name such as "release-1.2".
    task_id = await _find_task(entries["array"], request, service, field, only_arrays=True)
    first, last = read_range(entries["numbers"], field)
    if last - first >= ENTRIES_NAMED_MAX:
        raise TooLarge(f"at most {ENTRIES_NAMED_MAX} tasks can be named by their numbers", field=field)
    return await _entry_ids(task_id, range(first, last + 1), service)


async def _entry_ids(array: bytes, numbers: range, service: Service) -> list[bytes]:
    """The ids of entries. A retry has only some numbers, so the others are looked up in the arrays that it retries."""
    found: dict[int, bytes] = {}
    older = array
    while len(found) < len(numbers) and older and is_array(older) and (rows := await service.tasks.rows([older])):
        spec = decode_spec(rows[0].spec)
        assert spec.array is not None
        found = {number: entry_id(older, number) for number in numbers if has_number(spec.array, number)} | found
        older = spec.retry_of
    return [found.get(number) or entry_id(array, number) for number in numbers]


async def _find_task(text: str, request: ApiRequest, service: Service, field: str, *, only_arrays: bool) -> bytes:
    """The id for a full id, the end of an id, a job number, a name or `last`. With `only_arrays`, a name and `last`
    mean the newest array."""
    if text == "last":
        newest = await service.tasks.newest(request.caller.user, only_arrays=only_arrays)
        if newest is None:
            raise NotFound(f"you have no {'arrays' if only_arrays else 'tasks'} yet", field=field)
        return newest
    task_id = parse_id(text.lower())
    if task_id is not None:
        return task_id
    found: bytes | None = None
    missing = None
    try:
        found = await _find_by_digits(text, request, service, field)
    except NotFound as error:
        missing = error
    # Any user can choose the end of an id, so that of another user's task must not hide a name such as "2026-12".
    if found is not None and (_is_surely_id(text) or await _is_own(found, request, service)):
        return found
    found = await _find_by_name(text, request, service, only_arrays=only_arrays) or found
    if found is None:
        raise missing or NotFound(f"you have no task with the name {text[:255]!r}: {_FORMS}", field=field)
    return found


def _is_surely_id(text: str) -> bool:
    """Whether a text has the form of the ids that lists show, and not that of a word or a number. The search for a name
    may read all tasks, so it is not made for such a text."""
    return _SHOWN_ID.fullmatch(text.lower()) is not None or parse_id(text.lower()) is not None


async def _is_own(task_id: bytes, request: ApiRequest, service: Service) -> bool:
    return any(row.owner == request.caller.user for row in await service.tasks.rows([task_id]))


async def _find_by_digits(text: str, request: ApiRequest, service: Service, field: str) -> bytes | None:
    """The task with this job number or this end of an id; None if the text is neither. Raises NotFound, Ambiguous."""
    if _JOB_NUMBER.fullmatch(text):
        return await _find_job(int(text), service, field)
    digits = text.lower().replace("-", "")
    if _ENDING.fullmatch(text.lower()) is None or not 4 <= len(digits) < 32:
        return None
    found = await service.tasks.ending_in(digits, CHOICES_SHOWN)
    if not found:
        raise NotFound(f"no task's id ends in {text}", field=field)
    if len(found) > 1:
        # Any user can choose the end of an id, and lists show only the end.
        ids = [id_text(task_id) + (" (yours)" if await _is_own(task_id, request, service) else "") for task_id in found]
        raise Ambiguous(f"the ids of several tasks end in {text}; give a whole id: {', '.join(ids)}", field=field)
    return found[0]


async def _find_by_name(name: str, request: ApiRequest, service: Service, *, only_arrays: bool) -> bytes | None:
    """The caller's newest task with this name."""
    query = Query(owners=(request.caller.user,), names=(name,), limit=1, only_arrays=only_arrays)
    rows = await service.tasks.list(query) if name and name.isprintable() else []
    return rows[0].id if rows else None


async def _find_job(number: int, service: Service, field: str) -> bytes:
    """The Slurm job with this number. Ends of ids are not searched, because any user can choose the end of an id."""
    found = await service.tasks.jobs(number, CHOICES_SHOWN)
    if not found:
        raise NotFound(f"there is no job {number}", field=field)
    if len(found) > 1:
        ids = " and ".join(map(id_text, found))
        advice = f"Use the id instead, for example: taskd show {id_text(found[0])}"
        raise Ambiguous(f"the number {number} names several jobs: {ids}. {advice}", field=field)
    return found[0]


# -- Several tasks -----------------------------------------------------------------------------------------------------


async def find_ids(texts: Sequence[str], request: ApiRequest, service: Service) -> list[bytes]:
    """The ids for these texts, without duplicates, in order. Raises the same as find_row, TooLarge."""
    if len(texts) > IDS_MAX:
        raise TooLarge(f"one request takes at most {IDS_MAX} ids", field="ids")
    ids = await service.time_slicer.each(lambda text: parse_id(text.lower()), texts)
    endings = [place for place, task_id in enumerate(ids) if task_id is None] if None in ids else []
    if len(endings) > ENDINGS_MAX:
        field = f"ids[{endings[ENDINGS_MAX]}]"
        raise TooLarge(f"at most {ENDINGS_MAX} ids may be given by their end", field=field)
    for place in reversed(endings):
        ids[place : place + 1] = await _find_each(texts[place], request, service, f"ids[{place}]")
        if len(ids) > IDS_MAX:
            raise TooLarge(f"one request takes at most {IDS_MAX} ids, and a range counts for each entry", field="ids")
        await asyncio.sleep(0)
    return cast(list[bytes], list(dict.fromkeys(ids)))


def find_states(words: Iterable[str], field: str) -> tuple[int, ...]:
    """The states with these names. Raises InvalidRequest."""
    states: set[int] = set()
    for word in words:
        matching = _STATE_WORDS.get(word)
        if matching is None:
            raise InvalidRequest(f"{word!r} is not a state: {', '.join(_STATE_WORDS)} are", field=field)
        states.update(matching)
    return tuple(sorted(states))


def skips_retried(words: Collection[str]) -> bool:
    """Whether a search for these states leaves out retried tasks, because the retry shows the current state."""
    return bool(words) and "finished" not in words


def find_cursor(text: str) -> bytes:
    """The start of a page. Raises InvalidRequest."""
    before = parse_id(text) if text else b""
    if before is None:
        raise InvalidRequest("this is not a cursor from an earlier answer", field="cursor")
    return before


def find_owners(names: Collection[str], request: ApiRequest) -> tuple[str, ...]:
    """The users with these names; `me` is the caller. Empty, which means no restriction, if one of them is `all`."""
    owners = tuple(request.caller.user if name == "me" else name for name in names)
    return () if "all" in names else owners


async def find_array(text: str, request: ApiRequest, service: Service) -> bytes:
    """The array whose entries are wanted; empty if no array is named. Raises the same as find_row."""
    array = await _find_task(text, request, service, "in", only_arrays=True) if text else b""
    if array and not is_array(array):
        raise InvalidRequest(f"{text} is not an array", field="in")
    return array


async def selected(
    selection: Selection, states: Iterable[TaskState], request: ApiRequest, service: Service
) -> AsyncGenerator[list[TaskRow], None]:
    """The selected tasks in one of `states`, newest first, up to ROWS_AT_ONCE in one step. Filters select the caller's
    own tasks unless they name owners. Raises the same as find_ids, and Forbidden for the tasks of others."""
    wanted = set(find_states(selection.states, "states")) or {int(state) for state in TaskState}
    wanted &= {int(state) for state in states}
    if selection.ids:
        selection = replace(selection, owners=find_owners(selection.owners, request))
        async for rows in _by_ids(selection, wanted, request, service):
            yield rows
        return
    if not any(
        (
            selection.states,
            selection.queues,
            selection.types,
            selection.names,
            selection.labels,
            selection.owners,
            selection.within,
        )
    ):
        raise InvalidRequest("nothing is selected: give ids, states, queues, types, names, labels, owners or in")
    owners = find_owners(selection.owners or ("me",), request)
    if set(owners) != {request.caller.user} and not request.caller.is_admin:
        raise Forbidden("only members of the group taskd-admin may act on the tasks of others")
    array = await find_array(selection.within, request, service)
    if array and not selection.owners:
        await _check_own_array(array, request, service)
    if not wanted:
        return
    query = Query(
        states=tuple(sorted(wanted)),
        queues=selection.queues,
        types=selection.types,
        owners=owners,
        names=selection.names,
        labels=tuple(sorted(selection.labels.items())),
        before=find_cursor(selection.cursor),
        limit=ROWS_AT_ONCE,
        skips_retried=skips_retried(selection.states),
        array=array,
    )
    async for rows in pages(query, service):
        yield rows


async def _check_own_array(array: bytes, request: ApiRequest, service: Service) -> None:
    """Raise Forbidden or InvalidRequest for the array of another user, where a filter would silently find nothing."""
    for row in await service.tasks.rows([array]):
        check_owner(row, request)
        if row.owner != request.caller.user:
            raise InvalidRequest(f"the array belongs to {row.owner}: add --owner {row.owner}", field="in")


async def pages(query: Query, service: Service) -> AsyncGenerator[list[TaskRow], None]:
    """All pages of a query that are not empty."""
    while True:
        rows = await service.tasks.list(query)
        if rows:
            yield rows
        if len(rows) < query.limit:
            return
        query = replace(query, before=rows[-1].id)


async def _by_ids(
    selection: Selection, states: set[int], request: ApiRequest, service: Service
) -> AsyncGenerator[list[TaskRow], None]:
    before = find_cursor(selection.cursor)
    ids = await find_ids(selection.ids, request, service)
    ids.sort(reverse=True)
    if before:
        ids = [task_id for task_id in ids if task_id < before]
    batches = [ids[start : start + ROWS_AT_ONCE] for start in range(0, len(ids), ROWS_AT_ONCE)]
    for batch in batches:  # Check all tasks before the first task is changed.
        _check_all(batch, await rows_of(batch, service), request)
        await asyncio.sleep(0)
    for batch in batches:
        yield [row for row in await rows_of(batch, service) if row.state in states and _fits(row, selection)]


def _check_all(ids: list[bytes], rows: list[TaskRow], request: ApiRequest) -> None:
    if len(rows) < len(ids):
        found = {row.id for row in rows}
        missing = next(task_id for task_id in ids if task_id not in found)
        what = f"entry {number_of(missing)} in this array" if is_entry(missing) else f"task {id_text(missing)}"
        raise NotFound(f"there is no {what}", field="ids")
    for row in rows:
        check_owner(row, request)


def _fits(row: TaskRow, selection: Selection) -> bool:
    pairs = (
        (selection.queues, row.queue),
        (selection.types, row.type),
        (selection.owners, row.owner),
        (selection.names, row.name),
    )
    if any(wanted and value not in wanted for wanted, value in pairs):
        return False
    labels = decode_spec(row.spec).labels if selection.labels else {}
    return all(labels.get(name) == value for name, value in selection.labels.items())


async def scan_pages(query: Query, service: Service) -> AsyncIterator[list[TaskRow]]:
    """All rows that match, in pages of up to `query.limit`. A page may be empty."""
    while True:
        rows, before = await service.tasks.scan(query)
        yield rows
        if before is None:
            return
        query = replace(query, before=before)
