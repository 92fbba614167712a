"""Contract tests that every store backend must pass."""

import asyncio
import random
from collections.abc import Callable

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from taskd.core.events import Loaded
from taskd.core.tasks.arrays import array_id, array_task_id
from taskd.core.tasks.id_times import KEY_WINDOW_MS
from taskd.core.tasks.spec import Attempt, Outcome, Record, TaskState, encode
from taskd.errors import StoreError
from taskd.protocol.messages import NodeRow, TaskRow, Term
from taskd.store.base import Query, Store
from tests.store.conftest import OpenStore
from tests.support.store_samples import commit, node_row, numbers, task_id, task_row, unfinished

S = TaskState
LATER_S = 1e11  # later than every task here
UNFINISHED = [state for state in S if not state.is_final]


def finished(number: int, state: TaskState = S.SUCCEEDED, **columns):
    return task_row(number, state, finished_s=2.0, **columns)


# -- Persistence -------------------------------------------------------------------------------------------------------


async def test_new_store_is_empty(store: Store):
    loaded = await store.load()
    assert loaded == Loaded(None, [], None, is_empty=True)
    assert len(store.store_id) == 16
    assert await store.rows([task_id(1)]) == []


def test_store_id_persists_across_reopen(open_store: OpenStore, tmp_path):
    first = open_store()
    first.close()
    assert open_store().store_id == first.store_id


async def test_row_round_trips_across_reopen(open_store: OpenStore):
    attempt = Attempt(1, Term(7, 5, 3), 9, 12, 1.25, 2.5, 3.75, Outcome.EXIT_NONZERO, b"\x00report\xff", "lost")
    row = task_row(
        1, S.FAILED, priority=-1_000_000, queue="ünï", type="çall", name="", owner="user\x01", finished_s=1e-9,
        epoch=(1 << 63) - 1, lsn=0, spec=b"\x00" * 100_000, record=encode(Record([attempt], True, 4.0, "why")),
    )  # fmt: skip
    store = open_store()
    await store.commit(commit([row]))
    store.close()
    assert await open_store().rows([row.id]) == [row]


async def test_updating_task_row_preserves_its_spec(store: Store):
    row = task_row(1, S.QUEUED, labels={"a": "b"})
    changed = msgspec.structs.replace(
        row, state=int(S.SUCCEEDED), changed_s=2.0, finished_s=3.0, epoch=2, node_id=6, boot=7, lsn=8, record=b"new",
        spec=row.spec,
    )  # fmt: skip
    await store.commit(commit([row, task_row(2)]))
    await store.commit(commit(updated=[changed]))
    assert await store.rows([row.id, task_id(2)]) == [changed, task_row(2)]


async def test_insert_and_update_in_one_commit(store: Store):
    await store.commit(commit([task_row(1)]))
    await store.commit(commit([task_row(2)], [task_row(1, S.RUNNING)]))
    assert [row.state for row in await store.rows([task_id(1), task_id(2)])] == [S.RUNNING, S.QUEUED]


async def test_removed_metadata_leaves_no_row(store: Store):
    one, two, three = (node_row(NodeRow(node_id, "a", ("worker",), None, 1.0)) for node_id in (1, 2, 3))
    await store.commit(commit(metadata=[one, two]))
    await store.commit(commit(metadata=[one.removal(), three.removal()]))
    assert (await store.load()).metadata == [two]


async def test_reopened_store_loads_unfinished_tasks_nodes_and_leader_term(open_store: OpenStore):
    store = open_store()
    rows = [task_row(number, state) for number, state in enumerate(S)]
    first = node_row(NodeRow(2, "a", ("scheduler", "worker"), "to be\0 repaired", 2.5, True, 7.5))
    second = node_row(NodeRow(3, "b", ("worker",), None, 1.5))
    changed = node_row(NodeRow(3, "c", (), "kernel update", 9.0))
    await store.commit(commit(rows, metadata=[second, first], term=Term(4, 2, (1 << 63) - 1)))
    await store.commit(commit(metadata=[changed]))
    store.close()
    store = open_store()
    assert await unfinished(store) == [row for row in rows if row.state in UNFINISHED]
    loaded = await store.load()
    assert set(loaded.metadata) == {first, changed}
    assert loaded.term == Term(4, 2, (1 << 63) - 1)


