"""taskd config: check and show the configuration."""

from pathlib import Path
from typing import Any

import click

from taskd.cli.output import plural, print_fields, print_json
from taskd.util.system.file_status import path_exists


@click.group("config")
def config() -> None:
    """Check or show the configuration."""


@config.command(
    "check",
    epilog="""\b
Examples:
  taskd config check
  taskd config check ./taskd.toml && systemctl reload taskd@scheduler""",
)
@click.argument("argument", metavar="[FILE]", required=False, type=click.Path(dir_okay=False))
@click.option("--config", "file", type=click.Path(dir_okay=False), hidden=True)  # Alias for FILE.
@click.option("--json", "as_json", is_flag=True, help="Print the settings that differ from their defaults as JSON.")
def check(argument: str | None, file: str | None, as_json: bool) -> None:
    """Validate the configuration before a daemon reads it."""
    from taskd.config import settings
    from taskd.util.system import paths

    path = Path(argument or file or paths.config_file())
    defaults = settings.Config()
    loaded = _load_settings(argument or file)
    changed = {key: value for key, value in loaded.items() if value != settings.get_setting(defaults, key)}
    if as_json:
        print_json({"file": str(path), "exists": path_exists(path), "changed": changed})
        return
    location = str(path) if path_exists(path) else f"{path} (does not exist)"
    verb_phrase = "differs from the default" if len(changed) == 1 else "differ from the defaults"
    click.echo(f"{location}: no errors; {plural(len(changed), 'setting')} {verb_phrase}")
    print_fields([(key, _setting_text(key, value)) for key, value in changed.items()], indent="  ")


@config.command("show")
@click.option("--json", "as_json", is_flag=True, help="Print all settings as JSON.")
@click.option(
    "--config",
    "file",
    metavar="F",
    type=click.Path(dir_okay=False),
    help="The configuration file, if not the default one.",
)
def show(file: str | None, as_json: bool) -> None:
    """Show every setting with the value that a daemon would use."""
    values = _load_settings(file)
    if as_json:
        print_json(values)
    else:
        for key, value in values.items():
            click.echo(f"{key} = {_setting_text(key, value)}".rstrip())


def _load_settings(file: str | None) -> dict[str, Any]:
    """Return all settings by key, with passwords removed. Raises ConfigError."""
    from taskd.config import settings
    from taskd.util.formats.urls import redact_password

    effective = settings.load(file or None)
    values = {key: settings.get_setting(effective, key) for key in settings.SETTINGS}
    services = {name: declaration.as_setting(name) for name, declaration in effective.worker.services.items()}
    return {**values, "store.url": redact_password(effective.store.url), "worker.services": services}


def _setting_text(key: str, value: object) -> str:
    """Format a setting's value on one line."""
    if key == "api.socket_mode":
        return f"{value:04o}"
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, dict):
        return ", ".join(f"{name}={_item_text(key, item)}" for name, item in value.items())
    return ", ".join(map(str, value)) if isinstance(value, tuple) else str(value)


def _item_text(key: str, item: object) -> str:
    if isinstance(item, dict):
        return f"{{{_setting_text(key, item)}}}"
    return " ".join(item) if isinstance(item, tuple | list) else str(item)
