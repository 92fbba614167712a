"""Which responses with a successful status are a success, and which may repeat the call."""

import asyncio
import gzip
from collections.abc import Iterable

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.size_limits import RESULT_DEPTH_MAX, sanitize_attempt_ended
from taskd.core.tasks.spec import RESULT_BYTES_MAX, HttpCall, Outcome, TaskSpec
from taskd.errors import INVALID_RESPONSE_TYPE
from taskd.worker.runner.http import HttpRunner
from taskd.worker.runner.http_client import HEADERS_MAX, DirectCalls
from taskd.worker.runner.http_connection import HEAD_BYTES_MAX
from tests.api.loops import on_both_loops
from tests.support.raw_service import NO_CONTENT, raw_service
from tests.support.runner_harness import AttemptRecorder, FinishedAttempt, new_key

HTML = b"Content-Type: text/html\r\n"
JSON = b"Content-Type: application/json\r\n"
TEXT = b"Content-Type: text/plain; charset=utf-8\r\n"
NOTICE = b"\nNotice: printed by a shutdown function"


def unsized(body: bytes, headers: bytes = b"", status: int = 200) -> bytes:
    return b"HTTP/1.1 %d Fine\r\n%s\r\n%s" % (status, headers, body)


def sized(body: bytes, headers: bytes = b"", status: int = 200) -> bytes:
    return unsized(body, headers + b"Content-Length: %d\r\n" % len(body), status)


def chunked(body: bytes, headers: bytes = b"", end: bytes = b"0\r\n\r\n") -> bytes:
    chunk = b"%x\r\n%s\r\n" % (len(body), body) if body else b""
    return unsized(chunk + end, headers + b"Transfer-Encoding: chunked\r\n")


def nested(depth: int) -> bytes:
    return b"[" * depth + b"]" * depth


async def call(segments: Iterable[bytes], type: str = "resize", *, resets: bool = False) -> FinishedAttempt:
    """Call a server that sends these segments and disconnects. Return the outcome as the worker would record it."""
    recorder = AttemptRecorder()
    runner = HttpRunner(recorder.on_progress, DirectCalls())
    await runner.open()
    try:
        async with raw_service() as service:
            key = new_key()
            runner.start([LaunchRequest(key, TaskSpec(type, http=HttpCall(service.url)))])
            connection = await service.next_call()
            for segment in segments:
                if key not in recorder.finished:
                    connection.send(segment)
                    await asyncio.sleep(0.001)
            if resets:
                connection.reset()
            else:
                connection.close()
            return FinishedAttempt(sanitize_attempt_ended((await recorder.wait_finished(key)).event))
    finally:
        await runner.close()


LARGE = b'"' + b"x" * (RESULT_BYTES_MAX - 2) + b'"'
SUCCESSES = {
    "json": (sized(b'{"a": 1}\n', JSON), b'{"a":1}'),
    "json declared as html, ended by a close": (unsized(b"[1]", HTML), b"[1]"),
    "json declared as text": (sized(b"[1]", TEXT), b"[1]"),
    "json in gbk": (sized('["中"]'.encode("gbk"), b"Content-Type: text/json; charset=gbk\r\n"), '["中"]'.encode()),
    "gzipped json": (sized(gzip.compress(b"[1]"), b"Content-Encoding: gzip\r\n"), b"[1]"),
    "deepest json": (sized(nested(RESULT_DEPTH_MAX)), nested(RESULT_DEPTH_MAX)),
    "text": (sized(b"done\n", TEXT), b'"done"'),
    "chunked text": (chunked(b"done", TEXT), b'"done"'),
    "text that resembles a number": (sized(b"1.10", TEXT), b'"1.10"'),
    "empty": (sized(b"", HTML), b""),
    "empty and chunked": (chunked(b"", HTML), b""),
    "204": (NO_CONTENT, b""),
    "204 with a body": (NO_CONTENT + b"done", b""),
    "204 with a sized body": (sized(b"done", status=204), b""),
    "stray text": (sized(b"true") + NOTICE, b"true"),
    "stray text after an empty body": (sized(b"") + NOTICE, b""),
    "stray text after chunks": (chunked(b"true") + NOTICE, b"true"),
    "stray text after a large body": (sized(LARGE) + NOTICE, LARGE),
    "stray text after an interim response": (unsized(b"", status=103) + sized(b"true") + NOTICE, b"true"),
    "stray text after bare line feeds": (b"HTTP/1.0 200 OK\nContent-Length: 4\n\ntrue" + NOTICE, b"true"),
    "stray response": (sized(b"true") + sized(b"false", status=500), b"true"),
    "stray partial response": (sized(b"true") + sized(b"false")[:-2], b"true"),
    "many headers": (sized(b"true", b"Set-Cookie: a=b\r\n" * 2000), b"true"),
    "large header": (sized(b"true", b"X-Debug: %s\r\n" % (b"x" * 300_000)), b"true"),
}


