"""Event and message dispatch tables. mypy does not check that each key matches its handler's parameter type."""

from collections.abc import Callable
from typing import Any, get_args, get_type_hints

import pytest

from taskd.scheduler import scheduler
from taskd.scheduler.election import leadership
from taskd.scheduler.leader import leader
from taskd.worker.state import worker

TABLES = (
    scheduler.ON_EVENT, scheduler.ON_MESSAGE, leadership.ON_EVENT, leadership.ON_MESSAGE, leader.ON_CLIENT,
    leader.ON_WORKER, worker.ON_EVENT, worker.ON_MESSAGE,
)  # fmt: skip


@pytest.mark.parametrize(
    ("kind", "function"),
    [pytest.param(*row, id=row[1].__qualname__) for table in TABLES for row in table.items()],
)
def test_each_dispatch_table_handler_accepts_its_event_or_message_type(
    kind: type, function: Callable[..., None]
) -> None:
    hints: dict[str, Any] = get_type_hints(function)
    annotation = hints.get("event") or hints["message"]
    assert any(issubclass(kind, accepted) for accepted in get_args(annotation) or (annotation,))
