"""Eviction of anonymous connections, and certificate creation by daemons that start concurrently."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from taskd.api.server.https import ensure_self_signed_certificate, server_context
from taskd.api.server.rate_limits import AnonymousConnections


def test_the_address_with_most_connections_loses_its_oldest() -> None:
    anonymous: AnonymousConnections[str] = AnonymousConnections(4)
    for guest in ("b1", "a1", "a2", "a3"):
        assert not anonymous.is_full
        anonymous.add(guest, guest[0])
    assert anonymous.is_full
    assert anonymous.evict() == "a1"
    assert not anonymous.is_full
    anonymous.remove("a2")
    anonymous.remove("a2")
    anonymous.add("b2", "b")
    assert anonymous.evict() == "b1"
    assert {anonymous.evict(), anonymous.evict()} == {"a3", "b2"}
    with pytest.raises(ValueError, match="empty"):
        anonymous.evict()


def test_daemons_that_start_at_once_make_one_certificate(tmp_path: Path) -> None:
    for number in range(5):
        directory = tmp_path / str(number)
        begin = threading.Barrier(4)

        def make(directory: Path = directory, begin: threading.Barrier = begin) -> None:
            begin.wait()
            ensure_self_signed_certificate(directory)

        makers = [threading.Thread(target=make) for _ in range(4)]
        for maker in makers:
            maker.start()
        for maker in makers:
            maker.join()
        server_context(*ensure_self_signed_certificate(directory))  # Raises unless the key matches the certificate.


def test_a_certificate_without_its_key_is_replaced(tmp_path: Path) -> None:
    certificate, key = ensure_self_signed_certificate(tmp_path)
    before = certificate.read_text()
    key.unlink()
    server_context(*ensure_self_signed_certificate(tmp_path))
    assert certificate.read_text() != before
