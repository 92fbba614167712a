"""Responses of GET /v1/services that a real cluster would need 15 minutes or hundreds of services to produce."""

import random
import time
from typing import Any

import msgspec

from taskd.schema.services import CallStatistics, InstanceView, ServiceList, TypeHealth, TypeView

STEPS = 30
STEP_S = 30.0
FAILED_TASK = "01900000-0000-7000-8000-00000000f00d"


def statistics(median_s: float = 0.04, *, failing_steps: int = 0, slow_steps: int = 0) -> CallStatistics:
    """Return a full window with about 100 calls per step. In the last steps, all calls fail or take ten times
    as long.
    """
    generator = random.Random(median_s)
    calls = [generator.randint(80, 120) for _ in range(STEPS)]
    failures = [count if step >= STEPS - failing_steps else 0 for step, count in enumerate(calls)]
    factors = [10 if step >= STEPS - slow_steps else 1 for step in range(STEPS)]
    return CallStatistics(
        calls=sum(calls),
        failures=sum(failures),
        throughput=sum(calls) / (STEPS * STEP_S),
        error_rate=sum(failures) / sum(calls),
        median=median_s,
        p95=2 * median_s,
        calls_series=calls,
        failures_series=failures,
        p95_series=[factor * median_s * generator.uniform(1.7, 2.3) for factor in factors],
        failed_tasks=[FAILED_TASK] if failing_steps else [],
    )


def type_view(name: str, calls: CallStatistics | None, health: TypeHealth = "up") -> TypeView:
    return TypeView(
        type=name,
        health=health,
        instances=3,
        healthy_instances=3 if health == "up" else 0,
        open_calls=4,
        capacity=24,
        backlog=0,
        statistics=calls,
    )


def instance_view(name: str, node_id: int, types: list[str], calls: CallStatistics | None) -> InstanceView:
    return InstanceView(
        name=name,
        kind="service",
        node=f"web{node_id}",
        node_id=node_id,
        url="http://127.0.0.1:8765/",
        types=types,
        health="up",
        open_calls=3,
        capacity=8,
        max_concurrent=8,
        timeout=600,
        retries=0,
        statistics=calls,
    )


def service_list(types: list[TypeView], instances: list[InstanceView]) -> Any:
    """Return the response JSON for a full window."""
    now_utc = time.time()
    since_utc = now_utc - STEPS * STEP_S
    return msgspec.to_builtins(ServiceList(types=types, instances=instances, since=since_utc, at=now_utc, step=STEP_S))


def many_services() -> Any:
    """200 types in 8 services on 3 machines. `shop.job24` recently started failing, and `search` is slow on `web2`."""
    types = []
    instances = []
    for service in ("accounts", "billing", "images", "mail", "orders", "reports", "search", "shop"):
        names = [f"{service}.job{number}" for number in range(25)]
        for number, name in enumerate(names, 1):
            if name == "shop.job24":
                types.append(type_view(name, statistics(failing_steps=2), "failing"))
            else:
                types.append(type_view(name, statistics(0.01 * number)))
        for node_id in (1, 2, 3):
            median_s = 0.6 if (service, node_id) == ("search", 2) else 0.04 + 0.002 * node_id
            instances.append(instance_view(service, node_id, names, statistics(median_s)))
    return service_list(types, instances)
