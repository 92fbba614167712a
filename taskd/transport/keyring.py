"""The cluster key file, which also holds the previous key during a rotation.

    taskd-scheduler-key-v1:…
    previous until 2026-01-31T12:00:00Z taskd-scheduler-key-v1:…
    replaces 0123456789abcdef:… fedcba9876543210:…

While both keys are accepted, nodes with the new key and nodes with only the old key can connect. The accepting side
sends its keys' public fingerprints in plaintext, and the dialing side picks its first key that matches. The file keeps
the fingerprints of keys that are no longer accepted, so that a daemon still running with such a key recognizes its own
cluster's file. Schedulers also keep the signing secret, because tasks can run for weeks and an attempt is signed with
the key that was current when it started.
"""

import re
import ssl
import time
from collections.abc import Callable
from pathlib import Path

from msgspec import Struct

from taskd.errors import ConfigError, Refused
from taskd.protocol.messages import NodeInfo, Role
from taskd.transport.tls import Credentials, Key, SchedulerKey, decode_base64, encode_base64, parse_key
from taskd.util.formats.values import format_instant, parse_time_utc
from taskd.util.system.private_files import read_private, save_private

_PREVIOUS = "previous until "
_REPLACES = "replaces "
_REPLACED = re.compile(r"([0-9a-f]{16})(?::([A-Za-z0-9_-]{43}))?")
REPLACED_MAX = 8  # Replaced keys kept in the file. A daemon that misses more rotations needs a restart.
_SNI = ".taskd"  # The server name in a handshake is a fingerprint and this suffix.


class KeyRejected(Refused):
    """The other node has a cluster key that is not accepted."""


class ReplacedKey(Struct, frozen=True):
    """The remains of a key that is no longer accepted. Workers have no `signing_secret`."""

    fingerprint: str
    signing_secret: bytes = b""

    @classmethod
    def from_key(cls, key: Key) -> ReplacedKey:
        """Keep only what is needed of a replaced key: its fingerprint and, for a scheduler key, its signing secret."""
        return cls(key.fingerprint, key.signing_secret if isinstance(key, SchedulerKey) else b"")

    @property
    def text(self) -> str:
        return self.fingerprint + (f":{encode_base64(self.signing_secret)}" if self.signing_secret else "")


class Keys(Struct, frozen=True):
    """The contents of a key file.

    The previous key is accepted until `until_utc`. `replaced` lists the cluster's earlier keys, newest first.
    """

    current: Key
    previous: Key | None = None
    until_utc: float = 0.0
    replaced: tuple[ReplacedKey, ...] = ()

    @property
    def role(self) -> Role:
        """The role that this key is for. A machine with a scheduler key can also be a worker."""
        return "scheduler" if isinstance(self.current, SchedulerKey) else "worker"

    @property
    def text(self) -> str:
        """The file's (secret) text: one line each for the current key, the previous key and the replaced keys."""
        lines = [self.current.text]
        if self.previous is not None:
            lines.append(f"{_PREVIOUS}{format_instant(self.until_utc)} {self.previous.text}")
        if self.replaced:
            lines.append(_REPLACES + " ".join(key.text for key in self.replaced))
        return "\n".join(lines)

    @property
    def fingerprints(self) -> tuple[str, ...]:
        """The fingerprints of the current and the previous key, in this order."""
        return tuple(key.fingerprint for key in (self.current, self.previous) if key is not None)

    @property
    def lineage(self) -> tuple[str, ...]:
        """The fingerprints of all known keys of this cluster, the current one first."""
        return (*self.fingerprints, *(key.fingerprint for key in self.replaced))

    @property
    def _all_as_replaced(self) -> tuple[ReplacedKey, ...]:
        """All keys as ReplacedKey records, the current one first."""
        return (
            *(ReplacedKey.from_key(key) for key in (self.current, self.previous) if key is not None),
            *self.replaced,
        )

    def rotated_to(self, key: Key, until_utc: float | None) -> Keys:
        """Return the keys after rotating to `key`.

        The current key stays accepted until `until_utc`, or is revoked immediately if that is None.
        """
        if until_utc is None:
            return Keys(key, replaced=self._all_as_replaced[:REPLACED_MAX])
        # The current key, `_all_as_replaced[0]`, becomes the previous one, and all older keys count as replaced.
        return Keys(key, self.current, until_utc, self._all_as_replaced[1:][:REPLACED_MAX])

    def without_previous(self) -> Keys:
        """Return the keys after the previous key expires and becomes a replaced key."""
        return Keys(self.current, replaced=self._all_as_replaced[1:][:REPLACED_MAX])

    def valid_keys(self, now_utc: float) -> tuple[Key, ...]:
        """Return the keys accepted at `now_utc`, the current one first."""
        if self.previous is not None and now_utc < self.until_utc:
            return (self.current, self.previous)
        return (self.current,)

    def signing_secrets(self, now_utc: float) -> tuple[tuple[bytes, ...], tuple[bytes, ...]]:
        """Return the signing secrets of the accepted keys and of the replaced keys. A worker has none."""
        secrets = tuple(key.signing_secret for key in self._all_as_replaced if key.signing_secret)
        count = len(self.valid_keys(now_utc))
        return secrets[:count], secrets[count:]

    def for_workers(self) -> Keys:
        """Derive the less privileged keys to give to worker-only machines, without the schedulers' secrets."""
        previous = self.previous
        old = _to_worker_key(previous) if previous is not None else None
        replaced = tuple(ReplacedKey(key.fingerprint) for key in self.replaced)
        return Keys(_to_worker_key(self.current), old, self.until_utc, replaced)

    def save(self, path: Path, *, force: bool = False) -> None:
        """Write the key file. Raises ConfigError if it exists with different contents, unless `force` is set."""
        save_private(path, self.text, force)


