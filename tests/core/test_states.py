"""The task state machine: only listed transitions happen, all of them are exercised, and final states are terminal."""

from collections.abc import Iterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_task_id
from taskd.core.tasks.spec import (
    FINAL,
    TRANSITIONS,
    Attempt,
    Condition,
    Outcome,
    Record,
    TaskSpec,
    TaskState,
    decode_record,
    encode,
    to_milli_units,
)  # fmt: skip
from taskd.core.tasks.task import IllegalTransition, Task
from taskd.protocol.messages import AttemptEnded, AttemptKey, CommitId, Finished, Term
from tests.scheduler.arrays import submit as submit_array
from tests.scheduler.schedulers import cluster, merged_with_a_stale_deferral, merged_with_an_unstarted_attempt
from tests.support.core_simulation import CoreSimulation, foreign_attempt_key, offer

S = TaskState
INITIAL_STATES = (S.SCHEDULED, S.WAITING, S.QUEUED, S.OPEN)


def new_task(state: TaskState = S.QUEUED) -> Task:
    return Task(bytes(16), TaskSpec("command", submitted_s=5.0), b"", state, Record([]))


@given(st.sampled_from(INITIAL_STATES), st.lists(st.sampled_from(S), max_size=40))
def test_illegal_transition_raises_and_leaves_task_unchanged(first: TaskState, wishes: list[TaskState]) -> None:
    task = new_task(first)
    for number, target in enumerate(wishes):
        before, changed_s = task.state, task.changed_s
        if target in TRANSITIONS[before]:
            task.move(target, 10.0 + number)
            assert (task.state, task.changed_s) == (target, 10.0 + number)
            assert task.finished_s == (10.0 + number if target.is_final else 0.0)
        else:
            with pytest.raises(IllegalTransition, match=rf"{before.name} -> {target.name}, attempts \[\]$"):
                task.move(target, 10.0 + number)
            assert (task.state, task.changed_s) == (before, changed_s)


def test_transition_table_covers_every_state() -> None:
    assert set(TRANSITIONS) == set(S)


def test_final_states_are_terminal_and_reachable_from_every_state() -> None:
    assert {state for state, successors in TRANSITIONS.items() if not successors} == FINAL
    can_finish = set(FINAL)
    while added := {state for state, successors in TRANSITIONS.items() if successors & can_finish} - can_finish:
        can_finish |= added
    assert can_finish == set(S)


def test_every_state_is_reachable() -> None:
    reached = set(INITIAL_STATES)
    while added := {state for it in reached for state in TRANSITIONS[it]} - reached:
        reached |= added
    assert reached == set(S)


def test_stored_state_and_outcome_values_are_stable() -> None:
    assert {state.name.lower(): int(state) for state in S} == {
        "scheduled": 1, "waiting": 2, "queued": 3, "open": 4, "assigned": 5, "running": 6, "retrying": 7,
        "cancelling": 8, "deferred": 9, "succeeded": 20, "failed": 21, "cancelled": 22, "timed_out": 23, "expired": 24,
    }  # fmt: skip
    assert {outcome.display_name: int(outcome) for outcome in Outcome} == {
        "ok": 0, "exit_nonzero": 1, "exception": 2, "signal": 3, "oom": 4, "timeout": 5, "lost": 6, "spawn_failed": 7,
        "preempted": 8, "returned": 9, "unavailable": 10,
    }  # fmt: skip


# -- Every transition is exercised by some scenario --------------------------------------------------------------------


@pytest.fixture
def transitions(monkeypatch: pytest.MonkeyPatch) -> Iterator[set[tuple[TaskState, TaskState]]]:
    seen: set[tuple[TaskState, TaskState]] = set()
    move = Task.move

    def recording_move(task: Task, state: TaskState, now_utc: float) -> None:
        seen.add((task.state, state))
        move(task, state, now_utc)

    monkeypatch.setattr(Task, "move", recording_move)
    return seen


