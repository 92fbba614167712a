"""Model-based tests of Deadlines against a dict."""

from hypothesis import given
from hypothesis import strategies as st

from taskd.core.deadlines import STALE_ITEMS_MIN, Deadlines

Operation = tuple[str, int, float]

TIMES = st.integers(0, 20).map(float)
OPERATIONS = st.lists(st.tuples(st.sampled_from(("set", "clear", "pop")), st.integers(0, 5), TIMES), max_size=200)


@given(OPERATIONS)
def test_deadlines_match_dict_model(operations: list[Operation]) -> None:
    deadlines: Deadlines[int] = Deadlines()
    model: dict[int, tuple[float, int]] = {}  # key -> (due time, insertion order)
    for order, (operation, key, time) in enumerate(operations):
        if operation == "set":
            deadlines.set(key, time)
            if key not in model or model[key][0] != time:
                model[key] = (time, order)
        elif operation == "clear":
            deadlines.clear(key)
            model.pop(key, None)
        else:
            due = sorted((item, key) for key, item in model.items() if item[0] <= time)
            assert deadlines.pop_due(time) == [key for _, key in due]
            for _, expired in due:
                del model[expired]
        assert len(deadlines) == len(model)
        assert deadlines.next() == min((due for due, _ in model.values()), default=None)
        assert [deadlines.get(key) for key in range(6)] == [model[key][0] if key in model else None for key in range(6)]


def test_equal_deadlines_pop_in_insertion_order() -> None:
    deadlines: Deadlines[object] = Deadlines()
    keys = [object() for _ in range(5)]  # Keys that cannot be ordered.
    for key in keys:
        deadlines.set(key, 1.0)
    assert deadlines.pop_due(0.9) == []
    assert deadlines.pop_due(1.0) == keys
    assert deadlines.next() is None


@given(OPERATIONS)
def test_stale_heap_entries_are_bounded(operations: list[Operation]) -> None:
    deadlines: Deadlines[int] = Deadlines()
    for _ in range(20):
        for operation, key, time in operations:
            if operation == "set":
                deadlines.set(key, time)
            else:
                deadlines.clear(key)
            assert len(deadlines._heap) <= STALE_ITEMS_MIN + 2 * len(deadlines)


def test_repeated_set_and_clear_does_not_grow_heap() -> None:
    deadlines: Deadlines[str] = Deadlines()
    deadlines.set("far", 1e9)
    for _ in range(1000):
        deadlines.set("near", 5.0)
        deadlines.set("near", 5.0)
        deadlines.clear("near")
    deadlines.set("near", 5.0)
    assert len(deadlines._heap) <= STALE_ITEMS_MIN + 4
    assert deadlines.pop_due(5.0) == ["near"]
    assert deadlines.pop_due(5.0) == []
