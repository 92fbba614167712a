"""Reads and writes secret files, which are owner-only and written atomically."""

import contextlib
import os
import secrets
import shlex
import stat
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from taskd.errors import ConfigError

FILE_CHARS_MAX = 1 << 20
LOCK_TIMEOUT_S = 5.0  # `locked_for_update` is only held while a small file is written.


def read_private(path: Path, *, may_be_mounted: bool = False) -> str | None:
    """Read a secret file, or return None if it does not exist.

    Raises ConfigError if the file is unreadable, readable by other users, or owned by an untrusted user. Windows has no
    modes or UIDs, so the checks are skipped there. With `may_be_mounted`, a read-only file may have any mode and owner
    as long as tasks running as other users cannot reach it.
    """
    try:
        if sys.platform == "win32":
            with open(path, encoding="utf-8-sig") as file:
                return file.read(FILE_CHARS_MAX)
        # Without O_NONBLOCK, opening a FIFO would block until it has a writer.
        with open(path, opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
            status = os.fstat(file.fileno())
            if not stat.S_ISREG(status.st_mode):
                raise ConfigError(f"{path} is not a regular file")
            if may_be_mounted and _is_mounted_secret(path, status):
                return file.read(FILE_CHARS_MAX)
            if status.st_mode & 0o077:
                raise ConfigError(
                    f"{path} can be read by other users: make it private with chmod 600 {shlex.quote(str(path))}"
                )
            if status.st_uid not in _trusted_uids(path.parent):
                raise ConfigError(
                    f"{path} belongs to another user: take ownership with sudo chown $(id -u) {shlex.quote(str(path))}"
                )
            return file.read(FILE_CHARS_MAX)
    except FileNotFoundError:
        return None
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from None


def _is_mounted_secret(path: Path, status: os.stat_result) -> bool:
    """Whether a file is a read-only secret, as provided by containers and systemd, that tasks cannot read.

    Such a file is accepted even though its mode is not owner-only.
    """
    is_trusted = status.st_uid in _trusted_uids(path.parent)
    is_read_only_by_mode = is_trusted and not status.st_mode & 0o222
    is_read_only = is_read_only_by_mode or os.statvfs(path).f_flag & os.ST_RDONLY
    if not is_read_only:
        return False
    if os.geteuid() != 0 and _is_in_container():
        return True  # In a container, an unprivileged daemon cannot start tasks as another user.
    is_behind_private_directory = any(_is_private_directory(parent) for parent in path.resolve().parents)
    is_for_root_only = not status.st_mode & 0o004 and status.st_gid == 0
    return is_trusted and (is_behind_private_directory or is_for_root_only)


def _is_private_directory(directory: Path) -> bool:
    """Whether only root and this user can enter the directory."""
    status = directory.stat()
    others_may_enter = status.st_mode & (stat.S_IXGRP | stat.S_IXOTH)
    return not others_may_enter and status.st_uid in (0, os.geteuid())


def _is_in_container() -> bool:
    has_marker = os.path.exists("/.dockerenv") or os.path.exists("/run/.containerenv")
    return has_marker or "container" in os.environ or "KUBERNETES_SERVICE_HOST" in os.environ


def _trusted_uids(directory: Path) -> set[int]:
    """Return the UIDs whose files are trusted: root, this user and, when running as root, the directory's owner."""
    return {0, os.geteuid()} | ({directory.stat().st_uid} if os.geteuid() == 0 else set())


def save_private(path: Path, text: str, force: bool, mode: int = 0o600) -> None:
    """Write a file atomically, by default readable only by its owner.

    Raises ConfigError if the file exists with different content, unless `force` is set.
    """
    temporary = path.with_name(f".{path.name}.{secrets.token_hex(4)}")
    try:
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(descriptor, "w") as file:
            _chown_to_directory_owner(file.fileno(), path.parent)
            os.fchmod(file.fileno(), mode)
            file.write(text + "\n")
            file.flush()
            os.fsync(file.fileno())
        if force:
            temporary.replace(path)
        else:
            try:
                os.link(temporary, path)  # Fails if the file exists, so two racing schedulers end up with the same key.
            except FileExistsError:
                existing = read_private(path)
                if existing is None or existing.strip() != text:
                    raise ConfigError(f"{path} already holds another key; use --force to replace it") from None
        sync_directory(path.parent)
    except OSError as error:
        raise ConfigError(f"{path} cannot be written: {error.strerror}") from None
    finally:
        with contextlib.suppress(OSError):
            temporary.unlink()


def sync_directory(directory: Path) -> None:
    """Make the creation and removal of files in a directory durable. Raises OSError."""
    if sys.platform == "win32":  # Windows cannot open a directory as a file.
        return
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _chown_to_directory_owner(descriptor: int, directory: Path) -> None:
    """When running as root, give a new file to the owner of its directory, such as the service user."""
    if os.geteuid() == 0:
        owner = directory.stat()
        os.fchown(descriptor, owner.st_uid, owner.st_gid)


# -- Locks -------------------------------------------------------------------------------------------------------------


def try_lock(path: Path) -> int | None:
    """Lock a file and write our PID and host name to it. Return its descriptor, or None if it is already locked.

    Only the owner can open the file, whereas anyone who can list the directory could lock the directory. The file is
    never removed, because two processes could then hold locks under the same name. Raises OSError.
    """
    import fcntl  # noqa: PLC0415  # Clients import this module on Windows too.

    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        with contextlib.suppress(OSError):  # A full disk is harmless here: the PID is only informational.
            os.ftruncate(descriptor, 0)
            os.write(descriptor, os.fsencode(f"{os.getpid()} {os.uname().nodename}\n"))
        _chown_to_directory_owner(descriptor, path.parent)
    except BlockingIOError:
        os.close(descriptor)
        return None
    except BaseException:
        os.close(descriptor)
        raise
    return descriptor


@contextlib.contextmanager
def locked_for_update(path: Path) -> Iterator[None]:
    """Hold a cross-process lock around a read-modify-write of `path`, creating its directory if needed.

    Blocks for up to LOCK_TIMEOUT_S, so do not use this on an event loop. Raises ConfigError.
    """
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    try:
        path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        while (lock := try_lock(path.with_name(f"{path.name}.lock"))) is None:
            if time.monotonic() > deadline:
                raise ConfigError(f"another process is changing {path}: try again later")
            time.sleep(0.01)
    except OSError as error:
        raise ConfigError(f"{error.filename or path} cannot be locked: {error.strerror}") from None
    try:
        yield
    finally:
        os.close(lock)
