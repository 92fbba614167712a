"""Tells from outside when a program is not saving, and which of its files are only logs.

The caller looks at the files again and again. docs/decisions/0118-copies-of-checkpoints.md gives the reasons for the
rules. All times are monotonic.
"""

from __future__ import annotations

import math
import os
import re
import zlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from taskd.files.archive import OPEN_REGULAR, Member

QUIET_S = 3.0  # A shorter pause may lie between two files of one checkpoint.
LOG_BYTES_PER_S_MAX = 256 << 10
# A new file that stays open or grows slowly is a log after this time. Programs open their logs when they start, so a
# file that appears after the first copy needs longer.
EARLY_LOG_AFTER_S = 15.0
LATE_LOG_AFTER_S = 600.0
REPLACEMENTS_MIN = 3  # See `_is_saved_alone`.
SAMPLES = 16
SAMPLE_BYTES = 4096
# Such a file need not wait to become a log. Some programs open a new log after each save.
_NAME_OF_LOG = re.compile(r"(?<![a-z])log(?![a-z])|\.(out|err)$|tfevents")


@dataclass(slots=True)
class WatchedFile:
    """What is known of one file or empty directory."""

    member: Member  # as of the last look
    sample: int | None  # see `sample_of`
    begun_at: float = -math.inf  # when it was created or written anew, or has last grown quickly
    busy_at: float = -math.inf  # when it has last changed or was open. A log that grows slowly is not busy.
    is_open: bool = False
    is_log: bool = False
    replaced_at: tuple[float, ...] = ()  # the last times at which another file has taken this name


class FileActivity:
    """The history of the files of one attempt.

    Args:
        restored: The files that an earlier attempt has left, by name.
    """

    def __init__(self, restored: Mapping[str, Member], now: float) -> None:
        self.files = {name: WatchedFile(member, _sample(member, member.size)) for name, member in restored.items()}
        self.first_copy_at = math.inf
        self._looked_at = now
        self._removed_at = -math.inf

    def look(self, found: Mapping[str, Member], is_mapped: Mapping[int, bool], now: float) -> None:
        """Record the present state of the files.

        Args:
            is_mapped: Has the inode of each file that is open for writing. True if it is mapped into memory.
        """
        for name in self.files.keys() - found.keys():
            if not self._is_recent(self.files.pop(name).busy_at):  # Otherwise it was a temporary file.
                self._removed_at = now
        complete = (file for file in self.checkpoint_files() if file.busy_at < self._looked_at)
        saved_at = max((file.begun_at for file in complete), default=-math.inf)
        for name, member in found.items():
            file = self.files.get(name)
            is_open = member.inode in is_mapped
            if file is None or is_mapped.get(member.inode) or not _is_same_or_longer(member, file):
                self.files[name] = _written_anew(member, file, is_open, now)
            elif member != file.member or is_open or file.is_open:
                self._on_appended(file, member, is_open, saved_at, now)
        self._looked_at = now

    def _on_appended(self, file: WatchedFile, member: Member, is_open: bool, saved_at: float, now: float) -> None:
        """A file has grown or is open, and still has its old content."""
        grown_bytes = member.size - file.member.size
        is_fast = grown_bytes > LOG_BYTES_PER_S_MAX * (now - self._looked_at)
        if not file.is_log:
            has_rested = not self._is_recent(file.busy_at)
            if is_fast or has_rested:
                file.begun_at = now
            is_continued = has_rested and file.member.size > 0 and grown_bytes > 0
            file.is_log = is_continued or (not is_fast and self._behaves_like_log(file, saved_at, now))
        if is_fast or not file.is_log:
            file.busy_at = now
        if grown_bytes:
            file.sample = _sample(member, member.size)
            file.replaced_at = ()
        file.member = member
        file.is_open = is_open

    def _behaves_like_log(self, file: WatchedFile, saved_at: float, now: float) -> bool:
        """Whether a file that is open or growing is a log. `saved_at` is when the newest complete file was begun."""
        if _NAME_OF_LOG.search(os.path.basename(file.member.name).lower()):
            return True
        after_s = EARLY_LOG_AFTER_S if file.begun_at < self.first_copy_at else LATE_LOG_AFTER_S
        return saved_at >= file.begun_at + QUIET_S or now >= file.begun_at + after_s

    def checkpoint_files(self) -> list[WatchedFile]:
        """The regular files that are not logs."""
        return [file for file in self.files.values() if file.member.is_file and not file.is_log]

    def may_be_open(self) -> list[Member]:
        """The files for which the next look has to know whether they are open. Any other file is complete until it
        changes."""
        return [file.member for file in self.files.values() if file.is_open or self._is_recent(file.busy_at)]

    def why_not_quiet(self) -> str:
        """Why no copy may be taken of the files of the last look; empty if one may."""
        return self._why_busy(self.files.values(), self._looked_at)

    def why_not_quiet_since(self, moment: float) -> str:
        """Why the program may have been saving at this moment or later; empty if it was not. Logs do not count."""
        return self._why_busy((file for file in self.files.values() if not file.is_log), moment)

    def _why_busy(self, files: Iterable[WatchedFile], moment: float) -> str:
        busy = [file for file in files if file.busy_at > moment - QUIET_S]
        if self._removed_at > moment - QUIET_S:
            return "a file had just been removed"
        if not busy or (len(busy) == 1 and self._is_saved_alone(busy[0])):
            return ""
        file = max(busy, key=lambda file: (file.is_open, file.busy_at))
        how = "was open for writing" if file.is_open else f"had not been at rest for {QUIET_S:g} s"
        return f"{file.member.name} {how}"

    def _is_saved_alone(self, file: WatchedFile) -> bool:
        """Whether a program that never pauses keeps replacing this one file, and nothing else.

        Then there is no second file to wait for.
        """
        if len(file.replaced_at) < REPLACEMENTS_MIN or file.replaced_at[-1] != file.busy_at or file.is_open:
            return False
        since = file.replaced_at[0]
        others = (other.busy_at for other in self.checkpoint_files() if other is not file)
        return self._looked_at - since < REPLACEMENTS_MIN * QUIET_S and max([self._removed_at, *others]) < since

    def _is_recent(self, moment: float) -> bool:
        return self._looked_at - moment < QUIET_S


