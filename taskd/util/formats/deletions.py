"""Human-readable explanations of why stored files were deleted."""

from taskd.util.formats.values import format_instant


def deletion_text(reason: str, at_utc: float) -> str:
    """Complete the sentence "the files were …" with when and why they were deleted. `reason` is a DeletionReason."""
    if reason == "cleaned":
        return f"deleted by `taskd clean` at {format_instant(at_utc)}"
    if reason == "purged":
        return f"deleted at {format_instant(at_utc)}, because no listed task kept them any more"
    return (
        f"deleted at {format_instant(at_utc)}, because they were older than finished_age_max and their space was needed"
    )
