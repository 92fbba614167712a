"""Why stored files are gone, in words."""

from __future__ import annotations

from taskd.formats.values import format_instant


def deletion_text(reason: str, at_s: float) -> str:
    """The words after "the files were". `reason` is a DeletionReason, and `at_s` is UTC."""
    if reason == "cleaned":
        return f"deleted by `taskd clean` at {format_instant(at_s)}"
    if reason == "purged":
        return f"deleted at {format_instant(at_s)}, because no listed task kept them any more"
    return f"deleted at {format_instant(at_s)}, because they were older than finished_age_max and their room was needed"
