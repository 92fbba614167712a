"""Resolves the local directory for a task's files from a template such as `--to 'runs/{lr}-{#}'`."""

import os
import re
from collections.abc import Iterable, Mapping, Sequence

from taskd.client.responses import Result
from taskd.errors import InvalidRequest
from taskd.util.formats.placeholders import NAME_PATTERN, PARTS, Placeholders

_PLACEHOLDER = re.compile(rf"(?<!\{{)\{{((?:{NAME_PATTERN})?(?:\.(?:{'|'.join(PARTS)}))?)\}}")


def directory_for(template: str, result: Result) -> str:
    """Fill the placeholders of `--to` with the values of a task.

    Raises InvalidRequest for an unknown placeholder, and if the values would add `..` or a hidden name to the path.
    """
    if "{" not in template:
        return template
    names = valid_names(result.parameters)
    _check_placeholders(template, names)
    if result.index is None:
        return template.replace("{#}", result.id)
    return _fill_template(template, Placeholders(names), result.parameters, result.index)


def check_values(template: str, names: Sequence[str], tasks: Iterable[tuple[int, Sequence[str]]]) -> None:
    """Check, before a sweep runs, that the `--to` template gives a valid directory for each of its tasks.

    `tasks` yields (index, values of the parameters `names`). Raises the InvalidRequest that `directory_for` would.
    """
    placeholders = Placeholders(names)
    if placeholders.names_in(template):
        for index, values in tasks:
            _fill_template(template, placeholders, dict(zip(names, values, strict=True)), index)


def _fill_template(template: str, placeholders: Placeholders, values: Mapping[str, str], index: int) -> str:
    """Return one array task's directory. Raises InvalidRequest if its values make the path unsafe."""
    directory = placeholders.fill(template, values, index, _validate_value)
    has_new_parent = directory.split("/").count("..") > template.split("/").count("..")
    if has_new_parent or _count_hidden(directory) > _count_hidden(template):
        raise InvalidRequest(f"--to {template} would become {directory}: use {{#}}")
    return directory


def _count_hidden(path: str) -> int:
    """Count the path components that begin with a dot, to stop sweep values from steering `--to` into one.

    The filled path has to be checked as a whole: the values "." and "ssh" are each harmless, but join into ".ssh".
    """
    return sum(component.startswith(".") and component != "." for component in path.split("/"))


def fixed_prefix(template: str) -> str:
    """Return the directory common to all tasks: the part of `--to` before its first placeholder."""
    return template if "{" not in template else os.path.dirname(template.partition("{")[0]) or "."


def check_template(template: str, names: Sequence[str] | None) -> None:
    """Raise InvalidRequest if `--to` has an unknown placeholder, or its nearest existing directory is not writable.

    `names` are the task's parameters; None if they are not known.
    """
    if names is not None:
        _check_placeholders(template, names)
    existing = os.path.abspath(fixed_prefix(template))
    while not os.path.lexists(existing) and existing != os.path.dirname(existing):
        existing = os.path.dirname(existing)
    if not (os.path.isdir(existing) and os.access(existing, os.W_OK)):
        raise InvalidRequest(f"--to {template}: {existing} is not a directory that you can write to")


def _check_placeholders(template: str, names: Sequence[str]) -> None:
    """Raise InvalidRequest if the template has a placeholder that these parameters cannot fill."""
    for placeholder in _PLACEHOLDER.findall(template):
        if not Placeholders(names).names_in(f"{{{placeholder}}}"):
            known = ", ".join(f"{{{name}}}" for name in ("#", *names))
            raise InvalidRequest(f"--to {template}: unknown placeholder {{{placeholder}}}; choose from: {known}")


def valid_names(names: Iterable[str]) -> list[str]:
    """Return the names that are valid in a placeholder. Handler params can have any name."""
    return [name for name in names if re.fullmatch(NAME_PATTERN, name)]


def _validate_value(value: str) -> str:
    """Return a --to placeholder's value from the daemon. Raises InvalidRequest if it could escape --to."""
    components = [component for component in value.split("/") if component != "."]
    has_hidden_or_parent = any(component.startswith(".") for component in components)
    has_special_character = re.search(r"[\\:\0]", value) is not None
    if "" in components or has_hidden_or_parent or has_special_character:
        raise InvalidRequest(f"the value {value!r} cannot be used in --to: use {{#}}")
    return value
