"""Serves the API over HTTPS. The scheduler and the worker of one machine share their settings, so both want the same
port. The first daemon gets it. The other takes over when the first is gone, with the same certificate and tokens.
"""

from __future__ import annotations

import asyncio
import errno
import socket
import ssl
import time
from contextlib import ExitStack
from pathlib import Path

from taskd.api.server.app import ApiServer
from taskd.api.server.https import TlsListener, fingerprint_of, own_certificate, server_context
from taskd.api.server.rate_limits import UserLimits
from taskd.api.server.token_auth import TokenAuthenticator
from taskd.api.service import Service
from taskd.config.settings import Config, key_path, tokens_path
from taskd.daemon.logs import log
from taskd.errors import AlreadyRunning, ConfigError, DiskHangs, TaskdError
from taskd.net.acceptor import listener
from taskd.net.dialing import split_address
from taskd.net.refusal_log import RefusalLog
from taskd.protocol.messages import Problem
from taskd.system.named_path import NamedPath

RETRY_S = 2.0


class Https:
    """The HTTPS server of one daemon."""

    def __init__(self, service: Service, config: Config, user_limits: UserLimits) -> None:
        self._service = service
        self._api = config.api
        self._user_limits = user_limits
        complaints = RefusalLog(log)
        self._authenticator = TokenAuthenticator(
            tokens_path(config), lambda what: complaints.say(what, time.monotonic(), "warning", what)
        )
        self._key_directory = key_path(config).parent
        self._certificate_disk = NamedPath(self._api.certificate or str(self._key_directory), "HTTPS is off")
        self._server: ApiServer | None = None
        self._is_closed = False
        self._logged_reason = ""
        self._certificate_error = ""

    async def open(self) -> bool:
        """Start to serve. Returns False if another process uses the port, or a disk hangs. Raises ConfigError."""
        try:
            context, fingerprint = await self._certificate_disk.run(self._load_certificate)
        except (DiskHangs, OSError):
            return False
        if self._is_closed:
            return False
        try:
            with ExitStack() as opened:  # If one address fails, the sockets of the others are closed.
                sockets = [opened.enter_context(_listen(address)) for address in self._api.listen]
                opened.pop_all()
        except AlreadyRunning as error:
            self._log_once("warning", "HTTPS is off until the port is free", error)
            return False
        self._server = ApiServer(self._service, self._authenticator, self._api.body_bytes_max, self._user_limits)
        listeners = [TlsListener(made, context, self._server.http) for made in sockets]
        self._server.listeners += listeners
        log("info", "the API listens", address=",".join(each.address for each in listeners), fingerprint=fingerprint)
        return True

    def _load_certificate(self) -> tuple[ssl.SSLContext, str]:
        """The context and the fingerprint. Blocks if a disk hangs. Raises ConfigError."""
        certificate, key = Path(self._api.certificate), Path(self._api.certificate_key)
        if not self._api.certificate:
            certificate, key = own_certificate(self._key_directory)
        return server_context(certificate, key), fingerprint_of(certificate)

    async def keep_trying(self) -> None:
        """Serve as soon as the port is free. If the certificate cannot be used at that time, for example because it is
        being renewed, this method keeps trying: an error would end a daemon with running tasks."""
        while not self._is_closed:
            await asyncio.sleep(RETRY_S)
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
        """Report a certificate or tokens that cannot be read. A port in use is not reported: that is normal with two
        daemons on one machine."""
        found = [*self._certificate_disk.problems(), *self._authenticator.disk.problems()]
        if self._certificate_error:
            found.append(Problem("https", f"HTTPS is off: {self._certificate_error}", "check [api] certificate there"))
        return found

    def _log_once(self, level: str, what: str, error: TaskdError) -> None:
        if error.message != self._logged_reason:
            self._logged_reason = error.message
            log(level, what, reason=error.message)

    async def close(self) -> None:
        """Stop gracefully."""
        self._is_closed = True
        if self._server is not None:
            await self._server.close()


def _listen(address: str) -> socket.socket:
    """A listening socket at HOST:PORT. Raises AlreadyRunning if another process uses the port, ConfigError."""
    try:
        made = listener(*split_address(address))
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise AlreadyRunning(f"another process listens at {address}") from None
        raise ConfigError(f"[api] listen: cannot listen at {address}: {error.strerror or error}") from None
    made.setblocking(False)
    return made
