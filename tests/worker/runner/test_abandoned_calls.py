"""A killed call keeps its place in its service's `max_concurrent`."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from taskd.api.server.https import ensure_self_signed_certificate, server_context
from taskd.config.services import ServiceDeclaration
from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import TaskSpec
from taskd.daemon.worker import services as services_module
from taskd.daemon.worker.services import Services
from taskd.protocol.messages import AttemptEnded, AttemptKey, AttemptStarted
from taskd.worker.runner.base import WorkerContext
from taskd.worker.runner.http import NO_RESPONSE, HttpRunner
from taskd.worker.runner.http_client import DirectCalls, HalfClosingCalls
from taskd.worker.runner.http_processes import CallsAsTaskUser
from tests.support.raw_service import NO_CONTENT, RawCall, RawService, raw_service
from tests.support.runner_harness import WAIT_S, AttemptRecorder, new_key, supervisor_client, until


class Shop(AttemptRecorder):
    """A worker's HTTP runner with one registered service."""

    def __init__(self, calls: HalfClosingCalls, service: RawService) -> None:
        super().__init__()
        self.service = service
        self.abandoned = 0  # in the latest offer
        self.abandoned_at_outcome = 0
        self.services = Services(calls, self._on_offer_changed)
        self.runner = HttpRunner(self.on_progress, self.services)
        self.declare(service.url)

    def declare(self, url: str, max_concurrent: int = 2) -> None:
        self.services.set_declarations({"shop": ServiceDeclaration(url, ("shop",), max_concurrent)})

    def _on_offer_changed(self) -> None:
        self.abandoned = sum(info.abandoned_calls for info in self.services.offered)

    def on_progress(self, started: list[AttemptStarted], finished: list[AttemptEnded]) -> None:
        if finished:
            self.abandoned_at_outcome = self.abandoned
        super().on_progress(started, finished)

    def start(self) -> AttemptKey:
        request = self.services.apply_to(LaunchRequest(new_key(), TaskSpec("shop")))
        assert isinstance(request, LaunchRequest)
        self.runner.start([request])
        return request.key

    async def kill(self, key: AttemptKey) -> None:
        self.runner.terminate(key)
        self.runner.kill(key)
        assert (await self.wait_finished(key)).error == NO_RESPONSE

    async def abandon_call(self) -> RawCall:
        key = self.start()
        call = await self.service.next_call()
        await self.kill(key)
        await call.wait_for_eof()
        return call

    async def complete_call(self) -> None:
        key = self.start()
        (await self.service.next_call()).send(NO_CONTENT)
        assert (await self.wait_finished(key)).report.error is None


@pytest.fixture(params=["in the daemon", "in an HTTP process"])
async def shop(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Shop]:
    async with AsyncExitStack() as stack:
        calls: HalfClosingCalls = DirectCalls()
        if request.param == "in an HTTP process":
            context = WorkerContext(tmp_path, "/nowhere", uuid.uuid4().hex)
            supervisor = supervisor_client(context)
            await supervisor.open()
            stack.push_async_callback(supervisor.close)
            calls = CallsAsTaskUser(context, supervisor)
        shop = Shop(calls, await stack.enter_async_context(raw_service()))
        await shop.runner.open()
        stack.push_async_callback(shop.runner.close)
        yield shop


@pytest.mark.parametrize("ending", ["response", "redirect", "close", "reset"])
async def test_place_is_kept_from_before_outcome_until_service_is_done(shop: Shop, ending: str) -> None:
    call = await shop.abandon_call()
    assert shop.abandoned_at_outcome == 1
    await shop.complete_call()
    assert shop.abandoned == 1
    endings = {
        "response": lambda: call.send(NO_CONTENT),
        "redirect": lambda: call.send(b"HTTP/1.1 307 Moved\r\nLocation: /b\r\nContent-Length: 0\r\n\r\n"),
        "close": call.close,
        "reset": call.reset,
    }
    endings[ending]()
    await until(lambda: shop.abandoned == 0)
    assert (len(shop.service.calls), shop.services.problems) == (2, [])


async def test_registering_again_frees_places(shop: Shop) -> None:
    await shop.abandon_call()
    await shop.abandon_call()
    assert shop.abandoned == 2
    await shop.services.recheck(shop.services.instances["shop"])
    assert shop.abandoned == 0


async def test_place_is_kept_for_limited_time(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(services_module, "ABANDONED_S_MAX", 0.1)
    await shop.abandon_call()
    await until(lambda: shop.abandoned == 0)


async def test_service_without_max_concurrent_has_no_place_to_keep(shop: Shop) -> None:
    shop.declare(shop.service.url, max_concurrent=0)
    await shop.abandon_call()
    assert shop.abandoned_at_outcome == 0


async def test_drain_does_not_wait_for_abandoned_calls(shop: Shop) -> None:
    await shop.abandon_call()
    key = shop.start()
    await shop.service.next_call()
    shop.services.set_declarations({})
    assert [(info.state, info.abandoned_calls) for info in shop.services.offered] == [("draining", 0)]
    await shop.kill(key)
    assert shop.services.offered == ()


async def test_stop_does_not_wait_for_abandoned_calls(shop: Shop) -> None:
    await shop.abandon_call()
    key = shop.start()
    await shop.service.next_call()
    await asyncio.wait_for(shop.runner.close(), WAIT_S)
    assert shop.finished[key].error == NO_RESPONSE


async def test_call_that_is_killed_while_connecting_is_never_sent(shop: Shop) -> None:
    await shop.complete_call()
    shop.declare(shop.service.url.replace("http:", "https:"))  # The service never completes the handshake.
    key = shop.start()
    await shop.wait_started(key)
    await shop.kill(key)
    await until(lambda: shop.abandoned == 0)


# This process has already loaded its certificate authorities.
@pytest.mark.parametrize("shop", ["in an HTTP process"], indirect=True)
async def test_call_over_tls_is_closed(shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    certificate, key = ensure_self_signed_certificate(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
    async with raw_service(server_context(certificate, key)) as shop.service:
        shop.declare(shop.service.url)
        await shop.complete_call()
        await shop.abandon_call()
        await until(lambda: shop.abandoned == 0)
