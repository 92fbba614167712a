"""The state directory, its locks, the node's identity, and its socket path.

Only one daemon at a time can use a role's directory. The locks are flocks held for the life of the process: the kernel
releases them however the process dies, and tasks do not inherit them.
"""

import contextlib
import fcntl
import os
import secrets
import shlex
import stat
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from taskd.config.settings import NodeSection, socket_path
from taskd.daemon.earlier_state import LOCK_NAME, check_for_earlier_state, record_machine_id
from taskd.daemon.logs import log
from taskd.errors import AlreadyRunning, ConfigError
from taskd.protocol.messages import Role
from taskd.store import cluster_name
from taskd.store.migrations import obsolete_format_error
from taskd.util.formats.values import format_instant, parse_time_utc
from taskd.util.system import paths
from taskd.util.system.private_files import save_private, try_lock

YEAR_2025_S = 1_735_689_600  # The epoch for node IDs, which keeps them short.
NODE_ID_MAX = (1 << 63) - 1
CLEANUP_LOCK_ATTEMPTS = 100
CLEANUP_LOCK_RETRY_S = 0.1


class StateDirectory:
    """The locked directories of this process's roles.

    Raises ConfigError if they are unusable, and AlreadyRunning if another daemon uses them.
    """

    def __init__(self, path: Path, roles: Sequence[Role]) -> None:
        """Create the state directory, and lock each role's subdirectory against other daemons. Raises ConfigError."""
        self.path = path
        self.roles = tuple(roles)
        self._locks: list[int] = []
        try:
            with _as_config_error(path):
                path.mkdir(mode=0o700, parents=True, exist_ok=True)
                self._protect_from_cleanup()
                if paths.is_in_memory(str(path)):
                    log("warning", "the state is in memory (tmpfs): a reboot deletes it", state_dir=str(path))
            for role in self.roles:
                self._create_and_lock(self.role_directory(role))
        except BaseException:
            self.close()
            raise

    @classmethod
    def from_settings(cls, settings: NodeSection, roles: Sequence[Role]) -> StateDirectory:
        """Open the configured state directory, or the default one.

        Also raises ConfigError if the default directory is new and this machine's state may be in another one, and
        ClusterMismatchError if the settings specify a different cluster.
        """
        path = Path(settings.state_dir or paths.base_directories().state)
        cluster_name.check_cluster_name(path, settings.cluster)
        if settings.state_dir or not paths.is_per_host_state_directory(str(path)):
            return cls(path, roles)
        with _as_config_error(path):
            path.mkdir(mode=0o700, parents=True, exist_ok=True)
            check_for_earlier_state(path, roles)
        state = cls(path, roles)
        record_machine_id(path)
        return state

    def claim_for(self, cluster: str) -> None:
        """Record the cluster's name in each role's directory, so that a start in another cluster is refused.

        Raises ClusterMismatchError, ConfigError.
        """
        cluster_name.check_cluster_name(self.path, cluster)
        for directory in map(self.role_directory, self.roles):
            path = directory / cluster_name.FILE_NAME
            if not os.path.lexists(path):
                cluster_name.record_cluster(directory, cluster)
            elif cluster_name.recorded_cluster(directory) is None:
                raise ConfigError(
                    f"{path} is empty or cannot be read: if this state belongs to the cluster {cluster!r}, "
                    "remove the file and try again"
                )

    def role_directory(self, role: Role) -> Path:
        return self.path / role

    @property
    def main(self) -> Path:
        """The directory that holds the identity: the scheduler's, if this node is one."""
        return self.role_directory("scheduler" if "scheduler" in self.roles else self.roles[0])

    def close(self) -> None:
        for lock in self._locks:
            os.close(lock)
        self._locks.clear()

    def _protect_from_cleanup(self) -> None:
        """Hold a shared flock on the directory, so that systemd-tmpfiles deletes no old files in it, as in /var/tmp.

        A user service keeps its program next to its state there, so their common parent is locked instead.
        """
        is_user_service = self.path.parent.name == f"taskd-{os.geteuid()}"
        directory = self.path.parent if is_user_service else self.path
        with contextlib.suppress(OSError):  # Not every file system can lock a directory.
            self._locks.append(os.open(directory, os.O_RDONLY | os.O_DIRECTORY))
            for _ in range(CLEANUP_LOCK_ATTEMPTS):  # systemd-tmpfiles holds an exclusive lock while it is inside.
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(self._locks[-1], fcntl.LOCK_SH | fcntl.LOCK_NB)
                    return
                time.sleep(CLEANUP_LOCK_RETRY_S)
            log("warning", "another process has locked the state directory, so old files in it may be cleaned up")

    def _create_and_lock(self, directory: Path) -> None:
        """Create a role's directory if necessary, check that other users cannot change it, and lock it."""
        with _as_config_error(directory):
            directory.mkdir(mode=0o700, exist_ok=True)
            status = directory.lstat()
            if stat.S_ISLNK(status.st_mode) and status.st_uid not in (0, os.geteuid()):
                raise ConfigError(f"{directory} is a symlink owned by another user: replace it with a real directory")
            mode = directory.stat().st_mode
            if mode & (stat.S_IWGRP | stat.S_IWOTH):
                raise ConfigError(
                    f"{directory} can be changed by other users: "
                    f"make it private with chmod 700 {shlex.quote(str(directory))}"
                )
            lock = try_lock(directory / LOCK_NAME)
        if lock is None:
            raise AlreadyRunning(
                f"another daemon{_describe_lock_holder(directory / LOCK_NAME)} uses {directory}: "
                "stop it first, or give this one its own directory with --state-dir"
            )
        self._locks.append(lock)


