"""The format of backups: a tar file with `manifest.json` and the database. It is written in parts, and every byte is
checked when it is read.

It is not compressed: pipe it through zstd if you like. `tar xf` unpacks it without taskd.
"""

from __future__ import annotations

import hashlib
import tarfile
from pathlib import Path
from typing import BinaryIO

import msgspec
from msgspec import Struct

from taskd.errors import StoreError

FORMAT = 1
DATABASE = "taskd.db"
READ_BYTES = 1 << 20
_MANIFEST = "manifest.json"
_MANIFEST_BYTES_MAX = 1 << 16


class Manifest(Struct, frozen=True):
    """The description inside a backup. Readers ignore unknown fields. `format` changes if older versions cannot read
    the backup."""

    format: int
    made: str  # ISO 8601, UTC
    version: str  # the version of taskd that made the backup
    cluster: str
    node_id: int
    node_name: str
    store_id: str  # the id of the database that was copied, 32 hexadecimal digits
    schema: int  # version of the database
    bytes: int
    sha256: str


def head(manifest: Manifest, made_utc: float) -> bytes:
    """The bytes before the database."""
    text = msgspec.json.format(msgspec.json.encode(manifest)) + b"\n"
    return (
        _tar_header(_MANIFEST, len(text), made_utc)
        + text
        + _padding(len(text))
        + _tar_header(DATABASE, manifest.bytes, made_utc)
    )


def tail(manifest: Manifest) -> bytes:
    """The bytes after the database."""
    return _padding(manifest.bytes) + bytes(2 * tarfile.BLOCKSIZE)


def _tar_header(name: str, size: int, made_utc: float) -> bytes:
    info = tarfile.TarInfo(name)
    info.size = size
    info.mtime = int(made_utc)
    info.mode = 0o600
    return info.tobuf(tarfile.GNU_FORMAT)


def _padding(size: int) -> bytes:
    return bytes(-size % tarfile.BLOCKSIZE)


class BackupFile:
    """Reads a backup. Raises StoreError if the file is not a backup, or has a newer format."""

    def __init__(self, path: Path) -> None:
        self.path = path
        try:
            self._file = path.open("rb")
        except OSError as error:
            raise StoreError(f"{path} cannot be read: {error.strerror}") from None
        try:
            self._tar = self._open_tar()
            self.manifest = self._read_manifest()
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> BackupFile:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file."""
        self._file.close()

    def check(self, copy: BinaryIO | None = None) -> None:
        """Read the whole database, and write it to `copy` if given. Raises StoreError if any byte is missing or
        wrong."""
        digest = hashlib.sha256()
        size = 0
        try:
            content = self._tar.extractfile(DATABASE)
            while content is not None and (chunk := content.read(READ_BYTES)):
                digest.update(chunk)
                size += len(chunk)
                if copy is not None:
                    copy.write(chunk)
        except KeyError:
            pass  # The database is missing, which the check of the size reports.
        except (tarfile.TarError, EOFError) as error:
            raise StoreError(f"{self.path} is damaged: {error}") from None
        if size != self.manifest.bytes:
            raise StoreError(
                f"{self.path} is incomplete: {size} of {self.manifest.bytes} bytes of the database are present"
            )
        if digest.hexdigest() != self.manifest.sha256:
            raise StoreError(f"{self.path} is damaged: its checksum does not match")

    def _open_tar(self) -> tarfile.TarFile:
        if not self._file.seekable():
            raise StoreError(f"{self.path} is not a regular file", advice="save the backup to a file first")
        try:
            return tarfile.open(fileobj=self._file, mode="r:")
        except tarfile.TarError as error:
            advice = "if you have compressed or encrypted it, undo that first"
            raise StoreError(f"{self.path} is not a taskd backup: {error}", advice=advice) from None

    def _read_manifest(self) -> Manifest:
        try:
            member = self._tar.next()
            if member is None or member.name != _MANIFEST or member.size > _MANIFEST_BYTES_MAX:
                raise StoreError(f"{self.path} is not a taskd backup")
            content = self._tar.extractfile(member)
            manifest = msgspec.json.decode(content.read() if content is not None else b"", type=Manifest)
        except (tarfile.TarError, EOFError, msgspec.DecodeError) as error:
            raise StoreError(f"{self.path} is not a taskd backup, or is damaged: {error}") from None
        if manifest.format != FORMAT:
            raise StoreError(
                f"{self.path} has format {manifest.format}, and this taskd ({FORMAT}) cannot read that: it was made by "
                f"taskd {manifest.version}; use that version or a newer one"
            )
        return manifest
