"""The service's files (units, users, directories and settings), from a single source for every install method.

The sources are in taskd/systemd. They reference the program as /usr/bin/taskd, which is replaced by the actual path.
"""

import re
import shlex
import stat
import sys
from collections.abc import Iterable, Sequence
from importlib import resources
from importlib.resources.abc import Traversable
from pathlib import Path, PurePosixPath

from msgspec import Struct

from taskd.errors import ConfigError
from taskd.install.installations import SYSTEM_PROGRAMS
from taskd.util.system import subprograms

ROLES = ("scheduler", "worker")
STOP_ORDER = ("worker", "scheduler")  # A stopping worker needs a leader to upload its tasks' files to.
USERS = ("taskd", "taskd-task", "taskd-task-NN", "taskd-forward")
CONFIG = "etc/taskd/taskd.toml"
KEY = "var/lib/taskd/cluster.key"
NEEDRESTART = "etc/needrestart/conf.d/taskd.conf"
DAEMON_STATE = "var/lib/taskd"
STATE = (DAEMON_STATE, "var/lib/taskd-tasks", "var/cache/taskd")
PROGRAM = "/usr/bin/taskd"

# The settings in which a service differs from a manually started daemon.
SETTINGS = {
    "key_file": f'"/{KEY}"',
}

# Paths that a unit cannot see: these units hide home directories and have a private /tmp.
_HIDDEN_PATHS = ("/home", "/root", "/run/user", "/tmp", "/var/tmp")  # noqa: S108 # listed so that they are rejected


class ServiceFile(Struct, frozen=True):
    """One of the service's files: its path relative to the machine's root, and its content."""

    path: str
    text: str


def service_files(program: Sequence[str], is_package: bool) -> list[ServiceFile]:
    """Return all of the service's files except the settings.

    `program` is the command that starts taskd. `is_package` selects the directories for packages instead of those for
    administrators.
    """
    base = "usr/lib" if is_package else "etc"
    source = resources.files("taskd") / "systemd"
    result = [
        ServiceFile(f"{base}/sysusers.d/taskd.conf", (source / "sysusers.conf").read_text()),
        ServiceFile(f"{base}/tmpfiles.d/taskd.conf", (source / "tmpfiles.conf").read_text()),  # noqa: S108
        ServiceFile(NEEDRESTART, (source / "needrestart.conf").read_text()),
    ]
    command = " ".join(map(_systemd_quote, _isolated_command(program)))
    for name, text in _read_units(source):
        result.append(ServiceFile(f"{base}/systemd/system/{name}", text.replace(PROGRAM, command)))
    return result


def settings_file() -> ServiceFile:
    """Return a service's settings file: all settings commented out, except those that differ for a service."""
    lines = (resources.files("taskd") / "systemd" / "taskd.toml").read_text().splitlines()
    pending = dict(SETTINGS)
    for index, line in enumerate(lines):
        name = line.removeprefix("#").partition(" = ")[0]
        if line.startswith("#") and name in pending:
            lines[index] = f"{name} = {pending.pop(name)}"
    assert not pending, pending
    return ServiceFile(CONFIG, "\n".join(lines) + "\n")


def system_unit(role: str) -> str:
    return f"taskd@{role}.service"


def user_unit(host: str, role: str) -> str:
    """Return the user unit name for a role, or its template for an empty role."""
    return f"taskd-{host}@{role}.service"


def user_unit_text(program: Sequence[str], host: str, directory: Path, state: Path) -> str:
    """Render the template unit for a user service."""
    text = (resources.files("taskd") / "systemd" / "user" / "taskd@.service").read_text()
    text = text.replace("HOST_NAME", host).replace("STATE_VARIABLE", _systemd_quote(f"STATE_DIRECTORY={state}"))
    text = text.replace("OWN_DIRECTORY", _systemd_quote(str(directory)))
    return text.replace(PROGRAM, " ".join(map(_systemd_quote, program)))


