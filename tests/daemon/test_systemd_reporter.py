"""Tests for systemd notifications, over a real datagram socket, and for the daemon's health check."""

import asyncio
import contextlib
import logging
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
import uvloop

from taskd.daemon import sd_notify as manager_module
from taskd.daemon.sd_notify import HealthCheck, Notifier, StartupReporter, SystemdReporter, status_text
from taskd.schema.cluster import ClusterView, Ready, SchedulerView

WATCHDOG_US = 20_000


def view(roles: str = "scheduler", leader: int | None = 1, reason: str = "", **overrides: object) -> ClusterView:
    fields: dict[str, object] = {
        "cluster": "default", "node_id": 1, "name": "a", "roles": roles.split(","), "leader": leader,
        "leader_name": "a" if leader is not None else None, "term": 1, "health": "ok", "reason": reason,
        "durability": "local", "schedulers": 1, "workers": 2, "slots": 4, "running": 3,
        "tasks": {"running": 3, "queued": 100, "scheduled": 20}, "version": "1", "replicas": [], "by_leader": True,
        "refuses": "",
    }  # fmt: skip
    return ClusterView(**{**fields, **overrides})  # type: ignore[arg-type]


class FakeStatusSource:
    def __init__(self) -> None:
        self.is_ready = True
        self.view = view()

    def status(self) -> ClusterView:
        return self.view

    def ready(self) -> Ready:
        return Ready(self.is_ready, "")


class FakeHealthCheck:
    def __init__(self) -> None:
        self.problem = ""

    async def unhealthy_reason(self) -> str:
        return self.problem


class Listener:
    """The service manager's end of the notification socket."""

    def __init__(self, path: Path) -> None:
        self.channel = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.channel.bind(str(path))
        self.channel.setblocking(False)

    async def receive(self) -> str:
        async with asyncio.timeout(20):
            return (await asyncio.get_running_loop().sock_recv(self.channel, 4096)).decode()

    async def receive_until(self, text: str) -> list[str]:
        messages = [await self.receive()]
        while text not in messages[-1]:
            messages.append(await self.receive())
        return messages


@asynccontextmanager
async def running_reporter(
    tmp_path: Path, source: FakeStatusSource, health: FakeHealthCheck, worker: SimpleNamespace | None = None
) -> AsyncIterator[tuple[SystemdReporter, Listener]]:
    listener = Listener(tmp_path / "notify")
    environ = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": str(WATCHDOG_US)}
    reporter = SystemdReporter(Notifier(environ), source, health, worker)
    running = asyncio.create_task(reporter.run())
    try:
        yield reporter, listener
    finally:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running
        listener.channel.close()


async def test_daemon_reports_ready_and_status_without_leader(tmp_path: Path) -> None:
    source = FakeStatusSource()
    source.is_ready, source.view = False, view(leader=None, reason="they look for each other", by_leader=False)
    async with running_reporter(tmp_path, source, FakeHealthCheck()) as (_, listener):
        assert await listener.receive() == "READY=1\nSTATUS=scheduler: no leader; they look for each other"
        assert await listener.receive() == "WATCHDOG=1"
        source.is_ready, source.view = True, view()
        messages = await listener.receive_until("STATUS")
        assert messages[-1] == "STATUS=scheduler: leads; 2 workers, 3 tasks running, 120 waiting"


async def test_daemon_waiting_for_key_reports_ready_and_pings_watchdog(tmp_path: Path) -> None:
    listener = Listener(tmp_path / "notify")
    startup = StartupReporter(Notifier({"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": str(WATCHDOG_US)}))
    with listener.channel:
        startup.report_waiting("the cluster key")
        messages = [await listener.receive() for _ in range(3)]
        startup.finish()
    assert messages == ["READY=1\nSTATUS=waiting for the cluster key", "WATCHDOG=1", "WATCHDOG=1"]


async def test_status_is_sent_only_on_change(tmp_path: Path) -> None:
    source = FakeStatusSource()
    listener = Listener(tmp_path / "notify")
    reporter = SystemdReporter(Notifier({"NOTIFY_SOCKET": str(tmp_path / "notify")}), source, FakeHealthCheck(), None)
    with listener.channel:
        await reporter.report_status_once()
        await reporter.report_status_once()
        source.view = view(workers=1)
        await reporter.report_status_once()
        assert [await listener.receive(), await listener.receive()] == [
            "STATUS=scheduler: leads; 2 workers, 3 tasks running, 120 waiting",
            "STATUS=scheduler: leads; 1 worker, 3 tasks running, 120 waiting",
        ]


