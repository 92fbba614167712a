"""Parses service declarations. [worker.services] and `PUT /v1/node/services/NAME` share the same fields and rules."""

from collections.abc import Mapping
from typing import Any

from msgspec import Struct, to_builtins

from taskd.config import rules
from taskd.util.formats.limits import (
    BUILT_IN_TYPES,
    DURATION_S_MAX,
    RETRIES_MAX,
    SERVICE_CONCURRENCY_MAX,
    SERVICE_TYPES_MAX,
    SERVICES_MAX,
    TYPE_PATTERNS_MAX,
)
from taskd.util.formats.urls import redact_http_url

_NOT_BUILT_IN = rf"(?!(?:{'|'.join(BUILT_IN_TYPES)})$)"
_BUILT_IN_TEXT = ", ".join(BUILT_IN_TYPES)
_TYPE = rules.text(rf"{_NOT_BUILT_IN}[\w.:/\\-]{{1,255}}", f"letters, digits and _.:/\\-, but none of {_BUILT_IN_TEXT}")
_FIELDS = {
    "url": rules.http_url(),
    "types": rules.list_of(_TYPE, items_max=SERVICE_TYPES_MAX),
    "max_concurrent": rules.integer(1, SERVICE_CONCURRENCY_MAX),
    "timeout": rules.duration(0, DURATION_S_MAX),
    "retries": rules.integer(0, RETRIES_MAX),
}

TYPE_PATTERNS = rules.list_of(
    rules.text(rf"{_NOT_BUILT_IN}[\w.:/\\*-]{{1,255}}", f'a type or a pattern such as "shop.*", not {_BUILT_IN_TEXT}'),
    items_max=TYPE_PATTERNS_MAX,
)


class ServiceDeclaration(Struct, frozen=True, omit_defaults=True):
    """What a service declares about one of its instances."""

    url: str  # may contain a password
    types: tuple[str, ...]
    max_concurrent: int = 0  # 0: each call takes a slot of the worker instead
    timeout: float | None = None  # seconds; 0: none; None: the default for HTTP calls
    retries: int = 0

    def as_setting(self, name: str) -> object:
        """Return the value for `taskd config show`: the short form if possible, with URL secrets removed."""
        url = redact_http_url(self.url)
        return url if self == ServiceDeclaration(self.url, (name,)) else to_builtins(self) | {"url": url}


class InvalidDeclaration(ValueError):
    """A declaration has an invalid or unknown field. The message never includes a URL."""

    def __init__(self, field: str, problem: str) -> None:
        super().__init__(f"{field} {problem}")
        self.field = field
        self.problem = problem


def read_declaration(name: str, fields: Mapping[str, object]) -> ServiceDeclaration:
    """Validate a service's name and its fields, as decoded from TOML or JSON. Raises InvalidDeclaration."""
    _read_field("name", _TYPE, name)
    for field in fields:
        if field not in _FIELDS:
            problem = f"is not one of {', '.join(_FIELDS)}"
            suggestion = rules.did_you_mean(field, _FIELDS)
            raise InvalidDeclaration(field, f"{problem}; {suggestion}" if suggestion else problem)
    if "url" not in fields:
        raise InvalidDeclaration("url", "is missing")
    values = {field: _read_field(field, _FIELDS[field], value) for field, value in fields.items()}
    if not values.setdefault("types", (name,)):
        raise InvalidDeclaration("types", "must not be empty")
    return ServiceDeclaration(**values)


def _read_field(field: str, rule: rules.Rule, value: object) -> Any:
    try:
        return rule.read(value)
    except ValueError as error:
        raise InvalidDeclaration(field, f"must be {rule.allowed}" + (f"; {error}" if str(error) else "")) from None


def _read_table(value: object) -> dict[str, ServiceDeclaration]:
    """Parse the [worker.services] table into declarations by name. Raises ValueError if two share a task type."""
    if not isinstance(value, dict) or len(value) > SERVICES_MAX:
        raise ValueError
    declarations = {}
    names_by_type: dict[str, str] = {}
    for name, declared in value.items():
        try:
            declarations[name] = read_declaration(name, declared if isinstance(declared, dict) else {"url": declared})
        except InvalidDeclaration as error:
            raise ValueError(f"{name!r} is invalid: {error}") from None
        for type in declarations[name].types:
            if names_by_type.setdefault(type, name) != name:
                raise ValueError(f"{names_by_type[type]!r} and {name!r} both have the type {type!r}")
    if len(names_by_type) > SERVICE_TYPES_MAX:
        raise ValueError(f"the services have more than {SERVICE_TYPES_MAX} types in total")
    return declarations


SERVICES = rules.Rule(
    f"a table of at most {SERVICES_MAX} services, each a URL or a table with {', '.join(_FIELDS)}",
    _read_table,
    rules.table_of(_FIELDS["url"], _TYPE).from_text,
)
