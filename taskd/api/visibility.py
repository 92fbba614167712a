"""Redacts other users' tasks unless `[api] read = "all"` is set.

Every response is built from what `redact_row` returns: lists, results, output, events, and the file with the results of
a task's dependencies. A new route therefore hides the right fields automatically.

Other users' records are rebuilt from an allowlist of fields, never copied with `replace`, so a new field is hidden by
default.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any, cast

from msgspec.structs import replace

from taskd.api.restrictions import restricted_tasks
from taskd.api.service import Caller, Service, TaskService, Watch
from taskd.core.effects import Change
from taskd.core.tasks.spec import ArraySpec, ArrayTask, Attempt, Record, TaskSpec, decode_record, decode_spec, encode
from taskd.errors import Forbidden
from taskd.protocol.messages import TaskRow
from taskd.schema.cluster import EventFilter, EventView, NodeTask
from taskd.schema.tasks import Explanation, ProgressView
from taskd.store.base import Query
from taskd.store.usage import UsagePage, UsageQuery


def redact_row(row: TaskRow, user: str) -> TaskRow:
    """Return `row` as `user` may see it.

    Another user's task keeps only its ID, state, queue, owner, times, resources, latest worker, array indexes and Slurm
    job number. Its type is empty, which marks it as hidden.
    """
    if row.owner == user:
        return row
    return TaskRow(
        id=row.id,
        state=row.state,
        priority=0,
        queue=row.queue,
        type="",
        name="",
        owner=row.owner,
        submitted_s=row.submitted_s,
        changed_s=row.changed_s,
        finished_s=row.finished_s,
        # The commit ID determines whether the state is provisional.
        epoch=row.epoch,
        node_id=row.node_id,
        boot=row.boot,
        lsn=row.lsn,
        spec=encode(_public_spec(decode_spec(row.spec))),
        record=encode(_public_record(decode_record(row.record))),
        retried_as=row.retried_as,
        job_number=row.job_number,
        notability=row.notability,  # Without it, a sweep that is retained for longer could look purged.
    )


def _public_spec(spec: TaskSpec) -> TaskSpec:
    """Return a spec with only the fields that other users may see. Any field not listed here stays hidden."""
    return TaskSpec(
        type="",
        queue=spec.queue,
        owner=spec.owner,
        submitted_s=spec.submitted_s,
        resources=spec.resources,
        not_before_utc=spec.not_before_utc,
        deadline_utc=spec.deadline_utc,
        retry_of=spec.retry_of,
        array=ArraySpec(spec.array.index_ranges) if spec.array is not None else None,
        array_task=_public_array_task(spec.array_task) if spec.array_task is not None else None,
        job_number=spec.job_number,
        exclusive=spec.exclusive,
    )


def _public_array_task(array_task: ArrayTask) -> ArrayTask:
    return ArrayTask(array=array_task.array, index=array_task.index, array_job_number=array_task.array_job_number)


def _public_record(record: Record) -> Record:
    """Return the part of a task's record that other users may see: mainly its last attempt's times and outcome."""
    return Record(
        attempts=[_public_attempt(attempt) for attempt in record.attempts[-1:]],
        cancel_requested=record.cancel_requested,
        due_utc=record.due_utc,
    )


def _public_attempt(attempt: Attempt) -> Attempt:
    """Return an attempt with only the fields that other users may see. New fields are hidden by default."""
    return Attempt(
        number=attempt.number,
        term=attempt.term,
        lsn=attempt.lsn,
        worker=attempt.worker,
        dispatched_utc=attempt.dispatched_utc,
        started_utc=attempt.started_utc,
        ended_utc=attempt.ended_utc,
        outcome=attempt.outcome,
    )


def _redact_change(change: Change, user: str) -> Change:
    """Return a task's state change as `user` may see it. New fields are hidden from other users by default."""
    if change.owner == user:
        return change
    return Change(
        id=change.id,
        state=change.state,
        at_utc=change.at_utc,
        attempt=change.attempt,
        worker=change.worker,
        commit_id=change.commit_id,
        owner=change.owner,
        is_hidden=True,
    )


def _redact_event(event: EventView, user: str) -> EventView:
    if event.owner in ("", user):  # Node events have no owner.
        return event
    return EventView(kind=event.kind, at=event.at, id=event.id, node_id=event.node_id, owner=event.owner)


def _redact_node_task(task: NodeTask, user: str) -> NodeTask:
    if task.owner == user:
        return task
    return NodeTask(id=task.id, owner=task.owner, name="", command="")


def check_visible(row: TaskRow) -> None:
    """Raise Forbidden if this row was redacted by `redact_row`."""
    if not row.type:
        raise Forbidden(f"the task belongs to {row.owner}; only its owner and administrators can see this")


def visible_owner(caller: Caller, service: Service) -> str | None:
    """Return the only user whose tasks this caller may see, or None if ownership does not limit the caller.

    On the local socket, a restricted user is limited by its type patterns instead: a service must read the earlier
    steps of a chain, whoever submitted it.
    """
    is_local = not (caller.is_remote or caller.token)  # A relayed request has only the token's ID.
    if not service.reads_only_own_tasks or caller.is_admin or (caller.allowlists and is_local):
        return None
    return caller.user


