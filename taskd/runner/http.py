"""Runs `http` tasks: calls to services, so that any language can implement a task behind a URL.

The body of the request is the task's params as JSON; the JSON of a good answer is the result, any other text becomes a
JSON string. A service can explain a failure with `{"error": {"type": "...", "message": "..."}}`.

In headers `${NAME}` stands for the secret that the task has under this name.

A call goes only to the host of its URL: no proxy from the environment, and no cookies. A redirect is followed only
within the same origin, and only if it repeats the request unchanged. The core limits the duration of a call; this
module limits only the time to connect.
"""

from __future__ import annotations

import asyncio
import signal
import time
from functools import partial
from typing import Protocol

import aiohttp
import msgspec
from msgspec import Struct
from multidict import CIMultiDict
from yarl import URL

from taskd.core.effects import Begin
from taskd.core.tasks.spec import (
    RESULT_BYTES_MAX,
    SECRET_REFERENCE,
    ErrorInfo,
    HttpCall,
    Outcome,
    Report,
    TaskSpec,
    error_info,
)
from taskd.protocol.messages import AttemptKey, AttemptStarted
from taskd.runner.base import STARTED_AFTER_S, EndBuffer, OnProgress, ended
from taskd.supervisor.task_files import ERROR_BYTES_MAX, Fault
from taskd.version import VERSION

CONNECT_S_MAX = 30.0
REDIRECTS_MAX = 5
EXCERPT_BYTES = 1024  # How much of an error response is shown.
_BODYLESS = ("GET", "HEAD", "DELETE")  # These methods have a body only if the task has params.


class CallFailed(Exception):
    """A call has failed. `info` is the error for the task's record."""

    def __init__(self, type: str, message: str, traceback: str = "") -> None:
        self.info: ErrorInfo = error_info(type, message, traceback)
        super().__init__(message)


class CallNotMade(CallFailed):
    """The process for the call could not be started, so nothing was sent."""


class _FaultAnswer(Struct):
    error: Fault


class _RunningCall(Struct):
    """One call under way."""

    task: asyncio.Task[bytes]
    started_s: float
    timer: asyncio.TimerHandle  # reports the call as started
    cancel_signal: signal.Signals = signal.SIGTERM  # the signal to report if the call is cancelled


class HttpCalls(Protocol):
    """Makes calls: in this process (DirectCalls), or as another user (http_processes.py)."""

    async def open(self) -> None:
        """Get ready."""

    async def call(self, key: AttemptKey, spec: TaskSpec) -> bytes:
        """Make the call of an attempt and return its result as JSON. Raises CallFailed."""

    async def close(self) -> None:
        """Close all connections, after all calls have ended."""


class DirectCalls:
    """Makes calls in this process; see HttpCalls."""

    def __init__(self) -> None:
        self._session: aiohttp.ClientSession | None = None

    async def open(self) -> None:
        self._session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=None, connect=CONNECT_S_MAX),
            trust_env=False,
            # A result is at most 1 MiB, and the size of a compressed response is not known in advance.
            headers={"Accept-Encoding": "identity", "User-Agent": f"taskd/{VERSION}"},
        )

    async def call(self, key: AttemptKey, spec: TaskSpec) -> bytes:
        assert self._session is not None
        return await _call(self._session, key, spec)

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()


class HttpRunner:
    """Runs HTTP calls; see `TaskRunner`. The worker's slots limit how many run at once."""

    def __init__(self, on_progress: OnProgress, calls: HttpCalls) -> None:
        self._on_progress = on_progress
        self._ends = EndBuffer(on_progress)
        self._calls = calls
        self._running: dict[AttemptKey, _RunningCall] = {}

    async def open(self) -> None:
        """Get ready to run."""
        await self._calls.open()

    def start(self, begins: list[Begin]) -> None:
        """Start these attempts."""
        loop = asyncio.get_running_loop()
        started_s = time.time()
        for begin in begins:
            task = asyncio.create_task(self._calls.call(begin.key, begin.spec))
            started = AttemptStarted(begin.key, started_s)
            timer = loop.call_later(STARTED_AFTER_S, self._on_progress, [started], [])
            self._running[begin.key] = _RunningCall(task, started_s, timer)
            task.add_done_callback(partial(self._done, begin.key))

    def terminate(self, key: AttemptKey) -> None:
        """Cancel the call. HTTP has no gentler way to stop a request."""
        self._interrupt(key, signal.SIGTERM)

    def kill(self, key: AttemptKey) -> None:
        """Cancel the call."""
        self._interrupt(key, signal.SIGKILL)

    async def close(self) -> None:
        """Cancel the running calls, report their ends, and close all connections."""
        for key in self._running:
            self._interrupt(key, signal.SIGKILL)
        while self._running:
            await asyncio.wait([running.task for running in self._running.values()])
        self._ends.close()
        await self._calls.close()

    def _interrupt(self, key: AttemptKey, number: signal.Signals) -> None:
        running = self._running.get(key)
        if running is not None:
            running.cancel_signal = number
            running.task.cancel()

    def _done(self, key: AttemptKey, task: asyncio.Task[bytes]) -> None:
        running = self._running.pop(key)
        running.timer.cancel()
        if task.cancelled():
            outcome = Outcome.SIGNAL
            report = Report(signal=int(running.cancel_signal))
        elif (error := task.exception()) is None:
            outcome = Outcome.OK
            report = Report(result=task.result())
        elif isinstance(error, CallNotMade):
            outcome = Outcome.SPAWN_FAILED
            report = Report(error=error.info)
        else:
            outcome = Outcome.EXCEPTION
            report = Report(error=failure_info(error))
        self._ends.add(ended(key, outcome, report, running.started_s))


