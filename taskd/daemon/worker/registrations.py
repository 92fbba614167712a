"""Dynamic service registration on a worker, modeled on Consul's agent registration.

Registrations are durable and have no heartbeat or expiry: the connection check shows whether an instance is up. The
settings take precedence. A registration that conflicts with them or with a Python handler, or whose owner lost
permission, is suspended and reported but never deleted.
"""

import asyncio
import shlex
from collections import deque
from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

import msgspec
from msgspec import Struct

from taskd.api.restrictions import RestrictedUsers, check_registration
from taskd.config.services import ServiceDeclaration
from taskd.daemon.worker.services import ServiceInstance, Services
from taskd.errors import ConfigError, Conflict, Forbidden, NotFound, Unavailable
from taskd.schema.services import DeregisteredService, RegisteredService
from taskd.util.formats.limits import SERVICE_TYPES_MAX, SERVICES_MAX
from taskd.util.formats.problem import Problem
from taskd.util.formats.urls import redact_http_url, without_userinfo
from taskd.util.system.private_files import FILE_CHARS_MAX, read_private, save_private

WITHDRAWN_MAX = 1000  # Removed or replaced instances whose deregistration can still be repeated.


class _Registration(Struct, frozen=True):
    declaration: ServiceDeclaration
    owner: str  # a restricted user; empty for an administrator


_decode = msgspec.json.Decoder(dict[str, _Registration]).decode


