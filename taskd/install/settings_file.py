"""Edits values in a settings file, preserving its comments."""

from collections.abc import Mapping

import tomlkit
from tomlkit.exceptions import TOMLKitError

from taskd.errors import ConfigError
from taskd.install.steps import InstallSteps


def change_settings(steps: InstallSteps, path: str, values: Mapping[str, object]) -> bool:
    """Set values by `section.key`, and return whether the file changed. A list is merged into the existing list.

    Raises ConfigError, StepFailed.
    """
    if not values:
        return False
    try:
        document = tomlkit.parse(steps.read(path) or "")
    except TOMLKitError as error:
        raise ConfigError(f"{path} is not valid TOML: {error}") from None
    for key, value in values.items():
        section, _, name = key.partition(".")
        table = document.setdefault(section, tomlkit.table())
        existing = table.get(name)
        desired = value
        if isinstance(value, list) and isinstance(existing, list):
            desired = [*existing, *(item for item in value if item not in existing)]
        if desired != existing:
            table[name] = desired
    return steps.write(path, tomlkit.dumps(document))