async def test_watchdog_is_not_pinged_while_health_check_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, scale_time, caplog: pytest.LogCaptureFixture
) -> None:
    scale_time(0.1)
    caplog.set_level(logging.INFO, "taskd")
    health = FakeHealthCheck()
    checked = asyncio.Event()

    async def unhealthy_reason() -> str:
        checked.set()
        return health.problem

    monkeypatch.setattr(health, "unhealthy_reason", unhealthy_reason)
    health.problem = "a commit is under way for 30 s"
    async with running_reporter(tmp_path, FakeStatusSource(), health) as (_, listener):
        assert "READY" in await listener.receive()
        for _ in range(20):
            checked.clear()
            await asyncio.wait_for(checked.wait(), 20)
        with pytest.raises(BlockingIOError):
            listener.channel.recv(100)
        health.problem = ""
        assert [await listener.receive(), await listener.receive()] == ["WATCHDOG=1"] * 2
    assert [record.message for record in caplog.records] == [
        "this daemon is not responding; it will be restarted if this continues",
        "this daemon is responding again",
    ]


async def test_reload_works_without_leader(tmp_path: Path) -> None:
    source = FakeStatusSource()
    source.is_ready = False
    async with running_reporter(tmp_path, source, FakeHealthCheck()) as (reporter, listener):
        await listener.receive_until("READY=1")
        reporter.reloading()
        reporter.reloaded()
        messages = await listener.receive_until("READY=1")
        assert next(line for line in messages if line != "WATCHDOG=1").startswith("RELOADING=1\n")


async def test_stop_extends_timeout_by_grace_period(tmp_path: Path) -> None:
    worker = SimpleNamespace(running_count=1, waiting_count=0)
    async with running_reporter(tmp_path, FakeStatusSource(), FakeHealthCheck(), worker) as (reporter, listener):
        await listener.receive_until("READY=1")
        reporter.stopping(30.0)
        messages = await listener.receive_until("STOPPING")
        assert messages[-1] == "STOPPING=1\nEXTEND_TIMEOUT_USEC=30000000\nSTATUS=stopping: 1 task to finish"


async def test_systemd_reporter_exits_when_not_running_under_systemd() -> None:
    await asyncio.wait_for(SystemdReporter(Notifier({}), FakeStatusSource(), FakeHealthCheck(), None).run(), 20)


def test_status_text_per_role() -> None:
    worker = SimpleNamespace(running_count=1, waiting_count=7)
    local = SchedulerView(1, "a", "in_sync", 0, 0.0, True, None, None)
    standby = view(leader=2, leader_name="b", by_leader=False, tasks={}, running=0, replicas=[local])
    assert status_text(standby, None) == "scheduler: follows b, in sync"
    follower = view("worker", leader=2, leader_name="b", by_leader=False, tasks={}, running=0)
    assert status_text(follower, worker) == "worker: follows b; 1 task running here, 7 waiting"
    both = view("scheduler,worker", reason="no worker is connected")
    assert status_text(both, worker) == (
        "scheduler,worker: leads; 2 workers, 3 tasks running, 120 waiting; no worker is connected"
    )


# -- Health check ------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def fake_server(path: Path, response: bytes) -> AsyncIterator[str]:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(response)
        writer.close()

    server = await asyncio.start_unix_server(handle, path)
    try:
        yield str(path)
    finally:
        server.close()


@pytest.mark.parametrize("answer", [b"HTTP/1.1 200 OK\r\n\r\n", b"HTTP/1.1 429 Too Many Requests\r\n\r\n"])
async def test_health_check_passes_on_any_http_response_from_api_socket(tmp_path: Path, answer: bytes) -> None:
    async with fake_server(tmp_path / "s", answer) as path:
        assert await HealthCheck(path, lambda: 1.0, 2.5).unhealthy_reason() == ""


async def test_health_check_fails_if_connected_peer_has_been_silent_too_long(tmp_path: Path) -> None:
    async with fake_server(tmp_path / "s", b"HTTP/1.1 200 OK\r\n\r\n") as path:
        assert await HealthCheck(path, lambda: 7.6, 2.5).unhealthy_reason() == "a connected peer was silent for 8 s"


async def test_health_check_fails_if_api_socket_is_missing_or_unresponsive(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    health_check = HealthCheck(str(tmp_path / "s"), float, 2.5)
    assert "is not responding" in await health_check.unhealthy_reason()
    async with fake_server(tmp_path / "s", b""):
        assert "is not responding" in await health_check.unhealthy_reason()
    (tmp_path / "s").unlink(missing_ok=True)
    monkeypatch.setattr(manager_module, "RESPONSE_S_MAX", 0.05)
    with socket.socket(socket.AF_UNIX) as unresponsive:
        unresponsive.bind(str(tmp_path / "s"))
        unresponsive.listen()
        assert "is not responding" in await health_check.unhealthy_reason()


def test_health_check_passes_if_api_socket_listen_backlog_is_full(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
        server.bind(str(tmp_path / "s"))
        server.listen(0)
        client.connect(str(tmp_path / "s"))
        assert uvloop.run(HealthCheck(str(tmp_path / "s"), float, 2.5).unhealthy_reason()) == ""
