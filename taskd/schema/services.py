"""API schemas for services: registration, discovery and call statistics."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, UnsetType

from taskd.schema.base import RequestBody, ResponseBody
from taskd.schema.tasks import Duration, Name
from taskd.util.formats.limits import RETRIES_MAX, SERVICE_CONCURRENCY_MAX, SERVICE_TYPES_MAX

URL_CHARS_MAX = 1000

InstanceHealth = Literal["up", "failing", "down", "draining", "paused", "offline"]
TypeHealth = Literal["up", "degraded", "failing", "down", "no_instance"]


class ServiceRequest(RequestBody, frozen=True):
    """A service declaration. It fully replaces any earlier declaration with the same name.

    `types` defaults to the service's name. `max_concurrent` limits in-flight calls to this instance; without it, each
    call takes a slot. `timeout` (0: none; default: ten minutes) and `retries` apply to tasks that do not set their
    own.
    """

    url: Annotated[str, Meta(max_length=URL_CHARS_MAX)]
    types: Annotated[tuple[Name, ...], Meta(min_length=1, max_length=SERVICE_TYPES_MAX)] | UnsetType = UNSET
    max_concurrent: Annotated[int, Meta(ge=1, le=SERVICE_CONCURRENCY_MAX)] | UnsetType = UNSET
    timeout: Duration | UnsetType = UNSET
    retries: Annotated[int, Meta(ge=0, le=RETRIES_MAX)] | UnsetType = UNSET


class RegisteredService(ResponseBody, frozen=True):
    """A durable service registration. `health` is the result of the first connection check: a service that is `down`
    receives calls as soon as it accepts connections. `timeout` is in seconds. `url` is shown without its secrets."""

    name: str
    node: str
    url: str
    types: list[str]
    max_concurrent: int | None
    timeout: float
    retries: int
    health: Literal["up", "down"]
    warnings: list[str] = []


class DeregisteredService(ResponseBody, frozen=True):
    """Confirms that the instance has no in-flight calls and will receive no new ones. `removed` is false if an earlier
    request already removed or replaced it.
    """

    name: str
    node: str
    removed: bool


class CallStatistics(ResponseBody, frozen=True):
    """The calls that finished in the window of `ServiceList`. Each attempt is a call, unless it was cancelled.

    `throughput` is calls per second, and `error_rate` is from 0 to 1. The latencies `median` and `p95` are in seconds,
    accurate to 5 %, and null without calls. Each `*_series` has one value per step, oldest first; the last step is
    still in progress. `failed_tasks` lists the tasks of the latest failed calls, newest first, even if a retry
    succeeded.
    """

    calls: int
    failures: int
    throughput: float
    error_rate: float
    median: float | None
    p95: float | None
    calls_series: list[int]
    failures_series: list[int]
    p95_series: list[float | None]
    failed_tasks: list[str]


class InstanceView(ResponseBody, frozen=True):
    """A service on one worker, or all Python handlers of one worker (`kind` is `handlers`, and `name` is empty).

    `health` is `failing` if the latest calls of one of its types failed, and `down` if it accepts no connections. It is
    `paused` if its worker is unavailable, and `offline` if that worker is not connected. `capacity` is
    `max_concurrent`, or else what the worker's slots allow. Only administrators see `url`. `statistics` is null if the
    caller may not see them, or if the leader tracks too many instances. `oldest_call` is the age of the oldest
    in-flight call in seconds, or null without one. `abandoned_calls` were cancelled or timed out, but the service has
    not responded yet. They use capacity in addition to `open_calls`."""

    name: str
    kind: Literal["service", "handlers"]
    node: str
    node_id: int
    url: str
    types: list[str]
    health: InstanceHealth
    open_calls: int
    capacity: int
    max_concurrent: int | None
    timeout: float | None
    retries: int | None
    statistics: CallStatistics | None
    oldest_call: float | None = None
    abandoned_calls: int = 0


class TypeView(ResponseBody, frozen=True):
    """A task type that has an instance, a backlog or recent calls.

    `healthy_instances` counts instances that accept calls and whose latest calls of this type did not fail. `health` is
    `up` if all `instances` are healthy, and `degraded` if only some are. Otherwise it is `failing` if an instance still
    accepts calls, or else `down` or `no_instance`. `capacity` covers the instances that accept calls; an instance's
    capacity is shared among its types. `backlog` counts tasks that are ready but have not started.
    `abandoned_calls` is the sum for those instances, across all their types.
    """

    type: str
    health: TypeHealth
    instances: int
    healthy_instances: int
    open_calls: int
    capacity: int
    backlog: int
    statistics: CallStatistics | None
    abandoned_calls: int = 0


class ServiceList(ResponseBody, frozen=True):
    """All services and Python handlers. The statistics cover the time from `since` to `at`: the last 15 minutes, or
    less if the leader has changed since then. One step of a series is `step` seconds long."""

    types: list[TypeView]
    instances: list[InstanceView]
    since: float
    at: float
    step: float
