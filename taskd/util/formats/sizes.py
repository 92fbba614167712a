"""Parses and formats byte sizes. Unlike values.py, this needs no clock, so the core can use it."""

import re

SIZE_BYTES_MAX = 1 << 50
NUMBER = r"[0-9]{1,20}(?:\.[0-9]{1,20})?|\.[0-9]{1,20}"
_SIZE = re.compile(rf"({NUMBER})\s*(?:([kmgtp])(i?))?(b?)")
_PREFIXES = "kmgtp"


def parse_size_bytes(text: str) -> int:
    """Parse a size such as "4096", "2GiB", "1.5 MiB", "500MB" or "512k" into bytes. Raises ValueError.

    KiB, MiB, etc. are powers of 1024; KB, MB, etc. are powers of 1000. A bare k, M or G is a power of 1024, as in
    Slurm, ulimit and systemd. Units are case-insensitive.
    """
    match = _SIZE.fullmatch(text.strip().lower())
    if match is None:
        raise ValueError(f"{text!r} is not a size: use a number of bytes, or a value such as 2GiB, 500MB or 512k")
    number, prefix, binary, unit = match.groups()
    base = 1000 if unit and not binary else 1024
    factor = base ** (_PREFIXES.index(prefix) + 1) if prefix else 1
    size: float = float(number) * factor
    if size > SIZE_BYTES_MAX:
        raise ValueError(f"{text!r} is too large for a size: at most 1 PiB")
    return round(size)


def format_size(size: int) -> str:
    """Format a size with binary units and three digits, e.g. "512B", "1.5KiB" or "2GiB".

    `parse_size_bytes` accepts the result.
    """
    if abs(size) < 1024:
        return f"{size}B"
    amount = float(size)
    for prefix in "KMGTP":
        amount /= 1024
        if abs(amount) < 999.5 or prefix == "P":
            break
    if abs(amount) < 9.995:
        digits = f"{amount:.2f}"
    elif abs(amount) < 99.95:
        digits = f"{amount:.1f}"
    else:
        digits = f"{amount:.0f}"
    if "." in digits:
        digits = digits.rstrip("0").rstrip(".")
    return f"{digits}{prefix}iB"
