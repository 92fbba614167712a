"""Store contract tests for arrays, whose tasks are counted, listed and purged separately from other tasks."""

import msgspec

from taskd.core.tasks.arrays import array_id, array_task_id, array_task_id_prefix, array_task_index
from taskd.core.tasks.spec import Condition, TaskSpec, TaskState, encode
from taskd.protocol.messages import CommitId, TaskRow, Term
from taskd.store.base import Query, Store
from tests.support.store_samples import ALL_OLD, commit, task_row

S = TaskState
CREATED_S = 1_790_000_000.0
LATER_S = 1e11  # later than every task here


def submission(after_ms: int) -> bytes:
    """Return the ID of a task or array submission created `after_ms` after CREATED_S."""
    return (int(CREATED_S * 1000) + after_ms).to_bytes(6) + b"\x70" + bytes(9)


BEFORE, AFTER = submission(0), submission(2)
SWEEP, SIBLING = sorted(array_id(submission(1), bytes([digit]) * 16) for digit in (0x11, 0x22))  # Same millisecond.


def row(id: bytes, state: TaskState = S.SUCCEEDED, finished_after_s: float = 0.0, **columns) -> TaskRow:
    """Return a row that finished `finished_after_s` after CREATED_S; 0 means unfinished, regardless of state."""
    finished_s = CREATED_S + finished_after_s if finished_after_s else 0.0
    return msgspec.structs.replace(task_row(0, state, finished_s=finished_s, **columns), id=id)


def array_task_ids(array: bytes, *numbers: int) -> list[bytes]:
    return [array_task_id(array, number) for number in numbers]


async def list_ids(store: Store, **query) -> list[bytes]:
    """Return the IDs from all pages of a query, two per page."""
    found: list[bytes] = []
    while page := await store.list(Query(limit=2, before=found[-1] if found else b"", **query)):
        found += [row.id for row in page]
    return found


async def test_task_state_lookup_handles_large_id_lists(store: Store):
    await store.commit(commit(row(id, S.WAITING) for id in array_task_ids(SWEEP, *range(1, 5000, 2))))
    found = await store.states(array_task_ids(SWEEP, *range(5000)))
    assert found == dict.fromkeys(array_task_ids(SWEEP, *range(1, 5000, 2)), S.WAITING)
    assert await store.states([]) == {}


async def test_array_tasks_are_counted_by_state(store: Store):
    assert await store.array_task_counts(SWEEP) == ({}, None)
    ids = array_task_ids(SWEEP, *range(1, 45_001))  # More than two scan pages.
    rows = [row(id, S.FAILED if array_task_index(id) % 3 else S.SUCCEEDED) for id in ids]
    others = [row(id, S.RUNNING) for id in (BEFORE, SWEEP, SIBLING, AFTER, *array_task_ids(SIBLING, 0, 16_777_215))]
    await store.commit(commit([*rows, *others]))
    assert await store.array_task_counts(SWEEP) == ({S.FAILED: 30_000, S.SUCCEEDED: 15_000}, 45_000)
    assert await store.array_task_counts(SIBLING) == ({S.RUNNING: 2}, 16_777_215)


async def test_list_omits_array_tasks_unless_requested(store: Store):
    failed = [BEFORE, *array_task_ids(SWEEP, 1, 2, 3), *array_task_ids(SIBLING, 0, 9), AFTER]
    queued = array_task_ids(SWEEP, 4, 5)
    rows = [row(id, S.FAILED) for id in failed] + [row(id, S.QUEUED) for id in queued]
    await store.commit(commit([*rows, row(SWEEP, S.OPEN), row(SIBLING, S.OPEN)]))
    assert await list_ids(store) == [AFTER, SIBLING, SWEEP, BEFORE]
    assert await list_ids(store, states=(S.OPEN, S.QUEUED)) == [SIBLING, SWEEP]
    assert await list_ids(store, states=(S.FAILED,), skips_retried=True) == [AFTER, BEFORE]
    assert await list_ids(store, array=SWEEP) == array_task_ids(SWEEP, 5, 4, 3, 2, 1)
    assert await list_ids(store, array=SWEEP, states=(S.QUEUED,)) == array_task_ids(SWEEP, 5, 4)
    assert await list_ids(store, array=SWEEP, states=(S.FAILED,), skips_retried=True) == array_task_ids(SWEEP, 3, 2, 1)
    assert await list_ids(store, array=SIBLING) == array_task_ids(SIBLING, 9, 0)
    assert await list_ids(store, array=BEFORE) == []
    everything = await list_ids(store, states=(S.FAILED,), skips_retried=True, with_array_tasks=True)
    assert (sorted(everything), everything) == (sorted(failed), sorted(failed, reverse=True))


