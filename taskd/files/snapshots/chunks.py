"""Tracks the chunks of an attempt's snapshots as they move from a local spool to packs in the file store.

A chunk is a piece of a file, identified by its digest. The spool is a single local file that buffers new chunks. A pack
is a sequence of chunks uploaded as one archive.
"""

import contextlib
import os
from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Protocol

from taskd.errors import TaskdError
from taskd.files.archive import Sink, WriteArchive
from taskd.files.snapshots.index import CHUNK_BYTES, ChunkLocation, Pack
from taskd.files.writing import write_content
from taskd.util.formats.sizes import format_size

SPOOL = "spool"  # file name in the shim's directory
FREE_PER_SPOOLED = 3  # The spool may grow only while the free disk space is this many times its size.
FREE_PER_SPOOLED_MIN = 2  # Below this ratio the spool is discarded, because tasks need the space.
PACKS_MERGED_ABOVE = 16
DEDICATED_PACKS_MAX = 6  # In each upload, this many of the largest files get a dedicated pack.
DEDICATED_PACK_BYTES_MIN = 16 << 20
# Chunks that are likely to become obsolete together share a pack. A large file forms its own group, keyed by name.
NEW_CHUNKS_GROUP = b"/new"
REPACKED_CHUNKS_GROUP = b"/old"


class SnapshotStore(Protocol):
    """The file store operations needed for one snapshot. Methods raise OSError and TaskdError."""

    def check_space(self, size_bytes: int) -> None:
        """Raise an error unless `size_bytes` fit in the store."""

    def put(self, size_bytes: int, write: WriteArchive) -> str:
        """Store the output of `write`, which may be called more than once, and return the archive name."""

    def has(self, name: str) -> bool:
        """Whether an archive is still stored."""

    def release(self, name: str) -> None:
        """Let the store delete an uploaded archive that no snapshot references."""


class SpoolFull(TaskdError):
    """The worker's disk has no space for more chunks."""