async def test_finished_task_is_no_longer_listed_as_unfinished(store: Store):
    await store.commit(commit([task_row(1), task_row(2)]))
    await store.commit(commit(updated=[finished(1)]))
    assert numbers(await unfinished(store)) == [2]


async def test_large_commit_round_trips(store: Store):
    rows = [task_row(number, spec=bytes(3000), record=number.to_bytes(4) * 500) for number in range(3000)]
    await store.commit(commit(rows))
    assert await store.rows([row.id for row in rows]) == rows
    assert await store.list(Query(limit=10_000)) == rows[::-1]


# -- Atomicity ---------------------------------------------------------------------------------------------------------


async def test_failed_commit_rolls_back_and_store_remains_usable(store: Store):
    await store.commit(commit([task_row(1)]))
    with pytest.raises(StoreError):
        await store.commit(
            commit([task_row(2), task_row(1)], metadata=[node_row(NodeRow(1, "n", (), None, 0.0))], term=Term(9, 9, 9))
        )
    loaded = await store.load()
    assert (numbers(await unfinished(store)), loaded.metadata, loaded.term) == ([1], [], None)
    await store.commit(commit([task_row(2)]))
    assert numbers(await unfinished(store)) == [1, 2]


async def test_updating_missing_task_fails(store: Store):
    with pytest.raises(StoreError, match="1 of 2"):
        await store.commit(commit([task_row(1)], [task_row(1, S.RUNNING), task_row(2, S.RUNNING)]))
    assert await unfinished(store) == []


async def test_integer_overflow_fails_commit(store: Store):
    with pytest.raises(StoreError):
        await store.commit(commit([task_row(1, lsn=1 << 63)]))
    await store.commit(commit([task_row(1)]))


async def test_commit_completes_when_caller_is_cancelled(store: Store):
    committing = asyncio.ensure_future(store.commit(commit([task_row(1)])))
    await asyncio.sleep(0)  # The commit is now in flight.
    committing.cancel()
    await asyncio.wait([committing])
    await store.commit(commit(updated=[task_row(1, S.RUNNING)]))
    assert [row.state for row in await unfinished(store)] == [S.RUNNING]


async def test_closed_store_rejects_reads_and_writes(store: Store):
    await store.commit(commit([task_row(1)]))
    store.close()
    store.close()
    with pytest.raises(StoreError):
        await store.commit(commit([task_row(2)]))
    with pytest.raises(StoreError):
        await store.list(Query())


# -- Lookup by ID ------------------------------------------------------------------------------------------------------


async def test_lookup_by_ids_preserves_request_order_and_omits_unknown_ids(store: Store):
    await store.commit(commit([task_row(number) for number in range(10)]))
    assert numbers(await store.rows([task_id(number) for number in (7, 99, 0, 9, 3)])) == [7, 0, 9, 3]
    assert await store.rows([]) == []


async def test_tasks_are_looked_up_by_job_number_newest_first(store: Store):
    job_numbers = (0, 100_000_000, 100_000_010, 100_000_000)
    await store.commit(commit([task_row(index, job_number=number) for index, number in enumerate(job_numbers)]))
    assert await store.jobs(100_000_000, 5) == [task_id(3), task_id(1)]
    assert await store.jobs(100_000_000, 1) == [task_id(3)]
    assert await store.jobs(0, 5) == await store.jobs(9_999_999_999, 5) == []


async def test_task_existence_check_handles_large_id_lists(store: Store):
    await store.commit(commit([task_row(number) for number in range(0, 2000, 2)]))
    ids = [task_id(number) for number in range(40_000)]
    assert await store.existing(ids) == {task_id(number) for number in range(0, 2000, 2)}
    assert await store.existing([]) == set()


