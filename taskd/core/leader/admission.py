"""Whether new tasks fit into their owner's share of unfinished tasks, shapes, names of limits, and arrays."""

from __future__ import annotations

from collections.abc import Iterable

from taskd.core.events import Submitted
from taskd.core.shares import share
from taskd.core.tasks.counts import Counts, items_bytes_of
from taskd.core.tasks.shape import SHAPES_MAX, ShapeKey, limits_of, shape_key

LIMITS_MAX = 1000  # Names in use. They are listed in one answer.
ARRAYS_MAX = 10_000  # Unfinished ones. Each turn looks at those that wait for room for their entries.
ITEMS_BYTES_MAX = 256 << 20  # Of all unfinished arrays, because they are in memory.


def why_refused(event: Submitted, counts: Counts, queued_max: int) -> str | None:
    """Why a submission does not fit; None if it does. Only administrators submit tasks of several owners together, by
    a retry. The owner of the first task then stands for all."""
    if not event.tasks:
        return None
    owner = event.tasks[0].spec.owner
    return (
        _too_many_tasks(event, owner, counts, queued_max)
        or _too_many_shapes(event, owner, counts)
        or _too_many_arrays(event, owner, counts)
    )


def room_for_entries(owner: str, counts: Counts, queued_max: int) -> int:
    """How many entries the arrays of this owner may get now."""
    own = counts.of_owner(owner)
    return max(0, share(queued_max, counts.total - own, may_use_reserve=False) - own)


def _too_many_tasks(event: Submitted, owner: str, counts: Counts, queued_max: int) -> str | None:
    wanted = len(event.tasks) if event.room is None else event.room
    own = counts.of_owner(owner)
    most = share(queued_max, counts.total - own + event.promised, may_use_reserve=event.may_use_reserve)
    if not wanted or own + wanted <= most:
        return None
    return (
        f"{owner} would have {own + wanted:,} unfinished tasks, and may have {most:,} at the moment (a share of "
        "[scheduler] queued_max); cancel some, or try again later"
    )


def _too_many_shapes(event: Submitted, owner: str, counts: Counts) -> str | None:
    new = {shape_key(task.spec) for task in event.tasks}.union(event.shapes).difference(counts.shapes)
    if not new:
        return None
    own = counts.shapes_of(owner)
    most = share(SHAPES_MAX, len(counts.shapes) - len(own), may_use_reserve=event.may_use_reserve)
    if len(own) + len(new) > most:
        return (
            f"the unfinished tasks of {owner} may have {most:,} different combinations of type, queue, resources, "
            "constraints and limits at the moment; use fewer (for example, round the memory up), or try again later"
        )
    new_names = _limit_names(new)
    if not new_names:
        return None
    own_names = _limit_names(own)
    most = share(LIMITS_MAX, len(_limit_names(counts.shapes) - own_names), may_use_reserve=event.may_use_reserve)
    if new_names <= own_names or len(own_names | new_names) <= most:
        return None
    return f"the unfinished tasks of {owner} may name {most:,} limits at the moment; use fewer, or try again later"


def _limit_names(shapes: Iterable[ShapeKey]) -> set[str]:
    return {name for key in shapes for name, _ in limits_of(key)}


def _too_many_arrays(event: Submitted, owner: str, counts: Counts) -> str | None:
    new = [task.spec for task in event.tasks if task.spec.array is not None]
    if not new:
        return None
    own = counts.arrays[owner]
    most = share(ARRAYS_MAX, counts.arrays.total() - own, may_use_reserve=event.may_use_reserve)
    if own + len(new) > most:
        return f"{owner} may have {most:,} unfinished arrays at the moment; cancel some, or try again later"
    new_bytes = sum(map(items_bytes_of, new))
    own = counts.items_bytes[owner]
    most = share(ITEMS_BYTES_MAX, counts.items_bytes.total() - own, may_use_reserve=event.may_use_reserve)
    if new_bytes and own + new_bytes > most:
        return f"the items of the unfinished arrays of {owner} may take {most >> 20} MiB at the moment; try again later"
    return None
