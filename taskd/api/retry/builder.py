"""Builds the new tasks for a retry request.

A sweep is retried by appending an array with the indexes to rerun. A `resume` task passes its saved state on to its
retry. A "repair" is a change that a user made to that state with `taskd exec`; it exists only in the directory on one
worker.
"""

import asyncio
from collections import Counter
from collections.abc import Iterable, Mapping
from graphlib import TopologicalSorter

import msgspec
from msgspec.structs import replace

from taskd.api.conditions import merge_conditions
from taskd.api.endpoints.checkpoint import find_repairs, without_deleted_snapshots
from taskd.api.ids import RequestIds
from taskd.api.selection import ROW_BATCH_SIZE
from taskd.api.service import ApiRequest, Service
from taskd.api.submit.arrays import RANGES_MAX, array_ids
from taskd.api.submit.replaced_files import has_input_archives, replacements_by_task_id, with_replaced_files
from taskd.api.submit.validate import NO_TIME, with_retry_options
from taskd.api.sweeps import Sweeps
from taskd.api.unmaterialized_tasks import rows_with_unmaterialized
from taskd.core.tasks.archives import inherited_states
from taskd.core.tasks.arrays import (
    BLOCK_ITEMS,
    array_size,
    array_task_id,
    array_task_index,
    has_index,
    indexes_from,
    is_array,
    is_array_task,
    short_id,
)
from taskd.core.tasks.checkpoints import after_repairs, state_for_retry, with_chosen_fallback
from taskd.core.tasks.id_times import max_id_at
from taskd.core.tasks.size_limits import ARRAY_SPEC_BYTES_MAX
from taskd.core.tasks.spec import (
    CANCELLED,
    FINAL,
    OPEN,
    SUCCEEDED,
    WAITING,
    ResumeState,
    TaskSpec,
    decode_record,
    decode_spec,
    encode,
)
from taskd.core.tasks.sweeps import Sweep, SweepArray
from taskd.errors import Conflict, Forbidden, TooLarge
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import RetryRequest
from taskd.util.formats.limits import IDS_MAX

ADDED_BYTES_MAX = 256 << 20  # Total spec size of the prerequisites and dependents in one request.
CACHED_ROW_BYTES_MAX = 4096
# Every request about a sweep reads all its arrays and their index ranges.
SWEEP_RETRIES_MAX = 1000
SWEEP_RANGES_MAX = 100_000

Ranges = list[tuple[int, int]]
IndexesBySweep = dict[bytes, set[int] | None]  # by sweep ID; None means all of its tasks


