"""The backup format: a tar file with `manifest.json` and the database, streamed on write and verified on read.

Backups are not compressed, but can be piped through zstd. `tar xf` unpacks them without taskd.
"""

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
    """A backup's metadata. Readers ignore unknown fields, and `format` changes only for incompatible changes."""

    format: int
    made: str  # ISO 8601, UTC
    version: str  # the version of taskd that made the backup
    cluster: str
    node_id: int
    node_name: str
    store_id: str  # the source database's ID, 32 hex digits
    schema: int  # database schema version
    bytes: int
    sha256: str


def encode_prefix(manifest: Manifest, created_utc: float) -> bytes:
    """Return the bytes that precede the database in a backup file."""
    text = msgspec.json.format(msgspec.json.encode(manifest)) + b"\n"
    return (
        _tar_header(_MANIFEST, len(text), created_utc)
        + text
        + _padding(len(text))
        + _tar_header(DATABASE, manifest.bytes, created_utc)
    )


def encode_suffix(manifest: Manifest) -> bytes:
    """Return the bytes that follow the database in a backup file."""
    return _padding(manifest.bytes) + bytes(2 * tarfile.BLOCKSIZE)


def _tar_header(name: str, size: int, created_utc: float) -> bytes:
    info = tarfile.TarInfo(name)
    info.size = size
    info.mtime = int(created_utc)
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
        self._file.close()

    def verify(self, destination: BinaryIO | None = None) -> None:
        """Verify the database's size and checksum, copying it to `destination` if given. Raises StoreError."""
        digest = hashlib.sha256()
        size = 0
        try:
            database = self._tar.extractfile(DATABASE)
            while database is not None and (chunk := database.read(READ_BYTES)):
                digest.update(chunk)
                size += len(chunk)
                if destination is not None:
                    destination.write(chunk)
        except KeyError:
            pass  # The database is missing, which the size check reports.
        except (tarfile.TarError, EOFError) as error:
            raise StoreError(f"{self.path} is corrupt: {error}") from None
        if size != self.manifest.bytes:
            raise StoreError(
                f"{self.path} is incomplete: {size} of {self.manifest.bytes} bytes of the database are present"
            )
        if digest.hexdigest() != self.manifest.sha256:
            raise StoreError(f"{self.path} is corrupt: its checksum does not match")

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
            raise StoreError(f"{self.path} is not a taskd backup, or is corrupt: {error}") from None
        if manifest.format != FORMAT:
            raise StoreError(
                f"{self.path} has format {manifest.format}, and this taskd ({FORMAT}) cannot read that: it was made by "
                f"taskd {manifest.version}; use that version or a newer one"
            )
        return manifest