# -- Identity ----------------------------------------------------------------------------------------------------------


class Identity(Struct, frozen=True, forbid_unknown_fields=True):
    """A node's identity, fixed at its first start.

    `store_id` is 32 hex digits for a worker. For a scheduler it is empty, because the database holds it.
    """

    node_id: Annotated[int, Meta(ge=1, le=NODE_ID_MAX)]
    first_start: str  # ISO 8601, UTC
    store_id: Annotated[str, Meta(pattern="^([0-9a-f]{32})?$")] = ""
    format: int = 1  # of the state directory


def load_or_create_identity(state: StateDirectory, requested_id: int, now_utc: float) -> Identity:
    """Return the identity in the state directory, or create one from `now_utc`. A `requested_id` of 0 means any.

    Raises ConfigError if the directory has a different ID or the file is corrupt.
    """
    identity = read_identity(state, now_utc)
    if identity is None:
        identity = _new_identity(state, requested_id, now_utc)
        write_identity(state, identity)
        return identity
    if requested_id not in (0, identity.node_id):
        raise ConfigError(
            f"node ID {requested_id} was requested, but {state.main} belongs to node {identity.node_id}: "
            "omit the ID, or give the new node its own directory with --state-dir",
            field="node.id",
        )
    return identity


def read_identity(state: StateDirectory, now_utc: float) -> Identity | None:
    """Return the identity in the state directory, or None if it is new.

    Raises ConfigError if the file is corrupt, and ObsoleteFormat if the directory is too old.
    """
    path = state.main / paths.IDENTITY_NAME
    with _as_config_error(path):
        try:
            raw = path.read_bytes()
        except FileNotFoundError:
            return None
    try:
        identity = msgspec.json.decode(raw, type=Identity)
        parse_time_utc(identity.first_start, now_utc)  # Raises ValueError for an invalid timestamp.
    except (msgspec.DecodeError, ValueError) as error:
        raise ConfigError(
            f"{path} is corrupt ({error}): restore it, or remove it and start once with --node-id and this node's ID"
        ) from None
    if "format" not in msgspec.json.decode(raw):
        raise obsolete_format_error(f"the state in {state.path}", "move it aside to start with an empty one")
    return identity


