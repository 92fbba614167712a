"""Builds a copy of a data set from its parts, in the shim.

A part that another version has already unpacked is hard-linked rather than read. To allow this, each cache directory
stores a listing of each of its parts. See docs/decisions/0048-content-addressed-tar-archives.md.
"""

import contextlib
import io
import os
import stat
from collections.abc import Mapping

import msgspec
from msgspec import Struct

from taskd.errors import FilesCorrupt, InvalidRequest, ProtocolError
from taskd.files import tar
from taskd.files.archive import read_members
from taskd.files.new_tree import NewTree
from taskd.files.staging import Staging
from taskd.worker.supervisor.shim.checked_copy import (
    TreeFingerprint,
    fingerprint_tree,
    latest_copy_path,
    metadata_checksum,
)
from taskd.worker.supervisor.workdirs import remove_contents

_OPEN_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class _Listing(Struct, frozen=True):
    """The files, directories and links that one part contributed to a copy."""

    files: list[bytes]
    files_checksum: int
    others: bytes  # an archive of its directories and links


class DataCopyBuilder:
    """Builds the data copy for one cache directory. `parts` maps archive names to descriptors."""

    def __init__(self, cached_path: str, parts: Mapping[str, int], staging: Staging) -> None:
        self._cached_path = cached_path
        self._parts = parts
        self._staging = staging

    def build(self, destination: str, other_versions: Mapping[str, str]) -> TreeFingerprint:
        """Unpack a data set into the empty cache directory `destination`, and return the tree's fingerprint.

        `other_versions` maps parts (the data set's archives) to cached versions that already contain them. Their files
        are hard-linked instead; if that fails, everything is unpacked. Raises OSError or TaskdError.
        """
        if other_versions:
            # The other version may have been modified, or may be removed concurrently.
            with contextlib.suppress(OSError, ValueError, InvalidRequest, ProtocolError):
                if fingerprint := self._fill(destination, other_versions):
                    return fingerprint
            remove_contents(destination)
        if fingerprint := self._fill(destination, {}):
            return fingerprint
        raise FilesCorrupt("data in the cache was changed while it was being unpacked")

    def _fill(self, destination: str, other_versions: Mapping[str, str]) -> TreeFingerprint | None:
        """Fill `destination` with a data set's archives (parts), reusing files from other cached versions.

        Parts found in `other_versions` are hard-linked, and the rest are unpacked. Returns the fingerprint of the
        result, or None if its files do not match the parts' checksums.
        """
        self._staging.require_space([archive for part, archive in self._parts.items() if part not in other_versions])
        files_checksum = 0
        with self._staging.new_tree(destination, is_read_only=True) as tree:
            for part, archive in self._parts.items():
                listing = (
                    _link_part(tree, part, other_versions[part])
                    if part in other_versions
                    else self._unpack_part(tree, archive)
                )
                files_checksum += listing.files_checksum
                with open(_listing_path(self._cached_path, part), "wb") as file:
                    file.write(msgspec.msgpack.encode(listing))
        os.chmod(destination, stat.S_IRUSR | stat.S_IXUSR)
        fingerprint = fingerprint_tree(destination)
        return fingerprint if fingerprint.files_checksum == files_checksum else None

    def _unpack_part(self, tree: NewTree, archive: int) -> _Listing:
        """Unpack one part into `tree`, and return the listing that later versions use to hard-link its files."""
        if not os.fstat(archive).st_size:  # A placeholder for a part that was cached: see TaskArchives.open.
            raise FilesCorrupt("data in the cache was changed or removed, and has to be downloaded again")
        files = []
        checksums = []
        directories_and_links = []

        def on_file(name: str, status: os.stat_result) -> None:
            files.append(tar.name_bytes(name))
            checksums.append(metadata_checksum(name, status))

        os.lseek(archive, 0, os.SEEK_SET)  # An earlier pass may have read it.
        with self._staging.open_stored(archive) as file:
            for header, content in read_members(file):
                tree.add(header, content, on_file)
                if header.is_directory or header.is_link:
                    directories_and_links.append(tar.encode(msgspec.structs.replace(header, size=0)))
        return _Listing(files, sum(checksums), b"".join([*directories_and_links, tar.END]))


def _link_part(tree: NewTree, part: str, other_cached_path: str) -> _Listing:
    """Add one data archive (part) to `tree` without unpacking it, by hard-linking another cached version's files.

    Returns the part's file listing.
    """
    with open(_listing_path(other_cached_path, part), "rb") as file:
        listing = msgspec.msgpack.decode(file.read(), type=_Listing)
    tree.unpack(io.BytesIO(listing.others))
    source = os.open(latest_copy_path(other_cached_path), _OPEN_DIRECTORY)
    try:
        for name in listing.files:
            tree.add_hard_link(tar.name_text(name), source)
    finally:
        os.close(source)
    return listing


def _listing_path(cached_path: str, part: str) -> str:
    return f"{cached_path}/part-{part}"