class ChunkSet:
    """Tracks which chunks are spooled or packed, so that each is uploaded once. Methods raise OSError, TaskdError.

    Args:
        directory: The shim's directory.
        packs: The packs of the snapshot that the attempt resumed from.
    """

    def __init__(self, directory: str, packs: dict[str, Pack]) -> None:
        self.packs = packs
        self._directory = directory
        self._path = f"{directory}/{SPOOL}"
        self._unreferenced_packs: set[str] = set()  # packs stored since the last complete snapshot
        self._known_digests: set[bytes] = set()  # all chunks in `packs` and in the spool
        self._digests_to_repack: set[bytes] = set()  # chunks whose pack was discarded
        self._spooled_chunks: defaultdict[bytes, dict[bytes, ChunkLocation]] = defaultdict(dict)  # by group and digest
        self._spool: int | None = None
        self._spool_bytes = 0
        self._allowed_bytes = 0  # the spool can grow to this size without rechecking the disk
        self._rebuild_known()

    def has_all(self, digests: Iterable[bytes]) -> bool:
        return self._known_digests.issuperset(digests)

    def _rebuild_known(self) -> None:
        self._known_digests.clear()
        self._known_digests.update(*(pack.chunks for pack in self.packs.values()), *self._spooled_chunks.values())

    # -- The spool -----------------------------------------------------------------------------------------------------

    def add(self, digest: bytes, data: bytes, name: bytes, file_bytes: int) -> None:
        """Spool a chunk for later upload, unless it is a duplicate. Raises SpoolFull.

        `name` and `file_bytes` describe its file, because a large file may get a dedicated pack.
        """
        if digest in self._known_digests:
            return
        self._require_space(self._spool_bytes + len(data))
        if self._spool is None:
            self._spool = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600)
        os.lseek(self._spool, self._spool_bytes, os.SEEK_SET)  # A failed write may have left trailing bytes.
        write_content(self._spool, [data], on_progress=lambda _: None)
        group = name if file_bytes >= DEDICATED_PACK_BYTES_MIN else NEW_CHUNKS_GROUP
        self._spooled_chunks[REPACKED_CHUNKS_GROUP if digest in self._digests_to_repack else group][digest] = (
            ChunkLocation(self._spool_bytes, len(data))
        )
        self._spool_bytes += len(data)
        self._known_digests.add(digest)

    def _require_space(self, size_bytes: int) -> None:
        """Raise SpoolFull if a spool of this size would use more than a quarter of the available disk space.

        The disk is measured about once per CHUNK_BYTES.
        """
        if size_bytes <= self._allowed_bytes:
            return
        available_bytes = self._free_bytes() + self._spool_bytes
        self._allowed_bytes = min(size_bytes + CHUNK_BYTES, available_bytes // (FREE_PER_SPOOLED + 1))
        if size_bytes > self._allowed_bytes:
            raise SpoolFull(
                f"the changed files need more than a quarter of the {format_size(available_bytes)} free on the worker"
            )

    def _free_bytes(self) -> int:
        disk = os.statvfs(self._directory)
        return disk.f_bavail * disk.f_frsize

    @property
    def is_disk_too_full(self) -> bool:
        """Whether the disk has become too full for the spool. Thread-safe."""
        return self._spool_bytes > 0 and self._free_bytes() < FREE_PER_SPOOLED_MIN * self._spool_bytes

    def drop_spool(self) -> None:
        """Discard the spooled chunks and free their disk space. Never raises."""
        if self._spool is not None:
            os.close(self._spool)
            with contextlib.suppress(OSError):
                os.unlink(self._path)
        self._spool = None
        self._spool_bytes = 0
        self._allowed_bytes = 0
        self._spooled_chunks.clear()
        self._rebuild_known()

    # -- Packs ---------------------------------------------------------------------------------------------------------

    def store_spool(self, store: SnapshotStore, *, in_groups: bool = True) -> None:
        """Upload all spooled chunks to the file store as new packs.

        With `in_groups`, each of the largest files gets a dedicated pack and the chunks of discarded packs share
        another, so that chunks that become obsolete together are packed together. All other chunks go into one shared
        pack.
        """
        sizes = {
            group: sum(location.size for location in chunks.values()) for group, chunks in self._spooled_chunks.items()
        }
        if any(sizes.values()):
            store.check_space(sum(sizes.values()))
        large = sorted((group for group in sizes if sizes[group] >= DEDICATED_PACK_BYTES_MIN), key=sizes.__getitem__)
        dedicated_groups = {REPACKED_CHUNKS_GROUP, *large[-DEDICATED_PACKS_MAX:]} if in_groups else set()
        for group in sizes.keys() - dedicated_groups - {NEW_CHUNKS_GROUP}:
            self._spooled_chunks[NEW_CHUNKS_GROUP].update(self._spooled_chunks.pop(group))
        for chunks in filter(None, self._spooled_chunks.values()):
            self._store_pack(chunks, store)
        self.drop_spool()

    def _store_pack(self, chunks: dict[bytes, ChunkLocation], store: SnapshotStore) -> None:
        """Upload these spooled chunks as one new pack, and record each chunk's location in it."""
        # The salt makes each pack's name unique, so a pack that is no longer referenced is never needed again.
        salt = os.urandom(16)

        def write_pack(file: Sink) -> None:
            assert self._spool is not None
            file.write(salt)
            for chunk in chunks.values():
                file.write(os.pread(self._spool, chunk.size, chunk.offset))

        pack = Pack(len(salt), {})
        for digest, chunk in chunks.items():
            pack.chunks[digest] = ChunkLocation(pack.size, chunk.size)
            pack.size += chunk.size
        name = store.put(pack.size, write_pack)
        self.packs[name] = pack
        self._unreferenced_packs.add(name)

    def keep_only(self, needed: Collection[bytes]) -> None:
        """Drop the chunks whose digests are not in `needed`, and any packs that become empty."""
        for chunks in (*self._spooled_chunks.values(), *(pack.chunks for pack in self.packs.values())):
            for digest in [digest for digest in chunks if digest not in needed]:
                del chunks[digest]
        self.packs = {name: pack for name, pack in self.packs.items() if pack.chunks}
        self._rebuild_known()

    def discard_stale_packs(self, store: SnapshotStore) -> None:
        """Discard the packs that the store has lost or that need compacting (see `packs_to_merge`).

        The next snapshot rereads their chunks from the directory and puts them in a new pack.
        """
        lost = {name for name in self.packs if not store.has(name)}
        for name in lost | packs_to_merge(self.packs):
            self._digests_to_repack.update(self.packs.pop(name).chunks)
        self._rebuild_known()

    def release_unused(self, store: SnapshotStore) -> None:
        """Release packs that were uploaded since the last complete snapshot but are no longer needed."""
        for name in self._unreferenced_packs - self.packs.keys():
            store.release(name)
            self._unreferenced_packs.remove(name)

    def on_snapshot_complete(self) -> None:
        """Record that a stored index now references all current packs, so `release_unused` must not release them."""
        self._unreferenced_packs.clear()
        self._digests_to_repack.clear()


def packs_to_merge(packs: dict[str, Pack]) -> set[str]:
    """Select the packs to compact: those that are mostly unused, plus the smallest if there are too many.

    As in `git repack --geometric`, a pack is merged once the smaller packs add up to its size. Each byte is therefore
    uploaded only a few times, however long the task runs.
    """
    used = {name: pack.used_bytes for name, pack in packs.items()}
    wasteful = {name for name, pack in packs.items() if pack.size - used[name] > max(used[name], CHUNK_BYTES // 32)}
    others = sorted(packs.keys() - wasteful, key=used.__getitem__)
    if len(others) <= PACKS_MERGED_ABOVE:
        return wasteful
    count = len(others) - PACKS_MERGED_ABOVE + 1
    merged_bytes = sum(used[name] for name in others[:count])
    for name in others[count:]:
        if used[name] > merged_bytes:
            break
        merged_bytes += used[name]
        count += 1
    return wasteful | set(others[:count])
