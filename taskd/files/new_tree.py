"""Unpacks archives into a new directory on a worker. Ownership, devices and setuid bits are dropped."""

import errno
import os
import stat
from collections.abc import Callable, Iterable
from typing import BinaryIO

from taskd.errors import InvalidRequest
from taskd.files.archive import link_may_escape, read_members
from taskd.files.tar import PERMISSIONS, Header
from taskd.files.writing import OnBytes, write_content

WRITE_BITS = stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH

OnFile = Callable[[str, os.stat_result], object]


class NewTree:
    """Populates an empty, private directory from one or more archives.

    Symlinks are created last, in `finish`, so until then no path in the tree can escape it. The owner can always list
    and enter every directory. Methods raise ProtocolError, InvalidRequest, and OSError with the member's name.

    Args:
        directory: A directory descriptor, which the caller closes.
        on_progress: Called with the size of each chunk written.
        is_read_only: Clear all write bits. Otherwise every directory is writable by its owner.
    """

    def __init__(self, directory: int, on_progress: OnBytes = lambda _: None, *, is_read_only: bool = False) -> None:
        self.directories: dict[str, int | None] = {}  # name -> permissions, or None for an implied directory
        self.links: dict[str, Header] = {}
        self._root_fd = directory
        self._on_progress = on_progress
        self._mask = PERMISSIONS & ~WRITE_BITS if is_read_only else PERMISSIONS

    def unpack(self, archive: BinaryIO, on_file: OnFile = lambda name, status: None) -> None:
        """Add all members of an archive. `on_file` receives the name and stat result of each regular file."""
        for header, content in read_members(archive):
            self.add(header, content, on_file)

    def add(self, header: Header, content: Iterable[bytes] = (), on_file: OnFile = lambda name, status: None) -> None:
        """Create one archive member in the tree. Symlinks are deferred until `finish`, and other special files are
        ignored.
        """
        try:
            self._make_directory(header.name.rpartition("/")[0])
            if header.is_file:
                on_file(header.name, self._write_file(header, content))
            elif header.is_directory:
                self._make_directory(header.name)
                self.directories[header.name] = header.mode & PERMISSIONS
            elif header.is_link:
                self._record_link(header)
        except OSError as error:
            raise _error_for_member(error, header.name) from None

    def add_hard_link(self, name: str, other_tree: int) -> None:
        """Hard-link the regular file `name` from the unpacked tree whose directory descriptor is `other_tree`."""
        try:
            self._make_directory(name.rpartition("/")[0])
            os.link(name, name, src_dir_fd=other_tree, dst_dir_fd=self._root_fd, follow_symlinks=False)
        except OSError as error:
            raise _error_for_member(error, name) from None
        self._on_progress(0)

    def finish(self) -> None:
        """Create the symlinks and apply the directory permissions, once all archives have been unpacked.

        Symlinks come last so that no archive member can use one to escape the tree.
        """
        for name, link in self.links.items():
            try:
                os.symlink(link.target, name, dir_fd=self._root_fd)
                os.utime(name, ns=(link.modified_ns,) * 2, dir_fd=self._root_fd, follow_symlinks=False)
            except OSError as error:
                raise _error_for_member(error, name) from None
        for name, permissions in self.directories.items():
            mode = os.stat(name, dir_fd=self._root_fd).st_mode if permissions is None else permissions
            os.chmod(name, (mode | stat.S_IRWXU) & self._mask, dir_fd=self._root_fd)

    def _make_directory(self, name: str) -> None:
        if name and name not in self.directories:
            self._make_directory(name.rpartition("/")[0])
            os.mkdir(name, dir_fd=self._root_fd)
            self.directories[name] = None

    def _record_link(self, header: Header) -> None:
        """Validate a symlink and defer it until `finish`. Raises if it escapes the tree or its name is taken."""
        if link_may_escape(header.name, header.target):
            raise InvalidRequest(f"{header.name!r} is a link that points outside the directory")
        if self.links.setdefault(header.name, header) is not header:
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))

    def _write_file(self, header: Header, content: Iterable[bytes]) -> os.stat_result:
        permissions = header.mode & self._mask
        descriptor = os.open(header.name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, permissions, dir_fd=self._root_fd)
        try:
            write_content(descriptor, content, self._on_progress)
            os.utime(descriptor, ns=(header.modified_ns,) * 2)
            status = os.fstat(descriptor)
            if stat.S_IMODE(status.st_mode) == permissions:
                return status
            os.fchmod(descriptor, permissions)  # The umask cleared some bits.
            return os.fstat(descriptor)
        finally:
            os.close(descriptor)


def _error_for_member(error: OSError, name: str) -> Exception:
    """Attribute an error to an archive member. The tree started empty, so EEXIST means a duplicate name."""
    if error.errno == errno.EEXIST:
        return InvalidRequest(f"two of the files to send have the name {name!r}, or one needs it as a directory")
    return OSError(error.errno, error.strerror, name)
