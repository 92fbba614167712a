"""Eviction of anonymous connections, and certificate creation by daemons that start concurrently."""

import threading
from pathlib import Path

import pytest

from taskd.api.server.https import ensure_self_signed_certificate, server_context
from taskd.api.server.rate_limits import AnonymousConnections


def test_evicts_oldest_connection_of_address_with_most_connections() -> None:
    anonymous: AnonymousConnections[str] = AnonymousConnections(4)
    for connection in ("b1", "a1", "a2", "a3"):
        assert not anonymous.is_full
        anonymous.add(connection, connection[0])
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


def test_concurrent_daemon_starts_create_matching_tls_certificate_and_key(tmp_path: Path) -> None:
    for number in range(5):
        directory = tmp_path / str(number)
        barrier = threading.Barrier(4)

        def create(directory: Path = directory, barrier: threading.Barrier = barrier) -> None:
            barrier.wait()
            ensure_self_signed_certificate(directory)

        threads = [threading.Thread(target=create) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        server_context(*ensure_self_signed_certificate(directory))  # Raises unless the key matches the certificate.


def test_self_signed_certificate_is_regenerated_if_private_key_is_missing(tmp_path: Path) -> None:
    certificate, key = ensure_self_signed_certificate(tmp_path)
    before = certificate.read_text()
    key.unlink()
    server_context(*ensure_self_signed_certificate(tmp_path))
    assert certificate.read_text() != before
