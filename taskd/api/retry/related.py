"""Extends a retry to failed prerequisites, and to the dependents that those failures cancelled.

See docs/decisions/0009-manual-retry-creates-a-task.md.
"""

import asyncio
from contextlib import closing
from itertools import chain
from time import monotonic

from taskd.api.retry.builder import IndexesBySweep, RetryBuilder, was_cancelled_by_dependency
from taskd.api.retry.dependents import find_dependents
from taskd.api.service import Service
from taskd.api.unmaterialized_tasks import rows_with_unmaterialized
from taskd.core.tasks.arrays import array_task_id, array_task_index, is_array, is_array_task, short_id
from taskd.core.tasks.spec import (
    CANCELLED,
    FINAL,
    SUCCEEDED,
    WAITING,
    Condition,
    TaskSpec,
    TaskState,
    decode_record,
    decode_spec,
)
from taskd.core.tasks.sweeps import Sweep
from taskd.errors import Conflict, NotFound
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import SkippedDependent, SkipReason

# The leader cancels dependents shortly after a failure, then replicates the change. A request waits this long for it.
SETTLE_TIMEOUT_S = 2.0

_CANCELLED_OTHERWISE: tuple[SkipReason, str] = ("cancelled", "cancelled for another reason")


class RelatedTasks:
    """Adds the prerequisites and dependents of a RetryBuilder's retries to that builder."""

    def __init__(self, builder: RetryBuilder, service: Service) -> None:
        self._builder = builder
        self._service = service
        self._sweeps = builder.sweeps
        self._not_retried: list[SkippedDependent] = []
        self._settle_deadline = 0.0

    async def add_prerequisites(self) -> None:
        """Transitively retry the same owner's unsuccessful tasks that the retries depend on."""
        indexes_by_sweep: IndexesBySweep = {}
        checked: set[tuple[str, bytes]] = set()
        unchecked = [
            spec for spec in (*self._builder.already_created.values(), *self._builder.new.values()) if spec.after
        ]
        while unchecked:
            await asyncio.sleep(0)
            spec = unchecked.pop()
            for condition in spec.after:
                if condition.allows_failure or (spec.owner, condition.id) in checked:
                    continue
                checked.add((spec.owner, condition.id))
                row = await self.failed_run(condition.id)
                if row is None or row.owner != spec.owner or self._needs_explicit_retry(row):
                    continue
                if is_array(row.id) or is_array_task(row.id):
                    await self._builder.select_array_tasks(row, indexes_by_sweep)
                else:
                    await self._builder.add_task(row, is_selected=False)
                unchecked.append(decode_spec(row.spec))
        for sweep_id, indexes in indexes_by_sweep.items():
            await self._builder.add_array(await self._sweeps.of_array(sweep_id), indexes)

    def _needs_explicit_retry(self, row: TaskRow) -> bool:
        """Whether a user cancelled this prerequisite deliberately, or it may have run on an offline scheduler."""
        if row.state != CANCELLED or is_array(row.id) or is_array_task(row.id):
            return False
        return not was_cancelled_by_dependency(row) or self._service.tasks.is_provisional(row.commit_id)

    async def add_dependents(self) -> list[SkippedDependent]:
        """Retry the dependents that were cancelled by the retried failures, and return the other dependents."""
        retries = [*self._builder.already_created.values(), *self._builder.new.values()]
        dependents = await find_dependents(retries, self._sweeps, self._service)
        await self._builder.prefetch([*self._builder.retry_ids, *dependents])
        self._settle_deadline = monotonic() + SETTLE_TIMEOUT_S
        for task_id in dependents:
            await asyncio.sleep(0)
            if is_array(task_id):
                await self._add_dependent_sweep(task_id)
            elif task_id not in self._builder.retry_ids and task_id not in self._builder.already_created:
                found = await self._builder.row(task_id)
                for row in await self._wait_until_settled([found] if found else []):
                    if skipped := await self._skip_reason(row):
                        await self._record_skipped(row, *skipped)
                    else:
                        await self._builder.add_task(row, is_selected=False)
        return self._not_retried

    async def _add_dependent_sweep(self, sweep_id: bytes) -> None:
        """Retry the tasks of a sweep that a retried failure cancelled, or record why the sweep is skipped."""
        sweep = await self._sweeps.of_array(sweep_id)
        rows = [array.row for array in sweep.current]
        if await self._wait_until_settled(rows) != rows:
            sweep = await self._sweeps.reload(sweep_id)
        reasons = {array: await self._skip_reason(array.row) for array in sweep.current}
        arrays = [array for array, reason in reasons.items() if reason is None]
        skipped = next(filter(None, reasons.values()), None)
        if arrays:
            indexes = {index for array in arrays for index in chain(*sweep.current[array])} if skipped else None
            if text := await self._builder.add_array(sweep, indexes):
                skipped = ("blocked", text)
        if skipped and not self._is_retried(sweep):
            await self._record_skipped(await self._sweeps.with_sweep_state(sweep.root.row), *skipped, task_id=sweep.id)

    async def _wait_until_settled(self, rows: list[TaskRow]) -> list[TaskRow]:
        """Return current rows for these dependents, after waiting briefly for pending cancellations.

        A retry that closely follows a failure would otherwise miss dependents whose cancellation is imminent or not yet
        replicated.
        """
        unsettled = [row.id for row in rows if await self._is_unsettled(row)]
        if not unsettled:
            return rows
        with closing(await self._service.tasks.watch(unsettled)) as watch:
            while await watch.next(self._settle_deadline - monotonic()) and watch.open:
                pass
        return await self._service.tasks.rows([row.id for row in rows])

    async def _is_unsettled(self, row: TaskRow) -> bool:
        """Whether a dependent's cancellation is imminent or unreplicated, so its retry cannot be decided yet."""
        if row.state != WAITING:
            return was_cancelled_by_dependency(row) and self._service.tasks.is_provisional(row.commit_id)
        for condition in decode_spec(row.spec).after:
            for upstream in await rows_with_unmaterialized([condition.id], self._service):
                current = await self._sweeps.with_sweep_state(upstream)
                has_succeeded = None if await self._is_skipped(current) else current.state == SUCCEEDED
                if current.state in FINAL and not condition.is_satisfied(has_succeeded):
                    return True
        return False

    async def _skip_reason(self, row: TaskRow) -> tuple[SkipReason, str] | None:
        """Return why a dependent task or array is not retried, as a code and a message, or None if it is retried."""
        if not was_cancelled_by_dependency(row):
            return _CANCELLED_OTHERWISE if row.state == CANCELLED else ("stale", "stale: it uses an earlier run")
        if self._service.tasks.is_provisional(row.commit_id):
            return "provisional", "cancelled while a scheduler was offline, so it may have run there"
        spec = decode_spec(row.spec)
        owners = {owner for condition in spec.after if (owner := await self._owner_of_retried_failure(condition))}
        if owners and row.owner not in owners:
            return "other_owner", f"cancelled, and belongs to {row.owner}"
        if purged := await self.purged_upstream(spec):
            return "blocked", purged_upstream_text(purged)
        for condition in spec.after:
            if await self._is_unsatisfiable(condition):
                upstream = await self._builder.latest_retry(condition.id)
                return "blocked", f"would be cancelled again because of {short_id(upstream)}"
        return None if owners else _CANCELLED_OTHERWISE

    async def _owner_of_retried_failure(self, condition: Condition) -> str:
        """Return the owner of the failed task that violated this condition if this request retries it, else ""."""
        row = None if condition.allows_failure else await self._builder.row(condition.id)
        if row is None:
            return ""
        runs = [array.row for array in (await self._sweeps.of_array(row.id)).arrays] if is_array(row.id) else [row]
        if all(run.state == SUCCEEDED for run in runs):
            return ""
        retry = await self._builder.latest_retry(row.id)
        if is_array_task(retry):
            array_ids = [*self._builder.already_created, *self._builder.new_arrays(await self._sweeps.of_row(row))]
            is_retried = any(
                array_task_id(array, array_task_index(retry)) == retry for array in filter(is_array, array_ids)
            )
        else:
            is_retried = retry in self._builder.new or retry in self._builder.already_created
        return row.owner if is_retried else ""

    async def _is_unsatisfiable(self, condition: Condition) -> bool:
        """Whether a new task with this condition would be cancelled, despite this request's retries."""
        if await self._builder.row(condition.id) is None:
            return not condition.is_satisfied(None)
        if (failed := await self.failed_run(condition.id)) is not None:
            return not condition.is_satisfied(None if await self._is_skipped(failed) else False)
        if condition.allows_success:
            return False
        latest = await self._builder.row(await self._builder.latest_retry(condition.id))
        return latest is not None and (await self._sweeps.with_sweep_state(latest)).state == SUCCEEDED

    async def _is_skipped(self, row: TaskRow) -> bool:
        """Whether a task or sweep was cancelled because nothing failed, which is neither a success nor a failure."""
        if is_array(row.id):
            row = (await self._sweeps.of_array(row.id)).latest_unskipped.row
        return row.state == CANCELLED and decode_record(row.record).is_skipped

    async def failed_run(self, task_id: bytes) -> TaskRow | None:
        """Return a prerequisite's latest run if it finished unsuccessfully and this request does not retry it yet.

        For a sweep, return its latest array if that is true of any of its tasks.
        """
        if is_array(task_id):
            if not await self._service.tasks.states([task_id]):
                return None
            sweep = await self._sweeps.of_array(task_id)
            count = await self._sweeps.count(sweep)
            has_failures = count["failed"] + count["cancelled"] > self._builder.retried_failures[sweep.id]
            return sweep.latest.row if has_failures else None
        latest = await self._builder.latest_retry(task_id)
        if latest in self._builder.new or latest in self._builder.already_created:
            return None
        row = await self._builder.row(latest)
        return row if row is not None and row.state in FINAL and row.state != SUCCEEDED else None

    async def purged_upstream(self, spec: TaskSpec) -> bytes:
        """Return a purged task that a retry of this task cannot do without, or b"".

        A call needs the results of its upstream tasks. A command runs without them, but not after a failure.
        """
        for condition in spec.after:
            try:
                latest = await self._builder.latest_retry(condition.id)
            except NotFound:  # The sweep is being purged.
                latest = b""
            if latest in self._builder.new or latest in self._builder.already_created:
                continue
            row = await self._builder.row(latest) if latest else None
            if row is None:
                if spec.type != "command":
                    return latest or condition.id
            elif has_purged_retry(row) and (spec.type != "command" or not condition.allows_failure):
                return row.retried_as
        return b""

    async def check_prerequisites(self) -> None:
        """Raise Conflict if a retry depends on a failed task that this request does not also retry.

        The retry would only be cancelled again.
        """
        needed = {after.id for spec in self._builder.new.values() for after in spec.after if not after.allows_failure}
        for task_id in needed:
            await asyncio.sleep(0)
            if (row := await self.failed_run(task_id)) is not None:
                name = short_id(row.id)
                raise Conflict(
                    f"the retry would be cancelled, because it depends on {name}, which is not retried automatically "
                    f"({TaskState(row.state).display_name}). Its owner {row.owner} must retry it first: "
                    f"taskd retry {name}"
                )

    async def _record_skipped(self, row: TaskRow, reason: SkipReason, text: str, task_id: bytes = b"") -> None:
        """List a dependent in the response as not retried, unless it is waiting and the retry does not affect it.

        `task_id` overrides the reported ID, for a sweep.
        """
        if row.state == WAITING:
            # It also waits for the retries of a sweep, so it is only stale if another prerequisite was replaced.
            runs = [after.id for after in decode_spec(row.spec).after if not is_array(after.id)]
            if runs == [await self._builder.latest_retry(run) for run in runs]:
                return
        state = TaskState(row.state).display_name
        self._not_retried.append(SkippedDependent(id_text(task_id or row.id), row.name, state, reason, text))

    def _is_retried(self, sweep: Sweep) -> bool:
        """Whether this request retries any task of the sweep."""
        return any(array.id in self._builder.retry_ids for array in sweep.arrays)


def has_purged_retry(latest: TaskRow) -> bool:
    """Whether this run, the latest that is still stored, is an unsuccessful call whose retry may have succeeded.

    A command is retried anyway, because it may be the only holder of a checkpoint.
    """
    return bool(latest.retried_as) and latest.state != SUCCEEDED and latest.type != "command"


def purged_upstream_text(upstream: bytes) -> str:
    return f"the result of the upstream task {short_id(upstream)} has been purged"