def failure_info(error: BaseException) -> ErrorInfo:
    """The error of an attempt whose call has raised this exception."""
    return error.info if isinstance(error, CallFailed) else error_info(type(error).__name__, str(error))


async def _call(session: aiohttp.ClientSession, key: AttemptKey, spec: TaskSpec) -> bytes:
    """Make a task's call; returns its result as JSON. Raises CallFailed."""
    assert spec.http is not None, key  # A scheduler has checked the task.
    call = spec.http
    url = URL(spec.http.url)
    body = spec.params or (None if call.method.upper() in _BODYLESS else b"{}")
    try:
        return await _exchange(session, call, url, _headers(key, call, spec.secrets), body)
    # ValueError: an invalid header or host name.
    except (aiohttp.ClientError, OSError, TimeoutError, ValueError) as error:
        raise CallFailed(type(error).__name__, f"{_named(call, url)} failed: {error}") from error


async def _exchange(
    session: aiohttp.ClientSession, call: HttpCall, url: URL, headers: CIMultiDict[str], body: bytes | None
) -> bytes:
    for _ in range(REDIRECTS_MAX + 1):
        async with session.request(call.method, url, data=body, headers=headers, allow_redirects=False) as response:
            if response.status in (call.expect_status or range(200, 300)):
                return await _result(call, url, response)
            target = _redirect(call, url, response)
            if target is None:
                raise await _failure(call, url, response)
            url = target
    raise CallFailed("TooManyRedirects", f"{_named(call, url)}: redirected more than {REDIRECTS_MAX} times")


def _headers(key: AttemptKey, call: HttpCall, secrets: dict[str, str]) -> CIMultiDict[str]:
    headers = CIMultiDict(call.headers)
    if secrets:
        for name, text in call.headers.items():
            headers[name] = SECRET_REFERENCE.sub(lambda found: secrets.get(found[1], found[0]), text)
    headers.setdefault("Content-Type", "application/json")
    headers.setdefault("Accept", "application/json, */*;q=0.5")
    headers["X-Taskd-Task-Id"] = key.task_text
    headers["X-Taskd-Attempt"] = str(key.number)
    headers["X-Taskd-Fence"] = key.fence
    return headers


def _redirect(call: HttpCall, url: URL, response: aiohttp.ClientResponse) -> URL | None:
    """The URL to follow. None without a redirect, or if it would change the request or the origin."""
    repeats = response.status in (307, 308) or (response.status in (301, 302, 303) and call.method.upper() == "GET")
    location = response.headers.get("Location")
    if not repeats or location is None:
        return None
    try:
        target = url.join(URL(location))
        if target.origin() != url.origin():
            return None
    except ValueError:
        return None
    return target.with_user(url.user).with_password(url.password) if url.user else target


async def _result(call: HttpCall, url: URL, response: aiohttp.ClientResponse) -> bytes:
    """The body of a successful response as JSON. Empty if the body is empty."""
    body = await _read(response, RESULT_BYTES_MAX + 1)
    if len(body) > RESULT_BYTES_MAX:
        problem = f"{_named(call, url)}: the answer is longer than {RESULT_BYTES_MAX} bytes"
        raise CallFailed("ResultTooLarge", problem)
    body = body.removeprefix(b"\xef\xbb\xbf").strip()
    if not body:
        return b""
    try:
        msgspec.json.decode(body)
        return msgspec.json.format(body, indent=-1)  # Without line breaks, because the API sends one result per line.
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        if response.content_type == "application/json" or response.content_type.endswith("+json"):
            raise CallFailed("InvalidJson", f"{_named(call, url)}: the answer is no valid JSON: {error}") from None
    try:
        result = msgspec.json.encode(body.decode(response.charset or "utf-8"))
    except (UnicodeDecodeError, LookupError):
        raise CallFailed("NotText", f"{_named(call, url)}: the answer is neither JSON nor text") from None
    if len(result) > RESULT_BYTES_MAX:
        raise CallFailed("ResultTooLarge", f"{_named(call, url)}: the answer is too long as a JSON string")
    return result


async def _failure(call: HttpCall, url: URL, response: aiohttp.ClientResponse) -> CallFailed:
    """The error for a response with an unexpected status."""
    try:
        body = await _read(response, ERROR_BYTES_MAX)
    except (aiohttp.ClientError, OSError):
        body = b""  # The connection broke, so only the status is reported.
    try:
        fault = msgspec.json.decode(body, type=_FaultAnswer).error
        return CallFailed(fault.type or "ServiceError", fault.message, fault.traceback)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        pass
    message = f"{_named(call, url)}: {response.status} {response.reason or ''}".rstrip()
    if location := response.headers.get("Location"):
        message += f", to {location}, which is not followed"
    excerpt = body[:EXCERPT_BYTES].decode(errors="replace").strip()
    return CallFailed("HttpStatus", f"{message}: {excerpt}" if excerpt else message)


async def _read(response: aiohttp.ClientResponse, bytes_max: int) -> bytes:
    """The body, or its first `bytes_max` bytes: the rest is never read."""
    body = bytearray()
    async for part in response.content.iter_any():
        body += part
        if len(body) >= bytes_max:
            break
    return bytes(body[:bytes_max])


def _named(call: HttpCall, url: URL) -> str:
    """Describe the call for a message. The password is left out, and also the query, which may contain a secret."""
    return f"{call.method} {url.with_user(None).with_query(None).with_fragment(None)}"
