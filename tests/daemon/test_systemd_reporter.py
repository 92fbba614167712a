"""Tests for systemd notifications, over a real datagram socket, and for the daemon's health check."""

from __future__ import annotations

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


def view(roles: str = "scheduler", leader: int | None = 1, why: str = "", **more: object) -> ClusterView:
    fields: dict[str, object] = {
        "cluster": "default", "node_id": 1, "name": "a", "roles": roles.split(","), "leader": leader,
        "leader_name": "a" if leader is not None else None, "term": 1, "health": "ok", "reason": why,
        "durability": "local", "schedulers": 1, "workers": 2, "slots": 4, "running": 3,
        "tasks": {"running": 3, "queued": 100, "scheduled": 20}, "version": "1", "replicas": [], "by_leader": True,
        "refuses": "",
    }  # fmt: skip
    return ClusterView(**{**fields, **more})  # type: ignore[arg-type]


class Looks:
    def __init__(self) -> None:
        self.is_ready = True
        self.view = view()

    def status(self) -> ClusterView:
        return self.view

    def ready(self) -> Ready:
        return Ready(self.is_ready, "")


class Signs:
    def __init__(self) -> None:
        self.trouble = ""

    async def unhealthy_reason(self) -> str:
        return self.trouble


class Listener:
    """The service manager's end of the notification socket."""

    def __init__(self, path: Path) -> None:
        self.channel = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.channel.bind(str(path))
        self.channel.setblocking(False)

    async def hear(self) -> str:
        async with asyncio.timeout(20):
            return (await asyncio.get_running_loop().sock_recv(self.channel, 4096)).decode()

    async def hear_until(self, text: str) -> list[str]:
        heard = [await self.hear()]
        while text not in heard[-1]:
            heard.append(await self.hear())
        return heard


@asynccontextmanager
async def told(
    tmp_path: Path, looks: Looks, signs: Signs, worker: SimpleNamespace | None = None
) -> AsyncIterator[tuple[SystemdReporter, Listener]]:
    listener = Listener(tmp_path / "notify")
    environ = {"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": str(WATCHDOG_US)}
    manager = SystemdReporter(Notifier(environ), looks, signs, worker)
    running = asyncio.create_task(manager.run())
    try:
        yield manager, listener
    finally:
        running.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await running
        listener.channel.close()


async def test_a_daemon_is_ready_without_a_leader_and_its_status_says_so(tmp_path: Path) -> None:
    looks = Looks()
    looks.is_ready, looks.view = False, view(leader=None, why="they look for each other", by_leader=False)
    async with told(tmp_path, looks, Signs()) as (_, listener):
        assert await listener.hear() == "READY=1\nSTATUS=scheduler: no leader; they look for each other"
        assert await listener.hear() == "WATCHDOG=1"
        looks.is_ready, looks.view = True, view()
        heard = await listener.hear_until("STATUS")
        assert heard[-1] == "STATUS=scheduler: leads; 2 workers, 3 tasks running, 120 waiting"


async def test_a_daemon_that_waits_for_its_key_is_ready_and_alive(tmp_path: Path) -> None:
    listener = Listener(tmp_path / "notify")
    startup = StartupReporter(Notifier({"NOTIFY_SOCKET": str(tmp_path / "notify"), "WATCHDOG_USEC": str(WATCHDOG_US)}))
    with listener.channel:
        startup.report_waiting("the cluster key")
        heard = [await listener.hear() for _ in range(3)]
        startup.finish()
    assert heard == ["READY=1\nSTATUS=waiting for the cluster key", "WATCHDOG=1", "WATCHDOG=1"]


async def test_a_status_is_sent_only_when_it_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager_module, "STATUS_S", 0.001)
    looks = Looks()
    async with told(tmp_path, looks, Signs()) as (_, listener):
        await listener.hear_until("WATCHDOG")
        assert set(await listener.hear_until("WATCHDOG")) == {"WATCHDOG=1"}
        looks.view = view(workers=1)
        heard = await listener.hear_until("STATUS")
        assert heard[-1] == "STATUS=scheduler: leads; 1 worker, 3 tasks running, 120 waiting"


