"""The archives that a client can upload. Each is named by its SHA-256, and is packed again for the upload.

To *name* an archive is to pack it only in order to compute that hash. The packed bytes are not kept.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from taskd.client.files.parts import LARGE_BYTES, weight_of
from taskd.client.user_cache import Records
from taskd.files.archive import HashingWriter, Member, WriteArchive, write
from taskd.files.tar import NS_PER_S, name_bytes

KNOWN_MAX = 1000
KNOWN_WITH_ENTRIES_MAX = 50_000  # The limit grows up to this, for the archives of the entries of arrays.
# A file system may give a change the same time as the change before it, if they are this close. Such a change would not
# be noticed, so the name of an archive with newer files is not remembered. git calls these files "racily clean".
RACY_NS = 2 * NS_PER_S
CHECKED_BYTES = 256 << 20  # Hashing fewer bytes is so quick that a refusal can wait for the upload.

_NAMES = Records("archive-names")  # the name and the size of an archive, by the fingerprint of its files


class KnownArchive(NamedTuple):
    """An archive that was named, and can be uploaded."""

    what: str  # a description for messages
    pack: WriteArchive
    size_bytes: int
    fingerprint: str = ""  # the key under which its name is remembered, if any


class Archives:
    """The archives that one client has named most recently. Methods raise InvalidRequest and OSError.

    Args:
        check_size: Gets the size in bytes from `check_total`, if that is large. Its errors are passed on.
    """

    def __init__(self, check_size: Callable[[int], object] = lambda size_bytes: None) -> None:
        self._check_size = check_size
        self.known: dict[str, KnownArchive] = {}  # by name
        self._known_max = KNOWN_MAX

    def expect(self, count: int) -> None:
        """Raise the limit on known archives by `count`, so that none of a large sweep is evicted before its upload."""
        self._known_max = min(self._known_max + count, KNOWN_WITH_ENTRIES_MAX)

    def check_total(self, least_bytes: int) -> None:
        """Ask the file store whether it accepts this many bytes, before time is spent on hashing a task's files."""
        if least_bytes >= CHECKED_BYTES:
            self._check_size(least_bytes)

    def name(self, what: str, pack: WriteArchive) -> str:
        """Hash the archive that `pack` writes, add it to `known`, and return its name. `what` is for messages."""
        hasher = HashingWriter()
        pack(hasher)
        return self._add(hasher.name, KnownArchive(what, pack, hasher.bytes))

    def name_files(self, what: str, members: Sequence[Member]) -> str:
        """Add an archive of these files to `known`, and return its name.

        The names of large archives are cached on disk, so that unchanged files are not read again at each submission.
        """
        pack = partial(write, members)
        if weight_of(members) < LARGE_BYTES:
            return self.name(what, pack)
        fingerprint = _fingerprint(members)
        if remembered := _NAMES.recall(fingerprint):
            name, size_bytes = remembered
            return self._add(name, KnownArchive(what, pack, size_bytes, fingerprint))
        changed_ns = max(max(member.modified_ns, member.changed_ns) for member in members)
        is_safe_to_cache = abs(time.time_ns() - changed_ns) > RACY_NS
        name = self.name(what, pack)
        if is_safe_to_cache:
            _NAMES.remember({fingerprint: [name, self.known[name].size_bytes]})
        return name

    def name_again(self, name: str) -> str:
        """Hash the files of a known archive again, and return its present name. A stale cached name is dropped."""
        archive = self.known[name]
        new = self.name(archive.what, archive.pack)
        if new != name and archive.fingerprint:
            _NAMES.remember({archive.fingerprint: None})
        return new

    def _add(self, name: str, archive: KnownArchive) -> str:
        """Store an archive as the most recent one, evict the oldest if there are too many, and return `name`."""
        self.known.pop(name, None)
        self.known[name] = archive
        if len(self.known) > self._known_max:
            del self.known[next(iter(self.known))]
        return name


def _fingerprint(members: Sequence[Member]) -> str:
    """A value that changes with each of these files, even if a program restores its modification time."""
    states = [
        f"{it.name}\0{it.path}\0{it.mode} {it.inode} {it.size} {it.modified_ns} {it.changed_ns}\0" for it in members
    ]
    return hashlib.sha256(name_bytes("".join(states))).hexdigest()
