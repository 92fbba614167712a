"""Makes one copy of a data set from its parts. This runs in a shim.

A part that another version has already unpacked is not read: its files get hard links. For that, each directory of the
cache has a listing of each of its parts. See docs/decisions/0048-content-addressed-tar-archives.md.
"""

from __future__ import annotations

import contextlib
import io
import os
import stat
from collections.abc import Mapping

import msgspec
from msgspec import Struct

from taskd.errors import FilesDamaged, InvalidRequest, ProtocolError
from taskd.files import tar
from taskd.files.archive import read_members
from taskd.files.new_tree import NewTree
from taskd.files.staging import Staging
from taskd.worker.supervisor.shim.checked_copy import Description, checksum_of, describe, newest_copy
from taskd.worker.supervisor.workdirs import remove_contents

_OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class _Listing(Struct, frozen=True):
    """What one part has put into a copy."""

    files: list[bytes]
    files_checksum: int
    others: bytes  # an archive of its directories and links


class CopyMaker:
    """Makes a copy for one directory of the cache. `parts` are the open archives, by name."""

    def __init__(self, cached_path: str, parts: Mapping[str, int], staging: Staging) -> None:
        self._cached_path = cached_path
        self._parts = parts
        self._staging = staging

    def make(self, copy: str, others: Mapping[str, str]) -> Description:
        """Fill an empty directory. `others` has the directories of other versions, by the names of their parts.

        Raises OSError, TaskdError.
        """
        if others:
            # The other version may have been changed, or be removed just now.
            with contextlib.suppress(OSError, ValueError, InvalidRequest, ProtocolError):
                if description := self._fill(copy, others):
                    return description
            remove_contents(copy)
        if description := self._fill(copy, {}):
            return description
        raise FilesDamaged("data in the cache was changed while it was being unpacked")

    def _fill(self, copy: str, others: Mapping[str, str]) -> Description | None:
        """Put all parts into the directory `copy`: link those that `others` has, and unpack the rest.

        Returns the description of the copy, or None if its files do not match the checksums of the parts.
        """
        self._staging.require_space([archive for part, archive in self._parts.items() if part not in others])
        files_checksum = 0
        with self._staging.new_tree(copy, is_read_only=True) as tree:
            for part, archive in self._parts.items():
                listing = _link(tree, part, others[part]) if part in others else self._unpack(tree, archive)
                files_checksum += listing.files_checksum
                with open(_listing_path(self._cached_path, part), "wb") as file:
                    file.write(msgspec.msgpack.encode(listing))
        os.chmod(copy, stat.S_IRUSR | stat.S_IXUSR)
        description = describe(copy)
        return description if description.files_checksum == files_checksum else None

    def _unpack(self, tree: NewTree, archive: int) -> _Listing:
        """Unpack one part into the tree, and return the listing by which later versions can link its files."""
        if not os.fstat(archive).st_size:  # A placeholder for a part that was cached: see TaskArchives.open.
            raise FilesDamaged("data in the cache was changed or removed, and has to be downloaded again")
        files = []
        checksums = []
        others = []

        def on_file(name: str, status: os.stat_result) -> None:
            files.append(tar.name_bytes(name))
            checksums.append(checksum_of(name, status))

        os.lseek(archive, 0, os.SEEK_SET)  # A first try may have read it.
        with self._staging.open_stored(archive) as file:
            for header, content in read_members(file):
                tree.add(header, content, on_file)
                if header.is_directory or header.is_link:
                    others.append(tar.encode(msgspec.structs.replace(header, size=0)))
        return _Listing(files, sum(checksums), b"".join([*others, tar.END]))


def _link(tree: NewTree, part: str, other_cached_path: str) -> _Listing:
    """Add one part to the tree by hard links to another version's files, and return the part's listing."""
    with open(_listing_path(other_cached_path, part), "rb") as file:
        listing = msgspec.msgpack.decode(file.read(), type=_Listing)
    tree.unpack(io.BytesIO(listing.others))
    source = os.open(newest_copy(other_cached_path), _OPEN_DIRECTORY)
    try:
        for name in listing.files:
            tree.add_hard_link(tar.name_text(name), source)
    finally:
        os.close(source)
    return listing


def _listing_path(cached_path: str, part: str) -> str:
    return f"{cached_path}/part-{part}"
