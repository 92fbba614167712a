"""Finds the services that are installed on this machine, and where they keep their settings and their state."""

from __future__ import annotations

from pathlib import Path

from taskd.install.unit_files import ROLES, state_in_user_unit, unit, user_unit
from taskd.install.user_service import enabled_roles
from taskd.system import paths


def system_service(root: Path = Path("/")) -> paths.Places | None:
    """The directories of the system's service, if it is enabled. Tests pass another `root` of the file system."""
    wanted = (root / "etc/systemd/system").glob("*.wants")
    if not any((wants / unit(role)).is_symlink() for wants in wanted for role in ROLES):
        return None
    return paths.Places(*(str(root / place.lstrip("/")) for place in paths.SYSTEM))


def user_service(places: paths.Places) -> paths.Places | None:
    """The directories of the service of the user with these usual directories, if it is enabled."""
    xdg_config = Path(places.config).parent
    try:
        if not enabled_roles(xdg_config):
            return None
        template = (xdg_config / "systemd/user" / user_unit(paths.host_name(), "")).read_text()
    except OSError:
        return None
    return places._replace(state=state_in_user_unit(template) or places.state)
