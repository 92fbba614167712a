"""A worker's HTTP services: connection checks, calls, and draining. registrations.py decides which exist.

A worker accepts a service's types while the service accepts connections. Failed calls are only reported here; the
leader's circuit breakers stop further dispatch (scheduler/leader/breakers.py).

A call is *abandoned* if its attempt was killed before the service responded. The service is probably still working on
it, so it keeps its place in `max_concurrent`. Nobody awaits its result, so neither a drain nor a stop waits for it.

See docs/decisions/0102-http-services.md for the rationale.
"""

import asyncio
import contextlib
import socket
from collections.abc import Callable, Mapping
from functools import partial
from time import monotonic
from urllib.parse import urlsplit

from msgspec.structs import replace

from taskd.config.services import ServiceDeclaration
from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import SERVICE_TIMEOUT_S, ErrorInfo, HttpCall, TaskSpec, error_info
from taskd.daemon.logs import log
from taskd.protocol.messages import AttemptKey, ServiceInfo
from taskd.util.formats.limits import SERVICE_CONCURRENCY_MAX, SERVICES_MAX
from taskd.util.formats.problem import Problem
from taskd.util.formats.urls import redact_http_url
from taskd.util.system.dedicated_thread import run_in_new_thread
from taskd.worker.runner.http_client import HalfClosingCalls
from taskd.worker.runner.http_response import CallResult

TICK_S = 0.5
CHECK_S = 5.0  # Interval between checks of a healthy service. Some servers log each check.
CONNECT_S_MAX = 10.0
CHECK_WAIT_S = 1.0  # How long startup, a reload or a registration waits for a check. A slower check keeps running.
FAILED_CALL_S = 600.0  # An older failure is stale if the service has had no calls since.
STARTUP_GRACE_S = 10.0  # A service may register this long before it listens, without being reported as a problem.
ABANDONED_S_MAX = 600.0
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
        self.display_url = redact_http_url(declaration.url)[:SHOWN_URL_CHARS_MAX]
        parts = urlsplit(declaration.url)
        self.address: _Address = (parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80))
        self.accepts_connections = False
        self.connect_error = ""  # from the last check
        self.call_error = ""  # from the last call that showed whether the service works
        self.has_timed_out = False  # whether `call_error` is a timeout
        self.open_calls = 0
        self.abandoned_calls: set[asyncio.Task[CallResult]] = set()
        self.drained: asyncio.Event | None = None  # None until the instance is withdrawn
        self.failed_at = 0.0
        self.starting_until = 0.0
        self.check: asyncio.Future[str] | None = None  # the check in progress
        self.check_due_at = 0.0

    @property
    def timeout_s(self) -> float:
        """The default timeout for tasks that set none, or 0 for no timeout."""
        return SERVICE_TIMEOUT_S if self.declaration.timeout is None else self.declaration.timeout

    @property
    def info(self) -> ServiceInfo:
        """The instance as advertised in the worker's offer."""
        declared = self.declaration
        info = ServiceInfo(
            self.name, declared.types, "up", declared.max_concurrent, self.timeout_s, declared.retries, self.display_url
        )
        info = replace(info, abandoned_calls=min(len(self.abandoned_calls), SERVICE_CONCURRENCY_MAX))
        if self.drained is not None:
            return replace(info, state="draining")
        return info if self.accepts_connections else replace(info, state="down")

    @property
    def has_problem(self) -> bool:
        """Whether a recent call failed, or the last connection check did and the startup grace period is over."""
        if self.connect_error:
            return monotonic() >= self.starting_until
        is_recent = monotonic() < self.failed_at + FAILED_CALL_S
        return bool(self.call_error) and (is_recent or self.open_calls > 0)

    @property
    def needs_check(self) -> bool:
        # A single-threaded server accepts nothing during a call, and checks would fill its accept queue.
        if self.abandoned_calls:
            is_busy = not self.call_error or self.has_timed_out
        else:
            is_busy = self.open_calls > 0 and not self.call_error
        return self.check is None and not (is_busy and self.accepts_connections) and monotonic() >= self.check_due_at

    def close_abandoned_calls(self) -> None:
        for call in self.abandoned_calls:
            call.cancel()
        self.abandoned_calls.clear()

    def reset_failures(self) -> None:
        self.call_error = ""
        self.check_due_at = 0.0

    def on_checked(self, error: str) -> None:
        """Record the result of a connection check. After a failure, the next check is due immediately."""
        self.accepts_connections = not error
        self.connect_error = f"{self.display_url}: {error}" if error else ""
        self.check_due_at = 0.0 if error else monotonic() + CHECK_S
        if error:
            self.call_error = ""  # This explains the failed calls, and checks will detect the recovery.
        else:
            self.starting_until = 0.0

    def on_called(self, result: CallResult, started_at: float) -> None:
        """Update the service's health from a call. If it was unavailable, a connection check is due immediately."""
        if started_at < self.failed_at:
            return  # The call started before the last failure, so its result is stale.
        if result.is_unavailable and result.error is not None:
            self.on_failed(result.error.message, has_timed_out=False)
        elif result.has_responded:
            self.call_error = ""

    def on_failed(self, error: str, *, has_timed_out: bool) -> None:
        """Record that a call found the service unavailable or timed out."""
        self.call_error = error
        self.has_timed_out = has_timed_out
        self.failed_at = monotonic()
        self.check_due_at = 0.0


