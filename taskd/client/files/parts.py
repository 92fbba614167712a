"""Splits a task's files into archives, so that a change re-uploads only the part that contains it.

The cuts depend only on names and sizes. So no record of an earlier submission is needed, and a new file moves at most
two cuts. They are chosen by priority sampling (Duffield, Lund and Thorup, 2007), with the hash of a name as its random
number. See docs/decisions/0048-content-addressed-tar-archives.md.
"""

import heapq
import zlib
from collections.abc import Collection, Iterator, Sequence
from itertools import pairwise
from operator import attrgetter

from taskd.client.files.file_sets import total_size
from taskd.files.archive import Member
from taskd.files.tar import name_bytes
from taskd.schema.tasks import FILES_MAX, SEND_EACH_MAX

MEMBER_OVERHEAD_BYTES = 4096  # added to each member's size to get its weight
LARGE_BYTES = 1 << 20  # Files this large never share a part with smaller ones. Also the minimum average part weight.
UNSPLIT_BYTES_MAX = 8 << 20  # A source up to this weight is not split.
PARTS_MAX = 16
# For `send` and `data` combined. The remaining archives are for the package list, and for an array task's files or a
# function's arguments.
ARCHIVES_MAX = FILES_MAX - 1 - SEND_EACH_MAX
_HASH_RANGE = 1 << 32
_MIXER = 2654435761  # Knuth's multiplier. The CRCs of similar names have a pattern, which it removes.

Members = Sequence[Member]


def estimate_weight(members: Collection[Member]) -> int:
    """Return the approximate disk usage of these members in bytes. Transfer time scales the same way."""
    return total_size(members) + MEMBER_OVERHEAD_BYTES * len(members)


def split_into_parts(sent: Sequence[Members], data: Sequence[Members]) -> tuple[list[Members], list[list[Members]]]:
    """Split a task's files into at most ARCHIVES_MAX archives, so that a change does not re-upload them all.

    `sent` and `data` have one list of members per source. Returns one list of parts for all of `sent`, and one list for
    each source of `data`. The small sources of `sent` share its first part.
    """
    by_weight = sorted(sent, key=estimate_weight, reverse=True)
    large = [
        source for source in by_weight[: ARCHIVES_MAX - len(data) - 1] if estimate_weight(source) > UNSPLIT_BYTES_MAX
    ]
    small = by_weight[len(large) :]
    shared_parts: list[Members] = []
    if small:
        shared_parts.append(sorted((member for source in small for member in source), key=attrgetter("name")))
    sources = [_SortedSource(members) for members in (*large, *data)]
    archives_left = ARCHIVES_MAX - len(shared_parts)
    parts_max = PARTS_MAX
    while parts_max > 1 and sum(source.part_count(parts_max) for source in sources) > archives_left:
        parts_max -= 1
    divided = [source.parts(parts_max) for source in sources]
    return [*shared_parts, *(part for parts in divided[: len(large)] for part in parts)], divided[len(large) :]


class _SortedSource:
    """The members of one file or directory in part order: small files first, then by name."""

    def __init__(self, members: Members) -> None:
        """Sort the files, and rank the positions at which a large source could be split into separate archives."""
        by_name = sorted(members, key=attrgetter("name"))
        self._members = by_name
        self._cuts: list[int] = []  # positions in `_members`, the best first
        if estimate_weight(members) > UNSPLIT_BYTES_MAX:
            self._members = sorted(by_name, key=lambda member: member.size >= LARGE_BYTES)
            self._cuts = [position for _, position in heapq.nsmallest(PARTS_MAX - 1, self._candidate_cuts())]

    def part_count(self, parts_max: int) -> int:
        return min(len(self._cuts) + 1, parts_max)

    def parts(self, parts_max: int) -> list[Members]:
        """Split the members at the best cuts, into at most `parts_max` parts."""
        bounds = [0, *sorted(self._cuts[: parts_max - 1]), len(self._members)]
        return [self._members[start:end] for start, end in pairwise(bounds)]

    def _candidate_cuts(self) -> Iterator[tuple[float, int]]:
        """Yield (rank, position) for each position at which the sorted files could be split into separate archives.

        A lower rank is better. The boundary between small and large files comes first. Every other rank is a hash of
        the file name divided by the size of the two neighbors, so cuts are stable across submissions and a huge file
        tends to get its own archive.
        """
        for position, (before, after) in enumerate(pairwise(self._members), 1):
            if before.size < LARGE_BYTES <= after.size:
                yield -1.0, position
                continue
            random_fraction = zlib.crc32(name_bytes(after.name)) * _MIXER % _HASH_RANGE / _HASH_RANGE
            rank = random_fraction / (before.size + after.size + 2 * MEMBER_OVERHEAD_BYTES)
            # This gives about one cut per LARGE_BYTES, because each file counts toward two positions.
            if rank < 0.5 / LARGE_BYTES:
                yield rank, position
