"""The machines that this user added from here, by ssh destination.

This is a local file rather than cluster data, because only this user's ssh configuration can reach them.
"""

from collections.abc import Collection, Mapping
from pathlib import Path

import msgspec
from msgspec import Struct

from taskd.errors import ConfigError
from taskd.install.deploy.machine_facts import Scope
from taskd.util.system import paths
from taskd.util.system.private_files import read_private, save_private


class AddedMachine(Struct, frozen=True):
    """What the user decided about a machine. The machine's own claims are not trusted, because tasks run there.

    Attributes:
        name: The name of its nodes.
        is_scheduler: Whether it may have the scheduler key.
        scope: The service that it was given. Only a machine with the system service may be sent a sudo password.
    """

    name: str
    is_scheduler: bool = False
    scope: Scope = "user"


def inventory_path() -> Path:
    return Path(paths.client_settings_file()).with_name("machines.json")


def read_inventory() -> dict[str, AddedMachine]:
    """Return the added machines by ssh destination; empty if there is no file yet. Raises ConfigError."""
    try:
        return msgspec.json.decode(read_private(inventory_path()) or "{}", type=dict[str, AddedMachine])
    except msgspec.DecodeError as error:
        raise ConfigError(f"{inventory_path()} is corrupt ({error}): delete it, and add the machines again") from None


def update_inventory(added: Mapping[str, AddedMachine], removed: Collection[str] = ()) -> None:
    """Add or replace the `added` machines in the file, and drop the `removed` destinations. Raises ConfigError."""
    kept = {destination: machine for destination, machine in read_inventory().items() if destination not in removed}
    save_private(inventory_path(), msgspec.json.format(msgspec.json.encode({**kept, **added})).decode(), force=True)
