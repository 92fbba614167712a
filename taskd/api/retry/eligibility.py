"""Decides which of the selected tasks a retry skips, and why.

A failed task is not retried once a retry of it has succeeded, because its work would be done twice. A call is not
retried without the results of its upstream tasks. See docs/decisions/0009-manual-retry-creates-a-task.md.
"""

import asyncio
from collections import defaultdict
from collections.abc import Iterable

from taskd.api.ids import parse_id
from taskd.api.retry.builder import RetryBuilder
from taskd.api.retry.related import RelatedTasks, has_purged_retry, purged_upstream_text
from taskd.api.selection import ID_SUFFIX_CHARS_MIN, ROW_BATCH_SIZE
from taskd.api.service import Service
from taskd.core.tasks.arrays import array_task_index, is_array, is_array_task, short_id
from taskd.core.tasks.spec import FINAL, NOTIFY, SUCCEEDED, TaskSpec, decode_spec
from taskd.core.tasks.sweeps import Sweep
from taskd.protocol.messages import TaskRow, id_text
from taskd.schema.tasks import SkippedTask


class Eligibility:
    """Filters the selection of one request, before any retry is added to `builder`.

    Args:
        references: The request's `ids`, as they were written.
    """

    def __init__(
        self, builder: RetryBuilder, related: RelatedTasks, references: Iterable[str], service: Service
    ) -> None:
        self._builder = builder
        self._related = related
        self._service = service
        self._sweeps = builder.sweeps
        self._written_ids = {text.partition(" ")[0].partition(".")[0].replace("-", "").lower() for text in references}
        self._skipped: dict[bytes, SkippedTask] = {}
        self._purged_upstreams: dict[bytes, bytes] = {}  # by task or array; b"" if it has none

    async def split(self, rows: list[TaskRow]) -> tuple[list[TaskRow], list[SkippedTask]]:
        """Return the tasks that may be retried, and the others. `rows` must be in submission order."""
        await self._builder.prefetch([row.retried_as for row in rows if row.retried_as])
        rows_by_sweep = defaultdict[Sweep, list[TaskRow]](list)
        for row in rows:
            await asyncio.sleep(0)
            if is_array_task(row.id):
                rows_by_sweep[await self._sweeps.of_row(row)].append(row)
            elif row.retried_as and row.state != SUCCEEDED and not is_array(row.id):
                await self._check_retries(row)
            elif row.state == SUCCEEDED and not is_array(row.id) and await self._is_unwanted_repeat(row):
                self._skip_succeeded(row, row.id)
        for sweep, array_tasks in rows_by_sweep.items():
            if len(sweep.arrays) > 1 and not any(array.id in self._builder.already_created for array in sweep.arrays):
                await self._check_array_retries(sweep, array_tasks)
        for row in rows:
            await asyncio.sleep(0)
            if row.id not in self._skipped and row.type != NOTIFY:
                await self._check_upstreams(row)
        return [row for row in rows if row.id not in self._skipped], list(self._skipped.values())

    async def _check_retries(self, row: TaskRow) -> None:
        """Skip an unsuccessful task if one of its later runs has succeeded, or may have."""
        run = row
        while run.retried_as and run.retried_as not in self._builder.already_created:
            retry = await self._builder.row(run.retried_as)
            if retry is None:
                if has_purged_retry(run):
                    text = "its retry has been purged, and may have succeeded"
                    self._skipped[row.id] = SkippedTask(
                        id_text(row.id), row.name, "retry_purged", text, id_text(run.retried_as)
                    )
                return
            if retry.state == SUCCEEDED:
                self._skip_succeeded(row, retry.id)
                return
            run = retry

    async def _is_unwanted_repeat(self, row: TaskRow) -> bool:
        """Whether a name or `last` found the successful retry of a failed task, as a repeated command does."""
        spec = decode_spec(row.spec)
        if not spec.retry_of or not self._written_ids or self._was_written(row.id):
            return False
        original = await self._builder.row(spec.retry_of)
        return bool(spec.key_source) if original is None else original.state != SUCCEEDED

    async def _check_array_retries(self, sweep: Sweep, rows: list[TaskRow]) -> None:
        """Skip the tasks of a sweep that were unsuccessful until a retry succeeded.

        An index selects the latest run, so a repeated `taskd retry grid.7` finds the successful retry here. It is rerun
        only if the user evidently wants successful tasks: by giving the ID of a retry, or by also selecting a task that
        did not need one.
        """
        histories = await self._service.time_slicer.map(lambda row: sweep.history(array_task_index(row.id)), rows)
        successes = await self._successes([run for history in histories if len(history) > 1 for run in history])
        successful_retries = []
        wants_successes = False
        for row, history in zip(rows, histories, strict=True):
            await asyncio.sleep(0)
            position = history.index(row.id)  # The latest run comes first.
            if row.state != SUCCEEDED:
                if retry := next((run for run in history[:position] if run in successes), None):
                    self._skip_succeeded(row, retry)
            elif row.id == history[-1] or history[position + 1] in successes or self._is_selected_by_id(row, sweep):
                wants_successes = True
            else:
                successful_retries.append(row)
        if not wants_successes:
            for row in successful_retries:
                self._skip_succeeded(row, row.id)

    async def _successes(self, ids: list[bytes]) -> set[bytes]:
        found: set[bytes] = set()
        for start in range(0, len(ids), ROW_BATCH_SIZE):
            states = await self._service.tasks.states(ids[start : start + ROW_BATCH_SIZE])
            found.update(task_id for task_id, state in states.items() if state == SUCCEEDED)
        return found

    def _is_selected_by_id(self, row: TaskRow, sweep: Sweep) -> bool:
        """Whether the request has this array task's own ID, or the ID of the array that it ran in."""
        return row.id.hex() in self._written_ids or self._was_written(sweep.array_with(array_task_index(row.id)).id)

    def _was_written(self, task_id: bytes) -> bool:
        """Whether the request has this ID, or a suffix of it."""
        text = task_id.hex()
        return not self._written_ids.isdisjoint(text[-length:] for length in range(ID_SUFFIX_CHARS_MIN, len(text) + 1))

    def _skip_succeeded(self, row: TaskRow, retry: bytes) -> None:
        text = "its retry has succeeded"
        self._skipped[row.id] = SkippedTask(id_text(row.id), row.name, "retry_succeeded", text, id_text(retry))

    async def _check_upstreams(self, row: TaskRow) -> None:
        """Skip a task if its retry, or that of a failed prerequisite, would lack an upstream result."""
        if is_array(row.id) or is_array_task(row.id):
            latest = (await self._sweeps.of_row(row)).latest
            latest_id, spec = latest.id, latest.spec
        else:
            run = await self._builder.row(await self._builder.latest_retry(row.id)) if row.retried_as else row
            if run is None or run.state not in FINAL:
                return  # It is being retried.
            latest_id, spec = run.id, decode_spec(run.spec)
        if not spec.after or latest_id in self._builder.already_created:
            return
        if latest_id not in self._purged_upstreams:
            self._purged_upstreams[latest_id] = await self._find_purged_upstream(spec)
        if upstream := self._purged_upstreams[latest_id]:
            self._skipped[row.id] = SkippedTask(
                id_text(row.id), row.name, "upstream_purged", purged_upstream_text(upstream)
            )

    async def _find_purged_upstream(self, selected: TaskSpec) -> bytes:
        """Return a purged task that the retry of this task or of one of its failed prerequisites needs, or b""."""
        visited: set[bytes] = set()
        pending = [selected]
        while pending:
            await asyncio.sleep(0)
            spec = pending.pop()
            if upstream := await self._related.purged_upstream(spec):
                return upstream
            for condition in spec.after:
                failed = None if condition.allows_failure else await self._related.failed_run(condition.id)
                if failed is None or failed.id in visited:
                    continue
                visited.add(failed.id)
                if failed.id not in self._purged_upstreams:
                    pending.append(decode_spec(failed.spec))
                elif upstream := self._purged_upstreams[failed.id]:
                    return upstream
        return b""


def rejection_text(skipped: list[SkippedTask]) -> str:
    """Explain why the first of these tasks is not retried, and what the user can do instead."""
    first = skipped[0]
    task = short_id(parse_id(first.id) or b"")
    others = f" ({len(skipped) - 1:,} more cannot be retried either)" if len(skipped) > 1 else ""
    if first.retried_as is None:
        return f"task {task} cannot be retried{others}: {first.text}. Submit these steps again"
    retry = short_id(parse_id(first.retried_as) or b"")
    if first.reason == "retry_purged":
        return f"task {task} was already retried as {retry}, which has been purged{others}. Submit it again if needed"
    return f"the task's retry {retry} has already succeeded{others}. To run it once more: taskd retry {retry}"
