"""Helpers that submit tasks to the fake service and inspect the outcome."""

from typing import Any

from taskd.core.tasks.spec import TaskSpec, decode_spec
from taskd.protocol.messages import id_text
from tests.support.fake_service import FakeService


async def submit_spec(service: FakeService, **task: Any) -> TaskSpec:
    task_id = await service.add(task)
    (new,) = service.submissions[-1]
    assert id_text(new.id) == task_id
    assert decode_spec(new.spec_bytes) == new.spec
    return new.spec


async def submit_rejected(service: FakeService, *tasks: dict[str, Any]) -> tuple[int, str | None, str]:
    """Submit tasks that must be rejected, and return the status, field and message. Several are sent as a list."""
    status, response = await service.call("POST", "/v1/tasks", tasks[0] if len(tasks) == 1 else list(tasks))
    assert service.submissions == [], "no task may be accepted"
    return status, response["error"].get("field"), response["error"]["message"]
