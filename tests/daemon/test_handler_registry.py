"""What a type declares, when workers offer it in different ways."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from taskd.daemon.handler_registry import find_handler
from taskd.errors import InvalidRequest
from taskd.protocol.messages import HandlerInfo, Offer


def worker_with(handler: HandlerInfo, *services: str) -> Any:
    return SimpleNamespace(is_connected=True, types={handler.type}, offer=Offer(1, {}, {}, services, (handler,)))


def test_a_service_of_the_same_type_does_not_remove_what_a_handler_declares() -> None:
    schema = b'{"type": "object", "properties": {"path": {}}, "required": ["path"]}'
    handler = worker_with(HandlerInfo("resize", schema, timeout_s=60.0))
    service = worker_with(HandlerInfo("resize", b"{}"), "resize")
    defaults, check = find_handler("resize", [service, handler])
    assert (defaults.timeout_s, find_handler("resize", [service])[1]) == (60.0, None)
    assert check is not None
    with pytest.raises(InvalidRequest, match="path"):
        check(b"{}")
