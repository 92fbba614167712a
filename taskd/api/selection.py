"""Resolves the tasks that a request refers to: one task by ID, ID suffix or job number, or several by IDs or filters.

A reference can also select tasks of a sweep, by index (`grid.1-20`) or by parameter (`grid lr=0.1`). The current task
for an index is its latest retry. `field` is always the request field to report in errors.
"""

import asyncio
import re
from collections.abc import AsyncGenerator, AsyncIterator, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import cast

from msgspec.structs import replace

from taskd.api.ids import parse_id
from taskd.api.parameters import parse_field
from taskd.api.service import ApiRequest, Service, TaskService
from taskd.api.submit.arrays import parse_range
from taskd.api.sweeps import Sweeps
from taskd.api.task_views import parameters_by_index
from taskd.api.unmaterialized_tasks import rows_with_unmaterialized
from taskd.core.tasks.arrays import is_array
from taskd.core.tasks.spec import TaskState, decode_spec
from taskd.core.tasks.sweeps import Sweep
from taskd.errors import Ambiguous, Forbidden, InvalidRequest, NotFound, TooLarge, short_list
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import Selection
from taskd.store.base import Query, Store
from taskd.util.formats.limits import IDS_MAX
from taskd.util.formats.placeholders import NAMES_MAX
from taskd.util.formats.value_lists import INDEX_SELECTOR, NEXT_SELECTOR, ListItem, parse_selectors, quote_list_value
from taskd.util.formats.values import parse_duration_s

SHORT_IDS_MAX = 100  # Short IDs (suffixes) per request. Low, because each needs a search.
ID_SUFFIX_CHARS_MIN = 4
SELECTOR_CHARS_MAX = 1000  # for a selector such as `lr=0.1,0.2 seed=3`, which is matched against every array task
EXAMPLE_CHARS_MAX = 100
ROW_BATCH_SIZE = 200  # Rows in memory at a time. One row can hold several MiB of params and output.
MATCHES_SHOWN = 10  # Tasks listed in an error when several share a job number or an ID suffix.

_JOB_NUMBER = re.compile(r"[0-9]{9,10}")
_ID_SUFFIX = re.compile(r"[0-9a-f-]{4,36}")
_SHORT_ID = re.compile(r"(?=.*[0-9])(?=.*[a-f])[0-9a-f]{8,}")
_REFERENCE_ADVICE = "specify a name, an ID, at least the last 4 characters of an ID, or `last` for your newest task"


def _states_by_name() -> dict[str, tuple[int, ...]]:
    """Map each state name in a filter to the states that it selects. Several states can share a name."""
    states: dict[str, tuple[int, ...]] = {}
    for state in TaskState:
        states[state.display_name] = (*states.get(state.display_name, ()), int(state))
    states["unfinished"] = tuple(int(state) for state in TaskState if not state.is_final)
    states["finished"] = tuple(int(state) for state in TaskState if state.is_final)
    return states


_STATES_BY_NAME = _states_by_name()


# -- One task ----------------------------------------------------------------------------------------------------------


def ids_in_path(request: ApiRequest) -> list[bytes] | None:
    """Return the task ID in the URL path as a one-item list, or None if it is not a full ID."""
    task_id = parse_id(request.argument.lower())
    return None if task_id is None else [task_id]


def reads_any_task(request: ApiRequest) -> list[bytes] | None:
    """Return None, which as a route's `reads` function tells a standby that the request may read any task."""
    return None


async def find_row(request: ApiRequest, service: Service, text: str = "", field: str = "id") -> TaskRow:
    """Find the single task that `text` refers to (default: the URL's). Raises NotFound, Ambiguous, InvalidRequest."""
    text = text or request.argument
    ids = await _resolve_reference(text, request, service, field)
    if len(ids) > 1:
        raise InvalidRequest(f"{text} selects several tasks; one is expected here", field=field)
    rows = await rows_with_unmaterialized(ids, service)
    if not rows:
        raise NotFound(f"task {text} not found", field=field)
    return rows[0]


async def find_modifiable_row(request: ApiRequest, service: Service) -> TaskRow:
    """Like `find_row` for the task in the path, but also raise Forbidden unless the caller may modify it."""
    row = await find_row(request, service)
    check_owner(row, request)
    return row


def check_owner(row: TaskRow, request: ApiRequest) -> None:
    """Raise Forbidden if the caller may not change this task."""
    if row.owner != request.caller.user and not request.caller.is_admin:
        raise Forbidden(f"the task belongs to {row.owner}; ask them or a member of the taskd-admin group")


