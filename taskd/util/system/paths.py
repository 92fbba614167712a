"""The paths of configuration, state and sockets on this machine. Imports very little, so that commands start quickly.

For root: /etc/taskd, /var/lib/taskd, /run/taskd. For a systemd service: the directories in its unit. For a user: the
XDG directories, and without XDG_RUNTIME_DIR a private directory below the state directory for sockets. Several machines
may share a home directory, so each has its own state directory in it.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from typing import NamedTuple

from taskd.errors import ConfigError, NoDaemon
from taskd.util.system import mounts

CONFIG_NAME = "taskd.toml"
CLIENT_SETTINGS_NAME = "client.toml"
KEY_NAME = "cluster.key"
IDENTITY_NAME = "node.json"  # in the state directory of a role
# A user's worker runs tasks in a sibling of ~/.local/state/taskd, and links to it: see worker/runner/task_root.py.
TASK_ROOT_NAME = "taskd-tasks"
TASK_ROOT_LINK_NAME = "task-root"
# The usual socket. A daemon with one role listens under the name of that role, and the usual name is a link.
SOCKET_NAME = "taskd.sock"
ROLE_SOCKET_NAMES = {"scheduler": "taskd-scheduler.sock", "worker": "taskd-worker.sock"}
SOCKET_NAMES = (SOCKET_NAME, *ROLE_SOCKET_NAMES.values())
SOCKET_VARIABLE = "TASKD_SOCKET"
ACCESS_VARIABLE = "TASKD_ACCESS"  # Names the access file for a daemon on another machine.

NAMED = f"with --socket or {SOCKET_VARIABLE}"
NEEDS_ACCESS = (
    "the daemon runs on Linux only, so this computer needs an access file. Make one on a machine of the cluster:\n"
    "  taskd token create laptop --user NAME --output laptop.access\n"
    f'Copy it here, and name it with --access, {ACCESS_VARIABLE} or Client(access="laptop.access")'
)

SOCKET_PATH_BYTES_MAX = 107  # The sun_path of the kernel has 108 bytes, with a zero at the end.
CONNECT_TIMEOUT_S = 2.0  # A daemon that is too busy to accept within this time still counts as alive.


class Places(NamedTuple):
    """The directories of one user: `config` for settings and the key, `state` for what must survive, `runtime` for
    sockets."""

    config: str
    state: str
    runtime: str


SYSTEM = Places("/etc/taskd", "/var/lib/taskd", "/run/taskd")


def places(environ: Mapping[str, str] | None = None, is_root: bool | None = None) -> Places:
    """The directories of the current user. Tests pass other arguments."""
    if is_root is None:
        is_root = os.geteuid() == 0
    if is_root:
        return SYSTEM
    environ = os.environ if environ is None else environ
    state = _xdg(environ, "XDG_STATE_HOME") or _home(environ, ".local/state")
    config = _xdg(environ, "XDG_CONFIG_HOME") or _home(environ, ".config")
    runtime = _xdg(environ, "XDG_RUNTIME_DIR")
    of_user = f"{state}/taskd/{host_name()}"
    state_taskd = _of_service(environ, "STATE_DIRECTORY") or of_user
    runtime_taskd = f"{runtime}/taskd" if runtime else f"{of_user}/run"
    return Places(
        _of_service(environ, "CONFIGURATION_DIRECTORY") or f"{config}/taskd",
        state_taskd,
        _of_service(environ, "RUNTIME_DIRECTORY") or runtime_taskd,
    )


def host_name() -> str:
    """The name of this machine without its domain, which can change with the network."""
    return os.uname().nodename.partition(".")[0].replace("/", "-") or "localhost"


def is_of_host(state: str) -> bool:
    """Whether this is a user's state directory, which has the name of this machine."""
    return state.endswith(f"/taskd/{host_name()}")


def config_file() -> str:
    """The default path of the settings."""
    return f"{places().config}/{CONFIG_NAME}"


def key_file() -> str:
    """The default path of the cluster key."""
    return f"{places().config}/{KEY_NAME}"


def secrets_directory() -> str:
    """The default directory of a worker's secrets."""
    return f"{places().config}/secrets"


def client_settings_file() -> str:
    """The path of the settings of this user's clients. For root too it is in the home directory."""
    if sys.platform == "win32":
        roaming = os.environ.get("APPDATA") or os.path.expanduser(r"~\AppData\Roaming")
        return os.path.join(roaming, "taskd", CLIENT_SETTINGS_NAME)
    return f"{_xdg(os.environ, 'XDG_CONFIG_HOME') or _home(os.environ, '.config')}/taskd/{CLIENT_SETTINGS_NAME}"


def cache_directory() -> str:
    """The directory for data that this user's commands cache."""
    if sys.platform == "win32":
        local = os.environ.get("LOCALAPPDATA") or os.path.expanduser(r"~\AppData\Local")
        return os.path.join(local, "taskd", "cache")
    return f"{_xdg(os.environ, 'XDG_CACHE_HOME') or _home(os.environ, '.cache')}/taskd"


def checked_socket_path(path: str) -> str:
    """The absolute path of a socket. Raises ConfigError if it is too long for the kernel."""
    absolute = os.path.abspath(path)
    size = len(os.fsencode(absolute))
    if size > SOCKET_PATH_BYTES_MAX:
        raise ConfigError(
            f"the socket path {absolute} has {size} bytes, and the kernel allows at most {SOCKET_PATH_BYTES_MAX}: "
            "choose a shorter one with --socket"
        )
    return absolute