def scheduled_and_queued() -> None:
    sim = CoreSimulation().cluster(0)
    sim.submit(not_before_utc=sim.utc + 1)
    sim.cancel(*sim.submit(not_before_utc=sim.utc + 100))
    sim.submit(not_before_utc=sim.utc + 100, deadline_utc=sim.utc + 2)
    sim.cancel(*sim.submit())
    sim.submit(deadline_utc=sim.utc + 2)
    sim.run(3)


def prefetching() -> CoreSimulation:
    """Return a cluster whose single-slot worker already prefetches tasks."""
    sim = CoreSimulation().cluster(offer=offer(1))
    sim.work = lambda launch: Outcome.OK  # ASSIGNED -> SUCCEEDED: the task finishes before its start is reported.
    sim.submit()
    sim.work = lambda launch: None
    return sim


def assigned() -> None:
    sim = prefetching()
    running, waiting, _, requeued = sim.submit(4)
    sim.cancel(waiting)  # -> CANCELLING -> CANCELLED
    sim.request(lambda call: ev.DrainRequested(call, 11, "upkeep"))  # -> QUEUED
    assert sim.state(requeued) is S.QUEUED
    sim.cancel(running)
    sim.exit_task(running)  # CANCELLING -> SUCCEEDED: the task finished before the cancel took effect.
    for outcome, retries in ((Outcome.EXCEPTION, 0), (Outcome.EXCEPTION, 1), (Outcome.TIMEOUT, 0)):
        sim = CoreSimulation().cluster()
        sim.work = lambda launch, outcome=outcome: outcome  # type: ignore[misc]
        sim.submit(retries=retries)


def running() -> None:
    sim = CoreSimulation().cluster(offer=offer(10))
    ok, bad, retried, timed_out = (sim.submit(retries=retries)[0] for retries in (0, 0, 1, 0))
    sim.exit_task(ok)
    sim.exit_task(bad, Outcome.EXIT_NONZERO)
    sim.exit_task(retried, Outcome.EXIT_NONZERO)
    sim.exit_task(timed_out, Outcome.TIMEOUT)
    sim.cancel(*sim.submit())
    sim.submit()
    sim.crash(11)
    sim.run(6)  # -> QUEUED


def retrying() -> None:
    sim = CoreSimulation().cluster()
    sim.work = lambda launch: Outcome.EXCEPTION
    sim.submit(retries=1)
    sim.run(5)
    sim.cancel(*sim.submit(retries=1))


def succeeded_late() -> None:
    """An attempt on a lost worker succeeds while its task is waiting to be rerun."""
    for retries_first in (False, True):
        sim = CoreSimulation().cluster()
        (task,) = sim.submit(retries=1)
        sim.cut(1, 11)
        sim.run(6)  # -> QUEUED
        if retries_first:
            sim.add(12, "worker")
            key = next(key for key in sim.hosts[12].running)
            del sim.hosts[12].running[key]
            failed = AttemptEnded(key, Outcome.EXCEPTION, sim.utc, sim.utc, b"")
            sim.post(12, ev.Progressed([], [failed]))
            sim.settle()  # -> RETRYING
        sim.exit_task(task)
        sim.connect(1, 11)
        sim.settle()
    # A leader whose clock was ahead ran a task that is not due yet.
    sim = CoreSimulation().cluster()
    (task,) = sim.submit(not_before_utc=sim.utc + 100)
    ended = AttemptEnded(foreign_attempt_key(task), Outcome.OK, sim.utc, sim.utc, b"")
    sim.post(1, ev.Received(11, [Finished((ended,))]), 11)
    sim.settle()


def deferred() -> None:
    merged_with_a_stale_deferral()
    merged_with_an_unstarted_attempt(on_lost="fail")
    sim = cluster(CoreSimulation())
    sim.post(11, ev.OfferChanged(offer(5)))
    succeeding, cancelled, failing, _adopted = sim.submit(4, on_lost="fail")
    (timing_out,) = sim.submit()
    sim.kill(2)
    sim.cut(1, 11)
    sim.run(6)
    sim.exit_task(succeeding)
    sim.cancel(cancelled)
    sim.exit_task(failing, Outcome.EXIT_NONZERO)
    sim.exit_task(timing_out, Outcome.TIMEOUT)
    sim.work = lambda launch: Outcome.TIMEOUT
    sim.add(12, "worker")
    sim.connect(1, 11)
    sim.run(2)