async def _resolve_reference(text: str, request: ApiRequest, service: Service, field: str) -> list[bytes]:
    """Resolve a reference to one task ID, or to the IDs of the current array tasks that it selects."""
    chosen = await find_array_tasks(text, request, service, field)
    if chosen is None:
        return [await _find_task(text, request, service, field, only_arrays=False)]
    sweep, indexes = chosen
    ids = await service.time_slicer.map(sweep.current_task_id, list(islice(indexes, IDS_MAX + 1)))
    if len(ids) > IDS_MAX:
        raise TooLarge(f"at most {IDS_MAX:,} tasks of a sweep can be selected in one request", field=field)
    return ids


async def find_array_tasks(
    text: str, request: ApiRequest, service: Service, field: str
) -> tuple[Sweep, Iterator[int]] | None:
    """Resolve `ID.17`, `ID.1-20,25` or `ID lr=0.1 seed=1-3` to a sweep and the selected indexes.

    Returns None if the text refers to a whole task. Raises the same errors as find_row, including if the sweep has no
    such task.
    """
    name = await _name_before_selector(text, request, service)
    if name == text:
        return None
    # An empty name becomes a space, which is reported as not found; `find_array` would accept an empty string.
    sweep = await Sweeps(service).of_array(await find_array(name or " ", request, service, field))
    selector = text[len(name) + 1 :]
    if len(selector) > SELECTOR_CHARS_MAX:
        raise TooLarge(f"a selection of a sweep's tasks is limited to {SELECTOR_CHARS_MAX} characters", field=field)
    if text[len(name)] == ".":
        return sweep, _indexes_in_ranges(selector, sweep, field)
    return sweep, iter(await _indexes_matching(parse_selectors(selector), sweep, service, field))


async def _name_before_selector(text: str, request: ApiRequest, service: Service) -> str:
    """Return the sweep name in a reference such as "train.3" or "train lr=0.1", without the selector.

    Returns all of `text` if it has no selector, or is itself the name of one of the caller's tasks.
    """
    # Positions where the name may end and the selector may start.
    name_ends = [found.start() for found in islice(NEXT_SELECTOR.finditer(text), NAMES_MAX)]
    name_ends += [found.start() for found in INDEX_SELECTOR.finditer(text)]
    if not name_ends:
        return text
    name = text[: name_ends[0]]
    if name != "last" and not is_definitely_id(name):
        # A name can look like a selector, as "release-1.2" and "train lr=0.1" do. The longest existing name wins.
        names = tuple(filter(str.isprintable, (text, *(text[:end] for end in name_ends[1:]))))
        rows = await service.tasks.list(Query(owners=(request.caller.user,), names=names, limit=10)) if names else []
        name = max((row.name for row in rows if row.name == text or is_array(row.id)), key=len, default=name)
    return name


def _indexes_in_ranges(text: str, sweep: Sweep, field: str) -> Iterator[int]:
    """Return a sweep's indexes in a list such as "1-20,25", in order. Raises NotFound if an item matches no task."""
    ranges = []
    start = 0  # Ranges may overlap, and each index counts once.
    for (first, last), item in sorted((parse_range(item, field), item) for item in text.split(",")):
        if next(sweep.indexes(first, last), None) is None:
            raise NotFound(f"task {item} not found in this sweep", field=field)
        if last >= start:
            ranges.append(sweep.indexes(max(first, start), last))
            start = last + 1
    return chain.from_iterable(ranges)


