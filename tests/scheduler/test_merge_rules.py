"""Merging a task's rows from independent leaders is commutative, associative and idempotent."""

from __future__ import annotations

from itertools import combinations
from random import Random
from typing import Any

import pytest
from msgspec import msgpack
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import RAN_TWICE, Attempt, Outcome, Record, TaskState, decode_record, encode
from taskd.protocol.messages import AttemptEnded, CommitId, TaskRow, Term
from taskd.scheduler.replication.merge_rules import merge_rows
from tests.support.core_world import World

SEEDS = range(40)
LEFT, RIGHT = Term(3, 1, 1), Term(4, 2, 2)


def joined(mine: TaskRow, theirs: TaskRow) -> TaskRow:
    """Merge two rows under a fixed commit ID, which does not affect later merges."""
    return merge_rows(mine, theirs, CommitId(Term(9, 9, 9), 9))


def record_of(mine: TaskRow, theirs: TaskRow) -> Record:
    return decode_record(joined(mine, theirs).record)


def make(state: TaskState, *attempts: Attempt, **fields: object) -> TaskRow:
    record = Record(list(attempts), **fields)  # type: ignore[arg-type]
    finished_s = 9.0 if state.is_final else 0.0
    return TaskRow(
        bytes(16), int(state), 0, "default", "command", "", "", 1.0, 5.0, finished_s, 1, 1, 1, 1, b"", encode(record)
    )


def attempt(number: int, term: Term = LEFT, outcome: Outcome | None = None, started_utc: float = 2.0) -> Attempt:
    return Attempt(number, term, number, 11, 1.0, started_utc, 3.0 if outcome is not None else 0.0, outcome)


def divided(seed: int) -> list[dict[bytes, TaskRow]]:
    """Return the rows of three schedulers that led separate partitions for a while, each with one worker."""
    random = Random(seed)
    world = World()
    for node_id in (1, 2, 3):
        world.add(node_id, "scheduler", settings=SchedulerSettings(worker_grace_s=1.0, restart_grace_s=1.0))
    for node_id in (11, 12, 13):
        world.add(node_id, "worker")
    world.run(2.0)
    ids = world.submit(
        6, retries=random.randrange(3), **({"deadline_utc": world.utc + 8} if random.random() < 0.3 else {})
    )
    world.run(random.random() * 2)
    for one in (1, 2, 3):
        for other in (*range(one + 1, 4), *(11, 12, 13)):
            if other != 10 + one:
                world.cut(one, other)
    for _ in range(12):
        world.run(random.random() * 3)
        for host in world.hosts.values():
            for key in list(host.running):
                if random.random() < 0.4:
                    del host.running[key]
                    outcome = random.choice([Outcome.OK, Outcome.OK, Outcome.EXIT_NONZERO, Outcome.TIMEOUT])
                    ended = AttemptEnded(key, outcome, world.utc - 1, world.utc, b"")
                    world.post(host.node.info.node_id, ev.Progressed([], [ended]))
        if random.random() < 0.3:
            node_id = random.choice((1, 2, 3))
            world.ask(lambda call: ev.CancelRequested(call, [random.choice(ids)]), node_id)
    return [world.hosts[node_id].rows for node_id in (1, 2, 3)]


@pytest.mark.parametrize("seed", SEEDS)
def test_the_order_and_the_grouping_of_joins_do_not_matter(seed: int) -> None:
    for a, b, c in zip(*(list(rows.values()) for rows in divided(seed)), strict=True):
        assert a.id == b.id == c.id
        assert joined(a, b) == joined(b, a)
        left = joined(joined(a, b), c)
        assert left == joined(a, joined(b, c))
        assert joined(left, b) == joined(left, left) == left, "merging must be idempotent"


