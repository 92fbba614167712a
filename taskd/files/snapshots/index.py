"""The snapshot format: one index and a few packs, all stored as files in the file store.

The index lists everything in an attempt's sandbox root (see leftover_files.py). A file's content is a list of chunks,
each identified by its digest. A pack is a sequence of chunks, and later snapshots reuse the packs of earlier ones. This
is the layout of restic and borg, but with fixed-size chunks.

Names are bytes, because they need not be UTF-8. They are relative to the sandbox root, and a directory precedes its
contents.
"""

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
HOLE = bytes(DIGEST_BYTES)  # Placeholder digest for an all-zero chunk, which is not stored in any pack.
INDEX_BYTES_MAX = 512 << 20
CHUNK_MISSING_MESSAGE = "the snapshot is corrupt: a chunk of a file is missing"

Size = Annotated[int, Meta(ge=0, le=1 << 53)]


class TreeNode(Struct, array_like=True, frozen=True, gc=False):
    """A file, directory, symlink, FIFO or socket."""

    mode: Annotated[int, Meta(ge=0, le=0o177777)]
    size: Size  # 0 unless it is a regular file
    modified_ns: int
    inode: int  # Shared by hard links.
    changed_ns: int  # `st_ctime_ns`, or 0 if the timestamps are unreliable and the file must be reread
    content: bytes = b""  # a file's chunk digests, or a symlink's target
    is_sent: bool = False  # The file is unchanged since it was sent, so its chunks are not in any pack.

    @classmethod
    def from_stat(cls, status: os.stat_result, content: bytes = b"", *, is_sent: bool = False) -> TreeNode:
        size = status.st_size if stat.S_ISREG(status.st_mode) else 0
        return cls(status.st_mode, size, status.st_mtime_ns, status.st_ino, status.st_ctime_ns, content, is_sent)

    @property
    def is_file(self) -> bool:
        return stat.S_ISREG(self.mode)

    def matches_stat(self, status: os.stat_result) -> bool:
        """Whether `status` describes the same file, unchanged."""
        recorded = (self.inode, self.changed_ns, self.modified_ns, self.size, self.mode)
        return recorded == (status.st_ino, status.st_ctime_ns, status.st_mtime_ns, status.st_size, status.st_mode)

    def packed_digests(self) -> list[bytes]:
        """Return the digests of the chunks that must be in packs, which excludes holes and unchanged input files."""
        if self.is_sent or not self.is_file:
            return []
        return [digest for digest in split_digests(self.content) if digest != HOLE]


class ChunkLocation(Struct, array_like=True, frozen=True, gc=False):
    """A chunk's position in its pack."""

    offset: Size
    size: Annotated[int, Meta(ge=1, le=CHUNK_BYTES)]


class Pack(Struct, array_like=True):
    """A stored pack, with the chunks in it that the snapshot needs, keyed by digest."""

    size: Size
    chunks: dict[bytes, ChunkLocation]

    @property
    def used_bytes(self) -> int:
        return sum(chunk.size for chunk in self.chunks.values())


class InputFileRecord(Struct, array_like=True, frozen=True, gc=False):
    """A file, directory or symlink as taskd installed it in the directory."""

    mode: int
    content: bytes  # as in TreeNode
    modified_ns: int  # on the user's machine
    installed_ns: int = 0  # the mtime assigned instead, if a retry installed it

    def matches_mtime(self, status: os.stat_result) -> bool:
        """Whether a file still has the mtime that it had when taskd installed it."""
        # Only files installed by a retry have `installed_ns`. Others keep their mtime from the user's machine.
        return status.st_mtime_ns == (self.installed_ns or self.modified_ns)


class DataVersion(Struct, array_like=True, frozen=True):
    """One version of a `--data` path."""

    parts: list[str]  # its archive names
    installed_ns: int  # when the first attempt got this version
    signatures: bytes = b""  # one per file, to detect changes in the next version: see data_versions.py
    touched: dict[bytes, int] = {}  # name -> mtime, for changed files that get a later mtime than they were sent with


class DirectoryHistory(Struct, array_like=True):
    """State that later attempts need but cannot derive from the directory itself."""

    sent: dict[bytes, InputFileRecord] = {}
    # Input files that were not installed because the task's version took precedence.
    declined: dict[bytes, InputFileRecord] = {}
    sandbox_roots: list[bytes] = []  # every path that the sandbox root has had, on any worker
    data: dict[str, DataVersion] = {}  # by the name of its symlink


class SnapshotIndex(Struct, array_like=True):
    """The index of one snapshot of a sandbox root."""

    fence: str  # The attempt's fencing token, which ensures that no other task stores the same bytes.
    history: DirectoryHistory
    nodes: dict[bytes, TreeNode]
    packs: dict[str, Pack]  # by archive name

    def locate_chunks(self, node: TreeNode) -> Iterator[tuple[int, str, ChunkLocation]]:
        """Yield (file offset, pack name, location) for each stored chunk of a file. Raises ProtocolError."""
        for chunk_index, digest in enumerate(split_digests(node.content)):
            if digest != HOLE:
                name = next((name for name, pack in self.packs.items() if digest in pack.chunks), None)
                if name is None:
                    raise ProtocolError(CHUNK_MISSING_MESSAGE)
                yield chunk_index * CHUNK_BYTES, name, self.packs[name].chunks[digest]


def decode_index(data: bytes) -> SnapshotIndex:
    """Decode and validate an untrusted index. Raises ProtocolError.

    Each node's parent must be a directory in the index, so that no name can traverse a symlink.
    """
    try:
        index = msgspec.msgpack.decode(data, type=SnapshotIndex)
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"the snapshot is corrupt: {error}") from None
    directories = {b""}
    for name, node in index.nodes.items():
        if not is_normalized_name(name) or name.rpartition(b"/")[0] not in directories:
            raise ProtocolError(f"the snapshot has a path outside its directory: {name_text(name)!r}")
        if stat.S_ISDIR(node.mode):
            directories.add(name)
    return index


def is_normalized_name(name: bytes) -> bool:
    """Whether a name is relative and contains no `.` or `..` components."""
    return b"\0" not in name and {b"", b".", b".."}.isdisjoint(name.split(b"/"))


def split_digests(content: bytes) -> Iterator[bytes]:
    """Split a file node's `content` into its chunk digests."""
    for start in range(0, len(content), DIGEST_BYTES):
        yield content[start : start + DIGEST_BYTES]
