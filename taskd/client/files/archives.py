"""Tracks the content-addressed archives that a client can upload.

An archive's name is its SHA-256 digest. It is packed once to compute the digest and again for the upload; the packed
bytes are never stored.
"""

import hashlib
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from taskd.client.files.parts import LARGE_BYTES, estimate_weight
from taskd.client.user_cache import RecordCache
from taskd.files.archive import HashingWriter, Member, WriteArchive, write
from taskd.files.tar import NS_PER_S, name_bytes

KNOWN_MAX = 1000
KNOWN_WITH_ARRAYS_MAX = 50_000  # The limit can grow up to this, to hold the per-task archives of arrays.
# Two changes this close together may get the same timestamp, so the second would go unnoticed. An archive's digest is
# therefore not cached if it has files newer than this. git calls such files "racily clean".
RACY_NS = 2 * NS_PER_S
PRECHECK_BYTES_MIN = 256 << 20  # Less than this hashes so quickly that a quota rejection can wait until the upload.

_NAME_CACHE = RecordCache("archive-names")  # archive name and size, keyed by the fingerprint of its files


class KnownArchive(NamedTuple):
    """An archive that has been hashed and can be uploaded."""

    description: str  # for messages
    pack: WriteArchive
    size_bytes: int
    fingerprint: str = ""  # its key in the digest cache, if any


class Archives:
    """The archives that a client hashed most recently. Methods raise InvalidRequest and OSError.

    Args:
        check_size: Called by `check_total` with the size in bytes, if that is large. Its exceptions propagate.
    """

    def __init__(self, check_size: Callable[[int], object] = lambda size_bytes: None) -> None:
        self._check_size = check_size
        self.known: dict[str, KnownArchive] = {}  # by name
        self._known_max = KNOWN_MAX

    def reserve(self, count: int) -> None:
        """Raise the limit on known archives by `count`, so that a large sweep's are not evicted before upload."""
        self._known_max = min(self._known_max + count, KNOWN_WITH_ARRAYS_MAX)

    def check_total(self, size_bytes_min: int) -> None:
        """Check that the file store would accept this many bytes, before spending time on hashing a task's files."""
        if size_bytes_min >= PRECHECK_BYTES_MIN:
            self._check_size(size_bytes_min)

    def add(self, description: str, pack: WriteArchive) -> str:
        """Hash the archive that `pack` writes, add it to `known`, and return its name (digest)."""
        hasher = HashingWriter()
        pack(hasher)
        return self._insert(hasher.name, KnownArchive(description, pack, hasher.bytes))

    def add_files(self, description: str, members: Sequence[Member]) -> str:
        """Add an archive of these files to `known`, and return its name (digest).

        The digests of large archives are cached on disk, so that unchanged files are not reread on every submission.
        """
        pack = partial(write, members)
        if estimate_weight(members) < LARGE_BYTES:
            return self.add(description, pack)
        fingerprint = _fingerprint(members)
        if cached := _NAME_CACHE.get(fingerprint):
            name, size_bytes = cached
            return self._insert(name, KnownArchive(description, pack, size_bytes, fingerprint))
        changed_ns = max(max(member.modified_ns, member.changed_ns) for member in members)
        is_safe_to_cache = abs(time.time_ns() - changed_ns) > RACY_NS
        name = self.add(description, pack)
        if is_safe_to_cache:
            _NAME_CACHE.put({fingerprint: [name, self.known[name].size_bytes]})
        return name

    def rehash(self, name: str) -> str:
        """Hash an archive again after its upload detected a change, and return its current name (digest).

        A stale entry in the name cache is invalidated.
        """
        archive = self.known[name]
        new_name = self.add(archive.description, archive.pack)
        if new_name != name and archive.fingerprint:
            _NAME_CACHE.put({archive.fingerprint: None})
        return new_name

    def _insert(self, name: str, archive: KnownArchive) -> str:
        """Store an archive as the most recent one, evict the oldest if there are too many, and return `name`."""
        self.known.pop(name, None)
        self.known[name] = archive
        if len(self.known) > self._known_max:
            del self.known[next(iter(self.known))]
        return name


def _fingerprint(members: Sequence[Member]) -> str:
    """Return a hash that changes whenever one of these files does, even if its mtime is restored."""
    states = [
        f"{member.name}\0{member.path}\0{member.mode} {member.inode} {member.size} {member.modified_ns} "
        f"{member.changed_ns}\0"
        for member in members
    ]
    return hashlib.sha256(name_bytes("".join(states))).hexdigest()
