"""A memory-efficient sorted set of fixed-length byte strings.

It holds the IDs of millions of tasks that are only on disk. A dict of IDs would need ten times as much memory.
"""

from bisect import bisect_right
from heapq import nsmallest
from itertools import islice
from operator import lt

CHUNK_ELEMENTS = 1024  # Elements in one chunk. An insertion in the middle moves at most twice this many elements.


class PackedSet:
    """A sorted set of `width`-byte elements. Appending at the end is cheapest."""

    def __init__(self, width: int) -> None:
        self._width = width
        self._chunk_bytes = CHUNK_ELEMENTS * width
        self._chunks: list[bytearray] = []  # no chunk is empty
        self._first_elements: list[bytes] = []  # the first element of each chunk
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __contains__(self, element: bytes) -> bool:
        if not self._chunks:
            return False
        chunk = self._chunks[self._chunk_index(element)]
        offset = self._offset_in(chunk, element)
        return chunk[offset : offset + self._width] == element

    def add(self, element: bytes) -> None:
        """Insert an element, unless it is already present."""
        width = self._width
        chunks = self._chunks
        if not chunks or element > chunks[-1][-width:]:
            if not chunks or len(chunks[-1]) >= self._chunk_bytes:
                chunks.append(bytearray())
                self._first_elements.append(element)
            chunks[-1] += element
            self._count += 1
            return
        index = self._chunk_index(element)
        chunk = chunks[index]
        offset = self._offset_in(chunk, element)
        if chunk[offset : offset + width] == element:
            return
        chunk[offset:offset] = element
        self._count += 1
        if offset == 0:
            self._first_elements[index] = element
        if len(chunk) > 2 * self._chunk_bytes:
            rest = chunk[self._chunk_bytes :]
            del chunk[self._chunk_bytes :]
            chunks.insert(index + 1, rest)
            self._first_elements.insert(index + 1, bytes(rest[:width]))

    def extend(self, elements: bytes) -> None:
        """Add concatenated elements. This is fast if they ascend and come after all existing elements."""
        width = self._width
        chunks = self._chunks
        split_elements = [elements[start : start + width] for start in range(0, len(elements), width)]
        if not self._can_append(split_elements):
            for element in split_elements:
                self.add(element)
            return
        start = 0
        while start < len(elements):
            if not chunks or len(chunks[-1]) >= self._chunk_bytes:
                chunks.append(bytearray())
                self._first_elements.append(elements[start : start + width])
            end = start + self._chunk_bytes - len(chunks[-1])
            chunks[-1] += elements[start:end]
            start = end
        self._count += len(split_elements)

    def _can_append(self, elements: list[bytes]) -> bool:
        """Whether these elements ascend, and come after all existing elements."""
        if elements and self._chunks:
            greatest = self._chunks[-1][-self._width :]
            if elements[0] <= greatest:
                return False
        successors = islice(elements, 1, None)
        return all(map(lt, elements, successors, strict=False))

    def discard(self, element: bytes) -> bool:
        """Remove an element. Returns whether it was present."""
        if not self._chunks:
            return False
        index = self._chunk_index(element)
        chunk = self._chunks[index]
        offset = self._offset_in(chunk, element)
        if chunk[offset : offset + self._width] != element:
            return False
        del chunk[offset : offset + self._width]
        self._count -= 1
        self._update_after_removal(index)
        return True

    def first(self) -> bytes | None:
        return self._first_elements[0] if self._first_elements else None

    def starting_with(self, prefix: bytes, count: int, after: bytes = b"") -> list[bytes]:
        """Return up to `count` of the smallest elements with this prefix, starting above `after` if it is given."""
        width = self._width
        low = after or prefix.ljust(width, b"\0")
        found: list[bytes] = []
        index = self._chunk_index(low)
        start = self._offset_in(self._chunks[index], low) if self._chunks else 0
        for chunk in self._chunks[index:]:
            for offset in range(start, len(chunk), width):
                element = bytes(chunk[offset : offset + width])
                if len(found) == count or not element.startswith(prefix):
                    return found
                if element != after:
                    found.append(element)
            start = 0
        return found

    def pop_smallest(self, count: int) -> list[bytes]:
        found = self.starting_with(b"", count)
        bytes_left = len(found) * self._width
        self._count -= len(found)
        while bytes_left:
            chunk = self._chunks[0]
            removed = min(bytes_left, len(chunk))
            bytes_left -= removed
            del chunk[:removed]
            self._update_after_removal(0)
        return found

    def count_below(self, element: bytes) -> int:
        """Return the number of elements that sort before `element`, which need not be in the set."""
        if not self._chunks:
            return 0
        index = self._chunk_index(element)
        before = sum(map(len, self._chunks[:index]))
        return (before + self._offset_in(self._chunks[index], element)) // self._width

    def _update_after_removal(self, index: int) -> None:
        """Update `_first_elements` after a removal from this chunk, or drop the chunk if it is empty."""
        chunk = self._chunks[index]
        if chunk:
            self._first_elements[index] = bytes(chunk[: self._width])
        else:
            del self._chunks[index], self._first_elements[index]

    def _chunk_index(self, element: bytes) -> int:
        """Return the index of the chunk that contains, or would contain, an element."""
        return max(0, bisect_right(self._first_elements, element) - 1)

    def _offset_in(self, chunk: bytearray, element: bytes) -> int:
        """Return an element's byte offset in a chunk, or the offset at which it would be inserted."""
        width = self._width
        low = 0
        high = len(chunk) // width
        while low < high:
            middle = (low + high) // 2
            if chunk[middle * width : (middle + 1) * width] < element:
                low = middle + 1
            else:
                high = middle
        return low * width


def pop_smallest_across(
    sets: dict[int, PackedSet], count_max: int, bound: tuple[int, bytes] | None
) -> dict[bytes, int]:
    """Pop up to `count_max` of the smallest elements before `bound`, ordered by (set key, element).

    Returns them in order, each mapped to its set's key. Sets that become empty are removed.
    """
    popped: dict[bytes, int] = {}
    for key in nsmallest(count_max, sets):  # No set is empty, and a user can create a million of them.
        packed = sets[key]
        count = count_max - len(popped)
        if bound is not None:
            bound_key, bound_element = bound
            if key == bound_key:
                count = min(count, packed.count_below(bound_element))
            elif key > bound_key:
                count = 0
        popped.update(dict.fromkeys(packed.pop_smallest(count), key))
        if not len(packed):
            del sets[key]
        if key in sets or len(popped) == count_max:
            break
    return popped
