"""How a browser shows that its user started the dashboard.

The address that the browser opens has a code. It stays in the terminal and in the browser's history, so it works only
once, and only for a minute. The page exchanges it for a secret, which it sends with each request.
"""

from __future__ import annotations

from hmac import compare_digest
from secrets import token_urlsafe

CODE_S = 60.0  # How long a code is valid: enough for a browser that starts on a busy machine.


class BrowserSession:
    """The code and the secret of one `taskd dashboard`. Both become invalid when the command ends."""

    def __init__(self) -> None:
        self._secret = token_urlsafe(32)
        self._code = ""
        self._code_expires_at = 0.0

    def new_code(self, now: float) -> str:
        """A code for the next browser. Earlier codes stop working."""
        self._code = token_urlsafe(32)
        self._code_expires_at = now + CODE_S
        return self._code

    def has_code(self, now: float) -> bool:
        """Whether the last code still works."""
        return bool(self._code) and now < self._code_expires_at

    def exchange(self, code: str, now: float) -> str | None:
        """The secret, for a code that works; None for any other."""
        if not self.has_code(now) or not _is_equal(code, self._code):
            return None
        self._code = ""
        return self._secret

    def accepts(self, authorization: str) -> bool:
        """Whether a header has the secret."""
        return _is_equal(authorization, f"Bearer {self._secret}")


def _is_equal(given: str, expected: str) -> bool:
    """Compare in constant time, so that an attacker cannot guess the text letter by letter."""
    return compare_digest(given.encode(errors="replace"), expected.encode())
