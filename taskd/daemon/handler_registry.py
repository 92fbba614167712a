"""Derives task defaults and params validation for a handler type from what connected workers advertise."""

from functools import lru_cache

from msgspec.structs import astuple

from taskd.api.service import HandlerDefaults, ParamsCheck
from taskd.core.tasks.spec import Backoff
from taskd.errors import InvalidRequest
from taskd.protocol.messages import HandlerInfo
from taskd.scheduler.leader.worker_registry import WorkerRegistry
from taskd.util.formats.param_schema import SCHEMA_BYTES_MAX, ParamsValidator

SCHEMAS_MAX = 8  # Schemas checked per task type. Compiling 64 KiB of schemas takes up to 30 ms.
CHECKERS_MAX = 1000

_checker = lru_cache(CHECKERS_MAX)(ParamsValidator)


def find_handler(type: str, registry: WorkerRegistry) -> tuple[HandlerDefaults, ParamsCheck | None]:
    """Return the defaults for tasks of a handler type, and a function that validates their params.

    If workers declare the handler differently, the most generous defaults apply. The check is None if no worker
    declares the handler, or if its schemas are too many or too large. A service's timeout and retries come from the
    instance that runs the attempt, and so do the retries of a type that nobody declares yet.
    """
    declarations = _declarations(type, registry)
    has_service = any(type in worker.services for worker in registry)
    if not declarations:
        return HandlerDefaults(retries=None, is_declared=has_service), None
    timeouts_s = [handler.timeout_s for handler in declarations]
    backoff = next((handler.backoff for handler in declarations if handler.backoff is not None), None)
    defaults = HandlerDefaults(
        retries=None if has_service else max(handler.retries for handler in declarations),
        timeout_s=max(timeouts_s) if all(timeouts_s) else 0.0,  # 0 means no timeout.
        queue=next((handler.queue for handler in declarations if handler.queue), "default"),
        backoff=None if backoff is None else Backoff(*astuple(backoff)),
    )
    schemas = {handler.schema for handler in declarations}
    if len(schemas) > SCHEMAS_MAX or sum(map(len, schemas)) > SCHEMA_BYTES_MAX:
        return defaults, None  # The worker checks the params.
    checkers = [_checker(schema) for schema in schemas]

    def check(params: bytes) -> None:
        """Raise InvalidRequest unless the schema of at least one worker accepts the params."""
        for checker in checkers:
            if (mismatch := checker.check(params)) is None:
                return
        raise InvalidRequest(f"the params do not match the handler {type!r}: {mismatch}", field="params")

    return defaults, check


def _declarations(type: str, registry: WorkerRegistry) -> list[HandlerInfo]:
    """Return each connected worker's declaration of this handler type."""
    found = []
    for worker in registry:
        if not worker.is_connected or type not in worker.types or type in worker.services:
            continue
        for handler in worker.offer.handlers:
            if handler.type == type:
                found.append(handler)
    return found
