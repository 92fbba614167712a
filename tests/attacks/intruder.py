"""A raw client for the peer port that uses any stolen key, blocking sockets and a unique source address."""

import contextlib
import itertools
import os
import socket
import ssl
import struct
from collections import deque
from collections.abc import Iterator
from typing import Any, ClassVar

from taskd.protocol import messages as msg
from taskd.protocol.frames import FrameReader, encode
from taskd.transport.connection import BANNER
from taskd.transport.tls import Authority, Credentials, Key, SchedulerKey, _derive_secret
from taskd.util.system.linux import memfd_create

WAIT_S = 20.0
_addresses = itertools.count(1)


def unique_address() -> str:
    """Return a loopback address that has not been used yet."""
    number = next(_addresses)
    return f"127.66.{number >> 8}.{number & 255}"


class Intruder:
    """One attacker connection."""

    instances: ClassVar[list[Intruder]] = []  # closed when the test finishes

    def __init__(self, port: int, source: str = "") -> None:
        self.socket = socket.create_connection(
            ("127.0.0.1", port), WAIT_S, source_address=(source or unique_address(), 0)
        )
        self.socket.settimeout(WAIT_S)
        self._reader = FrameReader()
        self._unread: deque[msg.Message] = deque()
        self.instances.append(self)

    @classmethod
    def after_banner(cls, port: int, source: str = "") -> Intruder:
        """Connect over plain TCP and consume the server's banner."""
        intruder = cls(port, source)
        line = b""
        while not line.endswith(b"\n"):
            byte = intruder.socket.recv(1)
            assert byte, "no banner"
            line += byte
        assert line.startswith(BANNER)
        return intruder

    @classmethod
    def with_key(cls, port: int, key: Key, node: msg.NodeInfo, uri: str = "") -> Intruder:
        """Connect over TLS with `key`. A nonempty `uri` replaces the correct URI in the certificate."""
        intruder = cls.after_banner(port)
        context = Credentials(key, node).client
        if uri:
            load_certificate(context, authority_of(key, node).issue(uri.format(cluster=key.fingerprint)))
        intruder.socket = context.wrap_socket(intruder.socket, server_hostname=f"{key.fingerprint}.taskd")
        return intruder

    @classmethod
    def greeted(cls, port: int, key: Key, node: msg.NodeInfo, cluster: str = "default") -> Intruder:
        """Connect and exchange Hello messages, like a legitimate member."""
        intruder = cls.with_key(port, key, node)
        intruder.send(msg.Hello(msg.PROTOCOL_VERSION, cluster, node))
        assert isinstance(intruder.receive(msg.Hello), msg.Hello)
        return intruder

    def send(self, *items: msg.Message | bytes) -> None:
        """Send messages and raw bytes, ignoring a closed connection."""
        data = b"".join(it if isinstance(it, bytes) else encode(it) for it in items)
        with contextlib.suppress(OSError):
            self.socket.sendall(data)

    def receive(self, kind: type[msg.Message]) -> Any:
        """Return the next message of type `kind`. Fail if the connection closes first."""
        for message in self._messages():
            if isinstance(message, kind):
                return message
        raise AssertionError(f"the connection closed before {kind.__name__}")

    def wait_for_close(self) -> str:
        """Wait for the connection to close, and return the Goodbye reason, or "closed" if there was none."""
        reason = "closed"
        for message in self._messages():
            if isinstance(message, msg.Goodbye):
                reason = message.reason
        return reason

    def read_until_closed(self) -> bytes:
        """Wait for the connection to close, and return all bytes received."""
        return b"".join(iter(self._receive, b""))

    def until_pong(self, number: int) -> str | None:
        """Wait for the Pong with this number. Return None if it arrives, or else the reason that the connection
        closed.
        """
        reason = "closed"
        for message in self._messages():
            if isinstance(message, msg.Goodbye):
                reason = message.reason
            elif isinstance(message, msg.Pong) and message.number == number:
                return None
        return reason

    def responds_to_ping(self) -> bool:
        self.send(msg.Ping(424242, 0.0))
        return self.until_pong(424242) is None

    def _messages(self) -> Iterator[msg.Message]:
        """Yield messages until the connection closes. Unconsumed messages remain for the next caller."""
        while True:
            while self._unread:
                yield self._unread.popleft()
            if not (data := self._receive()):
                return
            if isinstance(self.socket, ssl.SSLSocket):  # Otherwise the data is a TLS alert.
                self._unread.extend(self._reader.feed(data))

    def _receive(self) -> bytes:
        try:
            return self.socket.recv(1 << 16)
        except TimeoutError:
            raise
        except OSError:  # Treat a reset or a TLS alert as EOF.
            return b""

    def reset(self) -> None:
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()

    def close(self) -> None:
        self.socket.close()


def authority_of(key: Key, node: msg.NodeInfo) -> Authority:
    """Return the certificate authority for this key and node."""
    if isinstance(key, SchedulerKey) and "scheduler" in node.roles:
        return key.authority
    secret = key.worker_key.secret if isinstance(key, SchedulerKey) else key.secret
    return Authority(_derive_secret(secret, b"worker authority"), "worker")


def load_certificate(context: ssl.SSLContext, pem: bytes) -> None:
    """Make a context present this certificate."""
    descriptor = memfd_create("certificate")
    os.write(descriptor, pem)
    context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    os.close(descriptor)


def unverified_context() -> ssl.SSLContext:
    """Return a client context that does not verify the server."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
