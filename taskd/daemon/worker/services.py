"""The HTTP services of [worker.services]. A worker offers the type of each service while it accepts connections.

Failed calls are only listed here. The leader's circuit breakers keep further calls away (scheduler/leader/breakers.py).

The reasons for this design are in docs/decisions/0102-services-by-type.md.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
from collections.abc import Callable, Mapping
from functools import partial
from time import monotonic
from urllib.parse import urlsplit

from msgspec.structs import replace

from taskd.core.effects import Begin
from taskd.core.tasks.spec import ErrorInfo, HttpCall, TaskSpec, error_info
from taskd.daemon.logs import log
from taskd.protocol.messages import AttemptKey, HandlerInfo
from taskd.util.formats.problem import Problem
from taskd.util.formats.urls import public_url
from taskd.util.system.own_thread import in_own_thread
from taskd.worker.runner.http import CallResult, HttpCalls

TICK_S = 0.5
CHECK_S = 5.0  # The time between two checks of a service that accepts connections. Some servers log each check.
CONNECT_S_MAX = 10.0
ANSWER_WAIT_S = 1.0  # How long a start or a reload waits for a check. A slower check continues.
FAILED_CALL_S = 600.0  # An older failure says nothing about a service that has had no call since.


class _Service:
    """One line of [worker.services]. Times are monotonic."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.accepts_connections = False
        self.connect_error = ""  # of the last check
        self.call_error = ""  # of the last call that has shown whether the service works
        self.has_timed_out = False  # whether `call_error` is a timeout
        self.running_calls = 0
        self.failed_at = 0.0
        self.check: asyncio.Future[str] | None = None  # the check that runs now
        self.check_due_at = 0.0

    @property
    def has_problem(self) -> bool:
        """Whether the last check has failed, or a recent call."""
        if self.connect_error:
            return True
        is_recent = monotonic() < self.failed_at + FAILED_CALL_S
        return bool(self.call_error) and (is_recent or self.running_calls > 0)

    @property
    def needs_check(self) -> bool:
        # A server with one thread accepts nothing during a call, and checks would fill its queue of connections.
        is_busy = self.running_calls > 0 and self.accepts_connections and not self.call_error
        return self.check is None and not is_busy and monotonic() >= self.check_due_at

    def on_checked(self, error: str) -> None:
        """Record the result of a connection check. After a failure, the next check is due at once."""
        self.accepts_connections = not error
        self.connect_error = error
        self.check_due_at = 0.0 if error else monotonic() + CHECK_S
        if error:
            self.call_error = ""  # The calls have failed for this reason, and checks will show its end.

    def on_called(self, result: CallResult, started_at: float) -> None:
        """Record whether a call has found the service available. If not, a connection check is due at once."""
        if started_at < self.failed_at:
            return  # This call says nothing about the time after the last failure.
        if result.is_unavailable and result.error is not None:
            self.on_failed(result.error.message, has_timed_out=False)
        elif result.has_answered:
            self.call_error = ""

    def on_failed(self, error: str, *, has_timed_out: bool) -> None:
        """Record that a call has found the service unavailable, or has timed out."""
        self.call_error = error
        self.has_timed_out = has_timed_out
        self.failed_at = monotonic()
        self.check_due_at = 0.0


