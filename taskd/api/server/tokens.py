"""API tokens for HTTPS, each representing one user.

The daemon stores only each token's SHA-256. Tokens have 256 random bits, so they cannot be recovered from their
digests.
"""

import hashlib
import secrets
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct

from taskd.errors import ConfigError, NotFound
from taskd.util.system.private_files import locked_for_update, read_private, save_private

Role = Literal["user", "admin", "read-only"]

PREFIX = "taskd_"  # Lets users and secret scanners recognize a token.
SECRET_BYTES = 32
TOKENS_MAX = 1000


class Token(Struct, frozen=True):
    """A stored token. `user` owns the tasks submitted with it. `expires_utc` is 0 for never. `sha256` is in hex."""

    name: str
    user: str
    role: Role
    created_utc: float = msgspec.field(name="made_s")
    expires_utc: float = msgspec.field(name="expires_s")
    sha256: str

    @property
    def id(self) -> str:
        """An ID that stays unique even if a later token reuses the name."""
        return self.sha256[:16]

    def has_expired(self, now_utc: float) -> bool:
        return bool(self.expires_utc) and self.expires_utc <= now_utc


_decode = msgspec.json.Decoder(list[Token]).decode


def digest(secret: str) -> str:
    return hashlib.sha256(secret.encode("utf-8", "replace")).hexdigest()


class TokenFile:
    """One daemon's token file. Changes are atomic and serialized."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def load(self) -> list[Token]:
        """Return all tokens, oldest first. Raises ConfigError."""
        text = read_private(self.path)
        if text is None:
            return []
        try:
            return _decode(text)
        except msgspec.DecodeError as error:
            raise ConfigError(f"{self.path} is not a token file: {error}") from None

    def create(self, name: str, user: str, role: Role, now_utc: float, expires_utc: float) -> str:
        """Create a token and return its secret, which is not stored.

        Raises ConfigError, including if an unexpired token already has this name.
        """
        secret = PREFIX + secrets.token_urlsafe(SECRET_BYTES)
        with locked_for_update(self.path):
            tokens = [token for token in self.load() if not token.has_expired(now_utc)]
            if any(token.name == name for token in tokens):
                raise ConfigError(f"the token {name!r} already exists: revoke it first, or choose another name")
            if len(tokens) >= TOKENS_MAX:
                raise ConfigError(f"there are already {TOKENS_MAX} tokens: revoke some")
            self._save([*tokens, Token(name, user, role, now_utc, expires_utc, digest(secret))])
        return secret

    def revoke(self, name: str) -> None:
        """Remove a token. Raises NotFound, ConfigError."""
        with locked_for_update(self.path):
            tokens = self.load()
            remaining = [token for token in tokens if token.name != name]
            if len(remaining) == len(tokens):
                known = ", ".join(token.name for token in tokens) or "none"
                raise NotFound(f"token {name!r} not found; existing tokens: {known}")
            self._save(remaining)

    def _save(self, tokens: list[Token]) -> None:
        save_private(self.path, msgspec.json.format(msgspec.json.encode(tokens)).decode(), force=True)
