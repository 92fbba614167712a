"""Model-based tests of PackedSet against a sorted list."""

from bisect import bisect_left

from hypothesis import given
from hypothesis import strategies as st

from taskd.core.tasks import packed_set
from taskd.core.tasks.packed_set import PackedSet

numbers = st.integers(0, 60)
operations = st.lists(
    st.tuples(st.sampled_from(("add", "extend", "discard", "take", "peek", "below", "in")), numbers), max_size=80
)


def element(number: int) -> bytes:
    return number.to_bytes(2)


@given(operations, st.integers(1, 4))
def test_packed_set_matches_sorted_list_model(steps: list[tuple[str, int]], chunk: int) -> None:
    original_chunk_size, packed_set.CHUNK_ELEMENTS = packed_set.CHUNK_ELEMENTS, chunk
    try:
        packed = PackedSet(2)
    finally:
        packed_set.CHUNK_ELEMENTS = original_chunk_size
    model: list[bytes] = []
    for name, number in steps:
        item = element(number)
        position = bisect_left(model, item)
        is_present = position < len(model) and model[position] == item
        match name:
            case "add":
                packed.add(item)
                if not is_present:
                    model.insert(position, item)
            case "extend":  # Ascending, unless the last two are equal.
                items = [element(number), element(number + 1), element(number + 3), element(number + 3 - number % 2)]
                packed.extend(b"".join(items))
                model = sorted({*model, *items})
            case "discard":
                assert packed.discard(item) == is_present
                if is_present:
                    del model[position]
            case "take":
                assert packed.pop_smallest(number % 7) == model[: number % 7]
                del model[: number % 7]
            case "peek":
                assert packed.starting_with(b"", number) == model[:number]
            case "below":
                assert packed.count_below(item) == position
            case _:
                assert (item in packed) == is_present
        assert len(packed) == len(model)
        assert packed.first() == (model[0] if model else None)
    assert packed.starting_with(b"", 10_000) == model


def test_extend_accepts_unsorted_items() -> None:
    packed = PackedSet(2)
    packed.extend(b"".join(element(number) for number in (*range(0, 5000, 2), *range(1, 5000, 2))))
    assert packed.starting_with(b"", 10_000) == [element(number) for number in range(5000)]
