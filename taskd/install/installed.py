"""Finds the services installed on this machine, and the locations of their settings and state."""

import contextlib
from pathlib import Path

from taskd.install.takeover import user_template
from taskd.install.unit_files import ROLES, program_in_unit, state_in_user_unit, system_unit
from taskd.install.user_service import enabled_roles
from taskd.util.system import paths
from taskd.util.system.file_status import path_is_symlink


def system_service(root: Path = Path("/")) -> paths.BaseDirectories | None:
    """Return the system service's directories, if it is enabled. Tests override `root`."""
    if not system_roles(root):
        return None
    return paths.BaseDirectories(*(str(root / directory.lstrip("/")) for directory in paths.SYSTEM))


def system_roles(root: Path) -> list[str]:
    """Return the system service's roles that are enabled at boot."""
    wants_directories = list((root / "etc/systemd/system").glob("*.wants"))
    return [role for role in ROLES if any(path_is_symlink(wants / system_unit(role)) for wants in wants_directories)]


def system_program(root: Path) -> list[str]:
    """Return the command that starts the system service's daemons; empty if its unit is missing or unreadable."""
    for directory in ("etc/systemd/system", "usr/lib/systemd/system"):
        with contextlib.suppress(OSError):
            return program_in_unit((root / directory / system_unit("")).read_text())
    return []


def user_roles(directories: paths.BaseDirectories) -> list[str]:
    """Return the roles of the service that `user_service` found."""
    return enabled_roles(Path(directories.config).parent)


def user_program(directories: paths.BaseDirectories) -> list[str]:
    """Return the command that starts the daemons of the service that `user_service` found."""
    return program_in_unit(user_template(directories).read_text())


def user_service(directories: paths.BaseDirectories) -> paths.BaseDirectories | None:
    """Return the directories of a user's service, or None if it is not enabled or cannot be read.

    `directories` are that user's default directories. The unit may specify a different state directory.
    """
    try:
        if not user_roles(directories):
            return None
        template = user_template(directories).read_text()
    except OSError:
        return None
    return directories._replace(state=state_in_user_unit(template) or directories.state)