async def test_load_reports_highest_task_id_as_newest(store: Store):
    await store.commit(commit([task_row(5), task_row(3)]))
    assert (await store.load()).newest_id == task_id(5)


# -- Lists -------------------------------------------------------------------------------------------------------------

PAGE = [
    task_row(1, S.QUEUED, queue="a", owner="ann", type="x", name="one", labels={"team": "red"}),
    finished(2, S.FAILED, queue="b", owner="bob", type="x", name="two", labels={"team": "red", "size": "big"}),
    finished(3, S.SUCCEEDED, queue="a", owner="bob", type="y", name="one"),
    task_row(4, S.RUNNING, queue="c", owner="ann", type="z", name="", labels={"team": "blue"}),
    finished(5, S.FAILED, queue="a", owner="eve", type="x", name="two", labels={"TEAM": "red"}),
]


@pytest.mark.parametrize(
    ("query", "expected"),
    [
        (Query(), [5, 4, 3, 2, 1]),
        (Query(limit=2), [5, 4]),
        (Query(before=task_id(4)), [3, 2, 1]),
        (Query(before=task_id(4), limit=1), [3]),
        (Query(before=task_id(1)), []),
        (Query(states=(S.FAILED,)), [5, 2]),
        (Query(states=(S.QUEUED,)), [1]),
        (Query(states=(S.QUEUED, S.RUNNING), limit=1), [4]),
        (Query(states=(S.RUNNING, S.FAILED)), [5, 4, 2]),
        (Query(states=(99,)), []),
        (Query(queues=("a",)), [5, 3, 1]),
        (Query(queues=("b", "c")), [4, 2]),
        (Query(types=("x",), owners=("bob", "eve")), [5, 2]),
        (Query(names=("one",)), [3, 1]),
        (Query(names=("",)), [4]),
        (Query(names=("' OR 1 --",)), []),
        (Query(names=("\0",)), []),
        (Query(queues=("a\0",), states=(S.FAILED,)), []),
        (Query(types=("x\0", "y")), [3]),
        (Query(labels=(("team", "red\0"),)), []),
        (Query(labels=(("team", "red"),)), [2, 1]),
        (Query(labels=(("team", "red"), ("size", "big"))), [2]),
        (Query(labels=(("team", "re"),)), []),
        (Query(labels=(("team", ""),)), []),
        (Query(states=(S.FAILED,), labels=(("team", "red"),), queues=("b",)), [2]),
        (Query(finished_after_utc=2.0), [5, 4, 3, 2, 1]),
        (Query(finished_after_utc=2.1, owners=("ann", "bob")), [4, 1]),
    ],
)
async def test_list_applies_query_filters(store: Store, query: Query, expected: list[int]):
    await store.commit(commit(PAGE))
    assert numbers(await store.list(query)) == expected


LABELS = {1: {"team": "red"}, 2: {"team": "red", "size": "big"}, 4: {"team": "blue"}, 5: {"TEAM": "red"}}
TEXTS = st.sampled_from(["a", "b", "x", "one", "ann", "team", "red", ""]) | st.text(st.characters(), max_size=5)
QUERIES = st.builds(
    Query,
    states=st.lists(st.sampled_from(S) | st.integers(-(1 << 65), 1 << 65), max_size=2).map(tuple),
    queues=st.lists(TEXTS, max_size=2).map(tuple),
    types=st.lists(TEXTS, max_size=2).map(tuple),
    owners=st.lists(TEXTS, max_size=2).map(tuple),
    names=st.lists(TEXTS, max_size=2).map(tuple),
    labels=st.lists(st.tuples(TEXTS, TEXTS), max_size=1).map(tuple),
    before=st.binary(max_size=20) | st.integers(0, 6).map(task_id),
    limit=st.integers(1, 6),
)
ANY_INPUT = settings(max_examples=300, suppress_health_check=[HealthCheck.function_scoped_fixture], deadline=None)


