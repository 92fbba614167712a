"""The conditions of `after`, as users write them: `ID`, `any:ID` and `failed:ID`."""

from __future__ import annotations

from collections.abc import Iterable

from taskd.core.tasks.spec import Condition
from taskd.protocol.messages import id_text

ANY = "any:"
FAILED = "failed:"


def read_condition(text: str) -> tuple[str, Condition]:
    """The text that names the upstream task, and the condition, whose `id` is still empty."""
    if text.startswith(ANY):
        return text.removeprefix(ANY), Condition(b"", allows_failure=True)
    if text.startswith(FAILED):
        return text.removeprefix(FAILED), Condition(b"", allows_failure=True, allows_success=False)
    return text, Condition(b"")


def condition_texts(condition: Condition) -> list[str]:
    """A condition as users write it. It takes two texts if it asks for both the success and the failure of a task."""
    upstream = id_text(condition.id)
    texts = []
    if not condition.allows_failure:
        texts.append(upstream)
    if not condition.allows_success:
        texts.append(FAILED + upstream)
    return texts or [ANY + upstream]


def conditions(wanted: Iterable[Condition]) -> tuple[Condition, ...]:
    """One condition for each upstream task, which allows the ends that all wanted conditions allow."""
    after: dict[bytes, Condition] = {}
    for new in wanted:
        old = after.get(new.id, new)
        after[new.id] = Condition(
            new.id,
            allows_failure=old.allows_failure and new.allows_failure,
            allows_success=old.allows_success and new.allows_success,
        )
    return tuple(after.values())
