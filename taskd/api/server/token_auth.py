"""Authenticates HTTPS callers by token. Without a valid token, the only response is that one is required."""

import os
import time
from collections.abc import Callable
from pathlib import Path

from taskd.api.server.rate_limits import RateLimit
from taskd.api.server.tokens import Token, TokenFile, digest
from taskd.api.service import Caller
from taskd.errors import ConfigError, Overloaded, Unauthorized
from taskd.util.system.path_executor import PathExecutor

GUESSES_BURST = 20.0  # Invalid tokens that one address may send in a burst. Valid tokens are always accepted.
GUESSES_PER_S = 1.0
TOKEN_CHARS_MAX = 200
UNKNOWN_MESSAGE = "this token is unknown or was revoked"


class TokenAuthenticator:
    """Validates tokens against the token file.

    Changes to the file apply from the next request. While it is unreadable, no token is valid. `warn` receives warnings
    for the operator, and may be called often.
    """

    def __init__(self, path: Path, warn: Callable[[str], None]) -> None:
        self._file = TokenFile(path)
        self.disk = PathExecutor(str(path), "requests over HTTPS are refused")
        self._warn = warn
        self._version: tuple[int, int, int] | None = None
        self._tokens: dict[str, Token] = {}
        self._guess_limit = RateLimit(GUESSES_PER_S, GUESSES_BURST)  # by address

    async def authenticate(self, authorization: str | None, address: str) -> tuple[Caller, str]:
        """Return the caller for this Authorization header, and its description for the audit log.

        Raises Unauthorized, DiskUnresponsive, or Overloaded after too many invalid tokens from this address.
        """
        token, reason = await self._find(authorization)
        if token is not None:
            may_change = token.role != "read-only"
            caller = Caller(token.user, token.role == "admin", may_change, is_remote=True, token=token.id)
            return caller, f"token {token.name} from {address}"
        if not self._guess_limit.try_acquire(address, time.monotonic()):
            self._warn(f"too many requests without a valid token: address={address}")
            raise Overloaded(
                "too many requests without a valid token", advice="try again later", details={"owner": address}
            )
        if authorization is not None:
            self._warn(f"a request without a valid token was rejected: address={address}")
        raise Unauthorized(reason)

    async def is_accepted(self, authorization: str | None) -> bool:
        """Whether this header is still valid, since a response may outlive its token. Raises DiskUnresponsive."""
        token, _ = await self._find(authorization)
        return token is not None

    async def _find(self, authorization: str | None) -> tuple[Token | None, str]:
        """Return the token for a header, or None and the reason why it is invalid."""
        scheme, _, secret = (authorization or "").partition(" ")
        secret = secret.strip()
        if scheme.lower() != "bearer" or not 0 < len(secret) <= TOKEN_CHARS_MAX:
            return None, "send a token made with `taskd token create`, as the header `Authorization: Bearer ...`"
        try:
            await self.disk.run(self._refresh)
        except (ConfigError, OSError) as error:
            self._warn(f"tokens cannot be checked: {error}")
            return None, UNKNOWN_MESSAGE
        # The token is looked up by its digest, so the lookup time reveals nothing about the token.
        token = self._tokens.get(digest(secret))
        if token is None:
            return None, UNKNOWN_MESSAGE
        if token.has_expired(time.time()):
            return None, "the token has expired"
        return token, ""

    def _refresh(self) -> None:
        """Reload the token file if it changed. Runs in another thread. Raises ConfigError."""
        try:
            found = os.stat(self._file.path)
            version = (found.st_ino, found.st_mtime_ns, found.st_size)
        except OSError:
            version = (0, 0, 0)
        if version != self._version:
            self._version = None  # After an error, the next request tries again.
            self._tokens = {token.sha256: token for token in self._file.load()}
            self._version = version
