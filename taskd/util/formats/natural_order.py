"""Natural sort order: m2 before m10."""

import re

_DIGITS_MAX = 20


def natural_key(name: str) -> tuple[str, str]:
    """Return a sort key that compares runs of digits numerically."""
    return re.sub(r"[0-9]+", lambda digits: digits[0].zfill(_DIGITS_MAX), name), name