def files_socket(socket: str) -> str:
    """The socket for files of tasks, next to the daemon's socket: files.sock for taskd.sock."""
    directory, name = os.path.split(socket)
    return f"{directory}/files{name.removeprefix('taskd')}"


def socket_candidates(explicit: str | None = None) -> list[str]:
    """The sockets that a client tries, in this order: only the given one (`explicit`, else TASKD_SOCKET), or those of
    the user's own daemons and then of the system's. Raises ConfigError for a path that cannot be a socket."""
    given = explicit or os.environ.get(SOCKET_VARIABLE)
    if given:
        return [checked_socket_path(given)]
    # Programs started by cron, su and sudo have no XDG_RUNTIME_DIR, but the user's daemon may have one.
    of_session = f"/run/user/{os.geteuid()}/taskd"
    directories = dict.fromkeys((places().runtime, of_session, SYSTEM.runtime))
    return [f"{directory}/{name}" for directory in directories for name in SOCKET_NAMES]


def find_access(explicit: str | None = None, socket: str | None = None) -> str | None:
    """The access file to use, if any: the given one, else TASKD_ACCESS if no socket is given. Raises ConfigError."""
    if explicit or socket:
        return explicit
    if os.environ.get(SOCKET_VARIABLE) and os.environ.get(ACCESS_VARIABLE):
        raise ConfigError(
            f"{SOCKET_VARIABLE} and {ACCESS_VARIABLE} both name a daemon",
            advice="unset one of them or make it empty, or choose with --socket or --access",
        )
    return os.environ.get(ACCESS_VARIABLE) or None


def find_socket(explicit: str | None = None) -> str:
    """The first socket on which a daemon answers. Raises NoDaemon, which says where it looked and what to do."""
    is_given = explicit or os.environ.get(SOCKET_VARIABLE)  # On macOS, ssh can forward the socket of another machine.
    if sys.platform == "win32" or (sys.platform != "linux" and not is_given):
        raise NoDaemon(NEEDS_ACCESS)
    refused = []
    candidates = socket_candidates(explicit)
    for path in candidates:
        try:
            if answers(path):
                return path
        except PermissionError:
            refused.append(path)
    if refused:
        raise NoDaemon(_why_refused(refused[0]), details={"is_denied": True})
    raise _no_daemon_error(candidates)


def _no_daemon_error(candidates: list[str]) -> NoDaemon:
    """The error if none of these sockets answers, with advice that fits this machine."""
    hint = "start one: taskd start --role scheduler,worker, or --role worker to join a cluster"
    if len(candidates) == 1:
        missing = "there is no such file" if not os.path.exists(candidates[0]) else "nothing listens on it"
        advice = f"{hint}; or name another socket {NAMED}"
        return NoDaemon(f"no daemon answers on {candidates[0]} ({missing})", advice=advice)
    looked = ", ".join(dict.fromkeys(os.path.dirname(path) for path in candidates))
    where = f"Looked in {looked}. If it runs with --state-dir D, name its socket {NAMED}: D/taskd.sock"
    if os.path.isdir(SYSTEM.runtime):
        hint = "the service may be stopped, or waiting for its key: systemctl status 'taskd@*'"
    return NoDaemon("no daemon was found on this machine", advice=f"{hint}\n{where}")


def _why_refused(path: str) -> str:
    """The message for a socket that this user may not connect to, with advice on how to get access."""
    if os.path.dirname(path) == SYSTEM.runtime:
        from taskd.util.system.socket_group import advice_for  # noqa: PLC0415  # Windows has no groups.

        return f"you may not use {path}: {advice_for(os.geteuid())}"
    return (
        f"{path} belongs to another user's private daemon. To share one, let the machine run it "
        "(sudo taskd install); to start your own: taskd start --role scheduler,worker"
    )


def answers(path: str) -> bool:
    """Whether a process listens on this socket. Raises PermissionError if this user may not connect."""
    import socket  # noqa: PLC0415  # the configuration of the daemon needs the paths, but no sockets

    if len(os.fsencode(path)) > SOCKET_PATH_BYTES_MAX:
        return False
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(CONNECT_TIMEOUT_S)
        try:
            probe.connect(path)
        except (BlockingIOError, TimeoutError):
            return True  # The listener's queue of connections is full: the process is busy, not dead.
        except PermissionError:
            raise
        except OSError:
            return False
    return True


def is_in_memory(path: str) -> bool:
    """Whether a reboot deletes this path. Raises OSError."""
    return mounts.type_of(os.stat(path).st_dev) == "tmpfs"


def _xdg(environ: Mapping[str, str], name: str) -> str:
    """A directory from the environment. Relative ones are invalid by the XDG specification."""
    value = environ.get(name, "")
    return value.rstrip("/") if value.startswith("/") else ""


def _of_service(environ: Mapping[str, str], name: str) -> str:
    """The first directory that systemd has made for this service; empty if there is none."""
    return _xdg(environ, name).partition(":")[0]


def _home(environ: Mapping[str, str], below: str) -> str:
    home = environ.get("HOME") or os.path.expanduser("~")
    return f"{home.rstrip('/')}/{below}"