class Services:
    """The services of one worker. All HTTP calls pass through it to `calls`; see `HttpCalls`.

    Args:
        urls: The URL of each type.
        on_change: Called when `handlers` has changed.
    """

    def __init__(self, urls: Mapping[str, str], calls: HttpCalls, on_change: Callable[[], None]) -> None:
        self._calls = calls
        self._on_change = on_change
        self._services = {type: _Service(url) for type, url in urls.items()}
        self.handlers: tuple[HandlerInfo, ...] = ()  # the types that are offered now
        self.problems: list[Problem] = []

    def __contains__(self, type: str) -> bool:
        return type in self._services

    def change(self, urls: Mapping[str, str]) -> None:
        """The settings were read again. Failed calls are forgotten. A new URL is offered after its first check."""
        old = self._services
        self._services = {}
        for type, url in urls.items():
            service = old.get(type)
            if service is None or service.url != url:
                service = _Service(url)
            service.call_error = ""
            service.check_due_at = 0.0
            self._services[type] = service
        self._update()

    # -- Checks --------------------------------------------------------------------------------------------------------

    async def check(self) -> None:
        """Start the checks that are due, and wait for them for up to ANSWER_WAIT_S."""
        if checks := self._start_checks():
            await asyncio.wait(checks, timeout=ANSWER_WAIT_S)

    async def watch(self) -> None:
        """Check the services, until cancelled."""
        while True:
            await asyncio.sleep(TICK_S if self._services else CHECK_S)
            self._start_checks()
            self._update()

    def _start_checks(self) -> list[asyncio.Future[str]]:
        """Start the connection checks that are due, each in a thread, and return all that are running."""
        for service in self._services.values():
            if service.needs_check:
                service.check = asyncio.wrap_future(in_own_thread(partial(_connect_error, service.url)))
                service.check.add_done_callback(partial(self._on_checked, service))
        return [service.check for service in self._services.values() if service.check is not None]

    def _on_checked(self, service: _Service, check: asyncio.Future[str]) -> None:
        service.check = None
        with contextlib.suppress(OSError):  # No thread could be started. That is a problem of the worker.
            service.on_checked(check.result())
        self._update()

    def _update(self) -> None:
        """Recompute the problems and offered types. Log changed problems, and call `on_change` for changed types."""
        reported = {problem.subject for problem in self.problems}
        self.problems = [_problem(type, service) for type, service in self._services.items() if service.has_problem]
        for problem in self.problems:
            if problem.subject not in reported:
                log("warning", "a service does not work", type=problem.subject, reason=problem.detail)
        for type in reported - {problem.subject for problem in self.problems}:
            log("info", "a problem with a service is resolved", type=type)
        handlers = tuple(
            HandlerInfo(type, b"{}") for type, service in self._services.items() if service.accepts_connections
        )
        if handlers != self.handlers:
            self.handlers = handlers
            self._on_change()

    # -- Calls ---------------------------------------------------------------------------------------------------------

    def apply_to(self, begin: Begin) -> Begin | ErrorInfo:
        """The same attempt with the URL of its service, if its type has one. Or why a service cannot run it."""
        spec = begin.spec
        service = self._services.get(spec.type)
        if service is None:
            return begin
        options = {"env": spec.env, "cwd": spec.cwd, "secrets": spec.secrets, "chunk": spec.many}
        if given := [name for name, value in options.items() if value]:
            text = f"{spec.type!r} is an HTTP service, which accepts only params: submit the task without `{given[0]}`"
            return error_info("UnsupportedOption", text)
        return Begin(begin.key, replace(spec, http=HttpCall(service.url)))

    async def open(self) -> None:
        """See HttpCalls."""
        await self._calls.open()

    async def call(self, key: AttemptKey, spec: TaskSpec) -> CallResult:
        """Make the HTTP call of an attempt. If it goes to a configured service, record whether that was available."""
        service = self._services.get(spec.type)
        if service is None:
            return await self._calls.call(key, spec)
        started_at = monotonic()
        service.running_calls += 1
        try:
            result = await self._calls.call(key, spec)
        except asyncio.CancelledError:
            if 0 < spec.service_timeout_s <= monotonic() - started_at:
                error = f"{public_url(service.url)}: no response within {spec.service_timeout_s:g} s"
                service.on_failed(error, has_timed_out=True)
                self._update()
            raise
        finally:
            service.running_calls -= 1
        service.on_called(result, started_at)
        if result.is_unavailable:
            self._start_checks()
        if result.is_unavailable or self.problems:
            self._update()
        return result

    async def close(self) -> None:
        """See HttpCalls."""
        self._on_change = lambda: None  # A check may still end.
        await self._calls.close()


def _connect_error(url: str) -> str:
    """Why the server of this URL accepts no connection; empty if it does. No request is sent. Blocks."""
    parts = urlsplit(url)
    address = parts.hostname, parts.port or (443 if parts.scheme == "https" else 80)
    try:
        socket.create_connection(address, CONNECT_S_MAX).close()
    except (OSError, UnicodeError) as error:
        return f"{public_url(url)}: {getattr(error, 'strerror', None) or error}"
    return ""


def _problem(type: str, service: _Service) -> Problem:
    """The problem of a service that does not work. Its error may contain anything, so that is a private detail."""
    if service.connect_error:
        text = f"the service {type!r} accepts no connections"
        advice = "start it. Or correct its URL in [worker.services], then run on that machine: taskd reload"
    elif service.has_timed_out:
        text = f"calls to the service {type!r} time out"
        advice = "restart it if it hangs, or give the calls a longer --timeout. The next response clears this problem"
    else:
        text = f"the service {type!r} was unavailable at its last call"
        advice = "read its log, and repair it. Then the next call clears this problem, or on that machine: taskd reload"
    return Problem("service", text, advice, subject=type, detail=service.connect_error or service.call_error)
