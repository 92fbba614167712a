"""Endpoints for live views: the cluster summary, and failures grouped by cause."""

import asyncio
import re
from typing import NamedTuple

from msgspec.structs import replace

from taskd.api.bodies import json_response
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.streams import EVENTS_TYPE, server_sent_events
from taskd.api.sweeps import Sweeps
from taskd.api.task_views import task_parameters, task_view
from taskd.api.visibility import visible_owner
from taskd.core.tasks.arrays import is_array, is_array_task
from taskd.core.tasks.spec import FAILED_STATES, decode_spec
from taskd.schema.live import Failure, Failures, Me
from taskd.schema.tasks import TaskView
from taskd.store.base import DOCTOR_ID_START, Query
from taskd.util.formats.causes import derive_causes, placeholder_values
from taskd.util.formats.natural_order import natural_key

FAILURES_MAX = 1000
FAILURES_BATCH_SIZE = 100  # Rows in memory at a time. One row can hold several MiB of params and output.
FAILURES_AGE_S = 86_400.0
CACHE_S = 3.0  # Requests for failures within this time share one response.


_NUMBER = re.compile(r"0x[0-9a-f]+|[0-9]+|…|\{[#\w.]+\}")  # or a placeholder that `derive_causes` substituted for one


async def me(request: ApiRequest, service: Service) -> ApiResponse:
    """The caller's user name and permissions."""
    caller = request.caller
    patterns = list(caller.allowlists[0]) if caller.allowlists else None
    return json_response(Me(caller.user, caller.is_admin, caller.may_change, patterns))


async def live(request: ApiRequest, service: Service) -> ApiResponse:
    """The cluster summary, as server-sent `tick` events, at most two per second."""
    stream = server_sent_events(service.node.live(request.caller), b"event: tick\ndata: %b\n\n".__mod__)
    return ApiResponse(content_type=EVENTS_TYPE, stream=stream)


# -- Failures ----------------------------------------------------------------------------------------------------------


async def failures(request: ApiRequest, service: Service) -> ApiResponse:
    """Recent failures that were not retried, grouped by cause. The caller's come first."""
    user = request.caller.user
    shared = service.time_slicer.shared
    found = await shared(
        ("failures", visible_owner(request.caller, service)), CACHE_S, lambda: _grouped_failures(service, ())
    )
    callers_failures = [failure for failure in found.failures if failure.owner == user]
    others = [failure for failure in found.failures if failure.owner != user]
    if found.more and others:  # A flood of other users' failures must not hide the caller's.
        callers_failures = (
            await shared(("own failures", user), CACHE_S, lambda: _grouped_failures(service, (user,)))
        ).failures
    return json_response(replace(found, failures=callers_failures + others))


async def _grouped_failures(service: Service, owners: tuple[str, ...]) -> Failures:
    """Group the recently failed tasks that were not retried by cause, latest group first."""
    failed = await _read_failed_tasks(service, owners)
    causes = await asyncio.to_thread(derive_causes, list(failed.array_task_failures.values()))
    cause_by_id = dict(zip(failed.array_task_failures, causes, strict=True))
    groups: dict[tuple[str, ...], list[TaskView]] = {}
    for view in failed.views:
        shown = replace(view, reason=cause_by_id.get(view.id, view.reason))
        groups.setdefault(_group_key(shown), []).append(shown)
    summaries = [_group_summary(views) for views in groups.values()]
    summaries.sort(key=lambda failure: failure.newest, reverse=True)
    return Failures(summaries, failed.has_more)


class _FailedTasks(NamedTuple):
    views: list[TaskView]
    array_task_failures: dict[str, tuple[str, dict[str, str]]]  # each one's message and values, by ID
    has_more: bool


async def _read_failed_tasks(service: Service, owners: tuple[str, ...]) -> _FailedTasks:
    """Read the recently failed tasks that were not retried. Stops after FAILURES_MAX rows."""
    since_utc = service.node.now_utc() - FAILURES_AGE_S
    rows_read = 0
    query = Query(
        states=tuple(sorted(map(int, FAILED_STATES))),
        owners=owners,
        skips_retried=True,
        with_array_tasks=True,
        limit=FAILURES_BATCH_SIZE,
        finished_after_utc=since_utc,
    )
    sweeps = Sweeps(service)
    views: list[TaskView] = []
    array_task_failures: dict[str, tuple[str, dict[str, str]]] = {}
    cursor: bytes | None = b""  # empty before the first page, and None after the last page
    while cursor is not None and rows_read < FAILURES_MAX:
        rows, cursor = await service.tasks.scan(replace(query, before=cursor))
        rows_read += len(rows)
        for row in rows:
            # An array fails only because its tasks fail, and those are listed.
            if is_array(row.id) or row.id.startswith(DOCTOR_ID_START):
                continue
            if await sweeps.current_id(row) == row.id:
                view = task_view(row, service)
                views.append(view)
                if is_array_task(row.id):
                    array_task_failures[view.id] = (
                        view.reason,
                        placeholder_values(task_parameters(decode_spec(row.spec)), view.index),
                    )
                await asyncio.sleep(0)
    return _FailedTasks(views, array_task_failures, has_more=cursor is not None)


def _group_key(view: TaskView) -> tuple[str, ...]:
    """Return the key for grouping failures. Numbers in messages are masked, because they differ between tasks."""
    program = view.command.partition(" ")[0] if view.type == "command" else ""
    return view.owner, view.type, program, view.state, str(view.exit_code), _NUMBER.sub("#", view.reason)


def _group_summary(views: list[TaskView]) -> Failure:
    """Summarize tasks that failed for the same cause, with the latest as the example."""
    views.sort(key=lambda view: view.finished or 0.0, reverse=True)
    latest = views[0]
    exit = f"exit {latest.exit_code}" if latest.exit_code else ""
    return Failure(
        count=len(views),
        type=latest.type,
        name=latest.name,
        command=latest.command,
        reason=": ".join(filter(None, (exit, latest.reason))),
        state=latest.state,
        nodes=sorted({view.worker_name for view in views if view.worker_name}, key=natural_key),
        owner=latest.owner,
        newest=latest.finished or 0.0,
        ids=[view.id for view in views],
    )