def write_identity(state: StateDirectory, identity: Identity | None) -> None:
    """Set the node identity for the next start. With None, a new one is generated. Raises ConfigError."""
    path = state.main / paths.IDENTITY_NAME
    if identity is not None:
        save_private(path, msgspec.json.format(msgspec.json.encode(identity)).decode(), force=True)
        return
    with _as_config_error(path):
        path.unlink(missing_ok=True)


def _new_identity(state: StateDirectory, requested_id: int, now_utc: float) -> Identity:
    """Generate a new node's identity. A scheduler gets no store ID here, because its database holds one.

    If `requested_id` is 0, the node ID is derived from the clock, and a time before 2025 raises ConfigError.
    """
    # Use microseconds, because machines that are powered on together must get different IDs.
    node_id = requested_id or int((now_utc - YEAR_2025_S) * 1_000_000)
    if node_id <= 0:
        raise ConfigError(
            f"the system clock reads {format_instant(max(now_utc, 0.0))}: set it, "
            "because a new node's ID is derived from the time, or choose the ID with --node-id",
            field="node.id",
        )
    store_id = "" if "scheduler" in state.roles else secrets.token_hex(16)
    return Identity(node_id, format_instant(now_utc), store_id)


# -- The socket --------------------------------------------------------------------------------------------------------


class SocketReservation:
    """A path for a socket, reserved until `close`."""

    def __init__(self, path: str, lock: int) -> None:
        self.path = path
        self._lock = lock

    def close(self) -> None:
        """Remove the socket and release its path."""
        with contextlib.suppress(OSError):
            os.unlink(self.path)
        os.close(self._lock)


def reserve_socket(settings: NodeSection, roles: Sequence[Role]) -> SocketReservation:
    """Reserve the path for this daemon's socket.

    A stale socket is removed. Raises AlreadyRunning if the path is in use, ConfigError if it cannot be
    used.
    """
    path = socket_path(settings, roles)
    if not settings.socket:
        directory = os.path.dirname(path)
        with _as_config_error(Path(directory)):
            os.makedirs(directory, mode=0o755 if directory == paths.SYSTEM.runtime else 0o700, exist_ok=True)
    reservation = _try_reserve(paths.checked_socket_path(path))
    if reservation is None:
        raise AlreadyRunning(
            f"another daemon is listening on {path}: stop it first, or choose another path with --socket"
        )
    return reservation


def _try_reserve(path: str) -> SocketReservation | None:
    """Reserve a socket path and remove any stale socket. Return None if a live daemon is using it."""
    with _as_config_error(Path(path)), contextlib.ExitStack() as stack:
        # Check the lock rather than connecting, because a daemon that is still starting does not respond.
        lock = try_lock(Path(path + ".lock"))
        if lock is None:
            return None
        stack.callback(os.close, lock)
        try:
            if paths.is_listening(path):  # A process is listening without holding the lock.
                return None
        except PermissionError:
            return None
        if os.path.lexists(path):
            is_role_link = os.path.islink(path) and os.readlink(path) in paths.ROLE_SOCKET_NAMES.values()
            if not is_role_link and not stat.S_ISSOCK(os.lstat(path).st_mode):
                raise ConfigError(f"{path} exists, but is not a socket")
            os.unlink(path)
        stack.pop_all()
    return SocketReservation(path, lock)


def _describe_lock_holder(path: Path) -> str:
    """Describe the process that holds a lock, including its host if remote. Return "" if unknown."""
    try:
        pid_text, _, host = path.read_text().strip().partition(" ")
    except OSError, UnicodeDecodeError:
        return ""
    host_suffix = f" on {host}" if host and host != os.uname().nodename else ""
    return f" (process {pid_text}{host_suffix})" if pid_text.isdigit() else ""


@contextlib.contextmanager
def _as_config_error(path: Path) -> Iterator[None]:
    """Convert an OSError to a ConfigError that includes the path."""
    try:
        yield
    except OSError as error:
        raise ConfigError(f"{error.filename or path} cannot be used: {error.strerror or error}") from None