def stale_versions(seed: int) -> list[TaskRow]:
    """Return every version of one task that any scheduler stored while the links between three machines broke and
    healed.
    """
    random = Random(seed)
    world = World()
    settings = SchedulerSettings(worker_grace_s=1.0, restart_grace_s=1.0)
    for node_id in (1, 2, 3):
        world.add(node_id, "scheduler", "worker", settings=settings)
    world.run(2.0)
    options: dict[str, Any] = {"retries": random.randrange(3), "on_lost": random.choice(("retry", "retry", "fail"))}
    (task,) = world.submit(not_before_utc=world.utc + random.choice((0, 8)), **options)
    versions: dict[CommitId, TaskRow] = {}
    for _ in range(30):
        link = random.choice(((1, 2), (1, 3), (2, 3)))
        if link in world.links:
            world.cut(*link)
        elif random.random() < 0.3:
            world.connect(*link)
        elif random.random() < 0.1:
            world.ask(lambda call: ev.CancelRequested(call, [task]), random.choice(link))
        elif random.random() < 0.4 and any(host.running for host in world.hosts.values()):
            world.end(task, random.choice((Outcome.EXIT_NONZERO, Outcome.PREEMPTED, Outcome.LOST)))
        world.run(random.random() * 2)
        versions |= {host.rows[task].commit_id: host.rows[task] for host in world.hosts.values()}
    return list(versions.values())


def assert_semilattice(versions: list[TaskRow]) -> None:
    for a, b, c in combinations(versions, 3):
        assert joined(a, b) == joined(b, a)
        result = joined(joined(a, b), c)
        assert result == joined(a, joined(b, c)) == joined(b, joined(a, c))
        assert joined(result, b) == joined(result, result) == result


@pytest.mark.parametrize("seed", SEEDS)
def test_the_join_is_associative_for_stale_rows(seed: int) -> None:
    assert_semilattice(stale_versions(seed))


@pytest.mark.parametrize("ended_utc", [0.5, 3.0], ids=["clock behind", "clock right"])
def test_the_join_is_associative_for_two_attempts_that_are_open_or_lost(ended_utc: float) -> None:
    versions = []
    for one in (attempt(1, LEFT), replace(attempt(1, LEFT), dispatched_utc=1.5), attempt(2, RIGHT)):
        lost = replace(one, outcome=Outcome.LOST, ended_utc=ended_utc)
        versions += [make(TaskState.RUNNING, one), make(TaskState.QUEUED, lost)]
    assert_semilattice([*versions, make(TaskState.CANCELLED, cancel_requested=True)])


@pytest.mark.parametrize("seed", SEEDS)
def test_no_success_is_lost_and_no_decision_is_undone(seed: int) -> None:
    for versions in zip(*(list(rows.values()) for rows in divided(seed)), strict=True):
        row = joined(joined(versions[0], versions[1]), versions[2])
        state, attempts = TaskState(row.state), decode_record(row.record).attempts
        states = {TaskState(row.state) for row in versions}
        if TaskState.SUCCEEDED in states:
            assert state is TaskState.SUCCEEDED
            assert attempts[-1].outcome is Outcome.OK
        assert state.is_final == any(state.is_final for state in states)
        open_attempts = [attempt for attempt in attempts if attempt.outcome is None]
        assert len(open_attempts) <= 1
        assert not open_attempts or (open_attempts[0] is attempts[-1] and not state.is_final)


def test_of_two_open_attempts_the_later_leaders_goes_on() -> None:
    row = joined(make(TaskState.RUNNING, attempt(1, LEFT)), make(TaskState.ASSIGNED, attempt(1, RIGHT, None, 0.0)))
    first, last = decode_record(row.record).attempts
    assert (first.term, first.outcome, first.reason) == (LEFT, Outcome.LOST, RAN_TWICE)
    assert (last.term, last.outcome, row.state) == (RIGHT, None, TaskState.ASSIGNED)


def test_a_worker_report_wins_over_an_assumption_of_a_leader() -> None:
    lost, real = attempt(1, LEFT, Outcome.LOST), attempt(1, LEFT, Outcome.EXIT_NONZERO)
    for one, other in ((lost, real), (real, lost)):
        record = record_of(make(TaskState.QUEUED, one), make(TaskState.QUEUED, other))
        assert [it.outcome for it in record.attempts] == [Outcome.EXIT_NONZERO]


