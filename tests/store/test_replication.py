"""Store conformance tests for replication."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable, Iterable

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from taskd.core.effects import Purge
from taskd.core.events import Loaded
from taskd.core.tasks.backlog import Backlog, pack_timed_id
from taskd.core.tasks.spec import Record, TaskSpec, TaskState, encode
from taskd.errors import StoreError
from taskd.protocol.messages import CommitId, NodeRow, TaskRow, Term
from taskd.store.base import Store
from tests.store.conftest import OpenStore
from tests.support.store_samples import (
    ALL_OLD,
    backlog,
    commit,
    commit_id,
    node_row,
    numbers,
    task_id,
    task_row,
    unfinished,
)

S = TaskState
INT64_MAX = (1 << 63) - 1
SUBMITTED_S = task_row(0).submitted_s


def version(number: int, at: CommitId) -> TaskRow:
    """Return task `number` as written by commit `at`. The contents differ for every commit."""
    payload = repr(at.rank()).encode()
    state = S.SUCCEEDED if at.lsn % 2 else S.RUNNING
    term = at.term
    return task_row(
        number, state, epoch=term.epoch, node_id=term.node_id, boot=term.boot, lsn=at.lsn, changed_s=float(at.lsn),
        finished_s=float(at.lsn % 2), priority=at.lsn, name=str(at.rank()), spec=encode(payload),
        record=encode(payload * 2),
    )  # fmt: skip


async def read_all_pages(
    read: Callable[[bytes], Awaitable[tuple[list[TaskRow], bytes | None]]],
) -> tuple[list[TaskRow], int]:
    """Return all rows and the number of pages read."""
    rows: list[TaskRow] = []
    after: bytes | None = b""
    for page_count in itertools.count(1):
        assert after is not None
        more, cursor = await read(after)
        assert all(row.id > after for row in more)
        assert cursor is None or cursor > after
        rows += more
        after = cursor
        if after is None:
            return rows, page_count
    raise AssertionError


async def missing_numbers(store: Store, *version_vector: CommitId) -> list[int]:
    rows, _ = await read_all_pages(lambda after: store.missing_rows(version_vector, after))
    return numbers(rows)


async def all_ids(store: Store) -> list[bytes]:
    ids: list[bytes] = []
    after: bytes | None = b""
    while after is not None:
        more, after = await store.ids(after)
        ids += more
    return ids


async def all_numbers(store: Store) -> list[int]:
    return [int.from_bytes(id[10:]) for id in await all_ids(store)]


# -- State loaded at startup -------------------------------------------------------------------------------------------


async def test_restart_loads_version_vector_and_last_purge(open_store: OpenStore):
    store = open_store()
    version_vector = [commit_id(2, 7, INT64_MAX, INT64_MAX), commit_id(1, 5, 3, 0), commit_id(1, 5, 2, 9)]
    term = Term(2, 7, INT64_MAX)
    await store.commit(commit(term=term, version_vector=version_vector, last_purge=version_vector[0]))
    store.close()
    loaded = await open_store().load()
    assert (loaded.term, loaded.purged, loaded.is_empty) == (term, version_vector[0], False)
    assert sorted(loaded.version_vector, key=CommitId.rank) == sorted(version_vector, key=CommitId.rank)


async def test_has_unreplicated_rows_flag_is_persisted(open_store: OpenStore):
    store = open_store()
    assert not (await store.load()).has_unreplicated
    await store.commit(commit(replicated=[task_row(1)], has_unreplicated=True))
    assert (await store.load()).has_unreplicated
    await store.commit(commit(replicated=[task_row(2)]))
    assert (await store.load()).has_unreplicated
    await store.commit(commit(version_vector=[commit_id(1, 1, 1, 9)], has_unreplicated=False))
    store.close()
    assert not (await open_store().load()).has_unreplicated


@pytest.mark.parametrize(
    ("held", "is_empty"),
    [
        ({}, True),
        ({"metadata": [node_row(NodeRow(1, "a", (), None, 0.0))]}, True),
        ({"term": Term(1, 1, 1)}, True),
        ({"version_vector": [commit_id(1, 1, 1, 0)]}, False),
        ({"inserted": [task_row(1)]}, False),
        ({"replicated": [task_row(1, S.SUCCEEDED)]}, False),
        ({"replicated": [task_row(1, S.SUCCEEDED)], "has_unreplicated": True}, True),
    ],
)
async def test_store_reports_itself_empty_until_caught_up_with_a_leader(store: Store, held, is_empty: bool):
    await store.commit(commit(**held))
    assert (await store.load()).is_empty == is_empty


async def test_version_vector_is_monotonic(store: Store):
    other = commit_id(1, 6, 1, 50)
    for lsn, expected in ((5, 5), (9, 9), (7, 9), (0, 9), (10, 10)):
        await store.commit(commit(version_vector=[commit_id(1, 5, 1, lsn), other]))
        assert sorted((await store.load()).version_vector, key=CommitId.rank) == [other, commit_id(1, 5, 1, expected)]
    await store.commit(commit(version_vector=[commit_id(1, 5, 1, 11), commit_id(1, 5, 1, 3)]))
    assert commit_id(1, 5, 1, 11) in (await store.load()).version_vector


async def test_failed_commit_changes_no_replication_state(store: Store):
    await store.commit(commit([task_row(1), task_row(2)]))
    before = await store.load()
    with pytest.raises(StoreError):
        await store.commit(
            commit(
                updated=[task_row(99)],
                replicated=[task_row(1, S.SUCCEEDED, lsn=9), task_row(3)],
                purged=[task_id(2)],
                purges=[Purge(b"", b"", (), (commit_id(1, 5, INT64_MAX, 99),))],
                version_vector=[commit_id(1, 5, 1, 7)],
                last_purge=commit_id(1, 5, 1, 7),
            )
        )
    assert await store.load() == before
    assert await store.rows([task_id(1), task_id(2), task_id(3)]) == [task_row(1), task_row(2)]


# -- Replicated rows: the newer commit ID wins -------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("older", "newer"),
    [
        (commit_id(1, 5, 1, 1), commit_id(1, 5, 1, 2)),
        (commit_id(1, 5, 9, 9), commit_id(2, 5, 1, 1)),
        (commit_id(1, 6, 9, 9), commit_id(1, 5, 1, 1)),  # Within an epoch, the lower node ID has the higher term.
        (commit_id(1, 5, 1, 9), commit_id(1, 5, 2, 1)),
        (commit_id(9, INT64_MAX, INT64_MAX, INT64_MAX), commit_id(10, INT64_MAX, 0, 0)),
        (commit_id(1, INT64_MAX, INT64_MAX, INT64_MAX), commit_id(1, 0, 0, 0)),
    ],
)
async def test_replicated_row_is_stored_only_if_new_or_newer(store: Store, older: CommitId, newer: CommitId):
    assert older.rank() < newer.rank()
    await store.commit(commit(replicated=[version(1, older), version(2, newer)]))
    await store.commit(commit(replicated=[version(1, newer), version(2, older)]))
    assert await store.rows([task_id(1), task_id(2)]) == [version(1, newer), version(2, newer)]
    await store.commit(commit(replicated=[version(1, newer)]))
    assert await store.rows([task_id(1)]) == [version(1, newer)]


async def test_replicated_rows_can_be_loaded_and_updated_like_local_ones(store: Store):
    await store.commit(commit(replicated=[version(1, commit_id(1, 5, 1, 2)), version(2, commit_id(1, 5, 1, 3))]))
    assert numbers(await unfinished(store)) == [1]
    ours = version(1, commit_id(2, 4, 1, 1))
    await store.commit(commit(updated=[task_row(1, S.SUCCEEDED, epoch=2, node_id=4, boot=1, lsn=1)]))
    (row,) = await store.rows([ours.id])
    assert (row.state, row.commit_id) == (S.SUCCEEDED, ours.commit_id)
    assert await unfinished(store) == []


async def test_row_can_be_replicated_and_updated_in_one_commit(store: Store):
    await store.commit(
        commit([task_row(2)], [task_row(1, S.SUCCEEDED, lsn=8)], replicated=[task_row(1, S.RUNNING, lsn=7)])
    )
    assert [row.state for row in await store.rows([task_id(1), task_id(2)])] == [S.SUCCEEDED, S.QUEUED]


small = st.integers(0, 2)
commit_ids = st.builds(commit_id, small, small, small, small)
groups_of_rows = st.lists(st.lists(st.tuples(st.integers(0, 3), commit_ids), max_size=6), min_size=1, max_size=4)


def test_replication_is_idempotent_and_independent_of_order_and_batching(store: Store):
    bases = itertools.count(0, 10)  # Each example uses separate tasks in the same database.

    async def outcome(groups: Iterable[Iterable[tuple[int, CommitId]]]) -> list[TaskRow]:
        base = next(bases)
        for group in groups:
            await store.commit(commit(replicated=[version(base + number, at) for number, at in group]))
        found = await store.rows([task_id(base + number) for number in range(4)])
        return [msgspec.structs.replace(row, id=task_id(numbers([row])[0] - base)) for row in found]

    with asyncio.Runner() as runner:

        @settings(max_examples=60)
        @given(groups_of_rows, st.data())
        def check(groups, data):
            rows = [row for group in groups for row in group]
            newest: dict[int, CommitId] = {}
            for number, at in rows:
                if number not in newest or at.rank() > newest[number].rank():
                    newest[number] = at
            expected = [version(number, at) for number, at in sorted(newest.items())]
            assert runner.run(outcome(groups)) == expected
            assert runner.run(outcome([*groups, *groups])) == expected
            assert runner.run(outcome([data.draw(st.permutations(rows))])) == expected
            assert runner.run(outcome([[row] for row in reversed(rows)])) == expected

        check()


# -- Purges ------------------------------------------------------------------------------------------------------------


async def test_purge_deletes_tasks_and_ignores_unknown_ids(store: Store):
    await store.commit(commit([task_row(number) for number in range(10)]))
    await store.commit(commit([task_row(20)], purged=[task_id(number) for number in (0, 3, 99, 3, 9)]))
    assert await all_numbers(store) == [1, 2, 4, 5, 6, 7, 8, 20]
    assert numbers(await unfinished(store)) == [1, 2, 4, 5, 6, 7, 8, 20]
    await store.commit(commit(purged=[task_id(number) for number in range(30)]))
    assert await all_ids(store) == []
    assert (await store.load()).newest_id == bytes(16)


async def test_purge_overrides_other_writes_in_same_commit(store: Store):
    await store.commit(commit([task_row(1)]))
    await store.commit(
        commit(
            [task_row(2)], [task_row(1, S.SUCCEEDED)], replicated=[task_row(3)], purged=[task_id(n) for n in (1, 2, 3)]
        )
    )
    assert await all_ids(store) == []


@pytest.mark.parametrize(
    ("purge", "left"),
    [
        (Purge(b"", b"", (), ()), [1, 2, 3, 4, 5, 6]),  # Nothing is covered.
        (Purge(b"", b"", (), (commit_id(1, 5, 1, 6),)), []),
        (Purge(b"", b"", (), (commit_id(1, 5, 1, 4),)), [5, 6]),
        (
            Purge(b"", b"", (), (commit_id(1, 5, 2, 9), commit_id(1, 4, 1, 9), commit_id(2, 5, 1, 9))),
            [1, 2, 3, 4, 5, 6],
        ),
        (Purge(b"", b"", (), (commit_id(9, 9, 9, 9), commit_id(1, 5, 1, 2))), [3, 4, 5, 6]),
        (Purge(b"", b"", (task_id(2), task_id(5), task_id(9)), (commit_id(1, 5, 1, 6),)), [2, 5]),
        (Purge(task_id(2), b"", (), (commit_id(1, 5, 1, 6),)), [1, 2]),
        (Purge(b"", task_id(4), (), (commit_id(1, 5, 1, 6),)), [5, 6]),
        (Purge(task_id(2), task_id(4), (task_id(1), task_id(4)), (commit_id(1, 5, 1, 6),)), [1, 2, 4, 5, 6]),
        (Purge(task_id(2), task_id(5), (task_id(4),), (commit_id(1, 5, 1, 3),)), [1, 2, 4, 5, 6]),
        (Purge(task_id(4), task_id(2), (), (commit_id(1, 5, 1, 6),)), [1, 2, 3, 4, 5, 6]),
    ],
)
async def test_range_purge_removes_rows_that_leader_deleted(store: Store, purge: Purge, left: list[int]):
    await store.commit(commit([version(number, commit_id(1, 5, 1, number)) for number in range(1, 7)]))
    await store.commit(commit(purges=[purge]))
    assert await all_numbers(store) == left


async def test_large_range_purges_and_version_vector_update_apply_in_one_commit(store: Store):
    await store.commit(commit([version(number, commit_id(1, 5, INT64_MAX, number)) for number in range(50_000)]))
    ids = [task_id(number) for number in range(50_000)]
    version_vector = (commit_id(1, 5, INT64_MAX, 49_990),)
    halves = [
        Purge(b"", ids[24_999], tuple(ids[:20_000]), version_vector),
        Purge(ids[24_999], b"", tuple(ids[30_000:49_000]), version_vector),
    ]
    await store.commit(commit(purges=halves, version_vector=list(version_vector), last_purge=version_vector[0]))
    assert await all_ids(store) == [*ids[:20_000], *ids[30_000:49_000], *ids[49_991:]]
    assert await store.load() == Loaded(None, list(version_vector), version_vector[0], newest_id=ids[-1])


# -- Rows that peers are missing ---------------------------------------------------------------------------------------


async def test_rows_a_peer_is_missing_are_selected_by_term_and_lsn(store: Store):
    first, second, third = commit_id(1, 5, 1, 2), commit_id(2, 4, 1, 7), commit_id(2, 4, INT64_MAX, INT64_MAX)
    await store.commit(commit([version(1, first), version(2, second), version(3, third)]))
    assert await missing_numbers(store) == [1, 2, 3]
    assert await missing_numbers(store, first) == [2, 3]
    assert await missing_numbers(store, commit_id(1, 5, 1, 1)) == [1, 2, 3]
    assert await missing_numbers(store, first, second, third) == []
    assert await missing_numbers(store, third, commit_id(2, 4, 1, INT64_MAX), commit_id(7, 7, 7, 7)) == [1]
    assert await missing_numbers(store, commit_id(2, 4, INT64_MAX, INT64_MAX - 1), first, second) == [3]


def test_rows_a_peer_is_missing_are_those_not_covered_by_its_version_vector(store: Store):
    with asyncio.Runner() as runner:
        versions = [
            version(number, at)
            for number, at in enumerate(commit_id(*fields) for fields in itertools.product(range(3), repeat=4))
        ]
        runner.run(store.commit(commit(versions)))

        @settings(max_examples=50)
        @given(st.dictionaries(st.tuples(small, small, small), small))
        def check(version_vector: dict[tuple[int, int, int], int]):
            expected = [
                number
                for number, row in enumerate(versions)
                if row.lsn > version_vector.get((row.epoch, row.node_id, row.boot), -1)
            ]
            assert (
                runner.run(missing_numbers(store, *(commit_id(*term, lsn) for term, lsn in version_vector.items())))
                == expected
            )

        check()


async def test_rows_a_peer_is_missing_are_paginated_by_id(store: Store):
    await store.commit(commit([version(number, commit_id(1, 5, 1, number % 100)) for number in range(45_000)]))
    rows, page_count = await read_all_pages(lambda after: store.missing_rows((commit_id(1, 5, 1, 98),), after))
    assert numbers(rows) == list(range(99, 45_000, 100))
    assert page_count >= 3  # No single page scans the whole table.
    rows, _ = await store.missing_rows((), b"")
    assert 0 < len(rows) <= 500
    rows, cursor = await store.missing_rows((commit_id(1, 5, 1, 99),), b"")
    assert rows == []
    assert cursor is not None


async def test_replication_pages_hold_fewer_rows_when_rows_are_large(store: Store):
    many = [task_row(number, record=bytes(300_000)) for number in range(20)]
    await store.commit(commit(many))
    rows, _ = await store.missing_rows((), b"")
    assert len(rows) == 4
    assert (await read_all_pages(lambda after: store.missing_rows((), after)))[0] == many
    assert await store.rows([row.id for row in many]) == many


# -- Reading by ID -----------------------------------------------------------------------------------------------------


async def test_backlog_of_unfinished_tasks_is_paginated_by_id(store: Store):
    states = [S.QUEUED, S.SUCCEEDED, S.RUNNING, S.FAILED]
    await store.commit(commit([task_row(number, states[number % 4]) for number in reversed(range(25_000))]))
    pages, cursors = await backlog(store)
    assert cursors == [task_id(2 * 9_999)]
    timed_ids = b"".join(part.ready[0].timed_ids for part in pages)
    assert timed_ids == b"".join(pack_timed_id(SUBMITTED_S, task_id(number)) for number in range(0, 25_000, 4))
    assert numbers(row for part in pages for row in part.rows) == list(range(2, 25_000, 4))
    assert await store.backlog(task_id(25_000)) == (Backlog([], [], [], b""), None)


async def test_backlog_pages_hold_fewer_rows_when_rows_are_large(store: Store):
    running = [task_row(number, S.RUNNING, record=encode(Record([], reason="x" * 300_000))) for number in range(20)]
    await store.commit(commit(running))
    pages, cursors = await backlog(store)
    assert len(cursors) == 1
    assert [row for part in pages for row in part.rows] == running


async def test_backlog_returns_queued_and_delayed_tasks_as_packed_ids_instead_of_full_rows(store: Store):
    due = encode(Record([], due_utc=5.0))
    rows = [
        task_row(1, priority=7, spec=encode(TaskSpec("noop", priority=7))),
        task_row(2, spec=encode(TaskSpec("noop", constraints=("gpu",), deadline_utc=9.0))),
        task_row(3, spec=encode(TaskSpec("noop", resources={"cpus": 500}, params=b"deadline_s"))),
        task_row(4, S.SCHEDULED, record=due, spec=encode(TaskSpec("noop", deadline_utc=8.0))),
        task_row(5, S.RETRYING, record=due, queue="night"),
        task_row(6, record=encode(Record([], cancel_requested=True))),
        task_row(7, S.RETRYING, record=encode(Record([], cancel_requested=True))),
        task_row(8, priority=7, spec=encode(TaskSpec("noop", priority=7))),
        task_row(9, S.ASSIGNED),
    ]
    await store.commit(commit(rows))
    ((part,), _) = await backlog(store)
    assert numbers(part.rows) == [6, 7, 9]
    one, two, three, eight = (pack_timed_id(SUBMITTED_S, task_id(number)) for number in (1, 2, 3, 8))
    assert sorted(ready.timed_ids for ready in part.ready) == [one + eight, two, three]
    timed_ids = [(delayed.state, delayed.spec, delayed.timed_ids) for delayed in part.delayed]
    assert sorted(timed_ids) == [
        (S.SCHEDULED, rows[3].spec, pack_timed_id(5.0, task_id(4))),
        (S.RETRYING, rows[4].spec, pack_timed_id(5.0, task_id(5))),
    ]
    assert part.deadlines == pack_timed_id(9.0, task_id(2)) + pack_timed_id(8.0, task_id(4))


async def test_rows_are_deduplicated_and_returned_in_request_order(store: Store):
    many = [task_row(number, spec=encode(number)) for number in range(0, 10_000, 2)]
    await store.commit(commit(many))
    requested = [task_id(number) for number in (*range(10_000), 5, 6, 6)]
    assert await store.rows(requested[:-3][::-1] + requested[-3:]) == many[::-1]
    assert await store.rows([task_id(4), task_id(4), task_id(2)]) == [many[2], many[1]]
    assert await store.rows([task_id(1)]) == []
    assert await store.rows([]) == []


async def test_ids_are_paginated_in_ascending_order(store: Store):
    assert await store.ids(b"") == ([], None)
    await store.commit(commit([task_row(number) for number in reversed(range(45_000))]))
    assert await all_numbers(store) == list(range(45_000))
    first, cursor = await store.ids(b"")
    assert len(first) < 45_000
    assert cursor == first[-1]
    assert await store.ids(task_id(44_998)) == ([task_id(44_999)], None)
    assert await store.ids(task_id(44_999)) == ([], None)


# -- Purge candidates --------------------------------------------------------------------------------------------------

TODAY_S = 1_790_000_000.0


def id_at(time_s: float, number: int = 0) -> bytes:
    """Return an ID with this timestamp."""
    return int(time_s * 1000).to_bytes(6) + number.to_bytes(10)


def task_at(number: int, started_utc: float, ended_utc: float) -> TaskRow:
    """Return a task with these times. It is still running if `ended_utc` is 0."""
    row = task_row(number, S.SUCCEEDED if ended_utc else S.RUNNING, submitted_s=started_utc, finished_s=ended_utc)
    return msgspec.structs.replace(row, id=id_at(started_utc, number))


async def test_purge_scan_finds_tasks_finished_before_cutoff(store: Store):
    rows = [
        task_at(1, TODAY_S - 100, TODAY_S - 90),
        task_at(2, TODAY_S - 99, 0.0),
        task_at(3, TODAY_S - 98, TODAY_S - 50),
        task_at(4, TODAY_S - 97, TODAY_S - 95),
        task_at(5, TODAY_S - 10, TODAY_S - 10),
    ]
    await store.commit(commit(rows))
    ids = [row.id for row in rows]
    assert await store.finished_before(TODAY_S - 95, ALL_OLD, b"") == ([], None)
    assert await store.finished_before(TODAY_S - 94, ALL_OLD, b"") == ([ids[3]], None)
    assert await store.finished_before(TODAY_S - 60, ALL_OLD, b"") == ([ids[0], ids[3]], None)
    assert await store.finished_before(TODAY_S, ALL_OLD, b"") == ([ids[0], ids[2], ids[3], ids[4]], None)
    assert await store.finished_before(TODAY_S, ALL_OLD, ids[2]) == ([ids[3], ids[4]], None)
    for never_s in (0.0, -1e9):
        assert await store.finished_before(never_s, ALL_OLD, b"") == ([], None)
    assert len((await store.finished_before(float("inf"), ALL_OLD, b""))[0]) == 4


async def test_purge_scan_continues_past_retained_rows(store: Store):
    old = [task_at(number, TODAY_S - 1000 + number / 1000, TODAY_S - 500) for number in range(12_000)]
    rest = [task_at(number, TODAY_S - 1000 + number / 1000, 0.0) for number in range(12_000, 12_010)]
    await store.commit(commit(old + rest))
    rounds = []
    after: bytes | None = b""
    while after is not None:
        found, after = await store.finished_before(TODAY_S - 400, ALL_OLD, after)
        rounds.append(found)
        await store.commit(commit(purged=found[1:]))  # Pretend that other tasks depend on the first.
    assert [len(found) for found in rounds] == [5000, 5000, 2000]
    kept = [found[0] for found in rounds]
    assert await all_ids(store) == [*kept, *(row.id for row in rest)]
    assert await store.finished_before(TODAY_S - 400, ALL_OLD, b"") == (kept, None)


async def test_purge_scan_finds_old_tasks_after_many_unfinished_ones(store: Store, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("taskd.store.sqlite.store.PURGEABLE_PAGES_MAX", 1)
    running = [task_at(number, TODAY_S - 1000 + number / 1000, 0.0) for number in range(45_000)]
    late = task_at(50_000, TODAY_S - 900, TODAY_S - 800)
    await store.commit(commit([*running, late]))
    first, after = await store.finished_before(TODAY_S - 700, ALL_OLD, b"")
    assert (first, after) == ([], running[19_999].id)
    second, after = await store.finished_before(TODAY_S - 700, ALL_OLD, after)
    assert (second, after) == ([], running[39_999].id)
    assert await store.finished_before(TODAY_S - 700, ALL_OLD, after) == ([late.id], None)
