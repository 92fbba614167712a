"""Reads the user's client settings: a small TOML file with the `notify` address."""

from __future__ import annotations

import shlex
import sys
import tomllib
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path

from taskd.errors import ConfigError
from taskd.util.formats.notify_address import EXAMPLE, service_of
from taskd.util.system import paths
from taskd.util.system.private_files import read_private

LINE = f'notify = "{EXAMPLE}"'
HELP = "For mail, Slack, Matrix and webhooks, see docs/how-to/notifications.md"


def notify_address(wanted: object) -> str:
    """Return the address for the `notify` option: from the user's settings for True, and empty for False.

    Raises:
        ConfigError: The address is missing or invalid.
    """
    if not wanted:
        return ""
    if isinstance(wanted, str):
        if problem := _problem_of(wanted):
            raise ConfigError(f"notify: {problem}")
        return wanted
    return configured_address(_problem_of)


def configured_address(problem_of: Callable[[str], str]) -> str:
    """Return the address in the user's settings. `check_address` returns what is wrong with an address, or "".

    Raises:
        ConfigError: The address is missing or invalid.
    """
    path = Path(paths.client_settings_file())
    address = _read(path).get("notify")
    if address is None:
        raise ConfigError(f"no address for notifications is set. {_advice(path)}")
    problem = problem_of(address) if isinstance(address, str) else "the address must be text in quotes"
    if problem:
        raise ConfigError(f"{problem}. {_advice(path)}")
    return str(address)


def _read(path: Path) -> dict[str, object]:
    try:
        settings = tomllib.loads((read_private(path) or "").removeprefix("\ufeff"))
    except tomllib.TOMLDecodeError as error:
        raise ConfigError(f"the settings are not TOML: {error}. {_advice(path)}") from None
    for name in settings.keys() - {"notify"}:
        raise ConfigError(f"the setting {name!r} is unknown. {_advice(path)}")
    return settings


@lru_cache(maxsize=16)
def _problem_of(address: str) -> str:
    try:
        service_of(address)
    except ValueError as error:
        return str(error)
    return ""


def _advice(path: Path) -> str:
    private = "" if sys.platform == "win32" else f"Then make the file private: chmod 600 {shlex.quote(str(path))}\n"
    return f"Write a line like this into {path}:\n  {LINE}\n{private}{HELP}"
