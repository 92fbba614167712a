"""The format of a copy: one index, and a few packs. All are files in the file store.

The index lists everything in an attempt's top directory, or *top* (see left_files.py). The content of a file is a list
of chunks, each named by its digest. A pack is a series of chunks, and later copies use the packs of earlier ones. This
is the layout of restic and borg, with chunks of a fixed size.

Names are bytes, because they need not be UTF-8. They start at the top, and a directory comes before its contents.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from taskd.errors import ProtocolError
from taskd.files.tar import name_text

CHUNK_BYTES = 2 << 20
DIGEST_BYTES = 20
HOLE = bytes(DIGEST_BYTES)  # In place of a digest: the chunk has only zeros, and is in no pack.
INDEX_BYTES_MAX = 512 << 20
PART_MISSING = "the copy is damaged: a part of a file is missing"

Size = Annotated[int, Meta(ge=0, le=1 << 53)]


class TreeNode(Struct, array_like=True, frozen=True, gc=False):
    """A file, directory, link, pipe or socket."""

    mode: Annotated[int, Meta(ge=0, le=0o177777)]
    size: Size  # 0 unless it is a regular file
    modified_ns: int
    inode: int  # Hard links have the same one.
    changed_ns: int  # `st_ctime_ns`. 0 if the file can have changed without a new time, and has to be read again.
    content: bytes = b""  # the digests of a file's chunks, or the target of a link
    is_sent: bool = False  # The file has the content with which it was sent, so its chunks are in no pack.

    @classmethod
    def of(cls, status: os.stat_result, content: bytes = b"", *, is_sent: bool = False) -> TreeNode:
        size = status.st_size if stat.S_ISREG(status.st_mode) else 0
        return cls(status.st_mode, size, status.st_mtime_ns, status.st_ino, status.st_ctime_ns, content, is_sent)

    @property
    def is_file(self) -> bool:
        return stat.S_ISREG(self.mode)

    def has_status(self, status: os.stat_result) -> bool:
        """Whether a file with this status is the same file, and has not changed."""
        own = (self.inode, self.changed_ns, self.modified_ns, self.size, self.mode)
        return own == (status.st_ino, status.st_ctime_ns, status.st_mtime_ns, status.st_size, status.st_mode)

    def packed_digests(self) -> list[bytes]:
        """The digests of this node's chunks that must be in packs. Holes and unchanged sent files need none."""
        if self.is_sent or not self.is_file:
            return []
        return [digest for digest in digests_in(self.content) if digest != HOLE]


class ChunkPlace(Struct, array_like=True, frozen=True, gc=False):
    """Where a chunk is in its pack."""

    offset: Size
    size: Annotated[int, Meta(ge=1, le=CHUNK_BYTES)]


class Pack(Struct, array_like=True):
    """One stored file, with those of its chunks that the copy needs, by digest."""

    size: Size
    chunks: dict[bytes, ChunkPlace]

    @property
    def used_bytes(self) -> int:
        return sum(chunk.size for chunk in self.chunks.values())


class SentFile(Struct, array_like=True, frozen=True, gc=False):
    """A file, directory or link as taskd has put it into the directory."""

    mode: int
    content: bytes  # as in TreeNode
    modified_ns: int  # on the user's machine
    laid_ns: int = 0  # the time that it has got instead, if a retry has brought it

    def has_time_of(self, status: os.stat_result) -> bool:
        """Whether a file still has the modification time with which taskd put it into the directory."""
        # Only a file that a retry has brought has `laid_ns`. Others keep their time from the user's machine.
        return status.st_mtime_ns == (self.laid_ns or self.modified_ns)


class DataVersion(Struct, array_like=True, frozen=True):
    """What one path of `--data` holds, and since when."""

    parts: list[str]  # the names of its archives
    laid_ns: int  # when the first attempt got this version
    signatures: bytes = b""  # one for each file, to find those that the next version changes: see data_versions.py
    touched: dict[bytes, int] = {}  # the changed files that get a later mtime than they were sent with, by name


class DirectoryHistory(Struct, array_like=True):
    """What a later attempt has to know, and cannot see in the directory."""

    sent: dict[bytes, SentFile] = {}
    declined: dict[bytes, SentFile] = {}  # sent files in whose place the task's own version has stayed
    tops: list[bytes] = []  # the paths that the top has had on all workers
    data: dict[str, DataVersion] = {}  # by the name of the link to it


class CopyIndex(Struct, array_like=True):
    """One state of a top."""

    fence: str  # the fencing token of the attempt. So no other task stores the same bytes.
    history: DirectoryHistory
    nodes: dict[bytes, TreeNode]
    packs: dict[str, Pack]  # by their names in the file store

    def chunks_of(self, node: TreeNode) -> Iterator[tuple[int, str, ChunkPlace]]:
        """The chunks of a file, each with its offset in the file and the name of its pack. Raises ProtocolError."""
        for chunk_number, digest in enumerate(digests_in(node.content)):
            if digest != HOLE:
                name = next((name for name, pack in self.packs.items() if digest in pack.chunks), None)
                if name is None:
                    raise ProtocolError(PART_MISSING)
                yield chunk_number * CHUNK_BYTES, name, self.packs[name].chunks[digest]


def decode_index(data: bytes) -> CopyIndex:
    """Decode and validate an untrusted index. Raises ProtocolError.

    The parent of each node must be a directory of the index, so that no name can lead through a link.
    """
    try:
        index = msgspec.msgpack.decode(data, type=CopyIndex)
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"the copy is damaged: {error}") from None
    directories = {b""}
    for name, node in index.nodes.items():
        if not is_plain_name(name) or name.rpartition(b"/")[0] not in directories:
            raise ProtocolError(f"the copy has a file for another directory: {name_text(name)!r}")
        if stat.S_ISDIR(node.mode):
            directories.add(name)
    return index


def is_plain_name(name: bytes) -> bool:
    """Whether a name is relative, and has no `.` or `..`."""
    return b"\0" not in name and {b"", b".", b".."}.isdisjoint(name.split(b"/"))


def digests_in(content: bytes) -> Iterator[bytes]:
    """The digests in the `content` of a file."""
    for start in range(0, len(content), DIGEST_BYTES):
        yield content[start : start + DIGEST_BYTES]
