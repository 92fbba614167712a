"""Locates configuration, state and sockets on this machine. Imports very little, so that commands start quickly.

Root uses /etc/taskd, /var/lib/taskd and /run/taskd. A systemd service uses the directories in its unit. Other users get
the XDG directories; without XDG_RUNTIME_DIR, sockets go in a subdirectory of the state directory. Machines may share a
home directory, so the state directory is per host.
"""

import os
import sys
from collections.abc import Mapping
from typing import NamedTuple

from taskd.errors import ConfigError, NoDaemon
from taskd.util.system import mounts

CONFIG_NAME = "taskd.toml"
CLIENT_SETTINGS_NAME = "client.toml"
KEY_NAME = "cluster.key"
IDENTITY_NAME = "node.json"  # in each role's state directory
# A user's worker runs tasks in a sibling of ~/.local/state/taskd, and links to it: see worker/runner/task_root.py.
TASK_ROOT_NAME = "taskd-tasks"
TASK_ROOT_LINK_NAME = "task-root"
# The default socket. A single-role daemon listens on a role-specific name, and the default name is a symlink.
SOCKET_NAME = "taskd.sock"
ROLE_SOCKET_NAMES = {"scheduler": "taskd-scheduler.sock", "worker": "taskd-worker.sock"}
SOCKET_NAMES = (SOCKET_NAME, *ROLE_SOCKET_NAMES.values())
SOCKET_VARIABLE = "TASKD_SOCKET"
ACCESS_VARIABLE = "TASKD_ACCESS"  # Path of the access file for a remote daemon.

SOCKET_OPTION_HINT = f"with --socket or {SOCKET_VARIABLE}"
ACCESS_FILE_REQUIRED_MESSAGE = (
    "the daemon runs on Linux only, so this computer needs an access file. Create one on a cluster machine:\n  taskd "
    "token create laptop --user NAME --output laptop.access\nCopy it here and specify it with --access, "
    f'{ACCESS_VARIABLE} or Client(access="laptop.access")'
)

SOCKET_PATH_BYTES_MAX = 107  # The kernel's sun_path holds 108 bytes, including the terminating NUL.
CONNECT_TIMEOUT_S = 2.0  # A daemon that is too busy to accept within this time still counts as alive.


class BaseDirectories(NamedTuple):
    """A user's directories: `config` for settings and the key, `state` for persistent data, `runtime` for sockets."""

    config: str
    state: str
    runtime: str


SYSTEM = BaseDirectories("/etc/taskd", "/var/lib/taskd", "/run/taskd")


def base_directories(environ: Mapping[str, str] | None = None, is_root: bool | None = None) -> BaseDirectories:
    """Return the current user's directories. The parameters are for tests."""
    if is_root is None:
        is_root = os.geteuid() == 0
    if is_root:
        return SYSTEM
    environ = os.environ if environ is None else environ
    state = _absolute_path_from_env(environ, "XDG_STATE_HOME") or _home_path(environ, ".local/state")
    config = _absolute_path_from_env(environ, "XDG_CONFIG_HOME") or _home_path(environ, ".config")
    runtime = _absolute_path_from_env(environ, "XDG_RUNTIME_DIR")
    user_state = f"{state}/taskd/{host_name()}"
    state_taskd = _systemd_directory(environ, "STATE_DIRECTORY") or user_state
    runtime_taskd = f"{runtime}/taskd" if runtime else f"{user_state}/run"
    return BaseDirectories(
        _systemd_directory(environ, "CONFIGURATION_DIRECTORY") or f"{config}/taskd",
        state_taskd,
        _systemd_directory(environ, "RUNTIME_DIRECTORY") or runtime_taskd,
    )


def host_name() -> str:
    """Return the host name without its domain, which can change with the network."""
    return os.uname().nodename.partition(".")[0].replace("/", "-") or "localhost"


def is_per_host_state_directory(state: str) -> bool:
    """Whether `state` is a user's state directory, which is named after this host."""
    return state.endswith(f"/taskd/{host_name()}")


def config_file() -> str:
    return f"{base_directories().config}/{CONFIG_NAME}"


def key_file() -> str:
    return f"{base_directories().config}/{KEY_NAME}"


def secrets_directory() -> str:
    """Return the default directory for a worker's secrets."""
    return f"{base_directories().config}/secrets"


def client_settings_file() -> str:
    """Return the path of this user's client settings. It is in the home directory, even for root."""
    if sys.platform == "win32":
        roaming = os.environ.get("APPDATA") or os.path.expanduser(r"~\AppData\Roaming")
        return os.path.join(roaming, "taskd", CLIENT_SETTINGS_NAME)
    config_home = _absolute_path_from_env(os.environ, "XDG_CONFIG_HOME") or _home_path(os.environ, ".config")
    return f"{config_home}/taskd/{CLIENT_SETTINGS_NAME}"


def cache_directory() -> str:
    """Return the cache directory for this user's commands."""
    if sys.platform == "win32":
        local = os.environ.get("LOCALAPPDATA") or os.path.expanduser(r"~\AppData\Local")
        return os.path.join(local, "taskd", "cache")
    return f"{_absolute_path_from_env(os.environ, 'XDG_CACHE_HOME') or _home_path(os.environ, '.cache')}/taskd"


def checked_socket_path(path: str) -> str:
    """Return the absolute socket path. Raises ConfigError if it exceeds the kernel's length limit."""
    absolute = os.path.abspath(path)
    size = len(os.fsencode(absolute))
    if size > SOCKET_PATH_BYTES_MAX:
        raise ConfigError(
            f"the socket path {absolute} is {size} bytes long, but the kernel allows at most {SOCKET_PATH_BYTES_MAX}: "
            "choose a shorter one with --socket"
        )
    return absolute


