"""The HTTPS listener: TLS 1.3 only, limited concurrent handshakes, and a self-signed certificate by default."""

import asyncio
import hashlib
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from taskd.api.server.rate_limits import AnonymousConnections
from taskd.errors import ConfigError
from taskd.util.system.file_status import path_exists
from taskd.util.system.private_files import locked_for_update, read_private, save_private

HANDSHAKE_TIMEOUT_S = 5.0
SHUTDOWN_TIMEOUT_S = 2.0
# Concurrent handshakes. One client may open this many connections, so a burst of calls is not treated as an attack.
HANDSHAKES_MAX = 256
EVICTION_DELAY_S = 0.002  # At HANDSHAKES_MAX, wait this long for a handshake to finish before dropping one.
ACCEPT_BACKOFF_S = 0.5  # Delay when this process is out of file descriptors or memory.
CERTIFICATE_NAME = "api.crt"
KEY_NAME = "api.key"
_CERTIFICATE_LIFETIME = timedelta(days=3650)


class TlsListener:
    """Accepts TLS connections on one address.

    `protocol` creates the protocol object after the handshake. A new `context` applies to subsequent connections.
    """

    def __init__(self, listener: socket.socket, context: ssl.SSLContext, protocol: Callable[[], asyncio.Protocol]):
        self._listener = listener
        self.context = context
        self._protocol = protocol
        self._handshakes: AnonymousConnections[asyncio.Task[None]] = AnonymousConnections(HANDSHAKES_MAX)
        self._tasks: set[asyncio.Task[None]] = set()
        self._accepting = asyncio.get_running_loop().create_task(self._accept())

    @property
    def address(self) -> str:
        """The address as HOST:PORT."""
        host, port = self._listener.getsockname()[:2]
        return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"

    def close(self) -> None:
        """Stop accepting connections and abort pending handshakes. Open connections are unaffected."""
        for task in (self._accepting, *self._tasks):
            task.cancel()

    async def wait_closed(self) -> None:
        await asyncio.gather(self._accepting, *self._tasks, return_exceptions=True)
        self._listener.close()

    async def _accept(self) -> None:
        """Accept connections until cancelled, and start a handshake for each. At the limit, drop a pending one."""
        loop = asyncio.get_running_loop()
        while True:
            if self._handshakes.is_full:
                await asyncio.sleep(EVICTION_DELAY_S)
                if self._handshakes.is_full:
                    self._handshakes.evict().cancel()
            try:
                connection, address = await loop.sock_accept(self._listener)
            except OSError:
                await asyncio.sleep(ACCEPT_BACKOFF_S)
                continue
            task = loop.create_task(self._handshake(connection))
            self._handshakes.add(task, normalize_host(address[0]))
            self._tasks.add(task)
            task.add_done_callback(self._on_handshake_done)

    def _on_handshake_done(self, task: asyncio.Task[None]) -> None:
        self._handshakes.remove(task)
        self._tasks.discard(task)

    async def _handshake(self, connection: socket.socket) -> None:
        """Perform the TLS handshake. Failures are not logged: scanners and broken clients would fill the log."""
        try:
            await asyncio.get_running_loop().connect_accepted_socket(
                self._protocol,
                connection,
                ssl=self.context,
                ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
                ssl_shutdown_timeout=SHUTDOWN_TIMEOUT_S,
            )
        except OSError, TimeoutError:  # ssl.SSLError is an OSError.
            connection.close()
        except asyncio.CancelledError:
            connection.close()
            raise


def server_context(certificate: Path, key: Path) -> ssl.SSLContext:
    """Create a TLS 1.3 context for this certificate and key (PEM). Raises ConfigError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.set_alpn_protocols(["http/1.1"])
    try:
        context.load_cert_chain(certificate, key)
    except (OSError, ssl.SSLError) as error:
        raise ConfigError(
            f"the certificate {certificate} with the key {key} cannot be used: {error.strerror or error}"
        ) from None
    return context


def certificate_fingerprint(certificate: Path) -> str:
    """Return the hex SHA-256 of the first certificate in a file, which clients can pin. Raises ConfigError."""
    end = "-----END CERTIFICATE-----"
    try:
        first = certificate.read_text().partition(end)[0].lstrip() + end
        return hashlib.sha256(ssl.PEM_cert_to_DER_cert(first)).hexdigest()
    except (OSError, ValueError) as error:
        raise ConfigError(f"{certificate} is not a certificate: {error}") from None


def certificate_validity(certificate: Path) -> tuple[datetime, datetime]:
    """Return when the first certificate in a file becomes valid and when it expires. Raises ConfigError."""
    from cryptography import x509  # noqa: PLC0415  # most daemons only use their socket

    try:
        first = x509.load_pem_x509_certificate(certificate.read_bytes())
    except (OSError, ValueError) as error:
        raise ConfigError(f"{certificate} is not a certificate: {error}") from None
    return first.not_valid_before_utc, first.not_valid_after_utc


def ensure_self_signed_certificate(directory: Path) -> tuple[Path, Path]:
    """Return the paths of this node's self-signed certificate and key, creating them if needed.

    The key is private; the certificate is not. May block while another daemon creates them. Raises ConfigError.
    """
    certificate = directory / CERTIFICATE_NAME
    key = directory / KEY_NAME
    with locked_for_update(key):  # Daemons on one machine start concurrently and share both files.
        if read_private(key) is None or not path_exists(certificate):
            certificate_pem, key_pem = _make_certificate(socket.gethostname())
            # Otherwise a crash between the two writes could leave a mismatched certificate and key.
            certificate.unlink(missing_ok=True)
            save_private(key, key_pem, force=True)
            save_private(certificate, certificate_pem, force=True, mode=0o644)
    return certificate, key


def _make_certificate(host: str) -> tuple[str, str]:
    """Generate a self-signed certificate and key for this machine. Uses P-256, because browsers do not support
    Ed25519.
    """
    from cryptography import x509  # noqa: PLC0415  # most daemons only use their socket
    from cryptography.hazmat.primitives.asymmetric import ec  # noqa: PLC0415
    from cryptography.hazmat.primitives.hashes import SHA256  # noqa: PLC0415
    from cryptography.hazmat.primitives.serialization import (  # noqa: PLC0415
        Encoding,
        NoEncryption,
        PrivateFormat,
    )
    from cryptography.x509.oid import NameOID  # noqa: PLC0415

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"taskd on {host}"[:64])])
    now = datetime.now(UTC)
    names: list[x509.GeneralName] = [x509.DNSName("localhost"), x509.IPAddress(ip_address("127.0.0.1"))]
    with suppress(ValueError):  # A host name need not be a valid DNS name.
        names.append(x509.DNSName(host))
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + _CERTIFICATE_LIFETIME)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .sign(key, SHA256())
    )
    key_pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return certificate.public_bytes(Encoding.PEM).decode(), key_pem.decode()


def normalize_host(host: str) -> str:
    """Strip the prefix that an IPv4 address has on an IPv6 socket."""
    return host.removeprefix("::ffff:")
