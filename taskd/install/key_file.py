"""Stores the key received from another machine in the cluster."""

import os
from pathlib import Path

from taskd.errors import ConfigError
from taskd.transport.keyring import Keys, load_keys
from taskd.util.system import paths


def check_same_cluster(path: Path, keys: Keys) -> None:
    """Raise ConfigError if the file contains another cluster's key."""
    existing = load_keys(path)
    if existing is not None and existing.current.fingerprint not in keys.lineage:
        sudo = "sudo " if os.geteuid() == 0 and path.is_relative_to(paths.SYSTEM.state) else ""
        raise ConfigError(
            f"this machine belongs to another cluster, {existing.current.fingerprint}. To move it to this one, "
            f"stop taskd there and delete its key {path}, or run there: {sudo}taskd uninstall --purge --role ROLE"
        )


def check_scheduler_key(path: Path, keys: Keys | None, *, is_system: bool) -> None:
    """Raise ConfigError if a scheduler would have only a worker key, counting both the file and the new `keys`."""
    roles = {candidate.role for candidate in (load_keys(path), keys) if candidate is not None}
    if roles == {"worker"}:
        show_key = key_show_command("scheduler", is_system=is_system)
        raise ConfigError(
            f"this machine has the worker key, and a scheduler needs the key that `{show_key}` prints on a scheduler",
            advice=f"store that key with `{'sudo ' if is_system else ''}taskd key import`, and repeat this command",
        )


def key_show_command(role: str, *, is_system: bool) -> str:
    """Return the command that prints a role's key on a machine with the same kind of service."""
    return f"{'sudo ' if is_system else ''}taskd key show --role {role}"


def store_key(path: Path, keys: Keys) -> bool:
    """Store the key, or a newer key for the same cluster, and return whether the file changed. Raises ConfigError.

    A scheduler key is never replaced by a worker key: machines that share a home directory share this file.
    """
    existing = load_keys(path)
    if existing is not None and existing.text == keys.text:
        return False
    if existing is not None and (existing.role, keys.role) == ("scheduler", "worker"):
        if existing.current.fingerprint == keys.current.fingerprint:
            return False
        raise ConfigError(f"{path} contains a scheduler key, and this is a worker key; use --force to replace it")
    keys.save(path, force=existing is not None and existing.current.fingerprint in keys.lineage)
    return True