@pytest.mark.parametrize("type", ["resize", "http"])
@pytest.mark.parametrize("name", SUCCESSES)
@on_both_loops
async def test_evident_success(name: str, type: str) -> None:
    response, result = SUCCESSES[name]
    finished = await call([response], type)
    assert (finished.outcome, finished.report.result, finished.report.warnings) == (Outcome.OK, result, ())


@pytest.mark.parametrize("response", [unsized(b"", status=103) + sized(b"true") + NOTICE, chunked(b"true") + NOTICE])
@on_both_loops
async def test_success_does_not_depend_on_how_response_is_split(response: bytes) -> None:
    for split in range(1, len(response)):
        assert (await call([response[:split], response[split:]])).report.result == b"true", response[:split]


# The response, words in a service's error, and words in the warning of an `http` task.
DOUBTFUL = {
    "202": (sized(b'{"job": 7}', JSON, 202), ': {"job": 7}\nThat is not a success', "202 Accepted"),
    "die": (unsized(b"cannot connect", HTML), ": cannot connect\nThat is not a success", ""),
    "html": (sized(b"<b>Fatal error</b>", HTML), "not valid JSON", ""),
    "text without a content type": (sized(b"done"), "not valid JSON", ""),
    "text with an invalid content type": (sized(b"done", b"Content-Type: text\r\n"), "not valid JSON", ""),
    "whitespace": (sized(b"\n", HTML), "not valid JSON", ""),
    "warning before json": (chunked(b"Warning: x\n[1]", JSON), "Warning: x", "not valid JSON"),
    "half of the json": (unsized(b'{"rows": [1,', JSON), "not valid JSON", "not valid JSON"),
    "nan": (sized(b"[NaN]", JSON), "not valid JSON", "not valid JSON"),
    "nothing before the close": (unsized(b"", JSON), "no Content-Length", ""),
    "text ended by a close": (unsized(b"done", TEXT), "no Content-Length", ""),
    "binary": (sized(b"\xff\xfe\x00", TEXT), "neither JSON nor text", "neither JSON nor text"),
    "brotli": (sized(b"\x0b\x01\x80[1]\x03", b"Content-Encoding: br\r\n"), "compression", "cannot be decompressed"),
    "too large": (sized(b"[%s]" % LARGE, JSON), "larger than 1 MiB", "larger than 1 MiB"),
    "too deep": (sized(nested(RESULT_DEPTH_MAX + 1), JSON), "200 levels", "200 levels"),
    "too deep to parse": (sized(nested(400_000), TEXT), "200 levels", "200 levels"),
}


@pytest.mark.parametrize("name", DOUBTFUL)
async def test_doubtful_success_of_service_fails_without_retry(name: str) -> None:
    response, words, _ = DOUBTFUL[name]
    finished = await call([response])
    assert (finished.outcome, finished.error.type) == (Outcome.EXCEPTION, INVALID_RESPONSE_TYPE)
    assert (finished.report.is_final, finished.report.is_unavailable) == (True, False)
    assert words in finished.error.message


@pytest.mark.parametrize("name", DOUBTFUL)
async def test_http_task_accepts_any_2xx(name: str) -> None:
    response, _, words = DOUBTFUL[name]
    finished = await call([response], "http")
    assert finished.outcome is Outcome.OK
    assert [words in warning for warning in finished.report.warnings] == ([True] if words else [])


MALFORMED = {
    "chunk": chunked(b"[1]", end=b"Traceback (most recent call last):\r\n"),
    "length": unsized(b"true", b"Content-Length: four\r\n"),
    "two lengths": sized(b"true", b"Content-Length: 5\r\n"),
    "too many headers": sized(b"true", b"A: b\r\n" * (HEADERS_MAX + 1)),
    "too large headers": sized(b"true", b"A: %s\r\n" % (b"x" * (HEAD_BYTES_MAX // 2)) * 3),
}


@pytest.mark.parametrize("type", ["resize", "http"])
@pytest.mark.parametrize("name", MALFORMED)
@on_both_loops
async def test_invalid_http_is_retried_only_without_successful_status(name: str, type: str) -> None:
    finished = await call([MALFORMED[name]], type)
    assert (finished.error.type, finished.report.is_final) == (INVALID_RESPONSE_TYPE, True)
    finished = await call([MALFORMED[name].replace(b"200", b"500", 1)], type)
    assert (finished.outcome, finished.report.is_final) == (Outcome.EXCEPTION, False)


@pytest.mark.parametrize(
    ("response", "resets"),
    [
        (b"HTTP/1.1 200 OK\r\nContent-Ty", False),
        (sized(b"[1, 2]")[:-2], False),
        (chunked(b"[1]", end=b""), False),
        (unsized(b"12"), True),
    ],
)
@on_both_loops
async def test_broken_connection_after_successful_status_may_be_retried(response: bytes, *, resets: bool) -> None:
    finished = await call([response], resets=resets)
    assert finished.outcome is Outcome.EXCEPTION
    assert (finished.report.is_final, finished.report.is_unavailable) == (False, True)
