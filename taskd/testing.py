"""For tests of handlers: runs code as if it were a task."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from tempfile import NamedTemporaryFile
from typing import Any

import msgspec

from taskd.handler import Current, checked_fraction, enter, enter_secrets
from taskd.json_form import to_json

TASK_ID = "01900000-0000-7000-8000-000000000000"


class TaskInTest(Current, frozen=True):
    """What `as_task` gives. `reported` has the progress that was reported, as (fraction, text)."""

    reported: list[tuple[float | None, str]] = msgspec.field(default_factory=list)

    def progress(self, fraction: float | None, text: str = "") -> None:
        """See Current."""
        self.reported.append((checked_fraction(fraction), str(text)))


@contextmanager
def as_task(
    *,
    task_id: str = TASK_ID,
    attempt: int = 1,
    fence: str = "1.1.1",
    secrets: Mapping[str, str] | None = None,
    index: int | None = None,
    item: str = "",
    inputs: Iterable[Mapping[str, Any]] = (),
) -> Iterator[TaskInTest]:
    """Make `taskd.current()` answer within the block, as it does in a worker:

    with as_task(attempt=2, secrets={"TOKEN": "x"}, inputs=[{"result": 3}]):
        assert resize("a.jpg") == {"width": 640}

    Raises TypeError or ValueError for `inputs` that no task could have returned, such as NaN.
    """
    with NamedTemporaryFile(buffering=0) as file:
        for place, one in enumerate(inputs):
            file.write(to_json(one, f"inputs[{place}]", is_result=True) + b"\n")
        current = TaskInTest(task_id, attempt, fence, index, item, file.name)
        tokens = enter(lambda: current), enter_secrets(secrets or {})
        try:
            yield current
        finally:
            for token in tokens:
                token.var.reset(token)  # type: ignore[arg-type]  # each token belongs to one variable
