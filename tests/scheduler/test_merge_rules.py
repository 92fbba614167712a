"""Merging a task's rows from independent leaders is commutative, associative and idempotent."""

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
from tests.support.core_simulation import CoreSimulation

SEEDS = range(40)
LEFT, RIGHT = Term(3, 1, 1), Term(4, 2, 2)


def merged(mine: TaskRow, theirs: TaskRow) -> TaskRow:
    """Merge two rows under a fixed commit ID, which does not affect later merges."""
    return merge_rows(mine, theirs, CommitId(Term(9, 9, 9), 9))


def merged_record(mine: TaskRow, theirs: TaskRow) -> Record:
    return decode_record(merged(mine, theirs).record)


def make_row(state: TaskState, *attempts: Attempt, **fields: object) -> TaskRow:
    record = Record(list(attempts), **fields)  # type: ignore[arg-type]
    finished_s = 9.0 if state.is_final else 0.0
    return TaskRow(
        bytes(16), int(state), 0, "default", "command", "", "", 1.0, 5.0, finished_s, 1, 1, 1, 1, b"", encode(record)
    )


def attempt(number: int, term: Term = LEFT, outcome: Outcome | None = None, started_utc: float = 2.0) -> Attempt:
    return Attempt(number, term, number, 11, 1.0, started_utc, 3.0 if outcome is not None else 0.0, outcome)


def partitioned_rows(seed: int) -> list[dict[bytes, TaskRow]]:
    """Return the rows of three schedulers that led separate partitions for a while, each with one worker."""
    random = Random(seed)
    simulation = CoreSimulation()
    for node_id in (1, 2, 3):
        simulation.add(node_id, "scheduler", settings=SchedulerSettings(worker_grace_s=1.0, restart_grace_s=1.0))
    for node_id in (11, 12, 13):
        simulation.add(node_id, "worker")
    simulation.run(2.0)
    ids = simulation.submit(
        6, retries=random.randrange(3), **({"deadline_utc": simulation.utc + 8} if random.random() < 0.3 else {})
    )
    simulation.run(random.random() * 2)
    for one in (1, 2, 3):
        for other in (*range(one + 1, 4), *(11, 12, 13)):
            if other != 10 + one:
                simulation.cut(one, other)
    for _ in range(12):
        simulation.run(random.random() * 3)
        for host in simulation.hosts.values():
            for key in list(host.running):
                if random.random() < 0.4:
                    del host.running[key]
                    outcome = random.choice([Outcome.OK, Outcome.OK, Outcome.EXIT_NONZERO, Outcome.TIMEOUT])
                    attempt_end = AttemptEnded(key, outcome, simulation.utc - 1, simulation.utc, b"")
                    simulation.post(host.node.info.node_id, ev.Progressed([], [attempt_end]))
        if random.random() < 0.3:
            node_id = random.choice((1, 2, 3))
            simulation.request(lambda call: ev.CancelRequested(call, [random.choice(ids)]), node_id)
    return [simulation.hosts[node_id].rows for node_id in (1, 2, 3)]


@pytest.mark.parametrize("seed", SEEDS)
def test_merge_is_commutative_associative_and_idempotent(seed: int) -> None:
    for a, b, c in zip(*(list(rows.values()) for rows in partitioned_rows(seed)), strict=True):
        assert a.id == b.id == c.id
        assert merged(a, b) == merged(b, a)
        left = merged(merged(a, b), c)
        assert left == merged(a, merged(b, c))
        assert merged(left, b) == merged(left, left) == left, "merging must be idempotent"