async def _indexes_matching(
    selectors: Mapping[str, list[ListItem]], sweep: Sweep, service: Service, field: str
) -> list[int]:
    """Return the indexes of the array tasks whose parameters match all `selectors`, such as lr=0.1,0.2 and seed=3.

    Raises NotFound if nothing matches, or if a listed value occurs in no task. The error shows values that do occur.
    """
    parameters_for_index = parameters_by_index(sweep)
    unmatched = {(name, value): None for name, values in selectors.items() for value in values}
    examples: dict[str, dict[str, None]] = {name: {} for name in selectors}
    found = []

    def matches(name: str, text: str) -> bool:
        """Whether `text` is a chosen value of this parameter. Also updates `examples` and `unmatched`."""
        if len(examples[name]) < MATCHES_SHOWN:
            examples[name][text[:EXAMPLE_CHARS_MAX]] = None
        matching = [value for value in selectors[name] if value.matches(text)]
        for value in matching:
            unmatched.pop((name, value), None)
        return bool(matching)

    def collect_if_matching(index: int) -> None:
        """Add this index to `found` if every selected parameter matches."""
        results = [matches(name, text) for name, text in parameters_for_index(index).items() if name in selectors]
        if len(results) == len(selectors) and all(results):
            found.append(index)

    await service.time_slicer.map(collect_if_matching, list(sweep.indexes()))
    if unmatched:
        name, value = next(iter(unmatched))
        if not examples[name]:
            names = short_list(list(parameters_for_index(next(sweep.indexes()))), MATCHES_SHOWN) or "none"
            raise NotFound(f"this sweep has no parameter {name}: it has {names}", field=field)
        values = ", ".join(map(quote_list_value, examples[name])) + (
            ", …" if len(examples[name]) == MATCHES_SHOWN else ""
        )
        raise NotFound(f"no task of this sweep has {name}={value.text}: the values are {values}", field=field)
    if not found:
        raise NotFound("no task of this sweep has all these values", field=field)
    return found


async def _find_task(text: str, request: ApiRequest, service: Service, field: str, *, only_arrays: bool) -> bytes:
    """Resolve a full ID, ID suffix, job number, name or `last` to a task ID.

    With `only_arrays`, a name and `last` refer to the latest array.
    """
    if text == "last":
        latest = await service.tasks.newest(request.caller.user, only_arrays=only_arrays)
        if latest is None:
            raise NotFound(f"you have no {'sweeps' if only_arrays else 'tasks'} yet", field=field)
        return latest
    task_id = parse_id(text.lower())
    if task_id is not None:
        return task_id
    found: bytes | None = None
    digits_error = None
    try:
        found = await _find_by_digits(text, request, service, field)
    except NotFound as error:
        digits_error = error
    # A name such as "2026-12" can also be an ID suffix. Users can choose their IDs, so the caller's task name wins over
    # another user's task ID.
    if found is not None and (is_definitely_id(text) or await _is_callers_task(found, request, service)):
        return found
    found = await _find_by_name(text, request, service, only_arrays=only_arrays) or found
    if found is None:
        raise digits_error or NotFound(
            f"you have no {'sweep' if only_arrays else 'task'} with the name {text[:255]!r}: {_REFERENCE_ADVICE}",
            field=field,
        )
    return found


def is_definitely_id(text: str) -> bool:
    """Whether the text is a full ID, or a short ID as shown in lists: 8 or more hex digits, mixing letters and digits.

    Such text is not looked up as a name, because that search may read all tasks.
    """
    return _SHORT_ID.fullmatch(text.lower()) is not None or parse_id(text.lower()) is not None


async def _is_callers_task(task_id: bytes, request: ApiRequest, service: Service) -> bool:
    return any(row.owner == request.caller.user for row in await service.tasks.rows([task_id]))


async def _find_by_digits(text: str, request: ApiRequest, service: Service, field: str) -> bytes | None:
    """Find the task with this job number or ID suffix; None if the text is neither. Raises NotFound, Ambiguous."""
    if _JOB_NUMBER.fullmatch(text):
        return await _find_job(int(text), service, field)
    digits = text.lower().replace("-", "")
    if _ID_SUFFIX.fullmatch(text.lower()) is None or not ID_SUFFIX_CHARS_MIN <= len(digits) < 32:
        return None
    found = await service.tasks.ids_with_suffix(digits, MATCHES_SHOWN)
    if not found:
        raise NotFound(f"no task ID ends in {text}", field=field)
    if len(found) > 1:
        # Any user can choose an ID's suffix, and lists show only the suffix.
        ids = [
            id_text(task_id) + (" (yours)" if await _is_callers_task(task_id, request, service) else "")
            for task_id in found
        ]
        raise Ambiguous(f"several task IDs end in {text}; specify a full ID: {', '.join(ids)}", field=field)
    return found[0]


async def _find_by_name(name: str, request: ApiRequest, service: Service, *, only_arrays: bool) -> bytes | None:
    """Return the ID of the caller's latest task with this name."""
    query = Query(owners=(request.caller.user,), names=(name,), limit=1, only_arrays=only_arrays, by_position=True)
    rows = await service.tasks.list(query) if name and name.isprintable() else []
    return rows[0].id if rows else None


