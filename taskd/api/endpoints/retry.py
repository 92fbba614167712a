"""Runs finished tasks again, as new tasks. The old ones do not change.

A sweep is retried by adding an array, a new *part* of the sweep, with the numbers of the entries to run again. A task
with `resume` passes its saved *state* on to its retry. A *repair* is a change that a user has made to that state with
`taskd exec`. It exists only in the directory on one worker.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import aclosing
from graphlib import TopologicalSorter

import msgspec
from msgspec.structs import replace

from taskd.api.bodies import answer, decode
from taskd.api.conditions import conditions
from taskd.api.endpoints.checkpoint import find_repairs, protect_only_states, without_deleted_copies
from taskd.api.endpoints.tasks import SELECTED_MAX, some_tasks
from taskd.api.ids import RequestIds
from taskd.api.selection import ROWS_AT_ONCE, find_own_row, selected
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.stored_files import submit_with_inputs
from taskd.api.submit.arrays import RANGES_MAX, array_ids
from taskd.api.submit.notifications import notifications_for
from taskd.api.submit.replaced_files import by_task, has_sent_files, with_replaced_files
from taskd.api.submit.validate import NO_TIME, with_retry_options
from taskd.api.sweeps import Sweeps
from taskd.api.time_slicing import USER_LISTS_BYTES_MAX
from taskd.api.unwritten_entries import rows_of
from taskd.core.events import NewTask
from taskd.core.tasks.arrays import (
    BLOCK_ITEMS,
    count_of,
    entry_id,
    has_number,
    is_array,
    is_entry,
    number_of,
    numbers_from,
)
from taskd.core.tasks.bounds import ARRAY_SPEC_BYTES_MAX
from taskd.core.tasks.checkpoints import after_repairs, state_for_retry
from taskd.core.tasks.id_times import last_id_of
from taskd.core.tasks.spec import (
    CANCELLED,
    FINAL,
    NOTIFY,
    SUCCEEDED,
    WAITING,
    ResumeState,
    TaskSpec,
    TaskState,
    decode_record,
    decode_spec,
    encode,
)
from taskd.core.tasks.sweeps import Sweep, SweepPart
from taskd.errors import Conflict, Forbidden, TooLarge
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import RetriedTasks, RetryPlan, RetryRequest, Selection
from taskd.util.formats.limits import IDS_MAX

SELECTED_BYTES_MAX = 64 << 20  # Total size of the task specs that one call of `retry_selected` retries.
# Each request about a sweep reads all its arrays, with their ranges of numbers.
SWEEP_RETRIES_MAX = 1000
SWEEP_RANGES_MAX = 100_000

Ranges = list[tuple[int, int]]

_selection = msgspec.json.Decoder(Selection)
_retry_request = msgspec.json.Decoder(RetryRequest)


async def retry(request: ApiRequest, service: Service) -> ApiResponse:
    """Run a finished task again, or those tasks of a sweep that have ended without success."""
    row = await find_own_row(request, service)
    if row.state not in FINAL and not is_array(row.id):
        raise Conflict(f"the task has not ended: it is {TaskState(row.state).word}")
    return await _submit_retries([row], request, service, RetryRequest(ids=(id_text(row.id),)))


async def retry_selected(request: ApiRequest, service: Service) -> ApiResponse:
    """Retry the finished tasks of a selection. Each becomes a new task, but entries of a sweep become new arrays."""
    wanted = decode(_retry_request, request.body)
    rows, cursor = await _find_retryable(wanted, request, service)
    return await _submit_retries(rows, request, service, wanted, cursor)


async def plan_retry(request: ApiRequest, service: Service) -> ApiResponse:
    """The tasks that `retry_selected` would repeat, if they have files that the caller can replace."""
    selection = decode(_selection, request.body)
    rows, _ = await _find_retryable(selection, request, service)
    repeats = _RetryBuilder(request, service, {}, RetryRequest())
    await repeats.collect(rows[::-1], are_named=bool(selection.ids))
    return answer(RetryPlan(repeats.replaceable))


async def _find_retryable(
    selection: Selection, request: ApiRequest, service: Service
) -> tuple[list[TaskRow], bytes | None]:
    """The selected tasks that one call retries, newest first, and the cursor for the next call."""
    found: list[TaskRow] = []
    size = 0
    cursor = None
    async with aclosing(selected(selection, TaskState if selection.ids else FINAL, request, service)) as batches:
        async for batch in batches:
            rows = [row for row in batch if row.state in FINAL or is_array(row.id)]  # A sweep need not have ended.
            # Results and output are not needed, and may be large.
            found += [replace(row, record=b"") for row in rows]
            size += sum(len(row.spec) for row in rows)
            if len(found) >= SELECTED_MAX or size > SELECTED_BYTES_MAX:
                cursor = found[-1].id
                break
    if cursor is not None and any(decode_spec(row.spec).after for row in found):
        raise TooLarge("some of these tasks wait for others, and there are too many to retry together: select fewer")
    return found, cursor


async def _submit_retries(
    rows: list[TaskRow], request: ApiRequest, service: Service, wanted: RetryRequest, cursor: bytes | None = None
) -> ApiResponse:
    """Submit these tasks again, which are given newest first. Raises Conflict if the user has named the tasks by their
    ids and nothing is left to run."""
    are_named = bool(wanted.ids)
    each = service.time_slicer.each
    # One request per user at a time, because the next request must see which tasks were already retried.
    async with service.time_slicer.list_memory.hold(request.caller.user, USER_LISTS_BYTES_MAX):
        earlier = await _already_made(request, service)
        made = {spec.retry_of: task_id for task_id, spec in earlier}
        repeats = _RetryBuilder(request, service, made, wanted)
        why = await repeats.collect(rows[::-1], are_named=are_named)
        if why and are_named and not made:
            raise Conflict(why)
        await repeats.inherit_states()
        new = await repeats.link_dependencies()
        if new:
            tasks = await each(lambda pair: NewTask(*pair, encode(pair[1])), new)
            tasks += notifications_for(tasks, but=await repeats.with_coming_message())
            await protect_only_states(repeats.new.values(), service)
            await submit_with_inputs(tasks, service, may_use_reserve=request.may_use_reserve)
    retries = earlier + new
    with_old_files = [
        task_id for task_id, spec in retries if has_sent_files(spec) and spec.retry_of not in repeats.replacements
    ]
    retried = RetriedTasks(
        ids=await each(lambda pair: id_text(pair[0]), retries),
        cursor=id_text(cursor) if cursor is not None else None,
        retry_of=await each(lambda pair: id_text(pair[1].retry_of), retries),
        old_files=await each(id_text, with_old_files),
        without_state=repeats.without_state,
        without_upstream=repeats.without_upstream,
    )
    return answer(retried, did=f"made {some_tasks(retried.ids)}")


class _RetryBuilder:
    """Builds the new tasks of one retry request, in three steps: `collect`, `inherit_states` and `link_dependencies`.

    `made` maps old ids to new ids. After a change of leaders, the request may be answered a second time, and more tasks
    may be selected by then. Tasks that were already made keep their ids, and the others get the next ids.
    """

    def __init__(self, request: ApiRequest, service: Service, made: dict[bytes, bytes], wanted: RetryRequest) -> None:
        self.new: dict[bytes, TaskSpec] = {}
        self.replaceable: dict[str, str | None] = {}  # see RetryPlan
        self.replacements = by_task(wanted.files)
        self.without_state = 0  # see RetriedTasks, like the next one
        self.without_upstream = 0
        self._options = wanted
        self._user = request.caller.user
        self._retry_ids = made
        self._service = service
        self._origin = request.origin
        self._now_utc = service.node.now_utc()
        self._ids = RequestIds(request.first_id, self._now_utc)
        self._sweeps = Sweeps(service)
        self._first_submitted_utc = self._now_utc  # of the old tasks
        self._repairs: dict[str, int] = {}  # see `find_repairs`

    async def collect(self, rows: list[TaskRow], *, are_named: bool) -> str:
        """Add a retry for each of these tasks to `new`. Returns a message for the user if one was skipped, else "".

        Entries are grouped into new arrays of their sweeps. `are_named` means that the user gave ids rather than
        filters, so that even successful entries and notifications run again.
        """
        # Entry numbers to retry (None: all), by the id of the newest array of their sweep.
        numbers_by_sweep: dict[bytes, set[int] | None] = {}
        checked_upstreams: set[bytes] = set()
        notifications: dict[bytes, TaskSpec] = {}
        skip_reason = ""
        for row in rows:  # The list grows: an unsuccessful array is retried before a task that waits for it.
            await asyncio.sleep(0)
            spec = decode_spec(row.spec)
            if spec.type == NOTIFY:
                if are_named or row.state not in (SUCCEEDED, CANCELLED):
                    notifications[row.id] = spec
            elif spec.exec_of is not None:  # It would change the same files again, and lack its terminal.
                entered = id_text(spec.exec_of.task)
                skip_reason = f"`taskd exec` started this task. To run the original task again: taskd retry {entered}"
            elif spec.entry is not None:
                numbers = numbers_by_sweep.setdefault((await self._sweeps.of(spec.entry.array)).newest.id, set())
                if numbers is not None:
                    numbers.add(spec.entry.number)
            elif spec.array is not None:
                numbers_by_sweep[await self._sweeps.current(row)] = None
            elif spec.resumes and await self._sweeps.current(row) != row.id:
                # The newest retry is repeated instead, because it has the newest state.
                rows += await self._finished_retry_of(row)
                skip_reason = f"it is being retried as {id_text(row.retried_as)[-8:]}"
            elif row.id not in self._retry_ids:
                self._add_retry(row.id, self._with_requested_changes(row.id, spec))
            rows += await self._unsuccessful_upstream_arrays(spec, row.owner, checked_upstreams)
        retries_made = set(self._retry_ids.values())
        for array, numbers in numbers_by_sweep.items():
            sweep = await self._sweeps.of(array)
            if retries_made.isdisjoint(part.id for part in sweep.parts):
                skip_reason = await self._add_array(sweep, numbers, are_named=are_named) or skip_reason
        self._add_notifications(notifications)
        return skip_reason

    def _add_notifications(self, notifications: dict[bytes, TaskSpec]) -> None:
        """Retry these `notify` tasks, given by id, unless the tasks that they report on are retried too."""
        for old, spec in notifications.items():
            # The retry of a task brings a new message, which replaces the old message.
            is_replaced = any(after.id in self._retry_ids for after in spec.after)
            if old not in self._retry_ids and not is_replaced:
                self._add_retry(old, spec)

    async def _unsuccessful_upstream_arrays(self, spec: TaskSpec, owner: str, checked: set[bytes]) -> list[TaskRow]:
        """The arrays of `owner` that must succeed before this task can run, and whose sweeps have not succeeded.

        Arrays in `checked` are skipped, and the others are added to `checked`.
        """
        must_succeed = [after.id for after in spec.after if not after.allows_failure]
        arrays = set(filter(is_array, must_succeed)) - checked
        if not arrays:
            return []
        checked.update(arrays)
        own = [row for row in await self._service.tasks.rows(list(arrays)) if row.owner == owner]
        return [row for row in own if (await self._sweeps.with_sweep_state(row)).state != SUCCEEDED]

    async def _finished_retry_of(self, row: TaskRow) -> list[TaskRow]:
        """The row of a task's retry, if that has ended and does not come from this request. Else an empty list."""
        if row.id in self._retry_ids:
            return []
        retries = await self._service.tasks.rows([row.retried_as])
        finished = [retry for retry in retries if retry.state in FINAL]
        return [retry for retry in finished if retry.id not in self._retry_ids.values()]

    async def _add_array(self, sweep: Sweep, picked: set[int] | None, *, are_named: bool) -> str:
        """Add arrays that retry the `picked` numbers (None: all). Returns the reason if nothing can be retried."""
        wait_command = f"taskd wait {id_text(sweep.id)[-8:]}"
        if picked is None and any(part.was_cancelled for part in sweep.unfinished):
            return f"the sweep is still stopping its tasks, and a retry would leave those out. First: {wait_command}"
        if not sweep.has_all_arrays:
            return "a part of this sweep was deleted, or is on a scheduler that is offline: submit it again"
        why_nothing = _all_succeeded(sweep)
        # Each task keeps the options and the files of its own last run. So one retry may need several arrays.
        groups: list[tuple[TaskSpec, Ranges]] = []
        ranges_by_part: dict[SweepPart, Ranges] = {}
        async for number, state in self._sweeps.states(sweep, sweep.numbers() if picked is None else sorted(picked)):
            if state not in FINAL:
                why_nothing = f"the remaining tasks have not ended yet; to wait for them: {wait_command}"
            elif state != SUCCEEDED or (picked and are_named):
                part = sweep.part_with(number)
                if part not in ranges_by_part:
                    template = self._with_requested_changes(sweep.newest.id, _retry_template(part, sweep))
                    ranges_by_part[part] = _group_of(template, groups)
                _append_number(ranges_by_part[part], number)
        if not groups:
            return why_nothing
        _check_size(sweep, [ranges for _, ranges in groups])
        self._append_arrays(sweep, groups)
        return ""

    def _append_arrays(self, sweep: Sweep, groups: list[tuple[TaskSpec, Ranges]]) -> None:
        """Extend the sweep by an array for each template and its entry numbers. Each array retries the array before."""
        self._first_submitted_utc = min(self._first_submitted_utc, sweep.first.spec.submitted_s)
        old = sweep.newest.id
        for spec, ranges in groups:
            new = self._add_retry(old, _with_entries(spec, ranges, sweep))
            if old in self.replacements:
                self.replacements[new] = self.replacements[old]
            old = new

    def _with_requested_changes(self, old: bytes, spec: TaskSpec) -> TaskSpec:
        """The spec of the task `old`, with the new files and options that the request asks for.

        Also notes in `replaceable` whether the caller could replace its files. Raises Forbidden, InvalidRequest.
        """
        if self._is_less_trusted_than(spec.origin) and (old in self.replacements or self._options.constraints):
            raise Forbidden(  # The retry's files and results take the place of the task's.
                "the task was submitted on a machine with a scheduler, so its files and constraints can be changed "
                "only there. Here: taskd retry --same-files, without --constraint"
            )
        if has_sent_files(spec) and spec.owner == self._user:
            original = spec.array.sweep if spec.array is not None and spec.retry_of else spec.retry_of
            self.replaceable[id_text(old)] = id_text(original) if original else None
        if old in self.replacements:
            spec = with_replaced_files(spec, self.replacements[old], self._user)
        return with_retry_options(spec, self._options)

    def _is_less_trusted_than(self, origin: str) -> bool:
        """Whether this request comes from a machine with only the worker key, and a task of this origin did not."""
        return self._origin == "worker" and origin != "worker"

    def _add_retry(self, old: bytes, spec: TaskSpec) -> bytes:
        """Add a retry of the task `old`, and return its id. It has no delay, and its deadline counts from now."""
        task_id = self._ids.id(len(self._retry_ids))
        new = task_id if spec.array is None else array_ids(task_id, self._service)[0]
        self._retry_ids[old] = new
        self._first_submitted_utc = min(self._first_submitted_utc, spec.submitted_s)
        self.new[new] = replace(
            spec,
            submitted_s=self._now_utc,
            parent=b"",
            is_from_schedule=False,
            not_before_utc=NO_TIME,
            deadline_utc=self._now_utc + (spec.deadline_utc - spec.submitted_s) if spec.deadline_utc else NO_TIME,
            retry_of=old,
            # A retry never gets a more trusted origin than the old task had.
            origin=spec.origin if self._origin == "scheduler" else self._origin,
        )
        return new

    async def inherit_states(self) -> None:
        """Give each new task with `resume` the state of its old one. Raises Conflict, Forbidden, TooLarge."""
        resuming = {new: spec for new, spec in self.new.items() if spec.resumes}
        if owners := {spec.owner for spec in resuming.values()}:
            self._repairs = await find_repairs(owners, self._first_submitted_utc, self._service)
        of_singles = await self._resume_states_of([spec.retry_of for spec in resuming.values() if spec.array is None])
        for new, spec in resuming.items():
            assert spec.files is not None
            if spec.array is None:
                state = of_singles.get(spec.retry_of)
                self._check_keeps_repairs(spec, filter(None, [state]))
                self.new[new] = replace(spec, files=replace(spec.files, inherited=state))
                continue
            sweep = await self._sweeps.of(spec.array.sweep)
            inherited = await self._states_of_entries(sweep, list(numbers_from(spec.array, 0)))
            self._check_keeps_repairs(spec, inherited.values())
            self.new[new] = replace(spec, array=replace(spec.array, inherited=inherited))
            if len(encode(self.new[new])) > ARRAY_SPEC_BYTES_MAX:
                text = f"one retry cannot carry over the saved states of {len(inherited):,} tasks"
                raise TooLarge(f"{text}: retry some by their numbers first, such as ID.1-1000")

    def _check_keeps_repairs(self, spec: TaskSpec, states: Iterable[ResumeState]) -> None:
        """Raise Conflict if the options of this request exclude a worker that alone has a repair."""
        if not self._options.constraints and self._options.memory is msgspec.UNSET:
            return
        cluster = self._service.cluster
        for worker in {state.only_on for state in states if state.is_repaired}:
            if cluster.is_excluded(worker, spec):
                raise Conflict(
                    f"the changes of `taskd exec` are only on {cluster.node_name(worker)}, where this retry cannot "
                    "run. Retry without the new options first. Once the task runs, cancel it, and retry with them"
                )

    async def _states_of_entries(self, sweep: Sweep, numbers: list[int]) -> dict[int, ResumeState]:
        """The saved state from which each of these entries resumes, by number.

        An entry that has no row has never run, so it passes on what its array has inherited for it.
        """
        parts = await self._service.time_slicer.each(sweep.part_with, numbers)
        ids = [entry_id(part.id, number) for part, number in zip(parts, numbers, strict=True)]
        states = await self._resume_states_of(ids)
        passed_on = []
        origins = {}
        for part, number, task_id in zip(parts, numbers, ids, strict=True):
            if task_id not in states and number in part.array.inherited:
                passed_on.append((task_id, part.array.inherited[number]))
                origins[task_id] = part.spec.origin
        for start in range(0, len(passed_on), ROWS_AT_ONCE):
            states |= await self._usable_states(dict(passed_on[start : start + ROWS_AT_ONCE]), origins)
        return {number_of(task_id): state for task_id, state in states.items() if state is not None}

    async def _resume_states_of(self, ids: list[bytes]) -> dict[bytes, ResumeState | None]:
        """The saved state that each of these tasks passes on to its retry, or None if there is none.

        Tasks without a row are left out. Raises Forbidden.
        """
        states: dict[bytes, ResumeState | None] = {}
        for start in range(0, len(ids), ROWS_AT_ONCE):
            rows = await self._service.tasks.rows(ids[start : start + ROWS_AT_ONCE])
            recorded = {row.id: state for row in rows if (state := state_for_retry(row))}
            origins = {row.id: decode_spec(row.spec).origin for row in rows if row.id in recorded}
            states |= dict.fromkeys(row.id for row in rows) | await self._usable_states(recorded, origins)
        return states

    async def _usable_states(
        self, recorded: dict[bytes, ResumeState], origins: Mapping[bytes, str]
    ) -> dict[bytes, ResumeState]:
        """The recorded states of old tasks, corrected for later repairs and for copies that were deleted.

        `origins` has the origin of each of these tasks. States of which nothing is left are dropped, and counted in
        `without_state`. Raises Forbidden.
        """
        repaired = {task_id: after_repairs(state, self._repairs) for task_id, state in recorded.items()}
        usable = await without_deleted_copies(repaired, origins, self._service)
        self.without_state += len(recorded) - len(usable)
        for task_id, state in usable.items():
            if state.only_on and self._is_less_trusted_than(origins[task_id]):
                raise Forbidden(
                    "the newest state of the task is only in its directory, which a retry from here may not enter: "
                    "retry it on a machine with a scheduler"
                )
        return usable

    async def with_coming_message(self) -> set[bytes]:
        """The new arrays that need no `notify` task of their own, because another will report the end of their sweep.

        Either the sweep's old `notify` task is still waiting, or this request adds a later array to the same sweep.
        """
        messages = {new: spec.notify.task for new, spec in self.new.items() if spec.array and spec.notify}
        states = await self._service.tasks.states(list(filter(None, messages.values()))) if messages else {}
        return {new for new, message in messages.items() if new in self._retry_ids or states.get(message) == WAITING}

    async def link_dependencies(self) -> list[tuple[bytes, TaskSpec]]:
        """Make the new tasks wait for the newest retries of their upstream tasks, and return them, upstream first."""
        if not any(spec.after for spec in self.new.values()):
            return list(self.new.items())
        await self._drop_fulfilled_conditions()
        named = {after.id for spec in self.new.values() for after in spec.after}
        newest = {old: await self._newest_retry(old) for old in named}
        for task_id, spec in self.new.items():
            self.new[task_id] = replace(spec, after=conditions(replace(it, id=newest[it.id]) for it in spec.after))
        upstreams = {task_id: [condition.id for condition in spec.after] for task_id, spec in self.new.items()}
        order = TopologicalSorter(upstreams).static_order()
        return [(task_id, self.new[task_id]) for task_id in order if task_id in self.new]

    async def _drop_fulfilled_conditions(self) -> None:
        """Remove conditions on upstream tasks that have been purged, if the old task had already got past them.

        Some tasks are kept longer than those they waited for, and a retry cannot wait for a task that no longer exists.
        Raises Conflict if the retry needs the files of such a task.
        """
        age_max_s = self._service.cluster.finished_age_max_s()
        last_purgeable_id = last_id_of(self._now_utc - age_max_s) if age_max_s else b""
        purgeable = {after.id for spec in self.new.values() for after in spec.after if after.id <= last_purgeable_id}
        purged = purgeable.difference(await self._service.tasks.states(list(purgeable))) if purgeable else purgeable
        for task_id, spec in self.new.items():
            remaining = tuple(after for after in spec.after if after.id not in purged)
            if remaining == spec.after or not await self._has_been_released(spec):
                continue
            if spec.files is not None and spec.files.after_files:
                raise Conflict("a task whose files this task needs is no longer listed: submit both again")
            self.new[task_id] = replace(spec, after=remaining)
            self.without_upstream += 1

    async def _has_been_released(self, retry: TaskSpec) -> bool:
        """Whether the task that `retry` repeats had stopped waiting for its upstream tasks."""
        old_id = retry.retry_of if retry.array is None else retry.array.sweep
        rows = await self._service.tasks.rows([old_id])
        if not rows:
            return False
        if is_array(old_id):
            return SweepPart(rows[0]).has_opened
        return bool(decode_record(rows[0].record).attempts)

    async def _newest_retry(self, old: bytes) -> bytes:
        """The id of the newest retry of a task, including the retries of this request. Its own id if there is none."""
        rows = await rows_of([old], self._service)
        if not rows:
            return old
        current = await self._sweeps.current(rows[0])
        # Follow the retries of this request. For an entry they are arrays, which count only if they have its number.
        retry = (await self._sweeps.of_row(rows[0])).newest.id if is_entry(old) else current
        while retry := self._retry_ids.get(retry, b""):
            if not is_entry(old):
                current = retry
            elif retry in self.new and (array := self.new[retry].array) and has_number(array, number_of(old)):
                current = entry_id(retry, number_of(old))
        return current


