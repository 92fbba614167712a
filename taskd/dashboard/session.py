"""Authenticates the browser of the user who started the dashboard.

The URL that the browser opens contains a code. Because the URL stays in the terminal and the browser history, the code
is single-use and valid for only a minute. The page exchanges it for a secret, which it sends with each request.
"""

from hmac import compare_digest
from secrets import token_urlsafe

CODE_TTL_S = 60.0  # Long enough for a browser to start on a busy machine.


class BrowserSession:
    """The login code and secret of one `taskd dashboard` process. Both become invalid when it exits."""

    def __init__(self) -> None:
        self._secret = token_urlsafe(32)
        self._code = ""
        self._code_expires_at = 0.0

    def new_code(self, now: float) -> str:
        """Generate a login code, invalidating any earlier one."""
        self._code = token_urlsafe(32)
        self._code_expires_at = now + CODE_TTL_S
        return self._code

    def has_valid_code(self, now: float) -> bool:
        return bool(self._code) and now < self._code_expires_at

    def exchange(self, code: str, now: float) -> str | None:
        """Trade the single-use login code in the dashboard's URL for the session secret; None if it is invalid."""
        if not self.has_valid_code(now) or not _constant_time_equal(code, self._code):
            return None
        self._code = ""
        return self._secret

    def accepts(self, authorization: str) -> bool:
        """Whether an Authorization header contains the secret."""
        return _constant_time_equal(authorization, f"Bearer {self._secret}")


def _constant_time_equal(actual: str, expected: str) -> bool:
    return compare_digest(actual.encode(errors="replace"), expected.encode())