class Services:
    """The services of one worker. All HTTP calls pass through it to `calls`; see `HttpCalls`.

    Args:
        on_change: Called when `offered` has changed.
    """

    def __init__(self, calls: HalfClosingCalls, on_change: Callable[[], None]) -> None:
        self._calls = calls
        self._on_change = on_change
        self.instances: dict[str, ServiceInstance] = {}  # by name
        self.draining: list[ServiceInstance] = []  # withdrawn or replaced, but with open calls
        self._by_type: dict[str, ServiceInstance] = {}
        self._detached_calls: set[asyncio.Task[CallResult]] = set()  # abandoned or cancelled, but not yet finished
        self.offered: tuple[ServiceInfo, ...] = ()
        self.problems: list[Problem] = []

    def __contains__(self, type: str) -> bool:
        return type in self._by_type

    def set_declarations(self, declarations: Mapping[str, ServiceDeclaration]) -> None:
        """Replace all services. One whose URL is unchanged keeps its state.

        A removed or moved service drains its open calls, and a new URL receives calls after its first connection check.
        """
        old = self.instances
        self.instances = {}
        for name, declaration in declarations.items():
            has_same_url = name in old and old[name].declaration.url == declaration.url
            instance = self.instances[name] = old.pop(name) if has_same_url else ServiceInstance(name, declaration)
            instance.declaration = declaration
        self._by_type = {type: it for it in self.instances.values() for type in it.declaration.types}
        for instance in old.values():
            instance.close_abandoned_calls()
            if instance.open_calls:
                instance.drained = asyncio.Event()
                self.draining.append(instance)
        self._update()

    def reset_failures(self) -> None:
        for instance in self.instances.values():
            instance.reset_failures()
        self._update()

    # -- Checks --------------------------------------------------------------------------------------------------------

    async def check(self) -> None:
        """Start the checks that are due, and wait for all checks for up to CHECK_WAIT_S."""
        self._start_checks()
        if checks := {it.check for it in self.instances.values() if it.check is not None}:
            await asyncio.wait(checks, timeout=CHECK_WAIT_S)

    async def recheck(self, instance: ServiceInstance) -> None:
        """Check the connection to a service that has just registered, and clear its call error and abandoned calls.

        Waits up to CHECK_WAIT_S, so that the registration response can report whether the service is reachable.
        """
        if not instance.connect_error:  # Repeated registrations must not hide an outage.
            instance.starting_until = monotonic() + STARTUP_GRACE_S
        instance.close_abandoned_calls()
        instance.reset_failures()
        self._update()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CHECK_WAIT_S):
                if instance.check is not None:  # It may have started before the service was listening.
                    await asyncio.wait([instance.check])
                self._start_checks()
                if instance.check is not None:
                    await asyncio.wait([instance.check])

    async def run_once(self) -> float | None:
        """Start the checks that are due. Repeats rarely while there are no services."""
        self._start_checks()
        if any(it.connect_error or it.call_error for it in self.instances.values()):  # Problems are time-dependent.
            self._update()
        return None if self.instances else CHECK_S

    def _start_checks(self) -> None:
        """Start the connection checks that are due, in one thread per address."""
        due: dict[_Address, list[ServiceInstance]] = {}
        for instance in self.instances.values():
            if instance.needs_check:
                due.setdefault(instance.address, []).append(instance)
        for address, instances in due.items():
            check = asyncio.wrap_future(run_in_new_thread(partial(_connect_error, address)))
            check.add_done_callback(partial(self._on_checked, instances))
            for instance in instances:
                instance.check = check

    def _on_checked(self, instances: list[ServiceInstance], check: asyncio.Future[str]) -> None:
        """Apply a connection check's result (an error, or "" on success) to the instances at one address."""
        has_changed = False
        for instance in instances:
            instance.check = None
            previous = instance.accepts_connections, instance.connect_error
            with contextlib.suppress(OSError):  # Out of threads, which is the worker's problem and not the service's.
                instance.on_checked(check.result())
            has_changed |= previous != (instance.accepts_connections, instance.connect_error)
        if has_changed:
            self._update()

    def _update(self) -> None:
        """Recompute `problems` and `offered`. Log changed problems, and call `on_change` for a changed offer."""
        reported = {problem.subject for problem in self.problems}
        self.problems = [_service_problem(instance) for instance in self.instances.values() if instance.has_problem]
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

    def apply_to(self, request: LaunchRequest) -> LaunchRequest | ErrorInfo:
        """Add the URL and timeout of the attempt's service, if it has one, or return why the service cannot run it."""
        spec = request.spec
        instance = self._by_type.get(spec.type)
        if instance is None:
            return request
        options = {"env": spec.env, "cwd": spec.cwd, "secrets": spec.secrets, "chunk": spec.many}
        if unsupported := [name for name, value in options.items() if value]:
            text = (
                f"{spec.type!r} is an HTTP service, which accepts only params: "
                f"submit the task without `{unsupported[0]}`"
            )
            return error_info("UnsupportedOption", text)
        timeout_s = spec.call_timeout_s(instance.timeout_s)
        call = HttpCall(instance.declaration.url)
        return LaunchRequest(request.key, replace(spec, http=call, timeout_s=timeout_s, disables_timeout=not timeout_s))

    async def open(self) -> None:
        await self._calls.open()

    async def call(self, key: AttemptKey, spec: TaskSpec) -> CallResult:
        """Make an attempt's HTTP call. If it goes to a service, record whether the service was available."""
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
            if instance.declaration.max_concurrent:
                result = await self._call_or_abandon(instance, key, spec)
            else:
                result = await self._calls.call(key, spec)
        except asyncio.CancelledError:
            if 0 < spec.timeout_s <= monotonic() - started_at:
                instance.on_failed(
                    f"{instance.display_url}: no response within {spec.timeout_s:g} s", has_timed_out=True
                )
                self._update()
            raise
        finally:
            self._finish_call(instance)
        instance.on_called(result, started_at)
        if result.is_unavailable:
            self._start_checks()
        if instance.call_error != earlier_error or result.is_unavailable:
            self._update()
        return result

    async def _call_or_abandon(self, instance: ServiceInstance, key: AttemptKey, spec: TaskSpec) -> CallResult:
        """Make a call that outlives a cancellation as an abandoned call.

        The new offer is reported before the cancellation propagates, and so before the attempt's outcome. Otherwise
        the worker would start the next call in its place.
        """
        call = asyncio.create_task(self._calls.call(key, spec))
        try:
            await asyncio.wait([call])
        except asyncio.CancelledError:
            if call.done():
                return call.result()
            timer = asyncio.get_running_loop().call_later(ABANDONED_S_MAX, call.cancel)
            self._detached_calls.add(call)
            call.add_done_callback(partial(self._on_detached_call_done, instance, timer))
            if instance.drained is None and self._calls.half_close(key):
                instance.abandoned_calls.add(call)
                self._update()
            else:
                call.cancel()
            raise
        return call.result()

    def _on_detached_call_done(
        self, instance: ServiceInstance, timer: asyncio.TimerHandle, call: asyncio.Task[CallResult]
    ) -> None:
        timer.cancel()
        self._detached_calls.remove(call)
        instance.abandoned_calls.discard(call)
        self._update()

    def _finish_call(self, instance: ServiceInstance) -> None:
        """Count a call as closed. If it was the last call of a withdrawn instance, mark the instance as drained."""
        instance.open_calls -= 1
        if instance.drained is not None and not instance.open_calls:
            instance.drained.set()
            self.draining.remove(instance)
            self._update()

    async def close(self) -> None:
        self._on_change = lambda: None  # A check may still complete.
        for call in self._detached_calls:
            call.cancel()
        await asyncio.gather(*self._detached_calls, return_exceptions=True)
        await self._calls.close()


def _connect_error(address: _Address) -> str:
    """Try to connect without sending a request. Return the error, or "" on success. Blocking."""
    try:
        socket.create_connection(address, CONNECT_S_MAX).close()
    except (OSError, UnicodeError) as error:
        return str(getattr(error, "strerror", None) or error)
    return ""


def _service_problem(instance: ServiceInstance) -> Problem:
    """Build the problem for a failing service. Its error may contain secrets, so it goes in the private detail."""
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
