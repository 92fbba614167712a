"""Reads small text files that may not exist, such as those in /proc and /sys."""

from pathlib import Path


def read_or_empty(path: Path) -> str:
    """Return a file's text, stripped of surrounding whitespace, or "" if it cannot be read."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
