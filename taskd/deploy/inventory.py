"""The machines that this user has added from here: the destination for ssh, and the name of the node.

It is a local file and no data of the cluster, because only this user's ssh configuration can reach them.
"""

from __future__ import annotations

import json
from pathlib import Path

from taskd import paths
from taskd.errors import ConfigError
from taskd.private_files import read_private, save_private


def inventory_path() -> Path:
    return Path(paths.client_settings_file()).with_name("machines.json")


def read_inventory() -> dict[str, str]:
    """Node names by destination. Raises ConfigError."""
    try:
        return {str(destination): str(name) for destination, name in json.loads(_text()).items()}
    except (ValueError, AttributeError) as error:
        raise ConfigError(f"{inventory_path()} is damaged ({error}): delete it, and add the machines again") from None


def change_inventory(added: dict[str, str], removed_names: set[str]) -> None:
    """Raises ConfigError."""
    replaced = removed_names | set(added.values())
    kept = {destination: name for destination, name in read_inventory().items() if name not in replaced}
    save_private(inventory_path(), json.dumps(kept | added, indent=2), force=True)


def _text() -> str:
    return read_private(inventory_path()) or "{}"
