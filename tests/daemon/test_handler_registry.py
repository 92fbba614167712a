"""Resolving a task type's declared defaults when workers advertise different ones."""

import pytest

from taskd.daemon.handler_registry import find_handler
from taskd.errors import InvalidRequest
from taskd.protocol.messages import HandlerInfo, Offer, ServiceInfo
from taskd.scheduler.leader.worker_registry import DECLARATIONS_MAX, WorkerRegistry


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


def test_default_retries_come_from_last_registered_service_and_persist_after_it_leaves() -> None:
    registry = WorkerRegistry()
    assert not find_handler("mail", registry)[0].is_declared
    offer(registry, 1, ServiceInfo("shop", ("mail",), retries=5))
    offer(registry, 2, ServiceInfo("shop", ("mail",), "down", retries=2))
    offer(registry, 1, ServiceInfo("shop", ("mail",), "down", retries=5), ServiceInfo("other", ("other",)))
    assert find_handler("mail", registry)[0].retries == 2
    offer(registry, 1)
    offer(registry, 2)
    assert find_handler("mail", registry)[0].retries == 2


def test_service_with_many_task_types_does_not_evict_default_retries_of_another() -> None:
    registry = WorkerRegistry()
    offer(registry, 1, ServiceInfo("billing", ("charge",), retries=3))
    offer(registry, 2, ServiceInfo("flood", tuple(f"shop.{number}" for number in range(DECLARATIONS_MAX))))
    assert find_handler("charge", registry)[0].retries == 3


def test_new_leader_learns_default_retries_from_draining_service_instance() -> None:
    registry = WorkerRegistry()
    offer(registry, 1, ServiceInfo("shop", ("mail",), "draining", retries=2))
    offer(registry, 1)
    assert find_handler("mail", registry)[0].retries == 2
