"""Resolving a task type's declared defaults when workers advertise different ones."""

import pytest

from taskd.api.service import HandlerDefaults
from taskd.daemon.handler_registry import find_handler
from taskd.errors import InvalidRequest
from taskd.protocol.messages import HandlerInfo, Offer, ServiceInfo
from taskd.scheduler.leader.worker_registry import WorkerRegistry


def offer(registry: WorkerRegistry, node_id: int, *services: ServiceInfo, handler: HandlerInfo | None = None) -> None:
    worker = registry.get_or_add(node_id)
    worker.is_connected = True
    worker.set_offer(Offer(1, {}, {}, (), () if handler is None else (handler,), services=services))


def test_service_with_same_task_type_does_not_override_handler_schema_and_timeout() -> None:
    schema = b'{"type": "object", "properties": {"path": {}}, "required": ["path"]}'
    registry = WorkerRegistry()
    offer(registry, 1, ServiceInfo("resize", ("resize",)))
    assert find_handler("resize", registry)[1] is None
    offer(registry, 2, handler=HandlerInfo("resize", schema, timeout_s=60.0))
    defaults, check = find_handler("resize", registry)
    assert defaults.timeout_s == 60.0
    assert check is not None
    with pytest.raises(InvalidRequest, match="path"):
        check(b"{}")


def test_only_a_type_that_handlers_alone_declare_gets_its_retries_at_submission() -> None:
    registry = WorkerRegistry()
    assert find_handler("mail", registry)[0] == HandlerDefaults(retries=None, is_declared=False)
    offer(registry, 1, ServiceInfo("shop", ("mail",), retries=5))
    assert find_handler("mail", registry)[0] == HandlerDefaults(retries=None)
    offer(registry, 2, handler=HandlerInfo("mail", b"{}", retries=2))
    assert find_handler("mail", registry)[0].retries is None
    offer(registry, 1)
    assert find_handler("mail", registry)[0].retries == 2
