"""Runs `http` tasks and calls to services, so that a task can be implemented in any language behind a URL.

This module reports the outcomes of calls. http_client.py makes them.
"""

import asyncio
import time
from functools import partial
from http import HTTPStatus

import msgspec
from msgspec import Struct

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import LATE_SUCCESS, NO_REPORT, ErrorInfo, Outcome, Report
from taskd.errors import NO_RESPONSE_TYPE
from taskd.protocol.messages import AttemptKey, AttemptStarted
from taskd.worker.runner.base import STARTED_AFTER_S, OnProgress, OutcomeBuffer, attempt_ended
from taskd.worker.runner.http_client import HttpCalls
from taskd.worker.runner.http_response import CallResult, unexpected_failure

NO_RESPONSE = ErrorInfo(NO_RESPONSE_TYPE, "the service may still be working, so a later call may overlap with this one")
FINISHED_LATE = ErrorInfo(LATE_SUCCESS, "the call should have stopped, but the service finished it anyway")


class _RunningCall(Struct):
    """A call in progress."""

    task: asyncio.Task[CallResult]
    is_named_service: bool  # The URL comes from this worker's settings, so another worker may use a different instance.
    started_utc: float
    timer: asyncio.TimerHandle  # reports the call as started
    is_in_grace: bool = False  # The call was asked to stop.


class HttpRunner:
    """Runs HTTP calls; see `TaskRunner`. The core limits how many run concurrently."""

    def __init__(self, on_progress: OnProgress, calls: HttpCalls) -> None:
        self._on_progress = on_progress
        self._outcome_buffer = OutcomeBuffer(on_progress)
        self._calls = calls
        self._running: dict[AttemptKey, _RunningCall] = {}

    async def open(self) -> None:
        await self._calls.open()

    def start(self, requests: list[LaunchRequest]) -> None:
        """Start an HTTP call in the background for each attempt.

        The start is reported separately only if the call lasts STARTED_AFTER_S, so a short call costs just one report.
        """
        loop = asyncio.get_running_loop()
        started_utc = time.time()
        for request in requests:
            task = asyncio.create_task(self._calls.call(request.key, request.spec))
            started = AttemptStarted(request.key, started_utc)
            timer = loop.call_later(STARTED_AFTER_S, self._on_progress, [started], [])
            self._running[request.key] = _RunningCall(task, request.spec.type != "http", started_utc, timer)
            task.add_done_callback(partial(self._on_call_done, request.key))

    def terminate(self, key: AttemptKey) -> None:
        """Start the grace period, but keep waiting for the response.

        HTTP cannot ask a service to stop, and most services continue when the connection closes, so the call keeps its
        resources and limits during the grace period. The wait is bounded, because a hung service would otherwise hold
        them forever.
        """
        if (running := self._running.get(key)) is not None:
            running.is_in_grace = True

    def kill(self, key: AttemptKey) -> None:
        """Stop waiting for the call."""
        if (running := self._running.get(key)) is not None:
            running.task.cancel()

    async def close(self) -> None:
        """Cancel the running calls, report their outcomes, and close all connections."""
        for key in self._running:
            self.kill(key)
        while self._running:
            await asyncio.wait([running.task for running in self._running.values()])
        self._outcome_buffer.close()
        await self._calls.close()

    def _on_call_done(self, key: AttemptKey, task: asyncio.Task[CallResult]) -> None:
        """Report the outcome of an attempt whose call returned, raised or was cancelled."""
        running = self._running.pop(key)
        running.timer.cancel()
        if task.cancelled():
            self._outcome_buffer.add(
                attempt_ended(key, Outcome.EXCEPTION, Report(error=NO_RESPONSE), running.started_utc)
            )
            return
        call = task.result() if (error := task.exception()) is None else unexpected_failure(error)
        if running.is_in_grace and call.error is None:
            call = msgspec.structs.replace(call, error=FINISHED_LATE)
        warnings = (call.warning,) if call.warning else ()
        report = Report(
            result=call.result,
            error=call.error,
            warnings=warnings,
            backoff_s_min=call.retry_after_s or NO_REPORT.backoff_s_min,  # Only that object is omitted.
            is_unavailable=call.is_unavailable and running.is_named_service,
            is_final=call.is_final,
        )
        outcome = _classify_outcome(call, is_named_service=running.is_named_service)
        self._outcome_buffer.add(
            attempt_ended(key, outcome, report, 0.0 if outcome is Outcome.RETURNED else running.started_utc)
        )


def _classify_outcome(call: CallResult, *, is_named_service: bool) -> Outcome:
    """Map a call's result to its attempt's outcome.

    `is_named_service` means that the URL comes from this worker's settings. If this worker cannot call such a service,
    another worker may, so the outcome is one that uses no retry: UNAVAILABLE or RETURNED.
    """
    if call.error is None:
        return Outcome.OK
    if is_named_service and not call.is_sent:
        return Outcome.RETURNED
    if is_named_service and call.status == HTTPStatus.SERVICE_UNAVAILABLE:
        return Outcome.UNAVAILABLE
    if call.is_lost:
        return Outcome.LOST
    return Outcome.EXCEPTION if call.is_sent or call.is_unavailable else Outcome.SPAWN_FAILED
