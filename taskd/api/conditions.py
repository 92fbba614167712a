"""Parses and formats the conditions in `after`: `ID`, `any:ID` and `failed:ID`."""

from collections.abc import Iterable

from taskd.core.tasks.spec import Condition
from taskd.protocol.messages import id_text

ANY = "any:"
FAILED = "failed:"


def parse_condition(text: str) -> tuple[str, Condition]:
    """Split a string such as `any:train` into the upstream task's name and the condition.

    The condition's `id` is empty; the caller fills it in after resolving the name.
    """
    if text.startswith(ANY):
        return text.removeprefix(ANY), Condition(b"", allows_failure=True)
    if text.startswith(FAILED):
        return text.removeprefix(FAILED), Condition(b"", allows_failure=True, allows_success=False)
    return text, Condition(b"")


def format_condition(condition: Condition) -> list[str]:
    """Format a dependency as it is written in `after`: `ID`, `failed:ID` or `any:ID`.

    One that requires both success and failure needs two strings.
    """
    upstream = id_text(condition.id)
    texts = []
    if not condition.allows_failure:
        texts.append(upstream)
    if not condition.allows_success:
        texts.append(FAILED + upstream)
    return texts or [ANY + upstream]


def merge_conditions(conditions: Iterable[Condition]) -> tuple[Condition, ...]:
    """Merge conditions on the same upstream task. An outcome is allowed only if all of them allow it."""
    after: dict[bytes, Condition] = {}
    for new in conditions:
        old = after.get(new.id, new)
        after[new.id] = Condition(
            new.id,
            allows_failure=old.allows_failure and new.allows_failure,
            allows_success=old.allows_success and new.allows_success,
        )
    return tuple(after.values())
