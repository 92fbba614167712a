"""The chunks of one attempt's copies: first in a spool on the worker's disk, then in packs in the file store.

A *chunk* is a piece of a file, named by its digest. The *spool* is one local file that collects new chunks. A *pack* is
a series of chunks that is uploaded as one archive.
"""

from __future__ import annotations

import contextlib
import os
from collections import defaultdict
from collections.abc import Collection, Iterable
from typing import Protocol

from taskd.errors import TaskdError
from taskd.files.archive import Sink, WriteArchive
from taskd.files.copies.index import CHUNK_BYTES, ChunkPlace, Pack
from taskd.files.writing import write_content
from taskd.util.formats.sizes import format_size

SPOOL = "spool"  # a file in the directory of the shim
FREE_PER_SPOOLED = 3  # The spool grows only while the disk has this many times its size free.
FREE_PER_SPOOLED_MIN = 2  # Below this, the spool is given up, because tasks need the room.
PACKS_MERGED_ABOVE = 16
OWN_PACKS_MAX = 6  # Of the files that are sent together, this many of the largest get a pack each.
OWN_PACK_BYTES_MIN = 16 << 20
# Chunks that will probably become useless at the same time share a pack. A large file is a group under its own name.
NEW_FILES = b"/new"
OLD_FILES = b"/old"


class CopyStore(Protocol):
    """The file store, for the archives of one copy. Methods raise OSError and TaskdError."""

    def check_room(self, size_bytes: int) -> None:
        """Raise unless this many bytes fit."""

    def put(self, size_bytes: int, write: WriteArchive) -> str:
        """Store what `write` writes each time that it is called, and return its name."""

    def has(self, name: str) -> bool:
        """Whether an archive is still stored."""

    def release(self, name: str) -> None:
        """Let the store delete an archive that was uploaded, but that no copy refers to."""


class SpoolFull(TaskdError):
    """The worker's disk has no room for more chunks."""


