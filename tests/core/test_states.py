"""The task state machine: only listed transitions happen, all of them are exercised, and final states are terminal."""

from __future__ import annotations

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
    world = CoreSimulation().cluster(0)
    world.submit(not_before_utc=world.utc + 1)
    world.cancel(*world.submit(not_before_utc=world.utc + 100))
    world.submit(not_before_utc=world.utc + 100, deadline_utc=world.utc + 2)
    world.cancel(*world.submit())
    world.submit(deadline_utc=world.utc + 2)
    world.run(3)


def prefetching() -> CoreSimulation:
    """Return a cluster whose single-slot worker already prefetches tasks."""
    world = CoreSimulation().cluster(offer=offer(1))
    world.work = lambda launch: Outcome.OK  # ASSIGNED -> SUCCEEDED: the task finishes before its start is reported.
    world.submit()
    world.work = lambda launch: None
    return world


def assigned() -> None:
    world = prefetching()
    running, waiting, _, requeued = world.submit(4)
    world.cancel(waiting)  # -> CANCELLING -> CANCELLED
    world.request(lambda call: ev.DrainRequested(call, 11, "upkeep"))  # -> QUEUED
    assert world.state(requeued) is S.QUEUED
    world.cancel(running)
    world.exit_task(running)  # CANCELLING -> SUCCEEDED: the task finished before the cancel took effect.
    for outcome, retries in ((Outcome.EXCEPTION, 0), (Outcome.EXCEPTION, 1), (Outcome.TIMEOUT, 0)):
        world = CoreSimulation().cluster()
        world.work = lambda launch, outcome=outcome: outcome  # type: ignore[misc]
        world.submit(retries=retries)


def running() -> None:
    world = CoreSimulation().cluster(offer=offer(10))
    ok, bad, retried, timed_out = (world.submit(retries=retries)[0] for retries in (0, 0, 1, 0))
    world.exit_task(ok)
    world.exit_task(bad, Outcome.EXIT_NONZERO)
    world.exit_task(retried, Outcome.EXIT_NONZERO)
    world.exit_task(timed_out, Outcome.TIMEOUT)
    world.cancel(*world.submit())
    world.submit()
    world.crash(11)
    world.run(6)  # -> QUEUED


def retrying() -> None:
    world = CoreSimulation().cluster()
    world.work = lambda launch: Outcome.EXCEPTION
    world.submit(retries=1)
    world.run(5)
    world.cancel(*world.submit(retries=1))


def succeeded_late() -> None:
    """An attempt on a lost worker succeeds while its task is waiting to be rerun."""
    for retries_first in (False, True):
        world = CoreSimulation().cluster()
        (task,) = world.submit(retries=1)
        world.cut(1, 11)
        world.run(6)  # -> QUEUED
        if retries_first:
            world.add(12, "worker")
            key = next(key for key in world.hosts[12].running)
            del world.hosts[12].running[key]
            failed = AttemptEnded(key, Outcome.EXCEPTION, world.utc, world.utc, b"")
            world.post(12, ev.Progressed([], [failed]))
            world.settle()  # -> RETRYING
        world.exit_task(task)
        world.connect(1, 11)
        world.settle()
    # A leader whose clock was ahead ran a task that is not due yet.
    world = CoreSimulation().cluster()
    (task,) = world.submit(not_before_utc=world.utc + 100)
    ended = AttemptEnded(foreign_attempt_key(task), Outcome.OK, world.utc, world.utc, b"")
    world.post(1, ev.Received(11, [Finished((ended,))]), 11)
    world.settle()


def deferred() -> None:
    merged_with_a_stale_deferral()
    merged_with_an_unstarted_attempt(on_lost="fail")
    world = cluster(CoreSimulation())
    world.post(11, ev.OfferChanged(offer(5)))
    succeeding, cancelled, failing, _adopted = world.submit(4, on_lost="fail")
    (timing_out,) = world.submit()
    world.kill(2)
    world.cut(1, 11)
    world.run(6)
    world.exit_task(succeeding)
    world.cancel(cancelled)
    world.exit_task(failing, Outcome.EXIT_NONZERO)
    world.exit_task(timing_out, Outcome.TIMEOUT)
    world.work = lambda launch: Outcome.TIMEOUT
    world.add(12, "worker")
    world.connect(1, 11)
    world.run(2)


def waiting() -> None:
    world = CoreSimulation().cluster(0)
    (first,) = world.submit()
    after = (Condition(first, allows_failure=True),)
    soon = world.utc + 2
    world.submit(after=after, deadline_utc=soon)
    (known_elsewhere,) = world.submit(after=after)
    ended = AttemptEnded(foreign_attempt_key(known_elsewhere), Outcome.OK, world.utc, world.utc, b"")
    world.add(11, "worker", offer=offer(0))
    world.post(1, ev.Received(11, [Finished((ended,))]), 11)
    world.cancel(*world.submit(after=after))
    world.run(3)
    world.submit(after=after)
    world.submit(after=after, not_before_utc=world.utc + 100)
    submit_array(world, 1, after=after)
    world.cancel(first)


def arrays() -> None:
    for outcome in (Outcome.OK, Outcome.EXCEPTION, None):
        world = CoreSimulation().cluster()
        world.work = lambda launch, outcome=outcome: outcome  # type: ignore[misc]
        array = submit_array(world, 1, not_before_utc=world.utc + 1)
        world.run(2)
        if outcome is None:
            world.cancel(array)
            world.exit_task(array_task_id(array, 1), Outcome.SIGNAL)


def test_every_transition_is_exercised(transitions: set[tuple[TaskState, TaskState]]) -> None:
    for scenario in (scheduled_and_queued, assigned, running, retrying, succeeded_late, deferred, waiting, arrays):
        scenario()
    assert transitions == {(state, successors) for state in S for successors in TRANSITIONS[state]}


# -- Rows --------------------------------------------------------------------------------------------------------------


def test_task_round_trips_through_row() -> None:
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


def test_loaded_task_without_open_attempt_has_no_key() -> None:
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
def test_amounts_are_rounded_to_milli_units(amount: float, expected: int) -> None:
    assert to_milli_units(amount) == expected
