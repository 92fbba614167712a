"""The leader's account of the calls that it has assigned to one worker's services.

A service that declares `max_concurrent` has its own capacity, so its calls take no slot and no default share of CPUs.
A *throttled* call was prefetched beyond that capacity, and waits on the worker until an earlier call finishes.
"""

from collections.abc import Container, Iterator
from itertools import islice
from math import inf

from taskd.core.tasks.task import Task
from taskd.protocol.messages import Offer, ServiceInfo


class LimitedService:
    """A service instance with `max_concurrent`, and the calls assigned to it."""

    __slots__ = ("calls", "capacity", "info", "prefetch_load_max")

    def __init__(self, info: ServiceInfo) -> None:
        self.info = info
        self.capacity = max(0, info.max_concurrent - info.abandoned_calls)
        self.calls: dict[bytes, Task] = {}  # in assignment order
        # The lowest load limit of the class queues that found it full. Prefetching beyond that would starve them.
        self.prefetch_load_max = inf

    @property
    def load_with_call(self) -> float:
        """The service's load with one more call. Above 1, that call would be throttled."""
        return (len(self.calls) + self.info.abandoned_calls + 1) / self.info.max_concurrent

    @property
    def free(self) -> int:
        return max(0, self.capacity - len(self.calls))

    def open_calls(self) -> Iterator[Task]:
        return islice(self.calls.values(), self.capacity)

    def throttled_calls(self) -> list[Task]:
        return list(islice(self.calls.values(), self.capacity, None))


class ServiceCalls:
    """One worker's services by task type, and the calls assigned to those with `max_concurrent`."""

    def __init__(self) -> None:
        # Includes draining instances, and withdrawn ones whose calls the worker has not reported yet.
        self.instances: dict[str, ServiceInfo] = {}
        self.limited: dict[str, LimitedService] = {}  # by type
        self.count = 0
        self.abandoned_count = 0
        self._services: list[LimitedService] = []
        self._lowest_load: float | None = None  # cache; reset on every change

    def set_offer(self, offer: Offer, assigned_types: Container[str]) -> None:
        """Index the offer's services, and forget all calls, which the caller must count again."""
        instances = {type: instance for type, instance in self.instances.items() if type in assigned_types}
        for instance in sorted(offer.services, key=lambda instance: instance.state != "draining"):
            instances |= dict.fromkeys(instance.types, instance)
        for handler in offer.handlers:
            instances.pop(handler.type, None)
        # The worker counts calls by service name, and applies the current declaration.
        by_name = {instance.name: instance for instance in (*instances.values(), *offer.services)}
        services = {name: LimitedService(instance) for name, instance in by_name.items() if instance.max_concurrent}
        self.instances = instances
        self.limited = {type: services[it.name] for type, it in instances.items() if it.name in services}
        self.count = 0
        self.abandoned_count = sum(instance.abandoned_calls for instance in offer.services)
        self._services = list(services.values())
        self._lowest_load = None

    def add(self, service: LimitedService, task: Task) -> None:
        service.calls[task.id] = task
        self.count += 1
        self._lowest_load = None

    def remove(self, service: LimitedService, task: Task) -> None:
        del service.calls[task.id]
        self.count -= 1
        self._lowest_load = None

    def allow_prefetching(self) -> None:
        """Lift the services' prefetch limits, because placement is about to reconsider all waiting class queues."""
        for service in self._services:
            service.prefetch_load_max = inf

    @property
    def lowest_load(self) -> float:
        """The lowest `load_with_call` of any service, or inf if there is none."""
        if self._lowest_load is None:
            self._lowest_load = min((service.load_with_call for service in self._services), default=inf)
        return self._lowest_load

    @property
    def open_count(self) -> int:
        return sum(min(len(service.calls), service.capacity) for service in self._services)

    def overloaded(self) -> list[LimitedService]:
        """Return the services that have throttled calls."""
        return [service for service in self._services if len(service.calls) > service.capacity] if self.count else []

    def open_calls(self) -> list[Task]:
        return [call for service in self._services for call in service.open_calls()] if self.count else []

    def throttled_calls(self) -> list[Task]:
        return [call for service in self.overloaded() for call in service.throttled_calls()]