def _to_worker_key(key: Key) -> Key:
    return key.worker_key if isinstance(key, SchedulerKey) else key


def parse_keys(text: str) -> Keys:
    """Parse the content of a key file. Raises ConfigError."""
    lines = [line.strip() for line in text.strip().splitlines() if line.strip()]
    current = parse_key(lines[0] if lines else "")
    rest = lines[1:]
    replaced = _parse_replaced(rest.pop()) if rest and rest[-1].startswith(_REPLACES) else ()
    if not rest:
        return Keys(current, replaced=replaced)
    line, *extra_lines = rest
    until, _, previous = line.removeprefix(_PREVIOUS).partition(" ")
    if extra_lines or not line.startswith(_PREVIOUS) or not previous:
        raise ConfigError(
            f'the cluster key may only be followed by a line "{_PREVIOUS}TIME KEY" and then a line '
            f'"{_REPLACES}FINGERPRINT …"'
        )
    try:
        until_utc = parse_time_utc(until, 0.0)
    except ValueError as error:
        raise ConfigError(f"invalid expiry time for the previous key: {error}") from None
    previous_key = parse_key(previous)
    if isinstance(previous_key, SchedulerKey) != isinstance(current, SchedulerKey):
        raise ConfigError("the current and the previous key must be of the same kind")
    return Keys(current, previous_key, until_utc, replaced)


def _parse_replaced(line: str) -> tuple[ReplacedKey, ...]:
    """Parse a key file's line of retired keys, `replaces FINGERPRINT[:SECRET] …`. Raises ConfigError."""
    tokens = line.removeprefix(_REPLACES).split()
    replaced = []
    for token in tokens:
        if match := _REPLACED.fullmatch(token):
            fingerprint, signing_secret = match.groups(default="")
            replaced.append(ReplacedKey(fingerprint, decode_base64(signing_secret)))
    if len(tokens) > REPLACED_MAX or len(replaced) < len(tokens):
        raise ConfigError(
            f"{_REPLACES.strip()!r} must be followed by at most {REPLACED_MAX} fingerprints of earlier keys"
        )
    return tuple(replaced)


def load_keys(path: Path) -> Keys | None:
    """Load a key file, or return None if it does not exist.

    Raises ConfigError if it is invalid or readable by other users.
    """
    text = read_private(path, may_be_mounted=True)
    if text is None:
        return None
    try:
        return parse_keys(text)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error.message}") from None


class KeyRing:
    """A node's TLS contexts, one per key."""

    def __init__(self, keys: Keys, node: NodeInfo, utc: Callable[[], float] = time.time) -> None:
        self.keys = keys
        self._utc = utc
        all_keys = (keys.current,) if keys.previous is None else (keys.current, keys.previous)
        self._credentials = tuple(Credentials(key, node) for key in all_keys)
        for credentials in self._credentials:
            if credentials.server is not None:
                credentials.server.sni_callback = self._choose_server

    @property
    def current(self) -> Credentials:
        return self._credentials[0]

    @property
    def _valid(self) -> tuple[Credentials, ...]:
        """The credentials of the current key, and of the previous key until it expires."""
        return self._credentials[: len(self.keys.valid_keys(self._utc()))]

    @property
    def fingerprints(self) -> tuple[str, ...]:
        """The fingerprints of the accepted keys, the current one first."""
        return tuple(credentials.fingerprint for credentials in self._valid)

    @property
    def signing_secrets(self) -> tuple[tuple[bytes, ...], tuple[bytes, ...]]:
        """The signing secrets of the keys that are accepted now, and those of the replaced keys."""
        return self.keys.signing_secrets(self._utc())

    @property
    def previous_expires_in_s(self) -> float | None:
        """How much longer the previous key is accepted, or None if there is no accepted previous key."""
        if self.keys.previous is None:
            return None
        remaining_s = self.keys.until_utc - self._utc()
        return remaining_s if remaining_s > 0 else None

    def credentials_to_dial(self, offered: tuple[str, ...]) -> Credentials:
        """Return the credentials of our first key that the other side accepts. Raises KeyRejected."""
        for credentials in self._valid:
            if credentials.fingerprint in offered:
                return credentials
        raise KeyRejected("has another cluster key")

    def credentials_for_context(self, context: ssl.SSLContext) -> Credentials:
        """Return the credentials that own this TLS context. Raises KeyRejected if the key is no longer accepted."""
        for credentials in self._valid:
            if context in (credentials.client, credentials.server):
                return credentials
        raise KeyRejected("uses an expired cluster key")

    def _choose_server(self, tls: ssl.SSLObject, name: str | None, context: ssl.SSLContext) -> int | None:
        """SNI callback: switch to the key that the client requests. Return None to continue, or a TLS alert."""
        for credentials in self._valid:
            if name == server_name(credentials) and credentials.server is not None:
                tls.context = credentials.server
                return None
        # A client that requests no key is not one of our nodes. The handshake fails with any key.
        return None if name is None else ssl.ALERT_DESCRIPTION_UNRECOGNIZED_NAME


def server_name(credentials: Credentials) -> str:
    """Return the SNI name that requests this key."""
    return credentials.fingerprint + _SNI
