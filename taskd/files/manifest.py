"""A result's manifest: the input files that match its patterns but are not in its archive.

A result contains only new and changed files. The manifest lists the matches that the task deleted, so that a fetch can
remove them, and those that it left unchanged, so that `after_files` can take them from the input archives.

The manifest follows the end of the tar data, where tar programs ignore it: msgpack, then a footer with its length. It
is written by a task and is untrusted.
"""

import os
import stat
import struct
from collections.abc import Iterator
from typing import Annotated, BinaryIO

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from taskd.errors import ProtocolError
from taskd.files.tar import name_bytes, name_text

BYTES_MAX = 64 << 20
EXAMPLES_MAX = 4
NO_ARCHIVE = ""

_FOOTER = struct.Struct(">Q16s")
_MAGIC = b"taskd-manifest-1"


class ManifestFile(Struct, array_like=True, frozen=True, gc=False):
    """A file or directory as it was sent. Names are bytes, because they need not be UTF-8."""

    result_name: bytes  # as returned by `results.result_name`, so it may start with `..`
    sent_name: bytes  # in the input archive
    mode: Annotated[int, Meta(ge=0, le=0o177777)]
    size: int
    modified_ns: int

    @classmethod
    def from_names(cls, result_name: str, sent_name: str, mode: int, size: int, modified_ns: int) -> ManifestFile:
        return cls(name_bytes(result_name), name_bytes(sent_name), mode, size, modified_ns)

    @property
    def name(self) -> str:
        return name_text(self.result_name)

    @property
    def is_directory(self) -> bool:
        return stat.S_ISDIR(self.mode)


class ResultManifest(Struct, frozen=True, omit_defaults=True):
    """The input files that a task deleted or left unchanged.

    `unchanged` is keyed by the input archive's name, or by NO_ARCHIVE for files that cannot be taken from one. It may
    be truncated, in which case `unchanged_count` is larger.
    """

    deleted: list[ManifestFile] = []
    unchanged: dict[str, list[ManifestFile]] = {}
    unchanged_count: int = 0

    def __bool__(self) -> bool:
        return bool(self.deleted or self.unchanged_count)

    def unchanged_files(self) -> Iterator[ManifestFile]:
        for files in self.unchanged.values():
            yield from files

    def summary(self) -> ResultManifest:
        """Return a manifest with only the count and a few examples of the unchanged files."""
        examples = list(self.unchanged_files())[:EXAMPLES_MAX]
        return ResultManifest(unchanged={NO_ARCHIVE: examples}, unchanged_count=self.unchanged_count)

    def encode(self) -> bytes:
        """Serialize the manifest as a trailer to append to a result archive, truncating lists to fit BYTES_MAX.

        An empty manifest adds no bytes.
        """
        if not self:
            return b""
        for candidate in (self, replace(self.summary(), deleted=self.deleted), self.summary()):
            data = msgspec.msgpack.encode(candidate)
            if len(data) <= BYTES_MAX:
                break
        return data + _FOOTER.pack(len(data), _MAGIC)


NO_MANIFEST = ResultManifest()


def read_manifest(file: BinaryIO, end: int | None = None) -> ResultManifest:
    """Read the manifest of the archive that extends from the file's position to `end`, by default the end of the file.

    The position is restored. Raises ProtocolError, OSError.
    """
    start = file.tell()
    try:
        footer_start = (file.seek(0, os.SEEK_END) if end is None else end) - _FOOTER.size
        if footer_start < start:
            return NO_MANIFEST
        file.seek(footer_start)
        size, magic = _FOOTER.unpack(file.read(_FOOTER.size))
        if magic != _MAGIC:
            return NO_MANIFEST
        if size > min(BYTES_MAX, footer_start - start):
            raise ProtocolError("the archive is corrupt: its manifest has an impossible size")
        file.seek(footer_start - size)
        return _decode(file.read(size))
    finally:
        file.seek(start)


def _decode(data: bytes) -> ResultManifest:
    """Decode a result archive's manifest. Raises ProtocolError if it is corrupt or a path escapes its directory."""
    try:
        manifest = msgspec.msgpack.decode(data, type=ResultManifest)
    except (ValueError, RecursionError) as error:
        raise ProtocolError(f"the archive is corrupt: its manifest cannot be read: {error}") from None
    for file in (*manifest.deleted, *manifest.unchanged_files()):
        if not _is_result_name(file.result_name):
            raise ProtocolError(f"the manifest has a path outside its directory: {file.name!r}")
    return manifest


def _is_result_name(name: bytes) -> bool:
    """Whether a name is relative and normalized, with `..` only at its start."""
    while name.startswith(b"../"):
        name = name.removeprefix(b"../")
    return b"\0" not in name and {b"", b".", b".."}.isdisjoint(name.split(b"/"))
