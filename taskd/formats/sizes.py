"""Sizes in words. Unlike values.py, this needs no clock, so the core can use it."""

from __future__ import annotations


def format_size(size: int) -> str:
    """A size for people, in powers of 1024 and with three digits: "512B", "1.5KiB", "2GiB". `size_bytes` can read
    it."""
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
