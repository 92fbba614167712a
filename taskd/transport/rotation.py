"""Rotates the cluster key of a running node.

Connections stay open as long as their key is accepted, and new connections use an accepted key.
"""

import asyncio
from collections.abc import Callable, Iterable

from taskd.core.events import KeysChanged
from taskd.errors import ConfigError
from taskd.protocol.messages import NodeInfo
from taskd.transport.connection import Connection
from taskd.transport.keyring import KeyRing, Keys

GRACE_CHECK_S = 60.0  # Check the expiry at least this often, because the clock may be changed while we wait.
CLOSE_INTERVAL_S = 0.05  # The pause between closing two connections that use an expired key.
CLOSE_WITHIN_S = 1.0  # Deadline to close all connections that use a revoked key, which may be stolen.


class KeyRotation:
    """Holds a node's keys and expires the previous one. `on_keys` is called whenever the signing secrets change."""

    def __init__(
        self,
        keys: Keys,
        node: NodeInfo,
        connections: Callable[[], Iterable[Connection]],
        on_keys: Callable[[KeysChanged], None],
        log: Callable[..., None],
    ) -> None:
        self.keyring = KeyRing(keys, node)
        self._node = node
        self._connections = connections
        self._on_keys = on_keys
        self._log = log
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Schedule the next check for the end of the previous cluster key's grace period, if one is running."""
        self.stop()
        remaining_s = self.keyring.previous_expires_in_s
        if remaining_s is not None:
            self._timer = asyncio.get_running_loop().call_later(min(remaining_s, GRACE_CHECK_S), self._check_expiry)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def update_keys(self, keys: Keys) -> bool:
        """Switch to these keys, and return whether they changed.

        Connections stay open unless their key is no longer accepted.

        Raises:
            ConfigError: The keys do not descend from any of ours, so they would move this node to another cluster.
        """
        if keys.text == self.keyring.keys.text:
            return False
        if not set(self.keyring.fingerprints) & set(keys.lineage):
            raise ConfigError("the key file has the key of another cluster: restart taskd to join it")
        # Includes a key that has just expired but was not yet removed.
        previous_fingerprints = self.keyring.keys.fingerprints
        keyring = self.keyring = KeyRing(keys, self._node)
        self._on_keys(KeysChanged(*keyring.signing_secrets))
        if set(previous_fingerprints) - set(keyring.fingerprints):
            self._close_outdated_connections(CLOSE_WITHIN_S)
        self.start()
        return True

    def _check_expiry(self) -> None:
        """Retire the previous cluster key if its grace period is over, and otherwise set the timer again."""
        if self.keyring.previous_expires_in_s is not None:
            self.start()
        else:
            self._on_keys(KeysChanged(*self.keyring.signing_secrets))
            self._close_outdated_connections()

    def _close_outdated_connections(self, within_s: float | None = None) -> None:
        """Close the connections that use a cluster key that is no longer accepted, within `within_s` if given.

        They are closed one by one and without a Goodbye, so that nodes with the new key reconnect immediately and
        nothing is lost.
        """
        valid = self.keyring.fingerprints
        outdated = [connection for connection in self._connections() if connection.fingerprint not in valid]
        self._log("info", "the previous cluster key is no longer accepted", connections=len(outdated))
        pause_s = CLOSE_INTERVAL_S if within_s is None else min(CLOSE_INTERVAL_S, within_s / max(1, len(outdated)))
        for index, connection in enumerate(outdated):
            asyncio.get_running_loop().call_later(
                index * pause_s, connection.close, "the cluster key has been replaced"
            )
