"""Serves the API over HTTPS.

A scheduler and a worker on the same machine share their settings, so they compete for the same port. The first daemon
gets it, and the other takes over with the same certificate and tokens when the first exits.
"""

import asyncio
import errno
import socket
import ssl
import time
from contextlib import ExitStack
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

from taskd.api.server.app import ApiServer
from taskd.api.server.https import (
    TlsListener,
    certificate_fingerprint,
    certificate_validity,
    ensure_self_signed_certificate,
    server_context,
)
from taskd.api.server.rate_limits import UserLimits
from taskd.api.server.token_auth import TokenAuthenticator
from taskd.api.service import Service
from taskd.config.settings import Config, key_path, tokens_path
from taskd.daemon.logs import log
from taskd.errors import AlreadyRunning, ConfigError, DiskUnresponsive, TaskdError
from taskd.transport.acceptor import create_listener
from taskd.transport.dialing import split_address
from taskd.transport.rejection_log import RejectionLog
from taskd.util.formats.problem import Problem
from taskd.util.system.path_executor import PathExecutor
from taskd.util.system.time_scale import scaled

RETRY_S = 2.0
RENEW_BEFORE = timedelta(weeks=2)
_TIME_FORMAT = "%Y-%m-%d at %H:%M UTC"


class _Certificate(NamedTuple):
    path: Path
    context: ssl.SSLContext
    fingerprint: str
    valid_from: datetime
    expiry: datetime

    def invalid_reason(self, now: datetime) -> str:
        """Return why the certificate is invalid at `now`, such as "expired on …", or "" if it is valid."""
        if now < self.valid_from:
            return f"is not valid before {self.valid_from:{_TIME_FORMAT}}"
        return f"expired on {self.expiry:{_TIME_FORMAT}}" if now > self.expiry else ""


class HttpsServer:
    """A daemon's HTTPS listeners and certificate."""

    def __init__(self, service: Service, config: Config, user_limits: UserLimits) -> None:
        self._service = service
        self._api = config.api
        self._user_limits = user_limits
        throttled_log = RejectionLog(log)
        self._authenticator = TokenAuthenticator(
            tokens_path(config),
            lambda message: throttled_log.log_throttled(message, time.monotonic(), "warning", message),
        )
        self._key_directory = key_path(config).parent
        location = self._api.certificate or str(self._key_directory)
        self._certificate_disk = PathExecutor(location, "HTTPS is off")
        self.reload_disk = PathExecutor(location, "the old certificate stays in use")
        self._server: ApiServer | None = None
        self._listeners: list[TlsListener] = []
        self._served_certificate: _Certificate | None = None
        self._is_closed = False
        self._logged_reason = ""
        self._certificate_error = ""

    async def open(self) -> bool:
        """Start serving. Return False if the port is in use or a disk hangs. Raises ConfigError."""
        try:
            certificate = await self._certificate_disk.run(self._load_certificate)
        except DiskUnresponsive, OSError:
            return False
        if self._is_closed:
            return False
        try:
            with ExitStack() as opened:  # If one address fails, close the other sockets.
                sockets = [opened.enter_context(_listen(address)) for address in self._api.listen]
                opened.pop_all()
        except AlreadyRunning as error:
            self._log_once("warning", "HTTPS is off until the port is free", error)
            return False
        self._server = ApiServer(self._service, self._authenticator, self._api.body_bytes_max, self._user_limits)
        self._served_certificate = certificate
        self._listeners = [TlsListener(sock, certificate.context, self._server.http) for sock in sockets]
        self._server.listeners += self._listeners
        addresses = ",".join(tls_listener.address for tls_listener in self._listeners)
        log("info", "the API is listening", address=addresses, fingerprint=certificate.fingerprint)
        return True

    async def reload(self) -> None:
        """Reload the certificate files without closing existing connections.

        Raises DiskUnresponsive, OSError, and ConfigError, which includes a new certificate that is not currently valid.
        """
        if self._served_certificate is None:
            return  # `retry_until_open` reads the files anyway.
        certificate = await self.reload_disk.run(self._load_certificate)
        if certificate.fingerprint != self._served_certificate.fingerprint:
            if reason := certificate.invalid_reason(datetime.now(UTC)):
                raise ConfigError(f"{certificate.path} {reason}")
            log("info", "certificate reloaded", fingerprint=certificate.fingerprint)
        self._served_certificate = certificate
        for tls_listener in self._listeners:
            tls_listener.context = certificate.context

    def _load_certificate(self) -> _Certificate:
        """Load the configured certificate, or else the self-signed one that taskd generates.

        Blocks if a disk hangs. Raises ConfigError.
        """
        certificate, key = Path(self._api.certificate), Path(self._api.certificate_key)
        if not self._api.certificate:
            certificate, key = ensure_self_signed_certificate(self._key_directory)
        context = server_context(certificate, key)
        return _Certificate(
            certificate, context, certificate_fingerprint(certificate), *certificate_validity(certificate)
        )

    async def retry_until_open(self) -> None:
        """Start serving as soon as the port is free.

        Also retries while the certificate is unusable, such as during a renewal, because raising would kill a daemon
        with running tasks.
        """
        while not self._is_closed:
            await asyncio.sleep(scaled(RETRY_S))
            try:
                is_open = await self.open()
            except ConfigError as error:
                self._log_once("error", "HTTPS is off until the certificate can be read", error)
                self._certificate_error = error.message
            else:
                self._certificate_error = ""
                if is_open:
                    return

    def problems(self) -> list[Problem]:
        """Report an invalid or expiring certificate and unreadable files.

        A port in use is not reported, because that is normal with two daemons on one machine.
        """
        found = [*self._certificate_disk.problems(), *self.reload_disk.problems(), *self._authenticator.disk.problems()]
        if self._certificate_error:
            found.append(Problem("https", f"HTTPS is off: {self._certificate_error}", "check [api] certificate there"))
        return found + self._validity_problems()

    def _validity_problems(self) -> list[Problem]:
        """Report the served certificate if it is not valid now, or expires within RENEW_BEFORE."""
        now = datetime.now(UTC)
        if (
            self._served_certificate is None
            or self._served_certificate.valid_from <= now < self._served_certificate.expiry - RENEW_BEFORE
        ):
            return []
        reason = (
            self._served_certificate.invalid_reason(now)
            or f"expires on {self._served_certificate.expiry:{_TIME_FORMAT}}"
        )
        remedy = "renew" if self._api.certificate else "delete"  # taskd regenerates its self-signed certificate.
        advice = f"{remedy} {self._served_certificate.path}, then on that machine: taskd reload"
        if now < self._served_certificate.valid_from:
            advice = f"check the clock of that machine, or {advice}"
        return [Problem("https", f"the HTTPS certificate {reason}", advice, subject="expiry")]

    def _log_once(self, level: str, message: str, error: TaskdError) -> None:
        if error.message != self._logged_reason:
            self._logged_reason = error.message
            log(level, message, reason=error.message)

    async def close(self) -> None:
        self._is_closed = True
        if self._server is not None:
            await self._server.close()


def _listen(address: str) -> socket.socket:
    """Listen on HOST:PORT. Raises AlreadyRunning if the port is in use, and ConfigError for other failures."""
    try:
        sock = create_listener(*split_address(address))
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise AlreadyRunning(f"another process is listening on {address}") from None
        raise ConfigError(f"[api] listen: cannot listen on {address}: {error.strerror or error}") from None
    sock.setblocking(False)
    return sock