def stale_versions(seed: int) -> list[TaskRow]:
    """Return every version of one task that any scheduler stored while the links between three machines broke and
    healed.
    """
    random = Random(seed)
    simulation = CoreSimulation()
    settings = SchedulerSettings(worker_grace_s=1.0, restart_grace_s=1.0)
    for node_id in (1, 2, 3):
        simulation.add(node_id, "scheduler", "worker", settings=settings)
    simulation.run(2.0)
    options: dict[str, Any] = {"retries": random.randrange(3), "on_lost": random.choice(("retry", "retry", "fail"))}
    (task,) = simulation.submit(not_before_utc=simulation.utc + random.choice((0, 8)), **options)
    versions: dict[CommitId, TaskRow] = {}
    for _ in range(30):
        link = random.choice(((1, 2), (1, 3), (2, 3)))
        if link in simulation.links:
            simulation.cut(*link)
        elif random.random() < 0.3:
            simulation.connect(*link)
        elif random.random() < 0.1:
            simulation.request(lambda call: ev.CancelRequested(call, [task]), random.choice(link))
        elif random.random() < 0.4 and any(host.running for host in simulation.hosts.values()):
            simulation.exit_task(task, random.choice((Outcome.EXIT_NONZERO, Outcome.PREEMPTED, Outcome.LOST)))
        simulation.run(random.random() * 2)
        versions |= {host.rows[task].commit_id: host.rows[task] for host in simulation.hosts.values()}
    return list(versions.values())


def assert_semilattice(versions: list[TaskRow]) -> None:
    for a, b, c in combinations(versions, 3):
        assert merged(a, b) == merged(b, a)
        result = merged(merged(a, b), c)
        assert result == merged(a, merged(b, c)) == merged(b, merged(a, c))
        assert merged(result, b) == merged(result, result) == result


@pytest.mark.parametrize("seed", SEEDS)
def test_merge_is_associative_for_stale_rows(seed: int) -> None:
    assert_semilattice(stale_versions(seed))


@pytest.mark.parametrize("ended_utc", [0.5, 3.0], ids=["clock behind", "clock correct"])
def test_merge_is_associative_for_active_and_lost_attempts(ended_utc: float) -> None:
    versions = []
    for one in (attempt(1, LEFT), replace(attempt(1, LEFT), dispatched_utc=1.5), attempt(2, RIGHT)):
        lost = replace(one, outcome=Outcome.LOST, ended_utc=ended_utc)
        versions += [make_row(TaskState.RUNNING, one), make_row(TaskState.QUEUED, lost)]
    assert_semilattice([*versions, make_row(TaskState.CANCELLED, cancel_requested=True)])


@pytest.mark.parametrize("seed", SEEDS)
def test_merge_preserves_successes_and_final_states(seed: int) -> None:
    for versions in zip(*(list(rows.values()) for rows in partitioned_rows(seed)), strict=True):
        row = merged(merged(versions[0], versions[1]), versions[2])
        state, attempts = TaskState(row.state), decode_record(row.record).attempts
        states = {TaskState(row.state) for row in versions}
        if TaskState.SUCCEEDED in states:
            assert state is TaskState.SUCCEEDED
            assert attempts[-1].outcome is Outcome.OK
        assert state.is_final == any(state.is_final for state in states)
        active_attempts = [attempt for attempt in attempts if attempt.outcome is None]
        assert len(active_attempts) <= 1
        assert not active_attempts or (active_attempts[0] is attempts[-1] and not state.is_final)


def test_active_attempt_from_higher_leader_term_wins_merge() -> None:
    row = merged(
        make_row(TaskState.RUNNING, attempt(1, LEFT)), make_row(TaskState.ASSIGNED, attempt(1, RIGHT, None, 0.0))
    )
    first, last = decode_record(row.record).attempts
    assert (first.term, first.outcome, first.reason) == (LEFT, Outcome.LOST, RAN_TWICE)
    assert (last.term, last.outcome, row.state) == (RIGHT, None, TaskState.ASSIGNED)


def test_outcome_reported_by_worker_wins_merge_over_presumed_lost_attempt() -> None:
    lost, real = attempt(1, LEFT, Outcome.LOST), attempt(1, LEFT, Outcome.EXIT_NONZERO)
    for one, other in ((lost, real), (real, lost)):
        record = merged_record(make_row(TaskState.QUEUED, one), make_row(TaskState.QUEUED, other))
        assert [it.outcome for it in record.attempts] == [Outcome.EXIT_NONZERO]


