"""Known node addresses are persisted across restarts."""

import json
import logging
import time
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from taskd.daemon.addresses import AddressPersister
from taskd.transport.address_book import PERSIST_VERIFIED_S, AddressBook
from taskd.transport.connection import monotonic
from taskd.transport.handshake_limits import KNOWN_TTL_S, SOURCES_MAX, UNKNOWN_TOTAL_BURST, HandshakeLimiter


class FakeAddressMesh:
    """Fake scheduler mesh with peers connected from `hosts`."""

    port = 7710

    def __init__(self, *hosts: str, handshake_limiter: HandshakeLimiter | None = None) -> None:
        self.handshake_limiter = handshake_limiter or HandshakeLimiter(monotonic())
        self.address_book = AddressBook()
        self.peer_hosts = Counter(hosts)

    def peers(self) -> list[Any]:
        return []


def load_limiter(path: Path) -> HandshakeLimiter:
    """Return the handshake limiter of a new process that loaded `path`."""
    mesh = FakeAddressMesh()
    AddressPersister(path, mesh).load()
    return mesh.handshake_limiter


async def test_restarted_scheduler_admits_known_workers_during_handshake_flood(tmp_path: Path) -> None:
    path = tmp_path / "addresses.json"
    handshake_limiter = load_limiter(path)
    handshake_limiter.on_hello("10.0.0.7", monotonic())
    handshake_limiter.on_hello("10.0.0.8", monotonic() - KNOWN_TTL_S - 1.0)
    handshake_limiter.on_hello("10.0.0.9", monotonic() - KNOWN_TTL_S - 1.0)
    # 10.0.0.9 connected long ago and is still connected.
    AddressPersister(path, FakeAddressMesh("10.0.0.9", handshake_limiter=handshake_limiter)).close()
    assert path.stat().st_mode & 0o777 == 0o600

    now = monotonic()
    handshake_limiter = load_limiter(path)
    for number in range(2 * int(UNKNOWN_TOTAL_BURST)):
        handshake_limiter.admit(f"10.1.{number >> 8}.{number & 255}", now)
    assert handshake_limiter.admit("10.0.0.7", now) == handshake_limiter.admit("10.0.0.9", now) == ""
    assert "unknown peers" in handshake_limiter.admit("10.0.0.8", now)


async def test_addresses_are_saved_while_the_daemon_runs(tmp_path: Path) -> None:
    handshake_limiter = HandshakeLimiter(monotonic())
    handshake_limiter.on_hello("10.0.0.7", monotonic())
    await AddressPersister(tmp_path / "addresses.json", FakeAddressMesh(handshake_limiter=handshake_limiter)).run_once()
    assert list(json.loads((tmp_path / "addresses.json").read_text())["hosts"]) == ["10.0.0.7"]


def test_expired_and_excess_addresses_are_dropped(tmp_path: Path) -> None:
    path = tmp_path / "addresses.json"
    now_utc = time.time()
    # The clock was set back after the save.
    saved = {"10.0.0.1": now_utc - KNOWN_TTL_S - 10.0, "10.0.0.2": now_utc + 1e6}
    saved |= {f"10.1.{number >> 8}.{number & 255}": now_utc - number / 100 for number in range(SOURCES_MAX + 100)}
    path.write_text(json.dumps({"hosts": saved}))
    path.chmod(0o600)
    known = load_limiter(path).known_hosts(monotonic())
    assert len(known) == SOURCES_MAX
    assert "10.0.0.1" not in known
    assert known["10.0.0.2"] < 60.0
    assert "10.1.0.0" in known
    assert "10.1.16.99" not in known, "the most recent are kept"


@pytest.mark.parametrize("text", ["", "no", "[]", '{"hosts": {"a": "b"}}', '{"schedulers": {"a": "b"}}', "\xff"])
def test_unreadable_file_is_logged_and_ignored(tmp_path: Path, text: str, caplog: pytest.LogCaptureFixture) -> None:
    path = tmp_path / "addresses.json"
    path.write_text(text, encoding="latin-1")
    path.chmod(0o600)
    with caplog.at_level(logging.INFO, "taskd"):
        assert load_limiter(path).known_hosts(monotonic()) == {}
    assert [it.message for it in caplog.records] == ["cannot read the known addresses file"]


async def test_failed_save_is_logged_and_not_fatal(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "addresses.json").mkdir()
    with caplog.at_level(logging.INFO, "taskd"):
        AddressPersister(tmp_path / "addresses.json", FakeAddressMesh("10.0.0.1")).close()
    assert [it.message for it in caplog.records] == ["cannot write the known addresses file"]


async def test_restarted_worker_remembers_scheduler_addresses(tmp_path: Path) -> None:
    path, now = tmp_path / "addresses.json", monotonic()
    mesh = FakeAddressMesh()
    mesh.address_book.on_reached(1, "a" * 32, "10.0.0.1:7710", now)
    mesh.address_book.on_reached(2, "b" * 32, "10.0.0.2:7710", now - PERSIST_VERIFIED_S)
    AddressPersister(path, mesh).close()
    restarted = FakeAddressMesh()
    AddressPersister(path, restarted).load()
    assert restarted.address_book.recent_addresses(now) == {1: "10.0.0.1:7710"}
    assert restarted.address_book.is_verified(1), "verified addresses are dialed more often"