def is_encodable(query: Query) -> bool:
    """Whether all of a query's strings are valid Unicode and all of its integers fit in 64 bits."""
    try:
        "".join((*query.queues, *query.types, *query.owners, *query.names, *sum(query.labels, ()))).encode()
    except UnicodeEncodeError:
        return False
    return all(-(1 << 63) <= state < 1 << 63 for state in query.states)


def is_match(number: int, row: TaskRow, query: Query) -> bool:
    return (
        all(
            not allowed or value in allowed
            for value, allowed in (
                (row.state, query.states), (row.queue, query.queues), (row.type, query.types),
                (row.owner, query.owners), (row.name, query.names),
            )
        )
        and all(LABELS.get(number, {}).get(key) == value for key, value in query.labels)
        and (not query.before or row.id < query.before)
    )  # fmt: skip


def test_random_list_query_matches_reference_filter_and_never_breaks_store(store: Store):
    with asyncio.Runner() as runner:
        runner.run(store.commit(commit(PAGE)))

        @ANY_INPUT
        @given(QUERIES)
        def check(query: Query) -> None:
            try:
                found = numbers(runner.run(store.list(query)))
            except StoreError:
                assert not is_encodable(query)
                return
            expected = [number for number, row in enumerate(PAGE, start=1) if is_match(number, row, query)]
            assert found == expected[::-1][: query.limit]

        check()
        assert numbers(runner.run(store.list(Query()))) == [5, 4, 3, 2, 1]


def test_random_id_suffix_lookup_matches_reference_filter_and_never_breaks_store(store: Store):
    with asyncio.Runner() as runner:
        runner.run(store.commit(commit(PAGE)))

        @ANY_INPUT
        @given(st.text(st.characters(), min_size=1, max_size=40), st.integers(1, 3))
        def check(suffix: str, limit: int) -> None:
            try:
                found = runner.run(store.ids_with_suffix(suffix, limit))
            except StoreError:
                with pytest.raises(UnicodeEncodeError):
                    suffix.encode()
                return
            expected = [row.id for row in reversed(PAGE) if row.id.hex().upper().endswith(suffix.upper())]
            assert found == expected[:limit]

        check()
        assert runner.run(store.ids_with_suffix("05")) == [task_id(5)]


@pytest.mark.parametrize("length", [0, 1, 31, 32, 255, 256, 70_000])
async def test_label_filter_matches_labels_of_any_length(store: Store, length: int):
    key, value = "k" * max(1, min(length, 255)), "v" * length
    rows = [task_row(1, labels={"a": "b", key: value, "z": ""}), task_row(2, labels={key: value + "x"}), task_row(3)]
    await store.commit(commit(rows))
    assert numbers(await store.list(Query(labels=((key, value),)))) == [1]


async def test_single_scan_finds_label_past_many_unlabeled_tasks(store: Store):
    await store.commit(commit([task_row(1, labels={"a": "b"}), *map(task_row, range(2, 21_000))]))
    rows, _ = await store.scan(Query(labels=(("a", "b"),)))
    assert numbers(rows) == [1]


async def test_label_filter_ignores_environment_variables(store: Store):
    pair = {"team": "red"}
    await store.commit(
        commit([task_row(1, env=pair), task_row(2, labels=pair), task_row(3, env=pair, labels={"a": "b"})])
    )
    assert numbers(await store.list(Query(labels=(("team", "red"),)))) == [2]


async def test_pagination_has_no_gaps_or_duplicates(store: Store):
    await store.commit(commit([task_row(number, queue="ab"[number % 2]) for number in range(500)]))
    seen: list[int] = []
    query = Query(queues=("b",), limit=37)
    while page := await store.list(query):
        seen += numbers(page)
        query = msgspec.structs.replace(query, before=page[-1].id)
    assert seen == list(range(499, 0, -2))