def test_success_wins_over_cancellation() -> None:
    commit_id = CommitId(LEFT, 7)
    success = make_row(TaskState.SUCCEEDED, attempt(1, LEFT, Outcome.OK), decided=commit_id)
    cancelled = make_row(
        TaskState.CANCELLED, attempt(1, LEFT, Outcome.LOST), attempt(2, RIGHT, Outcome.SIGNAL),
        cancel_requested=True, decided=CommitId(RIGHT, 9),
    )  # fmt: skip
    record = merged_record(success, cancelled)
    assert merged(success, cancelled).state == TaskState.SUCCEEDED
    assert (record.decided, record.cancel_requested) == (commit_id, True)
    assert record.attempts[-1].outcome is Outcome.OK


def test_merge_of_two_successes_keeps_one_from_higher_leader_term() -> None:
    one = make_row(TaskState.SUCCEEDED, attempt(1, LEFT, Outcome.OK), decided=CommitId(LEFT, 7))
    other = make_row(TaskState.SUCCEEDED, attempt(1, RIGHT, Outcome.OK), decided=CommitId(RIGHT, 2))
    assert merged_record(one, other).decided == CommitId(RIGHT, 2)
    assert merged_record(one, other).attempts[-1].term == RIGHT


def test_merge_preserves_cancel_request() -> None:
    row = merged(
        make_row(TaskState.RUNNING, attempt(1)), make_row(TaskState.CANCELLING, attempt(1), cancel_requested=True)
    )
    assert row.state == TaskState.CANCELLING


@pytest.mark.parametrize(
    ("attempts", "state"), [((), TaskState.SCHEDULED), ((attempt(1, LEFT, Outcome.EXIT_NONZERO),), TaskState.RETRYING)]
)
def test_task_stays_delayed_if_either_row_is_delayed(attempts: tuple[Attempt, ...], state: TaskState) -> None:
    row = merged(make_row(TaskState.QUEUED, *attempts), make_row(state, *attempts, due_utc=50.0))
    assert (row.state, decode_record(row.record).due_utc) == (state, 50.0)


def test_merge_keeps_id_of_earliest_commit_that_accepted_task() -> None:
    row = make_row(TaskState.QUEUED, accepted=CommitId(LEFT, 1))
    assert merged_record(row, make_row(TaskState.QUEUED, accepted=CommitId(RIGHT, 1))).accepted == CommitId(LEFT, 1)
    assert decode_record(row.record).accepted == merged_record(row, make_row(TaskState.QUEUED)).accepted


def test_readopted_attempt_overrides_earlier_loss_but_not_later_loss_or_reported_outcome() -> None:
    lost = attempt(1, outcome=Outcome.LOST)
    versions = [
        make_row(TaskState.RUNNING, attempt(1)),
        make_row(TaskState.QUEUED, lost),
        make_row(TaskState.RUNNING, replace(attempt(1), generation=1)),
        make_row(TaskState.QUEUED, replace(lost, generation=1)),
        make_row(TaskState.QUEUED, attempt(1, outcome=Outcome.PREEMPTED)),
    ]
    for lower, higher in combinations(versions, 2):
        assert merged_record(lower, higher) == merged_record(higher, lower)
        assert merged_record(lower, higher).attempts[0].outcome == decode_record(higher.record).attempts[0].outcome


def test_readopted_attempt_wins_merge_over_replacement_attempt_in_stale_row() -> None:
    adopted = make_row(TaskState.RUNNING, replace(attempt(1), generation=1))
    stale = make_row(TaskState.RUNNING, attempt(1, outcome=Outcome.LOST), attempt(2, RIGHT))
    assert [(it.number, it.outcome) for it in merged_record(adopted, stale).attempts] == [(2, Outcome.LOST), (1, None)]


def test_attempt_readopted_by_taskd_0_11_does_not_win_merge_over_next_attempt() -> None:
    fields = msgpack.decode(encode(attempt(1, outcome=Outcome.LOST)))[:15]
    adopted_once = msgpack.decode(encode([*fields, 1]), type=Attempt)
    row = make_row(TaskState.RUNNING, adopted_once, attempt(2))
    assert [(it.number, it.outcome) for it in merged_record(row, row).attempts] == [(1, Outcome.LOST), (2, None)]