async def test_partial_scan_returns_continuation_cursor(store: Store):
    ids = array_task_ids(SWEEP, *range(1, 45_001))  # More than two scan pages.
    await store.commit(commit([row(BEFORE, S.FAILED), *(row(id, S.SUCCEEDED) for id in ids)]))
    query, found, searches = Query(states=(S.FAILED, S.SUCCEEDED), names=("none",), array=SWEEP), [], 0
    before: bytes | None = b""
    while before is not None:
        rows, before = await store.scan(msgspec.structs.replace(query, before=before))
        found, searches = found + rows, searches + 1
    assert (found, searches) == ([], 3)


async def test_scan_of_one_task_array_skips_tasks_of_other_arrays(store: Store):
    ids = [BEFORE, *array_task_ids(SWEEP, *range(45_000)), *array_task_ids(SIBLING, 1)]  # More than two scan pages.
    await store.commit(commit(map(row, ids)))
    assert await store.scan(Query(array=SIBLING)) == ([row(ids[-1])], None)
    assert await store.scan(Query()) == ([], array_task_id(SWEEP, 0))


async def test_id_suffix_and_latest_task_lookups_return_array_not_its_tasks(store: Store):
    ids = [SWEEP, *array_task_ids(SWEEP, 1, int.from_bytes(SWEEP[-3:]))]
    await store.commit(
        commit([row(BEFORE, submitted_s=CREATED_S), *(row(id, submitted_s=CREATED_S + 1) for id in ids)])
    )
    assert await store.ids_with_suffix(SWEEP.hex()[-6:]) == [SWEEP]
    assert await store.ids_with_suffix("000001") == []
    assert await store.latest_submission("ann", LATER_S) == SWEEP
    await store.commit(commit([row(AFTER, submitted_s=CREATED_S + 2)]))
    assert await store.latest_submission("ann", LATER_S) == AFTER
    assert await store.latest_submission("ann", LATER_S, only_arrays=True) == SWEEP
    assert await store.latest_submission("bob", LATER_S, only_arrays=True) is None


# -- Purging -----------------------------------------------------------------------------------------------------------


async def purgeable(store: Store, before_s: float) -> list[bytes]:
    """Return the purgeable IDs from one full pass."""
    found: list[bytes] = []
    after: bytes | None = b""
    while after is not None:
        ids, after = await store.finished_before(CREATED_S + before_s, ALL_OLD, after)
        found += ids
    return found


async def test_array_tasks_expire_with_their_array_and_are_purged_first(store: Store):
    rows = [
        row(id, finished_after_s=5)
        for id in (BEFORE, *array_task_ids(SWEEP, 1, 2), *array_task_ids(SIBLING, 1, 2), AFTER)
    ]
    await store.commit(commit([*rows, row(SWEEP, S.OPEN), row(SIBLING, finished_after_s=20)]))
    assert await purgeable(store, 10) == [BEFORE, AFTER]
    assert await purgeable(store, 30) == [BEFORE, *array_task_ids(SIBLING, 1, 2), AFTER]
    await store.commit(commit(purged=[BEFORE, *array_task_ids(SIBLING, 1), AFTER]))
    assert await purgeable(store, 30) == array_task_ids(SIBLING, 2)
    await store.commit(commit(purged=array_task_ids(SIBLING, 2)))
    assert await purgeable(store, 30) == [SIBLING]


