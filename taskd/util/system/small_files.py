"""Reads small text files that a machine may lack, such as those in /proc and /sys."""

from __future__ import annotations

from pathlib import Path


def read_or_empty(path: Path) -> str:
    """The text of a file, without white space around it. Empty if the file cannot be read."""
    try:
        return path.read_text(errors="replace").strip()
    except OSError:
        return ""
