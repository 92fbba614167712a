"""The directory on this machine for the files of one entry, from an option such as `--to 'runs/{lr}-{#}'`."""

from __future__ import annotations

import re
from collections.abc import Iterable

from taskd.client.answers import Result
from taskd.errors import InvalidRequest
from taskd.formats.placeholders import NAME_PATTERN, Placeholders


def directory_for(template: str, result: Result) -> str:
    """The directory for a task. Raises InvalidRequest if the template has a placeholder that the task cannot fill."""
    if "{" not in template:
        return template
    names = valid_names(result.parameters)
    for word in re.findall(rf"(?<!\{{)\{{((?:{NAME_PATTERN})?)(?:\.stem|\.name)?\}}", template):
        if word not in names:
            known = ", ".join(f"{{{name}}}" for name in ("#", *names))
            raise InvalidRequest(f"--to {template}: {{{word}}} is not known; these are: {known}")
    if result.index is None:
        return template.replace("{#}", result.id)
    return Placeholders(names).fill(template, result.parameters, result.index, _checked)


def valid_names(names: Iterable[str]) -> list[str]:
    """The names that can be in a placeholder. The params of a handler can have any name."""
    return [name for name in names if re.fullmatch(NAME_PATTERN, name)]


def _checked(value: str) -> str:
    """The values come from the daemon. They must not lead out of the directory that the user has typed."""
    if any(not part or part.startswith(".") for part in value.split("/")) or re.search(r"[\\:\0]", value):
        raise InvalidRequest(f"the value {value!r} cannot be a part of --to: use {{#}}, or the value's .stem")
    return value