class ChunkSet:
    """Tracks which chunks are spooled or in packs, so that each is sent once. Methods raise OSError and TaskdError.

    Args:
        directory: The directory of the shim.
        packs: Those of the copy from which the attempt has started.
    """

    def __init__(self, directory: str, packs: dict[str, Pack]) -> None:
        self.packs = packs
        self._directory = directory
        self._path = f"{directory}/{SPOOL}"
        self._unreferenced_packs: set[str] = set()  # the packs that were stored since the last complete copy
        self._known_digests: set[bytes] = set()  # the digests of all chunks in `packs` and in the spool
        self._digests_to_repack: set[bytes] = set()  # the digests of the chunks whose pack was given up
        self._spooled_chunks: defaultdict[bytes, dict[bytes, ChunkPlace]] = defaultdict(dict)  # by group and digest
        self._spool: int | None = None
        self._spool_bytes = 0
        self._allowed_bytes = 0  # up to this size, the spool can grow without another look at the disk
        self._rebuild_known()

    def has_all(self, digests: Iterable[bytes]) -> bool:
        return self._known_digests.issuperset(digests)

    def _rebuild_known(self) -> None:
        self._known_digests.clear()
        self._known_digests.update(*(pack.chunks for pack in self.packs.values()), *self._spooled_chunks.values())

    # -- The spool -----------------------------------------------------------------------------------------------------

    def add(self, digest: bytes, data: bytes, name: bytes, file_bytes: int) -> None:
        """Keep a chunk of the file with this name and size, unless it is known. Raises SpoolFull."""
        if digest in self._known_digests:
            return
        self._require_room(self._spool_bytes + len(data))
        if self._spool is None:
            self._spool = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600)
        os.lseek(self._spool, self._spool_bytes, os.SEEK_SET)  # A write that has failed may have left bytes.
        write_content(self._spool, [data], on_bytes=lambda _: None)
        group = name if file_bytes >= OWN_PACK_BYTES_MIN else NEW_FILES
        self._spooled_chunks[OLD_FILES if digest in self._digests_to_repack else group][digest] = ChunkPlace(
            self._spool_bytes, len(data)
        )
        self._spool_bytes += len(data)
        self._known_digests.add(digest)

    def _require_room(self, size_bytes: int) -> None:
        """Raise SpoolFull unless the spool may grow to this size. The disk is measured about once per CHUNK_BYTES."""
        if size_bytes <= self._allowed_bytes:
            return
        room_bytes = self._free_bytes() + self._spool_bytes
        self._allowed_bytes = min(size_bytes + CHUNK_BYTES, room_bytes // (FREE_PER_SPOOLED + 1))
        if size_bytes > self._allowed_bytes:
            raise SpoolFull(f"the changes need more than a quarter of the {format_size(room_bytes)} free on the worker")

    def _free_bytes(self) -> int:
        disk = os.statvfs(self._directory)
        return disk.f_bavail * disk.f_frsize

    @property
    def is_disk_too_full(self) -> bool:
        """Whether the disk has become too full for the spool. Any thread may ask."""
        return self._spool_bytes > 0 and self._free_bytes() < FREE_PER_SPOOLED_MIN * self._spool_bytes

    def drop_spool(self) -> None:
        """Forget the chunks that are not stored, and free their room. Raises nothing."""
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

    def store_spool(self, store: CopyStore, *, in_groups: bool = True) -> None:
        """Move all chunks of the spool into new packs.

        With `in_groups`, the largest files get a pack each, and so do the chunks of discarded packs together. Chunks
        that become obsolete at the same time then share a pack. All other chunks go into one common pack.
        """
        sizes = {group: sum(it.size for it in chunks.values()) for group, chunks in self._spooled_chunks.items()}
        if any(sizes.values()):
            store.check_room(sum(sizes.values()))
        large = sorted((group for group in sizes if sizes[group] >= OWN_PACK_BYTES_MIN), key=sizes.__getitem__)
        with_own_pack = {OLD_FILES, *large[-OWN_PACKS_MAX:]} if in_groups else set()
        for group in sizes.keys() - with_own_pack - {NEW_FILES}:
            self._spooled_chunks[NEW_FILES].update(self._spooled_chunks.pop(group))
        for chunks in filter(None, self._spooled_chunks.values()):
            self._store_pack(chunks, store)
        self.drop_spool()

    def _store_pack(self, chunks: dict[bytes, ChunkPlace], store: CopyStore) -> None:
        """Upload these spooled chunks as one new pack, and record where each chunk lies in it."""
        # The salt gives each pack a unique name, so a pack that no task refers to any more is never needed again.
        salt = os.urandom(16)

        def write(file: Sink) -> None:
            assert self._spool is not None
            file.write(salt)
            for chunk in chunks.values():
                file.write(os.pread(self._spool, chunk.size, chunk.offset))

        pack = Pack(len(salt), {})
        for digest, chunk in chunks.items():
            pack.chunks[digest] = ChunkPlace(pack.size, chunk.size)
            pack.size += chunk.size
        name = store.put(pack.size, write)
        self.packs[name] = pack
        self._unreferenced_packs.add(name)

    def keep_only(self, needed: Collection[bytes]) -> None:
        """Forget the chunks whose digests are not in `needed`, and the packs that this leaves empty."""
        for chunks in (*self._spooled_chunks.values(), *(pack.chunks for pack in self.packs.values())):
            for digest in [digest for digest in chunks if digest not in needed]:
                del chunks[digest]
        self.packs = {name: pack for name, pack in self.packs.items() if pack.chunks}
        self._rebuild_known()

    def review_packs(self, store: CopyStore) -> None:
        """Discard the packs that the store has lost, and those that `packs_to_merge` selects.

        The next copy reads their chunks from the directory again, and puts them into a new pack.
        """
        lost = {name for name in self.packs if not store.has(name)}
        for name in lost | packs_to_merge(self.packs):
            self._digests_to_repack.update(self.packs.pop(name).chunks)
        self._rebuild_known()

    def release_unused(self, store: CopyStore) -> None:
        """Release the packs that were uploaded since the last complete copy, but are no longer needed."""
        for name in self._unreferenced_packs - self.packs.keys():
            store.release(name)
            self._unreferenced_packs.remove(name)

    def on_copy_complete(self) -> None:
        """Note that a stored index now refers to all current packs, so `release_unused` must leave them alone."""
        self._unreferenced_packs.clear()
        self._digests_to_repack.clear()


def packs_to_merge(packs: dict[str, Pack]) -> set[str]:
    """The packs that are mostly unused, and the smallest ones if there are too many.

    As in `git repack --geometric`, a pack is merged once the smaller ones have its size together. So each byte is sent
    only a few times, however long a task runs.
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