def files_socket(socket: str) -> str:
    """Return the file server socket that belongs to a daemon socket, e.g. files.sock for taskd.sock."""
    directory, name = os.path.split(socket)
    return f"{directory}/files{name.removeprefix('taskd')}"


def socket_candidates(explicit: str | None = None) -> list[str]:
    """Return the sockets for a client to try, in order. Raises ConfigError for an invalid socket path.

    If `explicit` or TASKD_SOCKET is set, that is the only candidate. Otherwise the user's daemons come before the
    system's.
    """
    override = explicit or os.environ.get(SOCKET_VARIABLE)
    if override:
        return [checked_socket_path(override)]
    # Programs started by cron, su and sudo have no XDG_RUNTIME_DIR, but the user's daemon may have one.
    session_runtime = f"/run/user/{os.geteuid()}/taskd"
    directories = dict.fromkeys((base_directories().runtime, session_runtime, SYSTEM.runtime))
    return [f"{directory}/{name}" for directory in directories for name in SOCKET_NAMES]


def find_access(explicit: str | None = None, socket: str | None = None) -> str | None:
    """Return the path of the access file that points a client to a remote daemon, or None to use a local socket.

    That is `explicit`, or else TASKD_ACCESS unless `socket` is given. Raises ConfigError if the environment specifies
    both a socket and an access file.
    """
    if explicit or socket:
        return explicit
    if os.environ.get(SOCKET_VARIABLE) and os.environ.get(ACCESS_VARIABLE):
        raise ConfigError(
            f"{SOCKET_VARIABLE} and {ACCESS_VARIABLE} are both set",
            advice="unset one of them or make it empty, or choose with --socket or --access",
        )
    return os.environ.get(ACCESS_VARIABLE) or None


def find_socket(explicit: str | None = None) -> str:
    """Return the first socket that a daemon is listening on. Raises NoDaemon with the paths searched and advice."""
    # On macOS, ssh can forward the socket of another machine.
    is_explicit = explicit or os.environ.get(SOCKET_VARIABLE)
    if sys.platform == "win32" or (sys.platform != "linux" and not is_explicit):
        raise NoDaemon(ACCESS_FILE_REQUIRED_MESSAGE)
    denied = []
    candidates = socket_candidates(explicit)
    for path in candidates:
        try:
            if is_listening(path):
                return path
        except PermissionError:
            denied.append(path)
    if denied:
        raise NoDaemon(_access_denied_message(denied[0]), details={"is_denied": True})
    raise _no_daemon_error(candidates)


def _no_daemon_error(candidates: list[str]) -> NoDaemon:
    """Build the error for when no daemon listens on any candidate socket, with advice specific to this machine."""
    hint = "start one: taskd start --role scheduler,worker, or --role worker to join a cluster"
    if len(candidates) == 1:
        reason = "there is no such file" if not os.path.exists(candidates[0]) else "nothing is listening on it"
        advice = f"{hint}; or specify another socket {SOCKET_OPTION_HINT}"
        return NoDaemon(f"no daemon is responding on {candidates[0]} ({reason})", advice=advice)
    searched = ", ".join(dict.fromkeys(os.path.dirname(path) for path in candidates))
    search_note = (
        f"Looked in {searched}. If it runs with --state-dir D, specify its socket {SOCKET_OPTION_HINT}: D/taskd.sock"
    )
    if os.path.isdir(SYSTEM.runtime):
        hint = "the service may be stopped, or waiting for its key: systemctl status 'taskd@*'"
    return NoDaemon("no daemon was found on this machine", advice=f"{hint}\n{search_note}")


def _access_denied_message(path: str) -> str:
    """Explain that this user may not connect to the socket, and how to get access."""
    if os.path.dirname(path) == SYSTEM.runtime:
        from taskd.util.system.socket_group import socket_access_advice  # noqa: PLC0415  # Windows has no groups.

        return f"you may not use {path}: {socket_access_advice(os.geteuid())}"
    return (
        f"{path} belongs to another user's private daemon. To share one, let the machine run it "
        "(sudo taskd install); to start your own: taskd start --role scheduler,worker"
    )


def is_listening(path: str) -> bool:
    """Whether a process listens on this socket. Raises PermissionError if this user may not connect."""
    import socket  # noqa: PLC0415 # the daemon configuration imports this module but needs no sockets

    if len(os.fsencode(path)) > SOCKET_PATH_BYTES_MAX:
        return False
    with socket.socket(socket.AF_UNIX) as probe:
        probe.settimeout(CONNECT_TIMEOUT_S)
        try:
            probe.connect(path)
        except BlockingIOError, TimeoutError:
            return True  # The listen backlog is full: the process is busy, not dead.
        except PermissionError:
            raise
        except OSError:
            return False
    return True


def is_in_memory(path: str) -> bool:
    """Whether `path` is on a tmpfs and so does not survive a reboot. Raises OSError."""
    return mounts.file_system_type(os.stat(path).st_dev) == "tmpfs"


def _absolute_path_from_env(environ: Mapping[str, str], name: str) -> str:
    """Return the directory in an environment variable, or "" if it is unset or relative (invalid under XDG)."""
    value = environ.get(name, "")
    return value.rstrip("/") if value.startswith("/") else ""


def _systemd_directory(environ: Mapping[str, str], name: str) -> str:
    """Return the first directory that systemd lists in the variable `name`, or "" if there is none."""
    return _absolute_path_from_env(environ, name).partition(":")[0]


def _home_path(environ: Mapping[str, str], relative_path: str) -> str:
    home = environ.get("HOME") or os.path.expanduser("~")
    return f"{home.rstrip('/')}/{relative_path}"