class Registrations:
    """Combines the registrations in the file `path` with [worker.services], and passes the result to `services`."""

    def __init__(self, path: Path, services: Services, node_name: str) -> None:
        self._path = path
        self._services = services
        self._node_name = node_name
        self._configured: Mapping[str, ServiceDeclaration] = {}
        self._restricted_users: RestrictedUsers = {}
        self._handler_types: frozenset[str] = frozenset()
        self._registered: dict[str, _Registration] = {}
        self._suspended: dict[str, str] = {}  # the reason, by name
        self._withdrawn: deque[tuple[str, str]] = deque(maxlen=WITHDRAWN_MAX)  # names and URLs
        self._load_error = ""
        self._lock = asyncio.Lock()
        self._load()

    def configure(self, configured: Mapping[str, ServiceDeclaration], restricted_users: RestrictedUsers) -> None:
        """Apply the settings at startup and on each reload.

        `configured` holds the services from [worker.services], which take precedence over registrations.
        """
        self._configured = configured
        self._restricted_users = restricted_users
        if self._load_error:
            self._load()
        self._apply()

    def set_handler_types(self, types: Iterable[str]) -> None:
        """Record the task types that Python handlers serve, and suspend registrations that conflict with them."""
        self._handler_types = frozenset(types)
        self._apply()

    def problems(self) -> list[Problem]:
        """Report suspended registrations and an unreadable registrations file."""
        problems = []
        for name, reason in self._suspended.items():
            text = f"the registration of the service {name!r} is suspended: {reason}"
            advice = f"correct the settings, or on that machine: taskd service deregister {shlex.quote(name)}"
            problems.append(Problem("service", text, advice, subject=f"registration {name}"))
        if self._load_error:
            advice = "repair that file or move it away, then run on that machine: taskd reload"
            text = f"the registered services in {self._path} cannot be read"
            problems.append(Problem("service", text, advice, subject=str(self._path), detail=self._load_error))
        return problems

    async def register(self, name: str, declaration: ServiceDeclaration, owner: str) -> RegisteredService:
        """Durably register an HTTP service with this worker, or replace it, and check that it accepts connections.

        Repeating an identical registration only frees the places of the service's abandoned calls.

        Args:
            owner: A restricted user, or empty for an administrator.

        Raises:
            Forbidden: The owner may not register this service, or the name belongs to another user.
            Conflict: The name or a type is in use, or the worker has too many registrations.
            Unavailable: The registration cannot be stored. Nothing has changed.
        """
        # Shielded, so that the file and the memory stay consistent if the client disconnects.
        instance = await asyncio.shield(self._add(name, _Registration(declaration, owner)))
        await self._services.recheck(instance)
        return RegisteredService(
            name=name,
            node=self._node_name,
            url=instance.display_url,
            types=list(declaration.types),
            max_concurrent=declaration.max_concurrent or None,
            timeout=instance.timeout_s,
            retries=declaration.retries,
            health="up" if instance.accepts_connections else "down",
            warnings=[] if instance.accepts_connections else [_unreachable_warning(instance)],
        )

    async def deregister(self, name: str, url: str, owner: str, wait_s: float) -> DeregisteredService:
        """Remove a registration, and wait until its instance has no open calls.

        Args:
            url: Unless empty, only the instance with this URL is removed and awaited. Credentials are not compared.
            owner: A restricted user, or empty for an administrator.

        Raises:
            Forbidden: The registration belongs to another user.
            NotFound: There is no such instance, and none was withdrawn since this daemon started. A misspelled name or
                URL must not look like a successful drain.
            Conflict: The service is in the settings. Or calls are still open after `wait_s`: then `details` has their
                number as `open_calls`, and `removed` as in the response.
            Unavailable: The change cannot be stored. Nothing has changed.
        """
        is_removed = await asyncio.shield(self._remove(name, url, owner))
        draining = [it for it in self._services.draining if it.name == name and _url_matches(it.declaration.url, url)]
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                for instance in draining:
                    assert instance.drained is not None
                    await instance.drained.wait()
        if open_calls := sum(instance.open_calls for instance in draining):
            raise Conflict(
                f"the service {name!r} receives no new calls, but its open calls have not finished: {open_calls}",
                advice="repeat the request to keep waiting",
                details={"open_calls": open_calls, "removed": is_removed},
            )
        return DeregisteredService(name, self._node_name, is_removed)

    async def _add(self, name: str, registration: _Registration) -> ServiceInstance:
        """Validate and persist a registration, and return the service's instance. Idempotent."""
        async with self._lock:
            self._check_owner(name, registration.owner)
            others = {
                other: it.declaration
                for other, it in self._registrations_without(name).items()
                if other not in self._suspended
            }
            self._check_usable(name, registration, self._type_providers(others))
            old = self._registered.get(name)
            # An administrator who repeats a registration does not take over its ownership.
            if old is None or old.declaration != registration.declaration or name in self._suspended:
                # Store it first, so that it keeps its types if an older, suspended registration becomes valid again.
                await self._store({name: registration} | self._registrations_without(name))
            if name in self._suspended:  # The settings or the handlers have changed meanwhile.
                raise Conflict(f"the registration is stored, but suspended: {self._suspended[name]}")
            return self._services.instances[name]

    async def _remove(self, name: str, url: str, owner: str) -> bool:
        """Remove a registration. Return False if it was already removed, so that deregistration is idempotent."""
        async with self._lock:
            self._check_owner(name, owner)
            registration = self._registered.get(name)
            if registration is None and name in self._configured:
                raise Conflict(
                    f"cannot deregister {name!r}: the service is configured in [worker.services]",
                    advice="remove it there, and reload",
                )
            if registration is not None and _url_matches(registration.declaration.url, url):
                await self._store(self._registrations_without(name))
                return True
            if any(old_name == name and _url_matches(old_url, url) for old_name, old_url in self._withdrawn):
                return False
            if registration is None:
                raise NotFound(f"no service {name!r} is registered on {self._node_name}", field="name")
            registered_url = redact_http_url(registration.declaration.url)
            raise NotFound(f"the service {name!r} is registered with another URL: {registered_url}", field="url")

    def _registrations_without(self, name: str) -> dict[str, _Registration]:
        return {other: registration for other, registration in self._registered.items() if other != name}

    def _check_owner(self, name: str, owner: str) -> None:
        """Raise Forbidden if another user registered `name`, unless `owner` is empty (an administrator)."""
        registration = self._registered.get(name)
        if owner and registration is not None and registration.owner != owner:
            raise Forbidden(
                f"the service {name!r} was registered by {registration.owner or 'an administrator'}",
                advice="choose another name, or ask an administrator to deregister it",
            )

    def _type_providers(self, registered: Mapping[str, ServiceDeclaration]) -> dict[str, str]:
        """Map each type that is in use to a description of what serves it."""
        providers = dict.fromkeys(self._handler_types, "a Python handler")
        for name, declaration in self._configured.items():
            providers |= dict.fromkeys(declaration.types, f"the service {name!r} in [worker.services]")
        for name, declaration in registered.items():
            providers |= dict.fromkeys(declaration.types, f"the registered service {name!r}")
        return providers

    def _check_usable(self, name: str, registration: _Registration, type_providers: Mapping[str, str]) -> None:
        """Raise Forbidden if the owner may not register the service, or Conflict if its name or a type is in use."""
        if registration.owner:
            check_registration(registration.owner, registration.declaration, self._restricted_users)
        if name in self._configured:
            raise Conflict(f"a service named {name!r} is already configured in [worker.services]", field="name")
        for type in registration.declaration.types:
            if type in type_providers:
                raise Conflict(f"on this worker, the type {type!r} belongs to {type_providers[type]}", field="types")

    def _apply(self) -> None:
        """Activate the configured services and all usable registrations.

        A registration is suspended, not deleted, if it conflicts with another service or a handler, or if its owner
        lost permission.
        """
        active = dict(self._configured)
        type_providers = self._type_providers({})
        self._suspended = {}
        for name, registration in self._registered.items():
            try:
                self._check_usable(name, registration, type_providers)
            except (Forbidden, Conflict) as error:
                self._suspended[name] = error.problem
            else:
                active[name] = registration.declaration
                type_providers |= dict.fromkeys(registration.declaration.types, f"the registered service {name!r}")
        self._services.set_declarations(active)

    def _load(self) -> None:
        """Read the saved service registrations from disk. A failure is recorded in `_load_error`, not raised."""
        try:
            text = read_private(self._path)
            self._registered = {} if text is None else _decode(text)
        except (ConfigError, msgspec.DecodeError) as error:
            self._load_error = str(error)
        else:
            self._load_error = ""

    async def _store(self, registered: dict[str, _Registration]) -> None:
        """Replace all registrations: persist them, then apply them.

        Raises Conflict if there are too many, and Unavailable if the file cannot be read or written.
        """
        if self._load_error:  # Writing would destroy the registrations in that file.
            raise Unavailable(
                f"{self._path} cannot be read", advice="repair or remove the file, then run: taskd reload"
            )
        text = msgspec.json.encode(registered).decode()
        type_count = sum(len(it.declaration.types) for it in registered.values())
        if len(registered) > SERVICES_MAX or type_count > SERVICE_TYPES_MAX or len(text) >= FILE_CHARS_MAX:
            raise Conflict(
                f"a worker can have at most {SERVICES_MAX} registrations with {SERVICE_TYPES_MAX} types in total",
                advice="deregister those that are no longer needed",
            )
        try:
            await asyncio.to_thread(save_private, self._path, text, force=True)
        except ConfigError as error:
            raise Unavailable(f"nothing was changed, because {error.message}") from None
        for name, old in self._registered.items():
            if name not in registered or registered[name].declaration.url != old.declaration.url:
                self._withdrawn.append((name, old.declaration.url))
        self._registered = registered
        self._apply()


def _unreachable_warning(instance: ServiceInstance) -> str:
    cause = instance.connect_error or "the check has not finished"
    return f"the service receives calls as soon as it accepts connections ({cause})"


def _url_matches(url: str, url_filter: str) -> bool:
    return not url_filter or without_userinfo(url) == without_userinfo(url_filter)
