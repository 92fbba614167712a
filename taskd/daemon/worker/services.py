"""The HTTP services of one worker: connection checks, calls, and draining. registrations.py decides which there are.

A worker accepts the types of a service while that accepts connections. Failed calls are only reported here. The
leader's circuit breakers keep further calls away (scheduler/leader/breakers.py).

The reasons for this design are in docs/decisions/0102-http-services.md.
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

from taskd.config.services import ServiceDeclaration
from taskd.core.effects import Begin
from taskd.core.tasks.spec import SERVICE_TIMEOUT_S, ErrorInfo, HttpCall, TaskSpec, error_info
from taskd.daemon.logs import log
from taskd.protocol.messages import AttemptKey, ServiceInfo
from taskd.util.formats.limits import SERVICES_MAX
from taskd.util.formats.problem import Problem
from taskd.util.formats.urls import public_url
from taskd.util.system.own_thread import in_own_thread
from taskd.worker.runner.http import CallResult, HttpCalls

TICK_S = 0.5
CHECK_S = 5.0  # The time between two checks of a service that accepts connections. Some servers log each check.
CONNECT_S_MAX = 10.0
ANSWER_WAIT_S = 1.0  # How long a start, a reload or a registration waits for a check. A slower check continues.
FAILED_CALL_S = 600.0  # An older failure says nothing about a service that has had no call since.
STARTUP_GRACE_S = 10.0  # A service may register this long before it listens, without being reported as a problem.
SHOWN_URL_CHARS_MAX = 255

_WITHDRAWN = CallResult(
    error=ErrorInfo("ServiceWithdrawn", "the service was removed just before the call"),
    is_sent=False,
    is_unavailable=True,
)

_Address = tuple[str, int]


class ServiceInstance:
    """One service at one URL. Times are monotonic."""

    def __init__(self, name: str, declaration: ServiceDeclaration) -> None:
        self.name = name
        self.declaration = declaration  # may be replaced by one with the same URL
        self.shown_url = public_url(declaration.url)[:SHOWN_URL_CHARS_MAX]
        parts = urlsplit(declaration.url)
        self.address: _Address = (parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80))
        self.accepts_connections = False
        self.connect_error = ""  # of the last check
        self.call_error = ""  # of the last call that has shown whether the service works
        self.has_timed_out = False  # whether `call_error` is a timeout
        self.open_calls = 0
        self.drained: asyncio.Event | None = None  # None until the instance is withdrawn
        self.failed_at = 0.0
        self.starting_until = 0.0
        self.check: asyncio.Future[str] | None = None  # the check that runs now
        self.check_due_at = 0.0

    @property
    def timeout_s(self) -> float:
        """The time limit for a task that sets none; 0: none."""
        return SERVICE_TIMEOUT_S if self.declaration.timeout is None else self.declaration.timeout

    @property
    def info(self) -> ServiceInfo:
        """The instance as the worker offers it."""
        declared = self.declaration
        info = ServiceInfo(
            self.name, declared.types, "up", declared.max_concurrent, self.timeout_s, declared.retries, self.shown_url
        )
        if self.drained is not None:
            return replace(info, state="draining")
        return info if self.accepts_connections else replace(info, state="down")

    @property
    def has_problem(self) -> bool:
        """Whether the last check has failed, or a recent call."""
        if self.connect_error:
            return monotonic() >= self.starting_until
        is_recent = monotonic() < self.failed_at + FAILED_CALL_S
        return bool(self.call_error) and (is_recent or self.open_calls > 0)

    @property
    def needs_check(self) -> bool:
        # A server with one thread accepts nothing during a call, and checks would fill its queue of connections.
        is_busy = self.open_calls > 0 and self.accepts_connections and not self.call_error
        return self.check is None and not is_busy and monotonic() >= self.check_due_at

    def forget_failures(self) -> None:
        """Forget failed calls, and make a connection check due."""
        self.call_error = ""
        self.check_due_at = 0.0

    def on_checked(self, error: str) -> None:
        """Record the result of a connection check. After a failure, the next check is due at once."""
        self.accepts_connections = not error
        self.connect_error = f"{self.shown_url}: {error}" if error else ""
        self.check_due_at = 0.0 if error else monotonic() + CHECK_S
        if error:
            self.call_error = ""  # The calls have failed for this reason, and checks will show its end.
        else:
            self.starting_until = 0.0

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
        on_change: Called when `offered` has changed.
    """

    def __init__(self, calls: HttpCalls, on_change: Callable[[], None]) -> None:
        self._calls = calls
        self._on_change = on_change
        self.instances: dict[str, ServiceInstance] = {}  # by name
        self.draining: list[ServiceInstance] = []  # withdrawn or replaced, but with open calls
        self._by_type: dict[str, ServiceInstance] = {}
        self.offered: tuple[ServiceInfo, ...] = ()
        self.problems: list[Problem] = []

    def __contains__(self, type: str) -> bool:
        return type in self._by_type

    def change(self, declarations: Mapping[str, ServiceDeclaration]) -> None:
        """Replace all services. Open calls continue, and a new URL receives calls after its first check."""
        old = self.instances
        self.instances = {}
        for name, declaration in declarations.items():
            has_same_url = name in old and old[name].declaration.url == declaration.url
            instance = self.instances[name] = old.pop(name) if has_same_url else ServiceInstance(name, declaration)
            instance.declaration = declaration
        self._by_type = {type: it for it in self.instances.values() for type in it.declaration.types}
        for instance in old.values():
            if instance.open_calls:
                instance.drained = asyncio.Event()
                self.draining.append(instance)
        self._update()

    def forget_failures(self) -> None:
        """Forget the failed calls of all services, and make their connection checks due."""
        for instance in self.instances.values():
            instance.forget_failures()
        self._update()

    # -- Checks --------------------------------------------------------------------------------------------------------

    async def check(self) -> None:
        """Start the checks that are due, and wait for all checks for up to ANSWER_WAIT_S."""
        self._start_checks()
        if checks := {it.check for it in self.instances.values() if it.check is not None}:
            await asyncio.wait(checks, timeout=ANSWER_WAIT_S)

    async def recheck(self, instance: ServiceInstance) -> None:
        """Check an instance that has just registered, and forget its failed calls. Waits for up to ANSWER_WAIT_S."""
        if not instance.connect_error:  # Repeated registrations must not hide an outage.
            instance.starting_until = monotonic() + STARTUP_GRACE_S
        instance.forget_failures()
        self._update()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(ANSWER_WAIT_S):
                if instance.check is not None:  # It may have begun before the service was listening.
                    await asyncio.wait([instance.check])
                self._start_checks()
                if instance.check is not None:
                    await asyncio.wait([instance.check])

    async def watch(self) -> None:
        """Check the services, until cancelled."""
        while True:
            await asyncio.sleep(TICK_S if self.instances else CHECK_S)
            self._start_checks()
            if any(it.connect_error or it.call_error for it in self.instances.values()):  # Problems depend on the time.
                self._update()

    def _start_checks(self) -> None:
        """Start the connection checks that are due, in one thread per address."""
        due: dict[_Address, list[ServiceInstance]] = {}
        for instance in self.instances.values():
            if instance.needs_check:
                due.setdefault(instance.address, []).append(instance)
        for address, instances in due.items():
            check = asyncio.wrap_future(in_own_thread(partial(_connect_error, address)))
            check.add_done_callback(partial(self._on_checked, instances))
            for instance in instances:
                instance.check = check

    def _on_checked(self, instances: list[ServiceInstance], check: asyncio.Future[str]) -> None:
        has_changed = False
        for instance in instances:
            instance.check = None
            before = instance.accepts_connections, instance.connect_error
            with contextlib.suppress(OSError):  # No thread could be started. That is a problem of the worker.
                instance.on_checked(check.result())
            has_changed |= before != (instance.accepts_connections, instance.connect_error)
        if has_changed:
            self._update()

    def _update(self) -> None:
        """Recompute `problems` and `offered`. Log changed problems, and call `on_change` for a changed offer."""
        reported = {problem.subject for problem in self.problems}
        self.problems = [_problem(instance) for instance in self.instances.values() if instance.has_problem]
        for problem in self.problems:
            if problem.subject not in reported:
                log("warning", "a service does not work", service=problem.subject, reason=problem.detail)
        for name in reported - {problem.subject for problem in self.problems}:
            log("info", "a problem with a service is resolved", service=name)
        by_name = {instance.name: instance for instance in self.draining[:SERVICES_MAX]} | self.instances
        offered = tuple(by_name[name].info for name in sorted(by_name))
        if offered != self.offered:
            self.offered = offered
            self._on_change()

    # -- Calls ---------------------------------------------------------------------------------------------------------

    def apply_to(self, begin: Begin) -> Begin | ErrorInfo:
        """The same attempt with the URL and the timeout of its service, if it has one. Or why that cannot run it."""
        spec = begin.spec
        instance = self._by_type.get(spec.type)
        if instance is None:
            return begin
        options = {"env": spec.env, "cwd": spec.cwd, "secrets": spec.secrets, "chunk": spec.many}
        if given := [name for name, value in options.items() if value]:
            text = f"{spec.type!r} is an HTTP service, which accepts only params: submit the task without `{given[0]}`"
            return error_info("UnsupportedOption", text)
        timeout_s = spec.call_timeout_s(instance.timeout_s)
        call = HttpCall(instance.declaration.url)
        return Begin(begin.key, replace(spec, http=call, timeout_s=timeout_s, disables_timeout=not timeout_s))

    async def open(self) -> None:
        """See HttpCalls."""
        await self._calls.open()

    async def call(self, key: AttemptKey, spec: TaskSpec) -> CallResult:
        """Make the HTTP call of an attempt. If it goes to a service, record whether that was available."""
        if spec.type == "http":
            return await self._calls.call(key, spec)
        # Look the instance up again: since `apply_to`, it may have been withdrawn and reported as drained.
        instance = self._by_type.get(spec.type)
        if instance is None:
            return _WITHDRAWN
        assert spec.http is not None, key
        if spec.http.url != instance.declaration.url:
            spec = replace(spec, http=HttpCall(instance.declaration.url))
        started_at = monotonic()
        earlier_error = instance.call_error
        instance.open_calls += 1
        try:
            result = await self._calls.call(key, spec)
        except asyncio.CancelledError:
            if 0 < spec.timeout_s <= monotonic() - started_at:
                instance.on_failed(f"{instance.shown_url}: no response within {spec.timeout_s:g} s", has_timed_out=True)
                self._update()
            raise
        finally:
            self._close_call(instance)
        instance.on_called(result, started_at)
        if result.is_unavailable:
            self._start_checks()
        if instance.call_error != earlier_error or result.is_unavailable:
            self._update()
        return result

    def _close_call(self, instance: ServiceInstance) -> None:
        instance.open_calls -= 1
        if instance.drained is not None and not instance.open_calls:
            instance.drained.set()
            self.draining.remove(instance)
            self._update()

    async def close(self) -> None:
        """See HttpCalls."""
        self._on_change = lambda: None  # A check may still end.
        await self._calls.close()


def _connect_error(address: _Address) -> str:
    """Why this address accepts no connection; empty if it does. No request is sent. Blocks."""
    try:
        socket.create_connection(address, CONNECT_S_MAX).close()
    except (OSError, UnicodeError) as error:
        return str(getattr(error, "strerror", None) or error)
    return ""


def _problem(instance: ServiceInstance) -> Problem:
    """The problem of a service that does not work. Its error may contain anything, so that is a private detail."""
    name = instance.name
    if instance.connect_error:
        text = f"the service {name!r} accepts no connections"
        advice = "start it, or correct its URL. If it is gone for good, deregister it or remove it from the settings"
    elif instance.has_timed_out:
        text = f"calls to the service {name!r} time out"
        advice = "restart it if it hangs, or give the calls a longer --timeout. The next response clears this problem"
    else:
        text = f"the service {name!r} was unavailable at its last call"
        advice = "read its log, and repair it. Then the next call clears this problem, or on that machine: taskd reload"
    return Problem("service", text, advice, subject=name, detail=instance.connect_error or instance.call_error)