def waiting() -> None:
    sim = CoreSimulation().cluster(0)
    (first,) = sim.submit()
    after = (Condition(first, allows_failure=True),)
    soon = sim.utc + 2
    sim.submit(after=after, deadline_utc=soon)
    (known_elsewhere,) = sim.submit(after=after)
    ended = AttemptEnded(foreign_attempt_key(known_elsewhere), Outcome.OK, sim.utc, sim.utc, b"")
    sim.add(11, "worker", offer=offer(0))
    sim.post(1, ev.Received(11, [Finished((ended,))]), 11)
    sim.cancel(*sim.submit(after=after))
    sim.run(3)
    sim.submit(after=after)
    sim.submit(after=after, not_before_utc=sim.utc + 100)
    submit_array(sim, 1, after=after)
    sim.cancel(first)


def arrays() -> None:
    for outcome in (Outcome.OK, Outcome.EXCEPTION, None):
        sim = CoreSimulation().cluster()
        sim.work = lambda launch, outcome=outcome: outcome  # type: ignore[misc]
        array = submit_array(sim, 1, not_before_utc=sim.utc + 1)
        sim.run(2)
        if outcome is None:
            sim.cancel(array)
            sim.exit_task(array_task_id(array, 1), Outcome.SIGNAL)


def test_every_transition_is_exercised(transitions: set[tuple[TaskState, TaskState]]) -> None:
    for scenario in (scheduled_and_queued, assigned, running, retrying, succeeded_late, deferred, waiting, arrays):
        scenario()
    assert transitions == {(state, successors) for state in S for successors in TRANSITIONS[state]}


# -- Rows --------------------------------------------------------------------------------------------------------------


def test_task_round_trips_through_database_row() -> None:
    term = Term(3, 1, 9)
    spec = TaskSpec("command", argv=("true",), priority=4, queue="night", name="x", owner="ann", submitted_s=5.0)
    task = Task(bytes(range(16)), spec, encode(spec), S.QUEUED, Record([]))
    task.move(S.ASSIGNED, 6.0)
    task.record.attempts.append(Attempt(1, term, 7, 11, 6.0))
    row = task.row(CommitId(Term(4, 1, 9), 8))
    assert (row.priority, row.queue, row.name, row.owner, row.epoch, row.lsn) == (4, "night", "x", "ann", 4, 8)
    loaded = Task.from_row(row)
    assert loaded.key == AttemptKey(task.id, 1, term, 7)
    assert (loaded.state, loaded.spec, loaded.changed_s, loaded.finished_s) == (S.ASSIGNED, spec, 6.0, 0.0)
    assert loaded.row(CommitId(Term(4, 1, 9), 8)) == row


def test_task_loaded_without_active_attempt_has_no_attempt_key() -> None:
    task = new_task()
    task.spec_bytes = encode(task.spec)
    task.record.attempts.append(Attempt(1, Term(1, 1, 1), 1, 11, 6.0, outcome=Outcome.LOST))
    loaded = Task.from_row(task.row(CommitId(Term(1, 1, 1), 2)))
    assert loaded.key is None
    assert loaded.record.active_attempt is None
    assert decode_record(task.row(CommitId(Term(1, 1, 1), 2)).record).attempts == task.record.attempts


@pytest.mark.parametrize(
    ("amount", "expected"), [(1, 1000), (0.5, 500), (0.0004, 0), (0.0006, 1), (1 << 40, 1000 << 40)]
)
def test_resource_quantities_are_rounded_to_milli_units(amount: float, expected: int) -> None:
    assert to_milli_units(amount) == expected
