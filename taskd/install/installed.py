"""Finds the services that are installed on this machine, and where they keep their settings and their state."""

from __future__ import annotations

import contextlib
from pathlib import Path

from taskd.install.takeover import user_template
from taskd.install.unit_files import ROLES, program_in_unit, state_in_user_unit, unit
from taskd.install.user_service import enabled_roles
from taskd.util.system import paths


def system_service(root: Path = Path("/")) -> paths.Places | None:
    """The directories of the system service, if it is enabled. Tests pass another `root` of the file system."""
    if not system_roles(root):
        return None
    return paths.Places(*(str(root / place.lstrip("/")) for place in paths.SYSTEM))


def system_roles(root: Path) -> list[str]:
    """The roles of the system service that start with the machine."""
    wanted = list((root / "etc/systemd/system").glob("*.wants"))
    return [role for role in ROLES if any((wants / unit(role)).is_symlink() for wants in wanted)]


def system_program(root: Path) -> list[str]:
    """The command that starts the daemons of the system service; empty if its unit is gone or cannot be read."""
    for directory in ("etc/systemd/system", "usr/lib/systemd/system"):
        with contextlib.suppress(OSError):
            return program_in_unit((root / directory / unit("")).read_text())
    return []


def user_roles(places: paths.Places) -> list[str]:
    """The roles of the service that `user_service` has found."""
    return enabled_roles(Path(places.config).parent)


def user_program(places: paths.Places) -> list[str]:
    """The command that starts the daemons of the service that `user_service` has found."""
    return program_in_unit(user_template(places).read_text())


def user_service(places: paths.Places) -> paths.Places | None:
    """The directories of a user's service, or None if it is not enabled or cannot be read.

    `places` are that user's default directories. The unit may name another directory for the state.
    """
    try:
        if not user_roles(places):
            return None
        template = user_template(places).read_text()
    except OSError:
        return None
    return places._replace(state=state_in_user_unit(template) or places.state)
