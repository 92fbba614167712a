"""The handshake limiter, address book and rejection log bound the resources that unknown peers can consume."""

from typing import Any

import pytest

from taskd.transport import address_book as hints_module
from taskd.transport import handshake_limits as gate_module
from taskd.transport import rejection_log as refusals_module
from taskd.transport.address_book import NAMES_MAX, REDIAL_VERIFIED_S, AddressBook
from taskd.transport.handshake_limits import (
    KNOWN_BURST,
    KNOWN_TTL_S,
    SOURCE_BURST,
    SOURCE_PER_S,
    UNKNOWN_TOTAL_BURST,
    HandshakeLimiter,
    rate_limit_key,
)
from taskd.transport.rejection_log import LOG_INTERVAL_S, RejectionLog


def admitted(handshake_limiter: HandshakeLimiter, host: str, tries: int, now: float = 0.0) -> int:
    return sum(not handshake_limiter.admit(host, now) for _ in range(tries))


# -- Handshake limiter -------------------------------------------------------------------------------------------------


def test_per_address_handshake_rate_limit_refills_over_time() -> None:
    handshake_limiter = HandshakeLimiter(0.0)
    assert admitted(handshake_limiter, "10.0.0.1", 1000) == SOURCE_BURST
    assert handshake_limiter.admit("10.0.0.1", 0.0) == "starts too many handshakes"
    assert admitted(handshake_limiter, "10.0.0.1", 1000, 2.0) == 2 * SOURCE_PER_S


def test_all_unknown_addresses_share_one_handshake_rate_limit() -> None:
    handshake_limiter = HandshakeLimiter(0.0)
    assert sum(admitted(handshake_limiter, f"10.0.{number}.1", 10) for number in range(200)) == UNKNOWN_TOTAL_BURST
    assert "unknown peers" in handshake_limiter.admit("10.1.0.1", 0.0)


def test_handshake_flood_does_not_lock_out_known_node() -> None:
    handshake_limiter = HandshakeLimiter(0.0)
    assert handshake_limiter.admit("10.0.0.7", 0.0) == ""
    handshake_limiter.on_hello("10.0.0.7", 0.0)
    for number in range(300):
        admitted(handshake_limiter, f"10.0.{number % 200}.1", 10)
    assert "unknown peers" in handshake_limiter.admit("10.9.0.1", 0.0)
    assert admitted(handshake_limiter, "10.0.0.7", 1000) == KNOWN_BURST
    assert (
        "unknown peers" in handshake_limiter.admit("10.0.0.7", KNOWN_TTL_S)
        or admitted(handshake_limiter, "10.0.0.7", 1000, KNOWN_TTL_S) < KNOWN_BURST
    )


def test_successful_handshake_is_refunded_to_rate_limit() -> None:
    handshake_limiter = HandshakeLimiter(0.0)
    for _ in range(1000):
        assert handshake_limiter.admit("10.0.0.1", 0.0) == ""
        handshake_limiter.on_hello("10.0.0.1", 0.0)


def test_handshakes_of_authenticated_nodes_are_also_rate_limited() -> None:
    handshake_limiter = HandshakeLimiter(0.0)
    handshakes = 0
    while not handshake_limiter.admit("10.0.0.1", 0.0):
        handshake_limiter.on_hello("10.0.0.1", 0.0)
        handshakes += 1
    assert handshakes < gate_module.REFUNDS_BURST + SOURCE_BURST + KNOWN_BURST + 1


def test_rate_limiter_tracks_bounded_number_of_source_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gate_module, "SOURCES_MAX", 10)
    handshake_limiter = HandshakeLimiter(0.0)
    for number in range(100):
        handshake_limiter.admit(f"10.0.0.{number}", float(number))
        handshake_limiter.on_hello(f"10.0.1.{number}", float(number))
    assert (
        len(handshake_limiter._unknown_budgets)
        == len(handshake_limiter._last_seen_at)
        == len(handshake_limiter._refund_budgets)
        == 10
    )


