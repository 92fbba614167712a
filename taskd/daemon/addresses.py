"""Persists the addresses of other nodes across restarts.

Handshakes from known addresses are rate-limited separately, so a flood of unknown clients cannot lock workers out.
Saved addresses also let a node find schedulers without mDNS.
"""

import asyncio
import time
from pathlib import Path

import msgspec
from msgspec import Struct

from taskd.daemon.logs import log
from taskd.errors import ConfigError
from taskd.transport.connection import monotonic
from taskd.transport.mesh import Mesh
from taskd.util.system.private_files import read_private, save_private

SAVE_INTERVAL_S = 30.0  # If the process is killed, nodes that connected since the last save are not persisted.


class _SavedAddresses(Struct):
    """The contents of the address file."""

    hosts: dict[str, float] = {}  # known host -> UTC time when a node was last seen there
    schedulers: dict[int, str] = {}  # node ID -> address at which the scheduler was reached


_decode = msgspec.json.Decoder(_SavedAddresses).decode


class AddressPersister:
    """Loads and saves the mesh's known addresses."""

    def __init__(self, path: Path, mesh: Mesh) -> None:
        self._path = path
        self._mesh = mesh
        self._saved = b""

    def load(self) -> None:
        """Load the saved addresses into the mesh before it starts.

        Never raises: if the file is unreadable, all nodes start out unknown.
        """
        try:
            text = read_private(self._path)
            saved = _decode(text) if text is not None else _SavedAddresses()
        except (ConfigError, msgspec.DecodeError) as error:
            log("warning", "cannot read the known addresses file", path=self._path, reason=str(error))
            return
        now = monotonic()
        now_utc = time.time()
        self._mesh.handshake_limiter.restore(
            {host: max(0.0, now_utc - seen_utc) for host, seen_utc in saved.hosts.items()}, now
        )
        for node_id, address in saved.schedulers.items():
            self._mesh.address_book.on_reached(node_id, "", address, now)

    async def run_once(self) -> None:
        """Save the other nodes' addresses for use after a restart."""
        await asyncio.to_thread(self._save, self._refresh_and_encode())

    def close(self) -> None:
        """Save the addresses a last time. Blocking."""
        self._save(self._refresh_and_encode())

    def _refresh_and_encode(self) -> bytes:
        """Mark the connected peers as just seen, so that they do not expire, and return all addresses as JSON."""
        now = monotonic()
        now_utc = time.time()
        mesh = self._mesh
        if mesh.port:  # A worker accepts no connections.
            for host in mesh.peer_hosts:
                mesh.handshake_limiter.mark_known(host, now)
        for peer in mesh.peers():
            mesh.address_book.on_disconnected(peer.node.node_id, now)
        hosts = {host: float(round(now_utc - age_s)) for host, age_s in mesh.handshake_limiter.known_hosts(now).items()}
        return msgspec.json.encode(_SavedAddresses(hosts, mesh.address_book.recent_addresses(now)))

    def _save(self, text: bytes) -> None:
        if text == self._saved:
            return
        try:
            save_private(self._path, text.decode(), force=True)
        except ConfigError as error:
            log("warning", "cannot write the known addresses file", reason=error.message)
        else:
            self._saved = text