async def _find_job(number: int, service: Service, field: str) -> bytes:
    """Find the Slurm job with this number. ID suffixes are not searched, because any user can choose them."""
    found = await service.tasks.jobs(number, MATCHES_SHOWN)
    if not found:
        raise NotFound(f"job {number} not found", field=field)
    if len(found) > 1:
        ids = " and ".join(map(id_text, found))
        advice = f"Use the ID instead, for example: taskd show {id_text(found[0])}"
        raise Ambiguous(f"the number {number} matches several jobs: {ids}. {advice}", field=field)
    return found[0]


# -- Several tasks -----------------------------------------------------------------------------------------------------


async def find_ids(texts: Sequence[str], request: ApiRequest, service: Service) -> list[bytes]:
    """Resolve references to IDs, in order and without duplicates. Raises TooLarge and the errors of find_row."""
    if len(texts) > IDS_MAX:
        raise TooLarge(f"a request may contain at most {IDS_MAX} IDs", field="ids")
    ids = await service.time_slicer.map(lambda text: parse_id(text.lower()), texts)
    short_positions = []  # positions of the references that are not full IDs
    if None in ids:
        short_positions = [position for position, task_id in enumerate(ids) if task_id is None]
    if len(short_positions) > SHORT_IDS_MAX:
        field = f"ids[{short_positions[SHORT_IDS_MAX]}]"
        raise TooLarge(f"at most {SHORT_IDS_MAX} IDs may be given in short form", field=field)
    for position in reversed(short_positions):
        ids[position : position + 1] = await _resolve_reference(texts[position], request, service, f"ids[{position}]")
        if len(ids) > IDS_MAX:
            raise TooLarge(f"a request may contain at most {IDS_MAX} IDs, counting each task of a range", field="ids")
        await asyncio.sleep(0)
    return cast(list[bytes], list(dict.fromkeys(ids)))


def find_states(state_names: Iterable[str], field: str) -> tuple[int, ...]:
    """Return the states with these names. Raises InvalidRequest."""
    states: set[int] = set()
    for state_name in state_names:
        matching = _STATES_BY_NAME.get(state_name)
        if matching is None:
            raise InvalidRequest(
                f"{state_name!r} is not a state: choose from {', '.join(_STATES_BY_NAME)}", field=field
            )
        states.update(matching)
    return tuple(sorted(states))


def skips_retried(state_names: Collection[str]) -> bool:
    """Whether a search for these states omits retried tasks, because their retry shows the current state."""
    return bool(state_names) and "finished" not in state_names


def find_cursor(text: str) -> bytes:
    """Parse a cursor into the ID below which the next page starts; b"" for the first page. Raises InvalidRequest."""
    before = parse_id(text) if text else b""
    if before is None:
        raise InvalidRequest("invalid cursor: pass the value from an earlier response", field="cursor")
    return before


def find_owners(names: Collection[str], request: ApiRequest) -> tuple[str, ...]:
    """Resolve owner names, where `me` is the caller. Return (), meaning no restriction, if any of them is `all`."""
    owners = tuple(request.caller.user if name == "me" else name for name in names)
    return () if "all" in names else owners


async def find_array(text: str, request: ApiRequest, service: Service, field: str = "in") -> bytes:
    """Return the ID of an array in the referenced sweep, or b"" if `text` is empty. Raises like find_row."""
    array = await _find_task(text, request, service, field, only_arrays=True) if text else b""
    if array and not is_array(array):
        raise InvalidRequest(f"{text} is not a sweep", field=field)
    return array


async def select_tasks(
    selection: Selection, states: Iterable[TaskState], request: ApiRequest, service: Service
) -> AsyncGenerator[list[TaskRow]]:
    """Yield the selected tasks that are in one of `states`, latest first, in batches of up to ROW_BATCH_SIZE.

    Filters select only the caller's tasks unless they specify owners. Raises the errors of find_ids, and Forbidden for
    other users' tasks.
    """
    requested_states = set(find_states(selection.states, "states")) or {int(state) for state in TaskState}
    requested_states &= {int(state) for state in states}
    ended_after_utc = _finished_after_utc(selection, service)
    if selection.ids:
        selection = replace(selection, owners=find_owners(selection.owners, request))
        async for rows in _selected_by_ids(selection, requested_states, request, service):
            yield [row for row in rows if not 0 < row.finished_s < ended_after_utc]
        return
    if not _has_filter(selection):
        raise InvalidRequest("nothing is selected: specify ids, states, queues, types, names, labels, owners or in")
    owners = find_owners(selection.owners or ("me",), request)
    if set(owners) != {request.caller.user} and not request.caller.is_admin:
        raise Forbidden("only members of the taskd-admin group may act on other users' tasks")
    array = await find_array(selection.within, request, service)
    if array and not selection.owners:
        await _check_array_owner(array, request, service)
    if not requested_states:
        return
    query = Query(
        states=tuple(sorted(requested_states)),
        queues=selection.queues,
        types=selection.types,
        owners=owners,
        names=selection.names,
        labels=tuple(sorted(selection.labels.items())),
        before=find_cursor(selection.cursor),
        limit=ROW_BATCH_SIZE,
        skips_retried=skips_retried(selection.states),
        array=array,
        finished_after_utc=ended_after_utc,
    )
    async for rows in scan_pages(query, Sweeps(service)):
        if rows:
            yield rows