def state_in_user_unit(text: str) -> str:
    """Return the state directory that `user_unit_text` wrote into a template; empty if there is none."""
    match = re.search(r'^Environment="?STATE_DIRECTORY=(.*?)"?$', text, re.MULTILINE)
    # The substitution undoes the escapes of `_systemd_quote`.
    return re.sub(r"\\(.)|%(%)|\$(\$)", r"\1\2\3", match[1]) if match else ""


def program_in_unit(text: str) -> list[str]:
    """Return the command that starts taskd in the daemons' template unit; empty if it cannot be parsed."""
    match = re.search(r"^ExecStart=(.*) start --role", text, re.MULTILINE)
    try:
        return shlex.split(match[1].replace("%%", "%").replace("$$", "$")) if match else []
    except ValueError:
        return []


def check_reachable(arguments: Sequence[str]) -> None:
    """Raise ConfigError if the units could not start this program."""
    for argument in arguments:
        if argument.startswith("/") and any(PurePosixPath(argument).is_relative_to(hidden) for hidden in _HIDDEN_PATHS):
            raise ConfigError(
                f"the service cannot reach {argument}: home and temporary directories are hidden from the service. "
                "Install taskd elsewhere, such as in a virtual environment in /opt/taskd, "
                "or specify another installation with --program"
            )


def check_trusted(paths: Iterable[Path]) -> None:
    """Raise ConfigError if non-root users could replace one of these programs. Missing paths are skipped.

    This matters because part of the service runs as root.
    """
    for path in paths:
        if (unsafe_path := untrusted_ancestor(path)) is not None:
            raise ConfigError(
                f"{unsafe_path} can be changed by users other than root, and a part of the service runs as root: "
                "install taskd as root, such as in a virtual environment in /opt/taskd, or run: "
                f"sudo chown root {shlex.quote(str(unsafe_path))} && sudo chmod go-w {shlex.quote(str(unsafe_path))}"
            )


def untrusted_ancestor(path: Path) -> Path | None:
    """Return `path` or its nearest ancestor that non-root users can modify, or None if there is none.

    Part of the service runs as root, so it must not load code from such a path.
    """
    for candidate in (path, *path.parents):
        try:
            status = candidate.stat()
        except OSError:
            continue
        # The administrator decides which group may write. In a sticky directory only root can replace root's files.
        is_world_writable = status.st_mode & stat.S_IWOTH and not status.st_mode & stat.S_ISVTX
        if status.st_uid != 0 or is_world_writable:
            return candidate
    return None


def _isolated_command(program: Sequence[str]) -> Sequence[str]:
    """Return the command for the units: `program`, but ignoring `.pth` files if it uses this Python.

    Otherwise an editable package that is added later could run as root or read the cluster key. The standalone
    executable and managed installations do not need this.
    """
    path = Path(program[0])
    directories = (path.parent, path.resolve().parent)  # The script may be a link in /usr/local/bin.
    is_in_running_venv = sys.prefix != sys.base_prefix and Path(sys.executable).parent in directories
    is_running_program = is_in_running_venv or program[0] == sys.executable
    if not is_running_program or subprograms.is_self_contained() or path.is_relative_to(SYSTEM_PROGRAMS):
        return program
    return subprograms.isolated_command()


def _read_units(source: Traversable) -> list[tuple[str, str]]:
    """Return the relative path and text of each unit file and drop-in in `source`, sorted."""
    result = []
    for child in source.iterdir():
        if child.name.endswith(".d"):
            result += [(f"{child.name}/{drop_in.name}", drop_in.read_text()) for drop_in in child.iterdir()]
        elif child.name.endswith((".service", ".socket", ".slice", ".path")):
            result.append((child.name, child.read_text()))
    return sorted(result)


def _systemd_quote(argument: str) -> str:
    """Quote one argument for a systemd unit file, escaping specifiers (%) and variables ($)."""
    escaped = argument.replace("\\", "\\\\").replace("%", "%%").replace("$", "$$").replace('"', '\\"')
    is_plain = argument != "" and escaped == argument and set(argument).isdisjoint(" \t'")
    return argument if is_plain else f'"{escaped}"'