async def test_rare_matching_tasks_are_found_across_multiple_scan_pages(store: Store):
    many = 45_000  # More than two scan pages.
    rows = [finished(number) for number in range(many)]
    rows[3] = finished(3, S.FAILED, labels={"rare": "yes"}, owner="eve")
    rows[many // 2] = task_row(many // 2)
    await store.commit(commit(rows))
    assert numbers(await store.list(Query(states=(S.FAILED,)))) == [3]
    assert numbers(await store.list(Query(labels=(("rare", "yes"),), limit=1))) == [3]
    assert numbers(await store.list(Query(states=(S.QUEUED,)))) == [many // 2]
    assert await store.latest_submission("eve", LATER_S) == task_id(3)
    assert await store.latest_submission("nobody", LATER_S) is None
    assert await store.ids_with_suffix(task_id(2).hex()[-12:]) == [task_id(2)]


async def test_list_of_large_tasks_is_not_truncated(store: Store):
    rows = [task_row(number, record=bytes(1 << 20)) for number in range(12)]
    await store.commit(commit(rows))
    assert await store.list(Query()) == rows[::-1]


async def test_concurrent_list_queries_each_get_their_own_results(store: Store):
    await store.commit(commit([task_row(number) for number in range(100)]))
    pages = await asyncio.gather(*(store.list(Query(limit=number)) for number in range(1, 50)))
    assert [len(page) for page in pages] == list(range(1, 50))


async def test_cancelled_read_does_not_misalign_later_responses(store: Store):
    await store.commit(commit([task_row(number) for number in range(10)]))
    cancelled = asyncio.ensure_future(store.list(Query(limit=3)))
    surviving = asyncio.ensure_future(store.list(Query(limit=4)))
    await asyncio.sleep(0)
    cancelled.cancel()
    assert len(await surviving) == 4


@pytest.mark.parametrize(
    ("suffix", "limit", "expected"),
    [
        ("00000f", 5, [15]),
        ("00000F", 5, [15]),
        ("f", 5, [31, 15]),
        ("0000f", 1, [15]),
        ("f", 1, [31]),
        ("00" * 16, 5, [0]),
        ("0" * 33, 5, []),
        ("xyz", 5, []),
        ("'--", 5, []),
    ],
)
async def test_lookup_by_id_suffix(store: Store, suffix: str, limit: int, expected: list[int]):
    await store.commit(commit([task_row(number) for number in range(40)]))
    assert await store.ids_with_suffix(suffix, limit) == [task_id(number) for number in expected]


async def test_latest_task_lookup_filters_by_owner(store: Store):
    await store.commit(commit([task_row(1, owner="ann"), task_row(2, owner="bob"), task_row(3, owner="ann")]))
    assert await store.latest_submission("ann", LATER_S) == task_id(3)
    assert await store.latest_submission("bob", LATER_S) == task_id(2)
    assert await store.latest_submission("eve", LATER_S) is None


async def test_latest_task_lookup_ignores_notification_tasks(store: Store):
    await store.commit(commit([task_row(1), *(task_row(number, type="notify") for number in range(2, 20))]))
    assert await store.latest_submission("ann", LATER_S) == task_id(1)


@pytest.mark.parametrize(
    "made_ms", [7 * KEY_WINDOW_MS + 100, 8 * KEY_WINDOW_MS + 100], ids=["same window", "clock ahead"]
)
async def test_latest_task_lookup_orders_tasks_with_idempotency_keys_by_submit_time(store: Store, made_ms: int):
    unkeyed, *keyed = (time_ms.to_bytes(6) + bytes([number] * 10) for number, time_ms in enumerate(
        [made_ms, 7 * KEY_WINDOW_MS, 7 * KEY_WINDOW_MS, 7 * KEY_WINDOW_MS]
    ))  # fmt: skip
    rows = [task_row(1, submitted_s=50.0), task_row(2, submitted_s=40.0), task_row(3, submitted_s=60.0)]
    rows = [replace(row, id=id) for row, id in zip(rows, [unkeyed, *keyed], strict=False)]
    other = replace(task_row(4, submitted_s=70.0, owner="bob"), id=keyed[2])
    await store.commit(commit([*rows, other]))
    assert await store.latest_submission("ann", LATER_S) == keyed[1]


async def test_pagination_keeps_submission_order_with_and_without_idempotency_keys(store: Store):
    """Keyed and ordinary tasks alternate in runs, some longer than a scan page. Each submission has three tasks."""
    rng = random.Random(0)
    rows: list[TaskRow] = []
    array_tasks: list[TaskRow] = []
    time_ms = 1_767_225_600_000
    for is_keyed, count in [(True, 7000), (False, 7000), *((rng.random() < 0.5, 2) for _ in range(100))]:
        for _ in range(count):
            time_ms += rng.randrange(2, 1000)
            id_ms = time_ms // KEY_WINDOW_MS * KEY_WINDOW_MS if is_keyed else time_ms
            first = id_ms << 80 | 0x7 << 76 | rng.getrandbits(76)
            ids = [(first + index).to_bytes(16) for index in range(3)]
            if rng.random() < 0.01:
                ids = [array_id(ids[0], rng.randbytes(16))]
                array_tasks.append(replace(task_row(1, submitted_s=time_ms / 1000), id=array_task_id(ids[0], 1)))
            state = rng.choices([TaskState.SUCCEEDED, TaskState.FAILED, TaskState.QUEUED], [98, 1, 1])[0]
            labels = {"a": "b"} if rng.random() < 0.01 else {}
            name = "rare" if rng.random() < 0.002 else ""
            row = task_row(1, state, submitted_s=time_ms / 1000, name=name, labels=labels)
            rows += [replace(row, id=id) for id in ids]
    await store.commit(commit([*rows, *array_tasks]))
    cases: list[tuple[Query, Callable[[TaskRow], bool]]] = [
        (Query(limit=997), lambda row: True),
        (Query(names=("rare",), limit=7), lambda row: row.name == "rare"),
        (Query(names=("rare",), limit=1000), lambda row: row.name == "rare"),
        (Query(states=(TaskState.QUEUED,), limit=7), lambda row: row.state == TaskState.QUEUED),
        (Query(states=(TaskState.FAILED,), skips_retried=True, limit=7), lambda row: row.state == TaskState.FAILED),
        (Query(labels=(("a", "b"),), limit=7), lambda row: b"labels" in row.spec),
    ]
    for query, matches in cases:
        found: list[bytes] = []
        before: bytes | None = b""
        while before is not None:
            page, before = await store.scan(replace(query, before=before, by_position=True))
            assert len(page) <= query.limit
            found += [row.id for row in page]
        assert found == [row.id for row in reversed(rows) if matches(row)], query


@pytest.mark.parametrize("ahead_s", [600, 365 * 86_400], ids=["minutes", "a year"])
async def test_latest_task_lookup_ignores_tasks_with_future_timestamps(store: Store, ahead_s: int):
    now_utc = 1_767_225_600
    times_s = [now_utc - 5, now_utc, *range(now_utc + ahead_s, now_utc + ahead_s + 25)]
    rows = [
        replace(task_row(1, submitted_s=float(at_utc)), id=(at_utc * 1000).to_bytes(6) + bytes(10))
        for at_utc in times_s
    ]
    await store.commit(commit(rows))
    assert await store.latest_submission("ann", now_utc) == rows[1].id
    assert await store.latest_submission("ann", now_utc - 100) is None


async def test_database_size_and_free_disk_space_are_reported(store: Store):
    before = store.size_bytes()
    await store.commit(commit([task_row(number, record=bytes(100_000)) for number in range(20)]))
    assert store.size_bytes() > before + 2_000_000
    assert store.free_bytes() > 0