def _finished_after_utc(selection: Selection, service: Service) -> float:
    """Convert the `ended_within` filter to the earliest finish time that matches, or 0 if it is not set."""
    within = selection.ended_within
    if within is None:
        return 0.0
    return service.node.now_utc() - (
        parse_field(parse_duration_s, within, "ended_within") if isinstance(within, str) else within
    )


def _has_filter(selection: Selection) -> bool:
    """Whether the request selects tasks by at least one filter. An empty selection must not match every task."""
    filters = (
        selection.states,
        selection.queues,
        selection.types,
        selection.names,
        selection.labels,
        selection.owners,
        selection.within,
    )
    return any(filters) or selection.ended_within is not None


async def _check_array_owner(array: bytes, request: ApiRequest, service: Service) -> None:
    """Raise Forbidden or InvalidRequest for another user's array, in which a filter would silently match nothing."""
    for row in await service.tasks.rows([array]):
        check_owner(row, request)
        if row.owner != request.caller.user:
            raise InvalidRequest(f"the sweep belongs to {row.owner}: add --owner {row.owner}", field="in")


async def _selected_by_ids(
    selection: Selection, states: set[int], request: ApiRequest, service: Service
) -> AsyncGenerator[list[TaskRow]]:
    """Yield the tasks in `selection.ids` that also match `states` and the other filters, latest first, in batches."""
    before = find_cursor(selection.cursor)
    ids = await find_ids(selection.ids, request, service)
    ids.sort(reverse=True)
    if before:
        ids = [task_id for task_id in ids if task_id < before]
    batches = [ids[start : start + ROW_BATCH_SIZE] for start in range(0, len(ids), ROW_BATCH_SIZE)]
    for batch in batches:  # Check all tasks before modifying any.
        _check_found_and_owned(batch, await rows_with_unmaterialized(batch, service), request)
        await asyncio.sleep(0)
    for batch in batches:
        sweeps = Sweeps(service)
        rows = [await sweeps.with_sweep_state(row) for row in await rows_with_unmaterialized(batch, service)]
        yield [row for row in rows if row.state in states and _matches_filters(row, selection)]


def _check_found_and_owned(ids: list[bytes], rows: list[TaskRow], request: ApiRequest) -> None:
    """Raise NotFound if an ID has no row, and Forbidden if the caller may not change one of the tasks."""
    if len(rows) < len(ids):
        found = {row.id for row in rows}
        missing = next(task_id for task_id in ids if task_id not in found)
        raise NotFound(f"task {id_text(missing)} not found", field="ids")
    for row in rows:
        check_owner(row, request)


def _matches_filters(row: TaskRow, selection: Selection) -> bool:
    """Whether a task passes the selection's queue, type, owner, name and label filters. State is not checked."""
    pairs = (
        (selection.queues, row.queue),
        (selection.types, row.type),
        (selection.owners, row.owner),
        (selection.names, row.name),
    )
    if any(allowed and value not in allowed for allowed, value in pairs):
        return False
    labels = decode_spec(row.spec).labels if selection.labels else {}
    return all(labels.get(name) == value for name, value in selection.labels.items())


async def scan_pages(query: Query, source: TaskService | Sweeps | Store) -> AsyncIterator[list[TaskRow]]:
    """Yield all matching rows in pages of up to `query.limit`. A page may be empty."""
    while True:
        rows, before = await source.scan(query)
        yield rows
        if before is None:
            return
        query = replace(query, before=before)


async def scan_rows(query: Query, source: TaskService | Sweeps) -> AsyncIterator[TaskRow]:
    async for rows in scan_pages(replace(query, limit=ROW_BATCH_SIZE), source):
        for row in rows:
            yield row