def test_a_success_wins_over_a_cancellation_and_is_the_result() -> None:
    commit_id = CommitId(LEFT, 7)
    success = make(TaskState.SUCCEEDED, attempt(1, LEFT, Outcome.OK), decided=commit_id)
    cancelled = make(
        TaskState.CANCELLED, attempt(1, LEFT, Outcome.LOST), attempt(2, RIGHT, Outcome.SIGNAL),
        cancel_requested=True, decided=CommitId(RIGHT, 9),
    )  # fmt: skip
    record = record_of(success, cancelled)
    assert joined(success, cancelled).state == TaskState.SUCCEEDED
    assert (record.decided, record.cancel_requested) == (commit_id, True)
    assert record.attempts[-1].outcome is Outcome.OK


def test_of_two_successes_the_later_leaders_counts() -> None:
    one = make(TaskState.SUCCEEDED, attempt(1, LEFT, Outcome.OK), decided=CommitId(LEFT, 7))
    other = make(TaskState.SUCCEEDED, attempt(1, RIGHT, Outcome.OK), decided=CommitId(RIGHT, 2))
    assert record_of(one, other).decided == CommitId(RIGHT, 2)
    assert record_of(one, other).attempts[-1].term == RIGHT


def test_the_wish_to_cancel_is_kept() -> None:
    row = joined(make(TaskState.RUNNING, attempt(1)), make(TaskState.CANCELLING, attempt(1), cancel_requested=True))
    assert row.state == TaskState.CANCELLING


@pytest.mark.parametrize(
    ("attempts", "state"), [((), TaskState.SCHEDULED), ((attempt(1, LEFT, Outcome.EXIT_NONZERO),), TaskState.RETRYING)]
)
def test_a_task_waits_if_either_leader_still_has_it_waiting(attempts: tuple[Attempt, ...], state: TaskState) -> None:
    row = joined(make(TaskState.QUEUED, *attempts), make(state, *attempts, due_utc=50.0))
    assert (row.state, decode_record(row.record).due_utc) == (state, 50.0)


def test_the_first_accepting_commit_is_kept() -> None:
    row = make(TaskState.QUEUED, accepted=CommitId(LEFT, 1))
    assert record_of(row, make(TaskState.QUEUED, accepted=CommitId(RIGHT, 1))).accepted == CommitId(LEFT, 1)
    assert decode_record(row.record).accepted == record_of(row, make(TaskState.QUEUED)).accepted


def test_an_adoption_ranks_between_two_losses_and_below_a_real_end() -> None:
    lost = attempt(1, outcome=Outcome.LOST)
    versions = [
        make(TaskState.RUNNING, attempt(1)),
        make(TaskState.QUEUED, lost),
        make(TaskState.RUNNING, replace(attempt(1), generation=1)),
        make(TaskState.QUEUED, replace(lost, generation=1)),
        make(TaskState.QUEUED, attempt(1, outcome=Outcome.PREEMPTED)),
    ]
    for lower, higher in combinations(versions, 2):
        assert record_of(lower, higher) == record_of(higher, lower)
        assert record_of(lower, higher).attempts[0].outcome == decode_record(higher.record).attempts[0].outcome


def test_an_adoption_outranks_later_attempts_of_an_older_generation() -> None:
    adopted = make(TaskState.RUNNING, replace(attempt(1), generation=1))
    stale = make(TaskState.RUNNING, attempt(1, outcome=Outcome.LOST), attempt(2, RIGHT))
    assert [(it.number, it.outcome) for it in record_of(adopted, stale).attempts] == [(2, Outcome.LOST), (1, None)]


def test_an_adoption_by_version_0_11_does_not_outrank_the_next_attempt() -> None:
    fields = msgpack.decode(encode(attempt(1, outcome=Outcome.LOST)))[:15]
    adopted_once = msgpack.decode(encode([*fields, 1]), type=Attempt)
    row = make(TaskState.RUNNING, adopted_once, attempt(2))
    assert [(it.number, it.outcome) for it in record_of(row, row).attempts] == [(1, Outcome.LOST), (2, None)]