def _retry_template(part: SweepPart, sweep: Sweep) -> TaskSpec:
    """The spec for retrying entries that last ran in the array `part`, still without their numbers and items.

    The options that a retry can change come from `part`, and all others from the newest array of the sweep.
    """
    own = part.spec
    return replace(
        sweep.newest.spec,
        array=replace(part.array, numbers=(), items=(), sweep=sweep.first.id, inherited={}),
        files=own.files,
        resources=own.resources,
        timeout_s=own.timeout_s,
        disables_timeout=own.disables_timeout,
        constraints=own.constraints,
        origin=own.origin,
    )


def _group_of(spec: TaskSpec, groups: list[tuple[TaskSpec, Ranges]]) -> Ranges:
    """The list that collects the numbers to retry with this spec. Adds an empty group to `groups` if needed."""
    for other, ranges in groups:
        if other == spec:
            return ranges
    groups.append((spec, []))
    return groups[-1][1]


def _append_number(ranges: Ranges, number: int) -> None:
    """Extend the last range if the number follows it directly. Else begin a new range."""
    if ranges:
        first, last = ranges[-1]
        if number == last + 1:
            ranges[-1] = (first, number)
            return
    ranges.append((number, number))


def _check_size(sweep: Sweep, retries: list[Ranges]) -> None:
    """Raise TooLarge if new arrays with these ranges would give the sweep too many arrays or ranges."""
    count = sum(map(len, retries))
    if count > RANGES_MAX:
        text = f"the tasks that did not succeed form {count:,} separate ranges, more than {RANGES_MAX:,}"
        raise TooLarge(f"{text}: retry some by their numbers first, such as ID.1-10000")
    if len(sweep.parts) + len(retries) > 1 + SWEEP_RETRIES_MAX or sweep.range_count + count > SWEEP_RANGES_MAX:
        text = f"a sweep can be retried {SWEEP_RETRIES_MAX:,} times, with {SWEEP_RANGES_MAX:,} ranges of numbers in all"
        raise TooLarge(f"{text}: submit these tasks as a new sweep")