def _written_anew(member: Member, before: WatchedFile | None, is_open: bool, now: float) -> WatchedFile:
    replaced_at = before.replaced_at if before is not None else ()
    if before is not None and before.member.inode != member.inode:
        replaced_at = (*replaced_at, now)[-REPLACEMENTS_MIN:]
    return WatchedFile(member, _sample(member, member.size), now, now, is_open, replaced_at=replaced_at)


def _is_same_or_longer(member: Member, file: WatchedFile) -> bool:
    before = file.member
    if member == before:
        return True
    is_longer = member.inode == before.inode and member.size > before.size
    return is_longer and file.sample is not None and _sample(member, before.size) == file.sample


def _sample(member: Member, size_bytes: int) -> int | None:
    """None if the file cannot be read."""
    try:
        descriptor = os.open(member.path, OPEN_REGULAR)
        try:
            return sample_of(descriptor, size_bytes)
        finally:
            os.close(descriptor)
    except OSError:
        return None


def sample_of(descriptor: int, size_bytes: int) -> int:
    """A checksum of the first bytes of a file. Of more than 64 KiB, it covers both ends and samples between them.

    Raises OSError.
    """
    if size_bytes <= SAMPLES * SAMPLE_BYTES:
        return zlib.crc32(os.pread(descriptor, size_bytes, 0))
    offsets = ((size_bytes - SAMPLE_BYTES) * number // (SAMPLES - 1) for number in range(SAMPLES))
    return zlib.crc32(b"".join(os.pread(descriptor, SAMPLE_BYTES, offset) for offset in offsets))