@pytest.mark.parametrize(
    ("host", "source"),
    [
        ("10.0.0.1", "10.0.0.1"),
        ("2001:db8::1:2:3:4", "2001:db8::/64"),
        ("fe80::1%eth0", "fe80::/64"),
        ("head.local", "head.local"),
    ],
)
def test_rate_limiter_groups_ipv6_addresses_by_64_bit_prefix(host: str, source: str) -> None:
    assert rate_limit_key(host) == source


# -- Address book ------------------------------------------------------------------------------------------------------

GENUINE, SPOOFED = "a" * 32, "f" * 32


def test_address_book_lists_verified_address_before_unverified_announcements() -> None:
    address_book = AddressBook()
    address_book.add(1, GENUINE, ["10.0.0.1:7710"])
    address_book.on_reached(1, GENUINE, "10.0.0.1:7710", 0.0)
    address_book.add(1, SPOOFED, ["6.6.6.6:7710"])
    address_book.add(1, GENUINE, ["6.6.6.7:7710"])  # Under its genuine name.
    assert address_book.addresses(1, 0.0) == ("10.0.0.1:7710", "6.6.6.7:7710", "6.6.6.6:7710")


def test_withdrawn_node_announcement_removes_only_its_unverified_addresses() -> None:
    address_book = AddressBook()
    address_book.add(1, GENUINE, ["10.0.0.1:7710"])
    address_book.add(1, SPOOFED, ["6.6.6.6:7710"])
    address_book.remove(1, SPOOFED)
    assert address_book.addresses(1, 0.0) == ("10.0.0.1:7710",)
    address_book.on_reached(1, GENUINE, "10.0.0.1:7710", 0.0)
    address_book.remove(1, GENUINE)  # Sent under its name, possibly spoofed.
    assert address_book.addresses(1, REDIAL_VERIFIED_S) == ("10.0.0.1:7710",)
    assert address_book.addresses(1, REDIAL_VERIFIED_S + 1) == ()


def test_address_book_limits_announcements_per_node_and_keeps_verified_address() -> None:
    address_book = AddressBook()
    address_book.add(1, GENUINE, ["10.0.0.1:7710"])
    address_book.on_reached(1, GENUINE, "10.0.0.9:7710", 0.0)
    for number in range(100):
        address_book.add(1, f"{number:032x}", [f"6.6.6.{number}:1"] * 100)
    addresses = address_book.addresses(1, 0.0)
    assert addresses[:2] == ("10.0.0.9:7710", "10.0.0.1:7710")
    assert len(addresses) <= 1 + NAMES_MAX


def test_full_address_book_evicts_only_unverified_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hints_module, "UNVERIFIED_MAX", 3)
    address_book = AddressBook()
    address_book.on_reached(1, GENUINE, "10.0.0.1:7710", 0.0)
    dropped = [address_book.add(number, SPOOFED, ["6.6.6.6:1"]) for number in range(2, 10)]
    assert [node_id for node_id in dropped if node_id is not None] == [2, 3, 4, 5, 6]
    assert address_book.addresses(1, 0.0)
    assert not address_book.addresses(2, 0.0)
    assert address_book.addresses(9, 0.0)


# -- Rejection log -----------------------------------------------------------------------------------------------------


def test_rejected_connections_are_logged_at_most_once_a_minute_per_address(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(refusals_module, "LINES_MAX", 3)
    lines: list[dict[str, Any]] = []
    rejections = RejectionLog(lambda level, event, **fields: lines.append(fields))
    for number in range(1000):
        rejections.record("10.0.0.1", "10.0.0.1:99", f"reason {number}", now=number / 100)
    assert [line["before"] for line in lines] == [0]
    for number in range(10):
        rejections.record(f"10.0.1.{number}", "", "", now=11.0)
    assert len(lines) == 3
    rejections.record("10.0.0.1", "10.0.0.1:99", "again", now=LOG_INTERVAL_S)
    assert lines[3:] == [{"address": "10.0.0.1:99", "reason": "again", "before": 999, "others": 8}]
    assert rejections.count == 1011