def _with_entries(spec: TaskSpec, ranges: Ranges, sweep: Sweep) -> TaskSpec:
    """The array `spec` with these entry numbers, and with their items from the first array of the sweep.

    Items are stored in blocks of BLOCK_ITEMS. Blocks that the retry does not need are left empty, to save space.
    """
    assert spec.array is not None
    needed_blocks = set().union(*(range((first - 1) // BLOCK_ITEMS, -(-last // BLOCK_ITEMS)) for first, last in ranges))
    items = tuple(block if place in needed_blocks else b"" for place, block in enumerate(sweep.first.array.items))
    return replace(spec, array=replace(spec.array, numbers=tuple(ranges), items=items))


def _all_succeeded(sweep: Sweep) -> str:
    """The reason why a sweep is not retried, with a command that runs its first range of entries again."""
    first, last = sweep.first.array.numbers[0]
    last = min(last, first + IDS_MAX - 1)
    example = f"taskd retry {id_text(sweep.id)[-8:]}.{first}-{last}"
    return (
        f"all {count_of(sweep.first.array):,} have succeeded. To run tasks again, name their numbers, as in: {example}"
    )


async def _already_made(request: ApiRequest, service: Service) -> list[tuple[bytes, TaskSpec]]:
    """The new tasks that an earlier copy of this request has already made.

    A request is sent again after a change of leaders. Its ids are consecutive, so they are probed until none is found.
    """
    ids = RequestIds(request.first_id, service.node.now_utc())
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