class RetryBuilder:
    """Builds the new tasks for one retry request, in three steps: `add_*`, `inherit_states` and `link_dependencies`.

    After a failover, the request may be handled a second time and select more tasks by then. The tasks in
    `already_created` keep their IDs, and the others get the next ones.
    """

    def __init__(
        self,
        request: ApiRequest,
        service: Service,
        already_created: list[tuple[bytes, TaskSpec]],
        options: RetryRequest,
    ) -> None:
        """`already_created` holds the retries that the same request created before it was resent after a failover."""
        self.new: dict[bytes, TaskSpec] = {}
        self.selected: set[bytes] = set()  # retries of the selected tasks, including those in `already_created`
        self.ongoing: set[bytes] = set()  # see RetriedTasks
        self.replaceable: dict[str, str | None] = {}  # see RetryPlan
        self.replacements = replacements_by_task_id(options.files)
        self.without_state = 0  # see RetriedTasks for this and the next counter
        self.without_upstream = 0
        self._options = options
        self._user = request.caller.user
        self.already_created = dict(already_created)
        self.retry_ids = {spec.retry_of: task_id for task_id, spec in already_created}  # old ID -> new ID
        self.retried_failures = Counter[bytes]()  # by sweep: unsuccessful tasks that `new` retries
        self._added_bytes = 0  # total spec size of the tasks that were not selected
        self._service = service
        self._origin = request.origin
        self._now_utc = service.node.now_utc()
        self._ids = RequestIds(request.first_id, self._now_utc)
        self.sweeps = Sweeps(service)
        self._finished_rows: dict[bytes, TaskRow] = {}  # see `row`
        self._first_submitted_utc = self._now_utc  # earliest among the original tasks
        self._repairs: dict[str, int] = {}  # see `find_repairs`

    async def add_selected(self, rows: list[TaskRow], *, is_by_id: bool) -> str:
        """Add a retry for each of these tasks, grouping array tasks into arrays. Return why one was skipped, or "".

        `is_by_id` means that the user gave IDs rather than filters, so even successful array tasks run again.
        """
        indexes_by_sweep: IndexesBySweep = {}
        skip_reason = ""
        for row in rows:
            await asyncio.sleep(0)
            spec = decode_spec(row.spec)
            if spec.exec_of is not None:  # It would modify the same files again, without its terminal.
                original_id = id_text(spec.exec_of.task)
                skip_reason = (
                    f"`taskd exec` started this task. To run the original task again: taskd retry {original_id}"
                )
            elif spec.array_task is not None or spec.array is not None:
                await self.select_array_tasks(row, indexes_by_sweep)
            else:
                skip_reason = await self._add_selected_task(row, spec) or skip_reason
        for sweep_id, indexes in indexes_by_sweep.items():
            sweep = await self.sweeps.of_array(sweep_id)
            self.selected.update(run.id for run in sweep.arrays if run.id in self.already_created)
            skip_reason = await self.add_array(sweep, indexes, is_by_id=is_by_id, is_selected=True) or skip_reason
        self.selected.update(self.new)
        if not is_by_id:  # A filter no longer matches tasks that were already retried.
            self.selected.update(self.already_created)
        return skip_reason

    async def _add_selected_task(self, row: TaskRow, spec: TaskSpec) -> str:
        """Add a retry of a task that is not part of a sweep. Return why that is not possible now, or "".

        If its latest retry has finished, that run is retried instead: it has the latest state, and dependents wait for
        it. If that retry is unfinished, nothing is added.
        """
        latest = await self._latest_run(row) if row.retried_as else row
        if latest.id in self.already_created:
            self.selected.add(latest.id)
            return ""
        if latest.state not in FINAL:
            latest_spec = decode_spec(latest.spec)
            if with_retry_options(latest_spec, self._options) != latest_spec or self._options.previous_snapshot:
                return f"the task is being retried as {short_id(latest.id)}: to change its options, cancel that first"
            self.ongoing.add(latest.id)
            return ""
        # A retry from a worker machine permanently lowered the origin; only the selected run still has the original.
        is_demoted = spec.origin != "worker" and decode_spec(latest.spec).origin == "worker"
        if not is_demoted or self._origin == "worker" or spec.resumes:
            row = latest
        if row.id not in self.retry_ids:
            await self.add_task(row, is_selected=True)
        return ""

    async def select_array_tasks(self, row: TaskRow, indexes_by_sweep: IndexesBySweep) -> None:
        """Add an array task's index to `indexes_by_sweep`. For an array, select its whole sweep (None)."""
        sweep = await self.sweeps.of_row(row)
        if is_array(row.id):
            indexes_by_sweep[sweep.id] = None
        elif (indexes := indexes_by_sweep.setdefault(sweep.id, set())) is not None:
            indexes.add(array_task_index(row.id))

    async def _latest_run(self, row: TaskRow) -> TaskRow:
        rows = await self._service.tasks.rows([await self.sweeps.current_id(row)])
        return rows[0] if rows else row

    async def add_task(self, row: TaskRow, *, is_selected: bool) -> None:
        """Add a retry of a task that is not part of a sweep. Raises TooLarge.

        `is_selected` is false for a prerequisite or dependent that is retried along with the user's selection.
        """
        if not is_selected:
            self._added_bytes += len(row.spec)
            if self._added_bytes > ADDED_BYTES_MAX:
                raise TooLarge("these tasks have too many prerequisites and dependents for one retry: select fewer")
        keeps_options = not is_selected and was_cancelled_by_dependency(row)
        spec = _with_key_source(decode_spec(row.spec), row.id, has_succeeded=row.state == SUCCEEDED)
        if spec.delay_s and await self._has_attempts(row.id):
            spec = replace(spec, delay_s=NO_TIME)
        self._add_retry(row.id, self._with_requested_changes(row.id, spec, keeps_options))

    def add_notifications(self, notifications: dict[bytes, TaskSpec]) -> None:
        """Retry these `notify` tasks (keyed by ID), unless the tasks that they report on are also retried."""
        for old, spec in notifications.items():
            # Retrying a task creates a new notification, which replaces the old one.
            is_replaced = any(after.id in self.retry_ids for after in spec.after)
            if old not in self.retry_ids and not is_replaced:
                self._add_retry(old, spec)
            if old in self.retry_ids:
                self.selected.add(self.retry_ids[old])

    async def add_array(
        self, sweep: Sweep, selected_indexes: set[int] | None, *, is_by_id: bool = False, is_selected: bool = False
    ) -> str:
        """Add arrays that retry a sweep's unsuccessful tasks among `selected_indexes` (None: all).

        Indexes that this request already retries are skipped. With `is_by_id`, explicitly selected tasks are rerun even
        if they succeeded. `is_selected` is as in `add_task`. Returns "", or the reason if nothing can be retried.
        """
        if any(run.id in self.already_created for run in sweep.arrays):
            return ""
        wait_command = f"taskd wait {short_id(sweep.id)}"
        if selected_indexes is None and any(run.was_cancelled for run in sweep.unfinished):
            return f"the sweep is still stopping its tasks, and a retry would skip those. First: {wait_command}"
        if not sweep.has_all_arrays:
            return "part of this sweep was deleted or is on a scheduler that is offline: submit it again"
        skip_reason = _all_succeeded_message(sweep)
        # Each task keeps the options, files and key of its own last run, so one retry may need several arrays.
        groups: list[tuple[TaskSpec, Ranges]] = []
        ranges_by_run: dict[tuple[SweepArray, bool], Ranges] = {}  # by the last run, and whether it succeeded
        added = [array for new in self.new_arrays(sweep) if (array := self.new[new].array)]
        async for index, state in self.sweeps.states(
            sweep, sweep.indexes() if selected_indexes is None else sorted(selected_indexes)
        ):
            if added and any(has_index(array, index) for array in added):
                continue
            if state not in FINAL:
                skip_reason = f"the remaining tasks have not finished yet; to wait for them: {wait_command}"
            elif state != SUCCEEDED or (selected_indexes and is_by_id):
                run = sweep.array_with(index)
                has_succeeded = state == SUCCEEDED
                if (run, has_succeeded) not in ranges_by_run:
                    keeps_options = not is_selected and was_cancelled_by_dependency(run.row)
                    template = _with_key_source(_retry_template(run, sweep), run.id, has_succeeded=has_succeeded)
                    template = self._with_requested_changes(sweep.latest.id, template, keeps_options)
                    ranges_by_run[run, has_succeeded] = _ranges_for_spec(template, groups)
                _append_index(ranges_by_run[run, has_succeeded], index)
                if not has_succeeded:
                    self.retried_failures[sweep.id] += 1
        if not groups:
            return skip_reason
        _check_sweep_limits(sweep, [ranges for _, ranges in groups])
        self._append_arrays(sweep, groups)
        return ""

    def _append_arrays(self, sweep: Sweep, groups: list[tuple[TaskSpec, Ranges]]) -> None:
        """Append an array to the sweep for each template and its indexes. Each array retries the previous one."""
        self._first_submitted_utc = min(self._first_submitted_utc, sweep.first.spec.submitted_s)
        old = [sweep.latest.id, *self.new_arrays(sweep)][-1]
        for spec, ranges in groups:
            new = self._add_retry(old, _with_indexes(spec, ranges, sweep))
            if old in self.replacements:
                self.replacements[new] = self.replacements[old]
            old = new

    def new_arrays(self, sweep: Sweep) -> list[bytes]:
        """Return the IDs of the retry arrays that this request has added to the sweep so far, oldest first."""
        arrays = []
        array = sweep.latest.id
        while array := self.retry_ids.get(array, b""):
            arrays.append(array)
        return arrays

    def _with_requested_changes(self, old: bytes, spec: TaskSpec, keeps_options: bool) -> TaskSpec:
        """Return task `old`'s spec with the requested files and options applied, and its start time removed.

        With `keeps_options`, only the files are replaced. Also records in `replaceable` whether the caller could
        replace the files. Raises Forbidden, InvalidRequest.
        """
        changes_constraints = self._options.constraints and not keeps_options
        if self._is_less_trusted_than(spec.origin) and (old in self.replacements or changes_constraints):
            raise Forbidden(  # The retry's files and results supersede the task's.
                "the task was submitted on a machine with a scheduler, so its files and constraints can be changed "
                "only there. Here: taskd retry --same-files, without --constraint"
            )
        if has_input_archives(spec) and spec.owner == self._user:
            original = spec.array.sweep if spec.array is not None and spec.retry_of else spec.retry_of
            self.replaceable[id_text(old)] = id_text(original) if original else None
        if old in self.replacements:
            spec = with_replaced_files(spec, self.replacements[old], self._user)
        if keeps_options:
            return spec
        return replace(with_retry_options(spec, self._options), not_before_utc=NO_TIME)

    def _is_less_trusted_than(self, origin: str) -> bool:
        """Whether this request comes from a machine with only the worker key, while a task with this origin did not."""
        return self._origin == "worker" and origin != "worker"

    def _add_retry(self, old: bytes, spec: TaskSpec) -> bytes:
        """Add a retry of task `old` and return its ID. Its deadline restarts from now."""
        task_id = self._ids.id(len(self.retry_ids))
        new = task_id if spec.array is None else array_ids(task_id, self._service)[0]
        self.retry_ids[old] = new
        self._first_submitted_utc = min(self._first_submitted_utc, spec.submitted_s)
        self.new[new] = replace(
            spec,
            submitted_s=self._now_utc,
            parent=b"",
            is_from_schedule=False,
            not_before_utc=spec.not_before_utc if spec.not_before_utc > self._now_utc else NO_TIME,
            deadline_utc=self._now_utc + (spec.deadline_utc - spec.submitted_s) if spec.deadline_utc else NO_TIME,
            retry_of=old,
            # A retry never gets a more trusted origin than the old task had.
            origin=spec.origin if self._origin == "scheduler" else self._origin,
        )
        return new

    async def inherit_states(self) -> None:
        """Pass each retried `resume` task's state on to its retry. Raises Conflict, Forbidden, TooLarge."""
        resuming = {new: spec for new, spec in self.new.items() if spec.resumes}
        if owners := {spec.owner for spec in resuming.values()}:
            self._repairs = await find_repairs(owners, self._first_submitted_utc, self._service)
        standalone_states = await self._load_resume_states(
            [spec.retry_of for spec in resuming.values() if spec.array is None]
        )
        for new, spec in resuming.items():
            assert spec.files is not None
            if spec.array is None:
                state = standalone_states.get(spec.retry_of)
                state = self._with_chosen_fallback(new, state) if state is not None else None
                self._check_keeps_repairs(spec, filter(None, [state]))
                self.new[new] = replace(spec, files=replace(spec.files, inherited=state))
                continue
            sweep = await self.sweeps.of_array(spec.array.sweep)
            inherited = await self._array_task_states(sweep, list(indexes_from(spec.array, 0)))
            inherited = {index: self._with_chosen_fallback(new, state) for index, state in inherited.items()}
            self._check_keeps_repairs(spec, inherited.values())
            self.new[new] = replace(spec, array=replace(spec.array, inherited=inherited))
            if len(encode(self.new[new])) > ARRAY_SPEC_BYTES_MAX:
                text = f"one retry cannot carry over the saved states of {len(inherited):,} tasks"
                raise TooLarge(f"{text}: retry some by index first, such as ID.1-1000")
        states = (state for spec in self.new.values() for state in inherited_states(spec))
        if self._options.previous_snapshot and self.new and not any(state.fallback for state in states):
            raise Conflict(
                "no previous snapshot found: the task must use --resume and have a snapshot from before the program "
                "exited",
                field="previous_snapshot",
            )

    def _with_chosen_fallback(self, new: bytes, state: ResumeState) -> ResumeState:
        """Apply `previous_snapshot` to a selected task. Prerequisites and dependents always use their latest state."""
        return with_chosen_fallback(state, use_previous=self._options.previous_snapshot and new in self.selected)

    def _check_keeps_repairs(self, spec: TaskSpec, states: Iterable[ResumeState]) -> None:
        """Raise Conflict if the retry's new constraints or memory exclude the worker that has the user's changes.

        Changes made with `taskd exec` ("repairs") exist only in the directory on that worker, so the retry must run
        there.
        """
        if not self._options.constraints and self._options.memory is msgspec.UNSET:
            return
        cluster = self._service.cluster
        for worker in {state.required_worker for state in states if state.is_repaired}:
            if cluster.is_excluded(worker, spec):
                raise Conflict(
                    f"the changes made with `taskd exec` are only on {cluster.node_name(worker)}, "
                    "where this retry cannot "
                    "run. Retry without the new options first. Once the task runs, cancel it, and retry with them"
                )

    async def _array_task_states(self, sweep: Sweep, indexes: list[int]) -> dict[int, ResumeState]:
        """Return the saved state that the retries of these array tasks resume from, by index, where there is any.

        An unmaterialized task has never run, so it passes on what its array inherited for it.
        """
        runs = await self._service.time_slicer.map(sweep.array_with, indexes)
        ids = [array_task_id(run.id, index) for run, index in zip(runs, indexes, strict=True)]
        states = await self._load_resume_states(ids)
        inherited_states_by_id = []
        origins = {}
        for run, index, task_id in zip(runs, indexes, ids, strict=True):
            if task_id not in states and index in run.array.inherited:
                inherited_states_by_id.append((task_id, run.array.inherited[index]))
                origins[task_id] = run.spec.origin
        for start in range(0, len(inherited_states_by_id), ROW_BATCH_SIZE):
            states |= await self._usable_states(dict(inherited_states_by_id[start : start + ROW_BATCH_SIZE]), origins)
        return {array_task_index(task_id): state for task_id, state in states.items() if state is not None}

    async def _load_resume_states(self, ids: list[bytes]) -> dict[bytes, ResumeState | None]:
        """Return the saved state that each task passes on to its retry, or None if it has none.

        Tasks without a row are omitted. Raises Forbidden.
        """
        states: dict[bytes, ResumeState | None] = {}
        for start in range(0, len(ids), ROW_BATCH_SIZE):
            rows = await self._service.tasks.rows(ids[start : start + ROW_BATCH_SIZE])
            recorded = {row.id: state for row in rows if (state := state_for_retry(row))}
            origins = {row.id: decode_spec(row.spec).origin for row in rows if row.id in recorded}
            states |= dict.fromkeys(row.id for row in rows) | await self._usable_states(recorded, origins)
        return states

    async def _usable_states(
        self, recorded: dict[bytes, ResumeState], origins: Mapping[bytes, str]
    ) -> dict[bytes, ResumeState]:
        """Return the states that retries can resume from, given later `taskd exec` changes and deleted snapshots.

        `recorded` and `origins` (the role of the submitting node) are keyed by the original task's ID. States with
        nothing left are dropped and counted in `without_state`. Raises Forbidden if a state is only in a directory that
        this request may not access.
        """
        repaired = {task_id: after_repairs(state, self._repairs) for task_id, state in recorded.items()}
        usable = await without_deleted_snapshots(repaired, origins, self._service)
        self.without_state += len(recorded) - len(usable)
        for task_id, state in usable.items():
            if state.required_worker and self._is_less_trusted_than(origins[task_id]):
                raise Forbidden(
                    "the task's latest state is only in its directory, which a retry from here may not enter: "
                    "retry it on a machine with a scheduler"
                )
        return usable

    async def arrays_with_pending_notification(self) -> set[bytes]:
        """Return the new arrays that need no `notify` task, because another one will report when their sweep finishes.

        Either the sweep's old `notify` task is still waiting, or this request appends a later array to the same sweep.
        """
        notify_ids = {new: spec.notify.task for new, spec in self.new.items() if spec.array and spec.notify}
        states = await self._service.tasks.states(list(filter(None, notify_ids.values()))) if notify_ids else {}
        return {
            new for new, notify_id in notify_ids.items() if new in self.retry_ids or states.get(notify_id) == WAITING
        }

    async def link_dependencies(self) -> list[tuple[bytes, TaskSpec]]:
        """Make the new tasks wait for the latest retries of their upstream tasks, and return them, upstream first."""
        if not any(spec.after for spec in self.new.values()):
            return list(self.new.items())
        await self._drop_fulfilled_conditions()
        upstream_ids = {after.id for spec in self.new.values() for after in spec.after}
        await self.prefetch(list(upstream_ids))
        latest = {old: await self.latest_retry(old) for old in upstream_ids}
        for task_id, spec in self.new.items():
            self.new[task_id] = replace(
                spec, after=merge_conditions(replace(condition, id=latest[condition.id]) for condition in spec.after)
            )
        upstreams = {task_id: [condition.id for condition in spec.after] for task_id, spec in self.new.items()}
        order = TopologicalSorter(upstreams).static_order()
        return [(task_id, self.new[task_id]) for task_id in order if task_id in self.new]

    async def _drop_fulfilled_conditions(self) -> None:
        """Remove the retries' dependencies on purged tasks, if the original task had already satisfied them.

        Some commands are retained longer than their upstream tasks, and a retry cannot wait for a task that no longer
        exists. Raises Conflict if the retry needs such a task's files.
        """
        age_max_s = self._service.cluster.finished_age_max_s()
        last_purgeable_id = max_id_at(self._now_utc - age_max_s) if age_max_s else b""
        purgeable = {after.id for spec in self.new.values() for after in spec.after if after.id <= last_purgeable_id}
        purged = purgeable.difference(await self._service.tasks.states(list(purgeable))) if purgeable else purgeable
        for task_id, spec in self.new.items():
            remaining = tuple(after for after in spec.after if after.id not in purged)
            if remaining == spec.after or not await self._had_passed_dependencies(spec):
                continue
            if spec.files is not None and spec.files.after_files:
                raise Conflict("this task needs the files of a dependency that has been purged: submit both again")
            self.new[task_id] = replace(spec, after=remaining)
            self.without_upstream += 1

    async def _had_passed_dependencies(self, retry: TaskSpec) -> bool:
        """Whether the task that `retry` repeats had stopped waiting for its dependencies."""
        if retry.array is None:
            return await self._has_attempts(retry.retry_of)
        return any(SweepArray(row).has_opened for row in await self._service.tasks.rows([retry.array.sweep]))

    async def _has_attempts(self, task_id: bytes) -> bool:
        row = await self.row(task_id)  # The rows of the selected tasks have no record.
        return row is not None and bool(decode_record(row.record).attempts)

    async def row(self, task_id: bytes) -> TaskRow | None:
        """Return a task's row, or None if it does not exist. Rows of finished tasks are cached."""
        if task_id in self._finished_rows:
            return self._finished_rows[task_id]
        rows = await rows_with_unmaterialized([task_id], self._service)
        self._cache(rows)
        return rows[0] if rows else None

    async def prefetch(self, ids: list[bytes]) -> None:
        """Load rows into the cache used by `row`, in batches."""
        missing = [task_id for task_id in ids if task_id not in self._finished_rows]
        for start in range(0, len(missing), ROW_BATCH_SIZE):
            self._cache(await self._service.tasks.rows(missing[start : start + ROW_BATCH_SIZE]))

    def _cache(self, rows: list[TaskRow]) -> None:
        for row in rows:
            if row.state in FINAL and len(row.spec) + len(row.record) <= CACHED_ROW_BYTES_MAX:
                self._finished_rows[row.id] = row

    async def latest_retry(self, old: bytes) -> bytes:
        """Return the ID of a task's latest retry, including this request's retries, or its own ID if there is none."""
        row = await self.row(old)
        if row is None:
            return old
        current = await self.sweeps.current_id(row)
        # `retry` walks the chain of this request's retries. For an array task, the chain consists of whole arrays, and
        # each may retry only some indexes, so `current` advances only at the arrays that include this task's index.
        retry = (await self.sweeps.of_row(row)).latest.id if is_array_task(old) else current
        while retry := self.retry_ids.get(retry, b""):
            if not is_array_task(old):
                current = retry
            elif retry in self.new and (array := self.new[retry].array) and has_index(array, array_task_index(old)):
                current = array_task_id(retry, array_task_index(old))
        return current


