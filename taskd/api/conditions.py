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


def conditions(upstreams: Iterable[tuple[list[bytes], Condition]]) -> tuple[Condition, ...]:
    """The conditions of a task, one for each upstream task.

    Each item has a list from `Chains.upstreams`, and a condition with the ends that are allowed for that list.
    """
    after: dict[bytes, Condition] = {}
    for ids, wanted in upstreams:
        for place, task_id in enumerate(ids):
            # If an older part of an array has failures, the array fails however its newest retry ends.
            is_decided_by_parts = place == 0 and len(ids) > 1
            old = after.get(task_id, Condition(task_id, allows_failure=True, is_part=True))
            after[task_id] = Condition(
                task_id,
                allows_failure=old.allows_failure and wanted.allows_failure,
                is_part=old.is_part and place > 0,
                allows_success=old.allows_success and (wanted.allows_success or is_decided_by_parts),
            )
    return tuple(after.values())