async def test_tasks_and_arrays_marked_for_retention_are_not_purgeable(store: Store):
    regular = [row(id, finished_after_s=5) for id in (BEFORE, SWEEP)]
    retained = [msgspec.structs.replace(it, notability=1) for it in regular]
    await store.commit(
        commit([*retained, *(row(id, finished_after_s=5) for id in (*array_task_ids(SWEEP, 1, 2), AFTER))])
    )
    assert await purgeable(store, 30) == [AFTER]
    found, before = await store.retained(1, b"")
    assert [(it.id, it.commit_id) for it in found] == [(it.id, it.commit_id) for it in reversed(retained)]
    assert (await store.retained(1, SWEEP), before) == ((found[1:], None), None)
    await store.commit(commit(updated=regular))
    assert await purgeable(store, 30) == [BEFORE, *array_task_ids(SWEEP, 1, 2), AFTER]


async def test_orphaned_array_tasks_expire_by_their_finish_time(store: Store):
    await store.commit(
        commit([row(array_task_id(SWEEP, number), finished_after_s=10 * number) for number in (1, 2, 3)])
    )
    assert await purgeable(store, 25) == array_task_ids(SWEEP, 1, 2)


async def test_running_array_task_prevents_array_purge(store: Store):
    first, second = array_task_ids(SWEEP, 1, 2)
    await store.commit(commit([row(SWEEP, finished_after_s=5), row(first, finished_after_s=4), row(second, S.RUNNING)]))
    assert await purgeable(store, 30) == [first]
    await store.commit(commit(purged=[first]))
    assert await purgeable(store, 30) == []


async def test_task_is_purgeable_only_if_its_commit_is_also_past_retention(store: Store):
    """By timestamp alone, all of these tasks would be purgeable."""
    (array_task,) = array_task_ids(SWEEP, 1)
    lsns = {BEFORE: 1, array_task: 2, SWEEP: 4, AFTER: 3}
    rows = [msgspec.structs.replace(row(id, finished_after_s=5), lsn=lsn) for id, lsn in lsns.items()]
    await store.commit(commit(rows))
    term = rows[0].commit_id.term
    other = CommitId(Term(term.epoch, term.node_id, 7), 9)

    async def found(*old_commits: CommitId) -> list[bytes]:
        return (await store.finished_before(CREATED_S + 30, old_commits, b""))[0]

    assert await found() == await found(other) == []
    assert await found(other, CommitId(term, 2)) == [BEFORE]
    assert await found(CommitId(term, 3)) == [BEFORE, AFTER]
    assert await found(CommitId(term, 4)) == [BEFORE, array_task, AFTER]


async def test_dependent_tasks_are_found_by_id_prefix_of_their_dependency(store: Store):
    def dependent(id: bytes, *upstreams: bytes) -> TaskRow:
        spec = TaskSpec("noop", after=tuple(map(Condition, upstreams)))
        return msgspec.structs.replace(row(id), spec=encode(spec))

    of_task, of_array_task, of_both = map(submission, (3, 4, 5))
    rows = [
        row(BEFORE),
        dependent(SWEEP, BEFORE),
        dependent(array_task_id(SWEEP, 1), BEFORE),
        dependent(of_task, AFTER),
        dependent(of_array_task, array_task_id(SWEEP, 1)),
        dependent(of_both, BEFORE, AFTER),
    ]
    await store.commit(commit(rows))
    assert await list_ids(store, after_prefixes=(BEFORE,)) == [of_both, SWEEP]
    assert await list_ids(store, after_prefixes=(AFTER, array_task_id_prefix(SWEEP))) == [
        of_both,
        of_array_task,
        of_task,
    ]
    assert await list_ids(store, after_prefixes=(SIBLING,)) == []
