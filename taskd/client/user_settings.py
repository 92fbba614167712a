"""Reads the user's client settings: a small TOML file with the `notify` address."""

import shlex
import sys
import tomllib
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path

from taskd.errors import ConfigError
from taskd.util.formats.notify_address import EXAMPLE, load_notify_service
from taskd.util.system import paths
from taskd.util.system.private_files import read_private

EXAMPLE_LINE = f'notify = "{EXAMPLE}"'
HELP = "For mail, Slack, Matrix and webhooks, see docs/how-to/notifications.md"


def notify_address(value: object) -> str:
    """Return the address for the `notify` option: from the user's settings for True, and empty for False.

    Raises:
        ConfigError: The address is missing or invalid.
    """
    if not value:
        return ""
    if isinstance(value, str):
        if problem := _address_error(value):
            raise ConfigError(f"notify: {problem}")
        return value
    return configured_address(_address_error)


def configured_address(check_address: Callable[[str], str]) -> str:
    """Return the address in the user's settings. `check_address` returns what is wrong with an address, or "".

    Raises:
        ConfigError: The address is missing or invalid.
    """
    path = Path(paths.client_settings_file())
    address = _read(path).get("notify")
    if address is None:
        raise ConfigError(f"no address for notifications is set. {_advice(path)}")
    problem = check_address(address) if isinstance(address, str) else "the address must be text in quotes"
    if problem:
        raise ConfigError(f"{problem}. {_advice(path)}")
    return str(address)


def _read(path: Path) -> dict[str, object]:
    """Parse the user's client settings, or return {} if there is no file. Raises ConfigError for an unknown key."""
    try:
        settings = tomllib.loads((read_private(path) or "").removeprefix("\ufeff"))
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"the settings are not TOML: {error}. {_advice(path)}") from None
    for name in settings.keys() - {"notify"}:
        raise ConfigError(f"the setting {name!r} is unknown. {_advice(path)}")
    return settings


@lru_cache(maxsize=16)
def _address_error(address: str) -> str:
    """Return why a `notify` address is unusable, or "" if it is valid."""
    try:
        load_notify_service(address)
    except ValueError as error:
        return str(error)
    return ""


def _advice(path: Path) -> str:
    private = "" if sys.platform == "win32" else f"Then make the file private: chmod 600 {shlex.quote(str(path))}\n"
    return f"Write a line like this into {path}:\n  {EXAMPLE_LINE}\n{private}{HELP}"
