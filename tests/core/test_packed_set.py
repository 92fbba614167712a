"""Model-based tests of PackedSet against a sorted list."""

from __future__ import annotations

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
def test_the_packed_set_behaves_like_a_sorted_set(steps: list[tuple[str, int]], chunk: int) -> None:
    packed_before, packed_set.CHUNK_ELEMENTS = packed_set.CHUNK_ELEMENTS, chunk
    try:
        made = PackedSet(2)
    finally:
        packed_set.CHUNK_ELEMENTS = packed_before
    model: list[bytes] = []
    for name, number in steps:
        one = element(number)
        at = bisect_left(model, one)
        is_there = at < len(model) and model[at] == one
        match name:
            case "add":
                made.add(one)
                if not is_there:
                    model.insert(at, one)
            case "extend":  # Ascending, unless the last two are equal.
                many = [element(number), element(number + 1), element(number + 3), element(number + 3 - number % 2)]
                made.extend(b"".join(many))
                model = sorted({*model, *many})
            case "discard":
                assert made.discard(one) == is_there
                if is_there:
                    del model[at]
            case "take":
                assert made.take(number % 7) == model[: number % 7]
                del model[: number % 7]
            case "peek":
                assert made.starting_with(b"", number) == model[:number]
            case "below":
                assert made.count_below(one) == at
            case _:
                assert (one in made) == is_there
        assert len(made) == len(model)
        assert made.first() == (model[0] if model else None)
    assert made.starting_with(b"", 10_000) == model


def test_many_items_can_be_added_at_once_in_any_order() -> None:
    made = PackedSet(2)
    made.extend(b"".join(element(number) for number in (*range(0, 5000, 2), *range(1, 5000, 2))))
    assert made.starting_with(b"", 10_000) == [element(number) for number in range(5000)]
