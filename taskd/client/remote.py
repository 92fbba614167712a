"""Connects to a daemon on another machine over HTTPS.

Its URL, its certificate fingerprint and the user's token are in an access file, which `taskd token create` writes.
"""

import hashlib
import os
import socket
import ssl
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from taskd.client.errors import NoDaemon
from taskd.client.request import connect_error
from taskd.errors import ConfigError
from taskd.util.system.private_files import read_private

_KEYS = frozenset({"url", "token", "fingerprint"})
_DIGITS = frozenset("0123456789abcdef")


class Remote:
    """A remote daemon.

    Its certificate must match the SHA-256 fingerprint in the access file or, without one, be trusted by the system's
    certificate authorities. Nothing is sent before the certificate has been verified.
    """

    def __init__(self, path: str | os.PathLike[str]) -> None:
        """Read an access file. Raises ConfigError."""
        fields = _read_access_file(Path(path))
        parts = urlsplit(fields["url"])
        try:
            port = parts.port or 443
        except ValueError:
            port = 0
        has_extra_parts = parts.path not in ("", "/") or parts.query or "@" in parts.netloc
        if parts.scheme != "https" or not parts.hostname or not port or has_extra_parts:
            raise ConfigError(f"{path}: url is not of the form https://HOST:PORT")
        self.host = parts.hostname
        self.port = port
        self.url = f"https://{parts.netloc}"
        digits = fields.get("fingerprint", "").lower().replace(":", "")
        if digits and (len(digits) != 64 or not _DIGITS.issuperset(digits)):
            raise ConfigError(f"{path}: fingerprint is not a SHA-256 in hexadecimal")
        self.fingerprint = bytes.fromhex(digits)  # if empty, the system's certificate authorities apply
        token = fields["token"]
        if not token.isascii() or not token.isprintable() or " " in token:
            raise ConfigError(f"{path}: the token contains invalid characters")
        self.authorization = f"Bearer {token}"
        self.context = ssl.create_default_context()
        self.context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # Accept the same private CAs as curl and browsers.
        self.context.minimum_version = ssl.TLSVersion.TLSv1_3
        if self.fingerprint:  # Only the fingerprint counts, not the name or the signature.
            self.context.check_hostname = False
            self.context.verify_mode = ssl.CERT_NONE

    def connect(self, timeout_s: float) -> ssl.SSLSocket:
        """Connect and check the certificate. Raises NoDaemon, TimeoutError."""
        try:
            tcp_socket = socket.create_connection((self.host, self.port), timeout_s)
            tcp_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection = self.context.wrap_socket(tcp_socket, server_hostname=self.host)
        except TimeoutError:
            raise
        except OSError as error:
            raise self.connect_error(error) from None
        certificate = connection.getpeercert(binary_form=True) or b""
        if self.fingerprint and hashlib.sha256(certificate).digest() != self.fingerprint:
            connection.close()
            raise self.fingerprint_error()
        return connection

    def connect_error(self, error: OSError) -> NoDaemon | OSError:
        """Return the error to raise for a failed connection attempt."""
        if isinstance(error, ssl.SSLCertVerificationError):
            return NoDaemon(
                f"the certificate of {self.url} is not trusted ({error.verify_message}): add its fingerprint",
                details={"is_denied": True},
            )
        reason = error.strerror or str(error) or "the connection was closed"
        return connect_error(error, NoDaemon(f"no daemon is responding at {self.url} ({reason})"))

    def fingerprint_error(self) -> NoDaemon:
        return NoDaemon(
            f"the certificate of {self.url} does not match the fingerprint in the access file. If the daemon has a "
            "new certificate, ask its administrator for the new fingerprint",
            details={"is_denied": True},
        )


def _read_access_file(path: Path) -> Mapping[str, str]:
    text = read_private(path)
    if text is None:
        raise ConfigError(f"access file {path} not found; `taskd token create` writes one")
    try:
        fields: dict[str, Any] = tomllib.loads(text.removeprefix("\ufeff"))
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"{path}: {error}") from None
    for name in ("url", "token"):
        if not isinstance(fields.get(name), str) or not fields[name]:
            raise ConfigError(f"{path} has no {name}; `taskd token create` writes such a file")
    unknown = sorted(set(fields) - _KEYS)
    if unknown or not all(isinstance(value, str) for value in fields.values()):
        raise ConfigError(f"{path} may contain only the strings url, token and fingerprint: {', '.join(unknown)}")
    return fields
