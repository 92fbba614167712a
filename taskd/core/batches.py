"""Splits lists into size-limited batches, so that each batch fits in a message."""

from collections.abc import Callable, Iterable, Iterator


def batches[Item](
    items: Iterable[Item], get_size: Callable[[Item], int], bytes_max: int, count_max: int
) -> Iterator[tuple[Item, ...]]:
    """Yield the items in order, in batches within `bytes_max` and `count_max`. An oversized item gets its own batch."""
    batch: list[Item] = []
    batch_bytes = 0
    for item in items:
        size_bytes = get_size(item)
        if batch and (batch_bytes + size_bytes > bytes_max or len(batch) == count_max):
            yield tuple(batch)
            batch = []
            batch_bytes = 0
        batch.append(item)
        batch_bytes += size_bytes
    if batch:
        yield tuple(batch)
