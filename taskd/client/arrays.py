"""Array IDs, and the wire encoding of array items. The CLI imports this module, so it keeps its imports light.

The ID of an array or array task is a version 8 UUID, so its character 14 is "8". The top bit of the next hex digit is
set only for an array task, whose last six digits are its index.
"""

import binascii
import zlib
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Any

from taskd.util.formats.limits import ARRAY_TASKS_MAX, ITEMS_BYTES_MAX
from taskd.util.formats.value_lists import INDEX_SELECTOR, NEXT_SELECTOR

SHORT_ID_CHARS = 8
BLOCK_ITEMS = 1000


def is_array(task_id: str) -> bool:
    """Whether a full ID belongs to an array: a version 8 UUID with the top bit of the next hex digit clear."""
    return task_id[14] == "8" and task_id[15] < "8"


def is_array_task(task_id: str) -> bool:
    """Whether a full ID belongs to an array task: a version 8 UUID with the top bit of the next hex digit set."""
    return "88" <= task_id[14:16] <= "8f"


def short_id(task_id: str, array: str | None = None, index: int | None = None) -> str:
    """Return an ID's suffix, which is enough to find the task.

    An array task is written as the array's short ID plus its index: 5b3f2a1b.17. If `array` is not given, it keeps its
    full ID.
    """
    if not is_array_task(task_id):
        return task_id[-SHORT_ID_CHARS:]
    return f"{array[-SHORT_ID_CHARS:]}.{index}" if array else task_id


def array_task_id(array_id: str, index: int) -> str:
    """Return the ID of the task at `index` of an array: the array's UUID with the task bit set, ending in the index."""
    return f"{array_id[:15]}{int(array_id[15], 16) | 8:x}{array_id[16:-6]}{index:06x}"


def array_task_ids(array: dict[str, Any]) -> Iterator[str]:
    """Yield the IDs of an array's tasks, given the array's details."""
    for part in array["array_spec"]["numbers"].split(","):
        first, _, last = part.partition("-")
        yield from (array_task_id(array["id"], index) for index in range(int(first), int(last or first) + 1))


def may_select_several(text: str) -> bool:
    """Whether a reference may select several array tasks, like `last.1-20` or `grid lr=0.1`. It may also be a name."""
    indexes = INDEX_SELECTOR.search(text)
    has_several_indexes = indexes is not None and not indexes[0].removeprefix(".").isdigit()
    return has_several_indexes or NEXT_SELECTOR.search(text) is not None


def pack_items[Item](items: Iterable[Item], encode: Callable[[list[Item]], bytes]) -> list[str]:
    """Encode an array's items for the API as compressed, base64-encoded JSON blocks.

    `encode` serializes a list. `items` is consumed block by block, because a million objects would use a lot of memory.
    Raises ValueError if there are no items or too many.
    """
    iterator = iter(items)
    blocks = list[str]()
    size = 0
    while block := list(islice(iterator, BLOCK_ITEMS)):
        data = zlib.compress(encode(block))
        size += len(data)
        if len(blocks) * BLOCK_ITEMS + len(block) > ARRAY_TASKS_MAX or size > ITEMS_BYTES_MAX:
            raise ValueError(
                f"one sweep takes at most {ARRAY_TASKS_MAX:,} items, and 8 MiB when compressed: split it into several"
            )
        blocks.append(binascii.b2a_base64(data, newline=False).decode())
    if not blocks:
        raise ValueError("the sweep has no items")
    return blocks