def was_cancelled_by_dependency(row: TaskRow) -> bool:
    """Whether the leader cancelled this task or array because of a dependency, before it ever started."""
    if row.state != CANCELLED:
        return False
    record = decode_record(row.record)
    return record.reason_code == "dependency" and not record.may_have_launched


def _with_key_source(spec: TaskSpec, run: bytes, *, has_succeeded: bool) -> TaskSpec:
    """Return the spec for a retry of the task or array `run`, which keeps its idempotency key unless it has succeeded.

    A service would ignore a deliberate rerun under the old key. Commands get no key, so their retries share one array.
    """
    if spec.type == "command":
        return spec
    return replace(spec, key_source=b"" if has_succeeded else spec.key_source or run)


def _retry_template(run: SweepArray, sweep: Sweep) -> TaskSpec:
    """Return the spec for retrying the tasks that last ran in the array `run`, without indexes or items yet.

    Options that a retry can change come from `run`; all others come from the sweep's latest array.
    """
    run_spec = run.spec
    return replace(
        sweep.latest.spec,
        array=replace(run.array, index_ranges=(), items=(), sweep=sweep.first.id, inherited={}),
        files=run_spec.files,
        resources=run_spec.resources,
        timeout_s=run_spec.timeout_s,
        disables_timeout=run_spec.disables_timeout,
        constraints=run_spec.constraints,
        not_before_utc=run_spec.not_before_utc,
        delay_s=NO_TIME if run.row.state == OPEN or run.has_opened else run_spec.delay_s,
        key_source=run_spec.key_source,
        origin=run_spec.origin,
    )


