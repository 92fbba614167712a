"""Writes archive members into a directory that already has files, either the user's or those sent with a task."""

import contextlib
import errno
import os
import stat
import sys
from collections.abc import Callable, Collection, Iterable, Iterator

from taskd.files.archive import BACKUP_NAME, RESERVED_PREFIX
from taskd.files.tar import PERMISSIONS, READ_BY_OTHERS, Header

INDIVIDUAL_FSYNCS_MAX = 100  # For more files, syncing the whole file system is faster.

OnBytes = Callable[[int], object]


def write_content(descriptor: int, content: Iterable[bytes], on_progress: OnBytes) -> None:
    """Write chunks to a descriptor, calling `on_progress` with each chunk's size. Raises ProtocolError, OSError."""
    written = 0
    for chunk in content:
        written = os.write(descriptor, chunk)
        while written < len(chunk):
            written += os.write(descriptor, chunk[written:])
        on_progress(written)
    if not written:
        on_progress(0)  # A million empty files take time too.


def replace_file(
    path: str, header: Header, content: Iterable[bytes], before_replace: Callable[[], object] = lambda: None
) -> None:
    """Atomically write a regular file, replacing any existing one.

    The permissions are limited by those of the existing file. The umask also applies, unless the existing file was a
    regular file with the same owner and group. Missing directories are created, and directory symlinks are followed.
    `before_replace` is called once the new file is complete, and may move the old one away.

    Raises ProtocolError, and OSError with `path` as its file name.
    """
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
    permissions = header.mode & PERMISSIONS & _replacement_mode_mask(path)
    if sys.platform == "win32":  # On Windows, a read-only file could not be replaced later.
        flags |= os.O_BINARY
        permissions = 0o666
    with _atomic_replacement(path) as temporary:
        descriptor = os.open(temporary, flags, permissions)
        try:
            with contextlib.suppress(OSError):  # There is no existing file, or the file system has no permissions.
                has_same_type_and_owner = _type_and_owners(os.lstat(path)) == _type_and_owners(os.fstat(descriptor))
                if sys.platform != "win32" and has_same_type_and_owner:
                    os.fchmod(descriptor, permissions)
            write_content(descriptor, content, on_progress=lambda _: None)
        finally:
            os.close(descriptor)
        _set_mtime_if_allowed(temporary, header.modified_ns)
        before_replace()


def update_metadata(path: str, header: Header) -> None:
    """Apply the mtime and permissions in `header` to a file with identical content, as `replace_file` would.

    Symlinks and their targets are left unchanged. Raises OSError.
    """
    status = os.lstat(path)
    if not stat.S_ISREG(status.st_mode):
        return
    permissions = header.mode & PERMISSIONS & _replacement_mode_mask(path)
    if sys.platform != "win32" and permissions != stat.S_IMODE(status.st_mode):
        with contextlib.suppress(OSError):  # Another user owns the file, or the file system has no permissions.
            os.chmod(path, permissions)
    if status.st_mtime_ns != header.modified_ns:
        _set_mtime_if_allowed(path, header.modified_ns)


def _set_mtime_if_allowed(path: str, modified_ns: int) -> None:
    """Set the mtime if permitted. Only the owner may, and a Windows share or USB disk may assign another owner."""
    try:
        os.utime(path, ns=(modified_ns, modified_ns))
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EACCES, errno.EOPNOTSUPP, errno.ENOSYS):
            raise


def _replacement_mode_mask(path: str) -> int:
    """Return the permission mask for a file that replaces `path`, so that other users gain no access.

    Anyone who can read the old file may execute the new one. If there is no old file, all permissions are allowed.
    """
    try:
        mode = os.stat(path).st_mode
    except OSError:
        return PERMISSIONS
    execute_if_readable = (mode & READ_BY_OTHERS) >> 2
    return mode | execute_if_readable | stat.S_IRWXU


def _type_and_owners(status: os.stat_result) -> tuple[int, int, int]:
    return stat.S_IFMT(status.st_mode), status.st_uid, status.st_gid


def make_durable(paths: Collection[str]) -> None:
    """Sync these files and their directory entries to disk. Raises OSError if a write failed."""
    directories = set() if sys.platform == "win32" else {os.path.dirname(os.path.abspath(path)) for path in paths}
    if sys.platform == "linux" and len(paths) > INDIVIDUAL_FSYNCS_MAX:
        from taskd.util.system.linux import sync_file_system  # noqa: PLC0415 # That module only loads on Linux.

        for directory in {os.stat(it).st_dev: it for it in directories if os.path.isdir(it)}.values():
            _sync(directory, sync_file_system)
    else:
        for path in (*paths, *directories):
            _sync(path, os.fsync)


def _sync(path: str, sync: Callable[[int], None]) -> None:
    """Open a path and call `sync` on it. Raises only errors that mean that the data did not reach the disk."""
    try:
        descriptor = os.open(path, os.O_RDWR if sys.platform == "win32" else os.O_RDONLY)
        try:
            sync(descriptor)
        finally:
            os.close(descriptor)
    except OSError as error:
        # Other errors mean that the file was moved, is unreadable, or is on a file system that cannot sync.
        if error.errno in (errno.EIO, errno.ENOSPC, errno.EDQUOT):
            raise OSError(error.errno, error.strerror, path) from None


@contextlib.contextmanager
def _atomic_replacement(path: str) -> Iterator[str]:
    """Yield a temporary path in the same directory. If the block succeeds, that file replaces `path`."""
    parent = os.path.dirname(path)
    temporary = os.path.join(parent, f"{RESERVED_PREFIX}{os.urandom(8).hex()}")
    try:
        if not os.path.isdir(parent):
            os.makedirs(parent, exist_ok=True)
        yield temporary
        os.replace(temporary, path)
    except BaseException as error:
        with contextlib.suppress(OSError):
            os.unlink(temporary)
        if isinstance(error, OSError) and BACKUP_NAME not in str(error.filename):
            error.filename = path
            error.filename2 = None
        raise
