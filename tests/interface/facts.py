"""Lists the interface guaranteed by docs/reference/compatibility.md, one fact per line.

`python -m tests.interface.facts` adds new facts to the text files in this directory. It never removes any.
"""

import inspect
import json
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import click
from msgspec import Struct

from taskd.api.routes import openapi_document
from taskd.cli.main import cli
from taskd.config.settings import SETTINGS
from taskd.core.tasks import queue_settings, schedule, spec
from taskd.protocol.frames import encode
from taskd.protocol.messages import PROTOCOL_VERSION
from tests.support.message_samples import ONE_OF_EACH

HERE = Path(__file__).parent
REFERENCE = HERE.parents[1] / "docs/reference"
# The settings reference uses this marker for settings that the compatibility guarantee excludes.
INTERNAL = "Internal timer"


def commands(command: click.Command = cli, path: str = "taskd") -> Iterator[str]:
    yield path
    for option in command.params:
        if isinstance(option, click.Option):
            yield from (f"{path} {name}{'' if option.is_flag else ' VALUE'}" for name in option.opts)
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            if (subcommand := command.get_command(context, name)) and not subcommand.hidden:
                yield from commands(subcommand, f"{path} {name}")


def http_api() -> Iterator[str]:
    document = json.loads(openapi_document())
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            request = f"{method.upper()} {path}"
            for parameter in operation.get("parameters", ()):
                yield f"{request} takes {parameter['name']}: {_type_of(parameter['schema'])}"
            bodies = {"takes": operation.get("requestBody", {}), "answers": operation["responses"].get("200", {})}
            for verb, body in bodies.items():
                for media_type, content in body.get("content", {}).items():
                    yield f"{request} {verb} {media_type}: {_type_of(content.get('schema', {}))}"
            yield request
    for name, schema in document["components"]["schemas"].items():
        for field, kind in schema.get("properties", {}).items():
            yield f"{name}.{field}: {_type_of(kind)}{', required' if field in schema.get('required', ()) else ''}"
            yield from (f"{name}.{field} can be {value}" for value in kind.get("enum", ()))


def _type_of(schema: dict[str, Any]) -> str:
    if "$ref" in schema:
        return str(schema["$ref"]).rpartition("/")[2]
    if choices := schema.get("anyOf") or schema.get("oneOf"):
        return " or ".join(sorted(map(_type_of, choices)))
    if isinstance(inner := schema.get("items") or schema.get("additionalProperties"), dict):
        return f"{schema['type']} of ({_type_of(inner)})"
    return str(schema.get("type", "any"))


def python_api() -> Iterator[str]:
    for name in re.findall(r"^\.\. auto\w+:: (\S+)$", (REFERENCE / "python-api.md").read_text(), re.MULTILINE):
        public = resolve_name(name)
        yield from _with_parameters(name, public)
        classes = public.__mro__ if inspect.isclass(public) else ()
        for cls in (cls for cls in classes if cls.__module__.startswith("taskd")):
            for member, value in (vars(cls) | inspect.get_annotations(cls)).items():
                if not member.startswith("_") or (member == "__init__" and inspect.isfunction(value)):
                    yield from _with_parameters(f"{name}.{member}", value)


def _with_parameters(name: str, value: object) -> Iterator[str]:
    yield name
    parameters = inspect.signature(value).parameters.values() if inspect.isfunction(value) else ()
    for position, parameter in enumerate(parameters):
        if parameter.kind is parameter.KEYWORD_ONLY:
            yield f"{name} takes {parameter.name}"
        elif parameter.name != "self" and parameter.kind is not parameter.VAR_KEYWORD:
            yield f"{name} takes {parameter.name} at place {position}"


def settings() -> Iterator[str]:
    sections = (REFERENCE / "settings.md").read_text().split("\n### ")
    internal = {section.split()[0] for section in sections[1:] if INTERNAL in " ".join(section.split())}
    yield from SETTINGS.keys() - internal


def messages() -> Iterator[str]:
    for message in ONE_OF_EACH:
        yield f"{type(message).__name__} {encode(message).hex()}"


def stored_fields() -> Iterator[str]:
    """The encoded names of the fields in stored tasks, queues and schedules, which a rename must not change."""
    for module in (spec, schedule, queue_settings):
        for _, struct in inspect.getmembers(module, inspect.isclass):
            if issubclass(struct, Struct) and not struct.__struct_config__.array_like:
                yield from (f"{struct.__name__}.{name}" for name in struct.__struct_encode_fields__)


FACTS: dict[str, Callable[[], Iterator[str]]] = {
    "commands.txt": commands,
    "http-api.txt": http_api,
    "python-api.txt": python_api,
    "settings.txt": settings,
    "stored-fields.txt": stored_fields,
    f"protocol-{PROTOCOL_VERSION}.txt": messages,
}


def pinned(name: str) -> set[str]:
    path = HERE / name
    return set(path.read_text().splitlines()) if path.exists() else set()


if __name__ == "__main__":
    for file_name, facts in FACTS.items():
        lines = sorted(pinned(file_name) | set(facts()))
        (HERE / file_name).write_text("".join(f"{line}\n" for line in lines))