def _ranges_for_spec(spec: TaskSpec, groups: list[tuple[TaskSpec, Ranges]]) -> Ranges:
    """Return the list that collects the indexes to retry with this spec, adding an empty group if needed."""
    for other, ranges in groups:
        if other == spec:
            return ranges
    groups.append((spec, []))
    return groups[-1][1]


def _append_index(ranges: Ranges, index: int) -> None:
    """Extend the last range if the index directly follows it; otherwise start a new range."""
    if ranges:
        first, last = ranges[-1]
        if index == last + 1:
            ranges[-1] = (first, index)
            return
    ranges.append((index, index))


def _check_sweep_limits(sweep: Sweep, retries: list[Ranges]) -> None:
    """Raise TooLarge if new arrays with these ranges would give the sweep too many arrays or ranges."""
    count = sum(map(len, retries))
    if count > RANGES_MAX:
        text = f"the tasks that did not succeed form {count:,} separate ranges, more than {RANGES_MAX:,}"
        raise TooLarge(f"{text}: retry some by index first, such as ID.1-10000")
    if len(sweep.arrays) + len(retries) > 1 + SWEEP_RETRIES_MAX or sweep.range_count + count > SWEEP_RANGES_MAX:
        text = f"a sweep can be retried {SWEEP_RETRIES_MAX:,} times, with {SWEEP_RANGES_MAX:,} index ranges in total"
        raise TooLarge(f"{text}: submit these tasks as a new sweep")


def _with_indexes(spec: TaskSpec, ranges: Ranges, sweep: Sweep) -> TaskSpec:
    """Return the array `spec` with these indexes, and their items from the sweep's first array.

    Items are stored in blocks of BLOCK_ITEMS. Blocks that the retry does not need are left empty to save space.
    """
    assert spec.array is not None
    needed_blocks = set().union(*(range((first - 1) // BLOCK_ITEMS, -(-last // BLOCK_ITEMS)) for first, last in ranges))
    items = tuple(
        block if block_index in needed_blocks else b"" for block_index, block in enumerate(sweep.first.array.items)
    )
    return replace(spec, array=replace(spec.array, index_ranges=tuple(ranges), items=items))


def _all_succeeded_message(sweep: Sweep) -> str:
    """Explain that a sweep has nothing to retry, with a command that reruns its first range of tasks."""
    first, last = sweep.first.array.index_ranges[0]
    last = min(last, first + IDS_MAX - 1)
    example = f"taskd retry {short_id(sweep.array_with(first).id)}.{first}-{last}"
    return (
        f"all {array_size(sweep.first.array):,} have succeeded. To run tasks again, specify their indexes, as in: "
        f"{example}"
    )