async def test_the_watchdog_is_not_fed_during_a_stall(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(manager_module, "UNHEALTHY_POLL_S", 0.001)
    caplog.set_level(logging.INFO, "taskd")
    signs = Signs()
    asked = asyncio.Event()

    async def unhealthy_reason() -> str:
        asked.set()
        return signs.trouble

    monkeypatch.setattr(signs, "unhealthy_reason", unhealthy_reason)
    signs.trouble = "a commit is under way for 30 s"
    async with told(tmp_path, Looks(), signs) as (_, listener):
        assert "READY" in await listener.hear()
        for _ in range(20):
            asked.clear()
            await asyncio.wait_for(asked.wait(), 20)
        with pytest.raises(BlockingIOError):
            listener.channel.recv(100)
        signs.trouble = ""
        assert [await listener.hear(), await listener.hear()] == ["WATCHDOG=1"] * 2
    assert [record.message for record in caplog.records] == [
        "this daemon is not responding; it will be restarted if this continues",
        "this daemon is responding again",
    ]


async def test_a_reload_works_without_a_leader(tmp_path: Path) -> None:
    looks = Looks()
    looks.is_ready = False
    async with told(tmp_path, looks, Signs()) as (manager, listener):
        await listener.hear_until("READY=1")
        manager.reloading()
        manager.reloaded()
        heard = await listener.hear_until("READY=1")
        assert next(line for line in heard if line != "WATCHDOG=1").startswith("RELOADING=1\n")


async def test_a_stop_asks_for_the_time_that_tasks_have(tmp_path: Path) -> None:
    worker = SimpleNamespace(running_count=1, waiting_count=0)
    async with told(tmp_path, Looks(), Signs(), worker) as (manager, listener):
        await listener.hear_until("READY=1")
        manager.stopping(30.0)
        heard = await listener.hear_until("STOPPING")
        assert heard[-1] == "STOPPING=1\nEXTEND_TIMEOUT_USEC=30000000\nSTATUS=stopping: 1 task to end"


async def test_without_a_manager_nothing_runs() -> None:
    await asyncio.wait_for(SystemdReporter(Notifier({}), Looks(), Signs(), None).run(), 20)


def test_the_status_text_of_each_role() -> None:
    worker = SimpleNamespace(running_count=1, waiting_count=7)
    own = SchedulerView(1, "a", "in_sync", 0, 0.0, True, None, None)
    standby = view(leader=2, leader_name="b", by_leader=False, tasks={}, running=0, replicas=[own])
    assert status_text(standby, None) == "scheduler: follows b, in sync"
    follower = view("worker", leader=2, leader_name="b", by_leader=False, tasks={}, running=0)
    assert status_text(follower, worker) == "worker: follows b; 1 task running here, 7 waiting"
    both = view("scheduler,worker", why="no worker is connected")
    assert status_text(both, worker) == (
        "scheduler,worker: leads; 2 workers, 3 tasks running, 120 waiting; no worker is connected"
    )


# -- Health check ------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def answering(path: Path, answer: bytes) -> AsyncIterator[str]:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(answer)
        writer.close()

    server = await asyncio.start_unix_server(handle, path)
    try:
        yield str(path)
    finally:
        server.close()


@pytest.mark.parametrize("answer", [b"HTTP/1.1 200 OK\r\n\r\n", b"HTTP/1.1 429 Too Many Requests\r\n\r\n"])
async def test_any_answer_of_the_socket_counts_as_healthy(tmp_path: Path, answer: bytes) -> None:
    async with answering(tmp_path / "s", answer) as path:
        assert await HealthCheck(path, lambda: 1.0, 2.5).unhealthy_reason() == ""


async def test_a_peer_that_stays_connected_without_data_is_unhealthy(tmp_path: Path) -> None:
    async with answering(tmp_path / "s", b"HTTP/1.1 200 OK\r\n\r\n") as path:
        assert await HealthCheck(path, lambda: 7.6, 2.5).unhealthy_reason() == "a connected peer was silent for 8 s"


async def test_a_missing_or_silent_socket_is_unhealthy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    health_check = HealthCheck(str(tmp_path / "s"), float, 2.5)
    assert "is not responding" in await health_check.unhealthy_reason()
    async with answering(tmp_path / "s", b""):
        assert "is not responding" in await health_check.unhealthy_reason()
    (tmp_path / "s").unlink(missing_ok=True)
    monkeypatch.setattr(manager_module, "RESPONSE_S_MAX", 0.05)
    with socket.socket(socket.AF_UNIX) as deaf:
        deaf.bind(str(tmp_path / "s"))
        deaf.listen()
        assert "is not responding" in await health_check.unhealthy_reason()


def test_a_full_queue_of_connections_is_no_reason_for_a_restart(tmp_path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as crowded, socket.socket(socket.AF_UNIX) as user:
        crowded.bind(str(tmp_path / "s"))
        crowded.listen(0)
        user.connect(str(tmp_path / "s"))
        assert uvloop.run(HealthCheck(str(tmp_path / "s"), float, 2.5).unhealthy_reason()) == ""
