"""The order in which a worker evicts stored items."""

from collections.abc import Sequence

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from taskd.files.eviction import (
    DiskState,
    Rank,
    StoredItem,
    reclaimable_usage,
    select_evictions,
    select_surplus,
    target_free_bytes,
)
from taskd.files.leftover_files import DiskUsage
from taskd.util.formats.limits import KEPT_PER_WORKER_MAX

TOTAL = DiskUsage(2000, 2000)
USAGES = st.builds(DiskUsage, st.integers(0, 150), st.integers(1, 150))
FREE_SPACES = st.builds(DiskUsage, st.integers(0, 400), st.integers(0, 400))
ITEM = st.builds(
    StoredItem,
    st.just("directory"),
    st.uuids().map(str),
    st.sampled_from(Rank),
    USAGES,
    st.integers(0, 9),
    st.sampled_from([False, False, True]),
    st.sampled_from(["ann", "bob"]),
)


def result(name: str, size_bytes: int, used_utc: float, *, inodes: int = 1, ran_s: float = 1.0) -> StoredItem:
    """Build a stored result, owned by the first word of `name`."""
    usage = DiskUsage(size_bytes, inodes)
    return StoredItem("directory", name, Rank.RESULT, usage, used_utc, owner=name.split(maxsplit=1)[0], ran_s=ran_s)


def evicted(items: Sequence[StoredItem], free_bytes: int, free_inodes: int = 2000) -> list[str]:
    return [item.name for item in select_evictions(items, DiskState(0, TOTAL, DiskUsage(free_bytes, free_inodes)))]


@given(st.lists(ITEM, max_size=12), FREE_SPACES | USAGES, st.lists(FREE_SPACES, max_size=2))
def test_eviction_order_invariants(items: list[StoredItem], free: DiskUsage, needs: list[DiskUsage]) -> None:
    disk = DiskState(0, TOTAL, free)
    goals = [disk.threshold, *needs]

    def reached(more: DiskUsage) -> set[tuple[int, int]]:
        """Return the goals that freeing `more` would reach, as (unit, amount) with unit 0 for bytes and 1 for
        inodes.
        """
        targets = ((unit, goal[unit]) for goal in goals for unit in (0, 1))
        return {(unit, goal) for unit, goal in targets if disk.free[unit] < goal <= disk.free[unit] + more[unit]}

    while chosen := select_evictions(items, disk, needs):
        freed = DiskUsage.total(item.usage for item in chosen)
        highest = max(item.rank for item in chosen)
        assert not any(item.is_in_use for item in chosen)
        assert any(goal.exceeds(disk.free) for goal in goals)
        if highest > Rank.CACHE:
            assert reached(freed), "evicting must reach a goal"
            assert any(reclaimable_usage(items, Rank.CACHE)[unit] == 0 for unit, _ in reached(freed)), (
                "caches must be evicted first"
            )
        assert highest is not Rank.UNSAVED
        items = [item for item in items if item not in chosen]
        disk = replace(disk, free=DiskUsage.total([disk.free, freed]))
    assert not reached(reclaimable_usage(items, Rank.RESULT)), "every reachable goal must be reached"


def test_free_space_target_is_tenth_of_disk_capped_at_10_gib() -> None:
    assert [target_free_bytes(size) for size in (1000, 4 << 40)] == [100, 10 << 30]


def test_oldest_results_of_user_with_highest_disk_usage_are_evicted_first() -> None:
    items = [result("bob", 50, 0, inodes=900), *(result(f"ann {number}", 40, number) for number in (1, 2, 3))]
    assert evicted(items, 190) == ["ann 1"]
    assert evicted(items, 100) == ["ann 1", "ann 2", "bob"]
    assert evicted(items, 2000, free_inodes=199) == ["bob"]
    assert evicted(items, 29) == []
    assert [item.name for item in select_surplus(items, bytes_max=169)] == ["ann 1"]


def test_slowly_filling_disk_evicts_all_results_but_no_unsaved_work() -> None:
    """A known limitation: see docs/explanation/limitations.md."""
    state = replace(result("ann state", 50, 0), rank=Rank.UNSAVED)
    items = [state, result("ann model", 50, 1), result("bob model", 50, 2)]
    assert evicted(items, free_bytes=0) == []
    while names := evicted(items, free_bytes=199):  # Another program consumes the space of each evicted result.
        items = [item for item in items if item.name not in names]
    assert items == [state]


def test_small_results_are_kept_if_large_one_must_be_evicted_anyway() -> None:
    assert evicted([result("ann small", 1, 0), result("ann large", 500, 1)], 100) == ["ann large"]


def test_results_are_not_evicted_if_that_cannot_free_enough_space() -> None:
    model = result("bob", 100, 0)
    state = replace(result("ann", 900, 0), rank=Rank.UNSAVED)
    disk = DiskState(0, TOTAL, DiskUsage(300, 2000))
    assert select_evictions([model, state], disk, [DiskUsage(400)]) == [model]
    assert select_evictions([model, state], disk, [DiskUsage(401)]) == []


def test_results_of_short_tasks_are_evicted_first_when_worker_stores_too_many() -> None:
    sweep = [result(f"ann {number}", 1, number) for number in range(KEPT_PER_WORKER_MAX)]
    assert select_surplus(sweep) == []
    assert select_surplus([result("ann long", 1, -1, ran_s=9000), result("bob", 1, -1, ran_s=0), *sweep]) == sweep[:102]


def test_user_with_most_stored_items_is_evicted_first_even_if_items_are_unsaved_work() -> None:
    many = [replace(result(f"ann {number}", 1, number), rank=Rank.UNSAVED) for number in range(KEPT_PER_WORKER_MAX)]
    saved = result("ann saved", 1, 0, ran_s=9000)
    assert select_surplus([result("bob", 1, -1), saved, *many]) == [saved, *many[:101]]


def test_only_caches_are_evicted_if_pending_uploads_will_free_space() -> None:
    model = result("ann", 900, 0)
    cache = replace(result("cache", 10, 0), rank=Rank.CACHE)
    disk = DiskState(0, TOTAL, DiskUsage(0, 2000))
    needs = [DiskUsage(500)]
    assert select_evictions([model, cache], disk, needs, in_transit=DiskUsage(500)) == [cache]
    assert select_evictions([model], disk, needs, in_transit=DiskUsage(500)) == []
    assert select_evictions([model], disk, needs, in_transit=DiskUsage(499)) == [model]