def service_for_caller(caller: Caller, service: Service) -> Service:
    """Wrap the service to enforce this caller's visibility and allowlist restrictions."""
    if visible_owner(caller, service) is not None:
        service = replace(service, tasks=_RedactingTaskService(service.tasks, caller.user))
    if caller.allowlists:
        service = replace(service, tasks=restricted_tasks(caller, service.tasks))
    return service


class _RedactingTaskService:
    """A TaskService that hides other users' tasks.

    Each allowed method is listed explicitly, so that a new method of the service cannot bypass `redact_row`.
    """

    def __init__(self, service: TaskService, user: str) -> None:
        self._service = service
        self._user = user
        # Mutating methods. The endpoints check the owner first.
        self.submit = service.submit
        self.cancel = service.cancel
        self.requeue = service.requeue
        self.enter = service.enter
        self.query_directories = service.query_directories
        self.send_signal = service.send_signal
        self.protect_files = service.protect_files
        self.end_executor = service.end_executor
        self.uploading_archive = service.uploading_archive  # It checks the owner itself.
        # Methods that are only called for a command. The row of a hidden task has no type.
        self.stored_series = service.stored_series
        self.recorded_series = service.recorded_series
        self.newest_metrics = service.newest_metrics
        # Methods that return only IDs, states and counts, which are visible to every user.
        self.ids_with_suffix = service.ids_with_suffix
        self.jobs = service.jobs
        self.newest = service.newest
        self.states = service.states
        self.stored_ids = service.stored_ids
        self.progress = service.progress
        self.count = service.count
        self.is_provisional = service.is_provisional
        self.explain_spec = service.explain_spec

    def running_on(self, node_id: int) -> list[NodeTask]:
        return [_redact_node_task(task, self._user) for task in self._service.running_on(node_id)]

    async def rows(self, ids: list[bytes]) -> list[TaskRow]:
        return [redact_row(row, self._user) for row in await self._service.rows(ids)]

    def reported_progress(self, id: bytes, user: str = "") -> ProgressView | None:
        """Return a task's progress if it belongs to this wrapper's user, else None. `user` is ignored."""
        return self._service.reported_progress(id, self._user)

    def delayed_tasks(self) -> dict[bytes, bytes]:
        """Return the user's own tasks that are delayed by file transfers or setup."""
        all_tasks = self._service.delayed_tasks()
        return {task: array for task, array in all_tasks.items() if self.reported_progress(task) is not None}

    async def explain(self, id: bytes) -> Explanation | None:
        """Explain why a task is waiting. Raises Forbidden for another user's task."""
        await self._check_visible(id)
        return await self._service.explain(id)

    async def output(
        self, id: bytes, attempt: int, worker: int, stream: str, offset: int, follow: bool
    ) -> AsyncIterator[tuple[int, bytes]]:
        """Yield (offset, chunk) pairs of a task's output. Raises Forbidden for another user's task."""
        await self._check_visible(id)
        async with aclosing(cast(Any, self._service.output(id, attempt, worker, stream, offset, follow))) as chunks:
            async for chunk in chunks:
                yield chunk

    async def _check_visible(self, id: bytes) -> None:
        for row in await self.rows([id]):
            check_visible(row)

    async def watch(self, ids: list[bytes]) -> Watch:
        return _RedactingWatch(await self._service.watch(ids), self._user)

    async def events(self, event_filter: EventFilter) -> AsyncIterator[list[EventView]]:
        async with aclosing(cast(Any, self._service.events(event_filter))) as batches:
            async for events in batches:
                yield [_redact_event(event, self._user) for event in events]

    async def usage(self, query: UsageQuery, after: bytes) -> UsagePage:
        return await self._service.usage(replace(query, owner=self._user), after)

    def _restrict_query(self, query: Query) -> Query | None:
        """Limit a query to the user's own tasks if it filters by name, label or type, which would leak hidden fields.

        Returns None if nothing can match.
        """
        if query.names or query.labels or query.types:
            if query.owners and self._user not in query.owners:
                return None
            return replace(query, owners=(self._user,))
        return query

    async def scan(self, query: Query) -> tuple[list[TaskRow], bytes | None]:
        restricted = self._restrict_query(query)
        rows, before = await self._service.scan(restricted) if restricted is not None else ([], None)
        return [redact_row(row, self._user) for row in rows], before

    # `list` must be the last method, because it shadows the built-in type.

    async def list(self, query: Query) -> list[TaskRow]:
        restricted = self._restrict_query(query)
        rows = await self._service.list(restricted) if restricted is not None else []
        return [redact_row(row, self._user) for row in rows]


class _RedactingWatch:
    """A Watch that reports other users' finished tasks without their names, results and reasons."""

    def __init__(self, watch: Watch, user: str) -> None:
        self._watch = watch
        self._user = user
        self.close = watch.close

    async def next(self, timeout_s: float) -> list[Change]:
        return [_redact_change(change, self._user) for change in await self._watch.next(timeout_s)]

    @property
    def open(self) -> int:
        return self._watch.open
