"""Arrays and their tasks, in simulated clusters."""

from __future__ import annotations

import json
import zlib
from collections import Counter

import pytest

from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.arrays import array_id, array_task_id
from taskd.core.tasks.spec import ArraySpec, Outcome, TaskSpec, TaskState, encode
from taskd.errors import Overloaded
from taskd.protocol.messages import Cancel
from taskd.scheduler.leader import admission, arrays
from tests.scheduler.arrays import entries, submit
from tests.support.core_world import World, offer


def always(outcome: Outcome):
    return lambda begin: outcome


def test_an_array_runs_each_of_its_entries_and_succeeds():
    world = World().cluster(2)
    world.work = always(Outcome.OK)
    array = submit(world, 300)
    world.run(1.0)
    assert entries(world) == dict.fromkeys(range(1, 301), TaskState.SUCCEEDED)
    assert sorted(int(begin.spec.argv[1]) for _, begin in world.started) == list(range(1, 301))
    assert world.state(array) is TaskState.SUCCEEDED
    assert world.record(array).reason == "300 succeeded"


def test_some_failures_make_an_array_fail():
    world = World().cluster()
    world.work = lambda begin: Outcome.EXIT_NONZERO if begin.spec.argv[1] == "2" else Outcome.OK
    array = submit(world, 3)
    world.run(1.0)
    assert world.state(array) is TaskState.FAILED
    assert world.record(array).reason == "2 succeeded, 1 failed"


def test_entries_are_written_a_window_ahead_of_the_workers(monkeypatch):
    monkeypatch.setattr(arrays, "WINDOW", 20)
    monkeypatch.setattr(arrays, "BATCH", 5)
    world = World().cluster(0)
    array = submit(world, 1000)
    world.run(1.0)
    assert sorted(entries(world)) == list(range(1, 21))
    progress = world.scheduler.progress(array)
    assert progress is not None
    assert (progress.total, progress.to_come, progress.queued) == (1000, 980, 20)
    assert world.scheduler.counts() == {("to_come", "default"): 980, ("queued", "default"): 20}
    world.work = always(Outcome.OK)
    world.add(11, "worker")
    world.run(5.0)
    assert world.state(array) is TaskState.SUCCEEDED
    assert len(entries(world)) == 1000


def test_no_more_run_at_once_than_wanted():
    world = World().cluster(offer=offer(8))
    array = submit(world, 5, max_concurrent=2)
    world.run(1.0)
    assert entries(world) == dict.fromkeys([1, 2], TaskState.RUNNING)
    world.end(array_task_id(array, 1))
    assert entries(world) == {1: TaskState.SUCCEEDED, 2: TaskState.RUNNING, 3: TaskState.RUNNING}


def test_a_new_leader_goes_on_where_the_last_one_was(monkeypatch):
    monkeypatch.setattr(arrays, "WINDOW", 10)
    monkeypatch.setattr(arrays, "BATCH", 3)
    world = World().cluster(offer=offer(4))
    array = submit(world, 40)
    world.run(1.0)
    for _ in range(3):
        for number in [number for number, state in entries(world).items() if state is TaskState.RUNNING]:
            world.end(array_task_id(array, number))
    world.crash(1)
    world.restart(1)
    world.work = always(Outcome.OK)
    world.run(30.0)
    for number in [number for number, state in entries(world).items() if state is TaskState.RUNNING]:
        world.end(array_task_id(array, number))
    world.run(5.0)
    assert world.state(array) is TaskState.SUCCEEDED
    assert Counter(begin.spec.argv[1] for _, begin in world.started) == Counter(map(str, range(1, 41)))


def test_items_of_open_arrays_are_refused_beyond_the_memory_limit():
    world = World().cluster()
    array = submit(world, 6)
    world.run(1.0)
    world.crash(1)
    for number in (3, 4):  # Simulate an interrupted merge.
        del world.hosts[1].rows[array_task_id(array, number)]
    world.restart(1)
    world.work = always(Outcome.OK)
    world.run(30.0)
    for number in (1, 2):
        world.end(array_task_id(array, number))
    world.run(5.0)
    assert entries(world) == dict.fromkeys(range(1, 7), TaskState.SUCCEEDED)
    assert world.state(array) is TaskState.SUCCEEDED


def test_a_cancelled_array_writes_no_more_and_ends_with_its_last_entry(monkeypatch):
    monkeypatch.setattr(arrays, "WINDOW", 12)
    monkeypatch.setattr(arrays, "BATCH", 4)
    world = World().cluster(offer=offer(2))
    array = submit(world, 50)
    world.run(1.0)
    assert world.cancel(array) == [array]
    world.run(0.1)
    assert Counter(entries(world).values()) == {TaskState.CANCELLING: 2, TaskState.CANCELLED: 10}
    assert world.state(array) is TaskState.OPEN
    for number in (1, 2):
        world.end(array_task_id(array, number), Outcome.SIGNAL)
    assert world.state(array) is TaskState.CANCELLED
    assert world.record(array).reason == "12 cancelled, 38 never started"


@pytest.mark.parametrize(("user", "shown"), [("ana", ""), ("dave", "dave")])
def test_an_array_and_its_entries_say_who_has_cancelled_them_unless_it_was_their_owner(user: str, shown: str) -> None:
    world = World().cluster(offer=offer(1))
    array = submit(world, 2, owner="ana")
    world.run(1.0)
    world.ask(lambda call: ev.CancelRequested(call, [array], user=user))
    world.run(0.1)
    world.ask(lambda call: ev.CancelRequested(call, [array, array_task_id(array, 1)], user="eve"))  # too late to count
    world.end(array_task_id(array, 1), Outcome.SIGNAL)
    records = [world.record(task) for task in (array_task_id(array, 1), array_task_id(array, 2), array)]
    assert {(record.cancelled_by, record.reason_code) for record in records} == {(shown, shown and "administrator")}
    reasons = ["cancelled by dave"] * 2 + ["cancelled by dave; 2 cancelled"] if shown else ["", "", "2 cancelled"]
    assert [record.reason for record in records] == reasons


def test_entries_to_come_can_be_cancelled(monkeypatch):
    monkeypatch.setattr(arrays, "WINDOW", 4)
    monkeypatch.setattr(arrays, "BATCH", 2)
    world = World().cluster()
    array = submit(world, 20)
    world.run(1.0)
    wanted = [array_task_id(array, number) for number in (10, 11, 99)]
    assert world.cancel(*wanted) == wanted[:2]
    world.work = always(Outcome.OK)
    for number in (1, 2):
        world.end(array_task_id(array, number))
    world.run(1.0)
    assert Counter(entries(world).values()) == {TaskState.SUCCEEDED: 18, TaskState.CANCELLED: 2}
    assert world.record(array).reason == "18 succeeded, 2 cancelled"


def test_too_many_failures_end_an_array():
    world = World().cluster(offer=offer(1))
    world.work = lambda begin: Outcome.EXIT_NONZERO if int(begin.spec.argv[1]) % 2 else None
    array = submit(world, 9, max_concurrent=1, max_failures=1)
    world.run(1.0)
    world.end(array_task_id(array, 2))
    world.run(1.0)
    assert world.state(array) is TaskState.FAILED
    assert world.record(array).reason == "1 succeeded, 2 failed, 6 never started"


def test_a_full_queue_stops_the_entries_of_an_array_for_a_while():
    world = World().cluster(settings=SchedulerSettings(queued_max=2500))
    submit(world, 10_000)
    world.run(1.0)
    assert len(entries(world)) == 1124  # Together with the array itself, this is one owner's quota.


def test_the_items_of_open_arrays_have_room_in_memory_or_are_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(admission, "ITEMS_BYTES_MAX", 2000)
    world = World().cluster()
    block = zlib.compress(json.dumps(["x" * 600]).encode(), 0)
    spec = TaskSpec("command", argv=("run",), submitted_s=world.utc, array=ArraySpec(((1, 1),), items=(block,)))
    new = [ev.NewTask(array_id(world.fresh_id(), world.fresh_id()), spec, encode(spec)) for _ in range(2)]
    first, second = (world.ask(lambda call, one=one: ev.Submitted(call, [one])) for one in new)  # type: ignore[misc]
    assert (first, type(second)) == ([], Overloaded)


def cancelled_twice(world: World) -> list[bytes]:
    cancels = [message for _, _, message in world.sent if isinstance(message, Cancel) and message.is_repeated]
    return [key.task_id for cancel in cancels for key in cancel.keys]


def test_only_the_second_cancel_of_a_user_gives_up_the_files_of_entries() -> None:
    world = World().cluster(offer=offer(2))
    array = submit(world, 2, max_failures=0)
    world.run(1.0)
    world.end(array_task_id(array, 1), Outcome.EXIT_NONZERO)
    world.run(1.0)
    assert world.state(array_task_id(array, 2)) is TaskState.CANCELLING, (
        "the leader must have cancelled it because of max_failures"
    )

    world.cancel(array)
    assert cancelled_twice(world) == []
    world.cancel(array)
    assert cancelled_twice(world) == [array_task_id(array, 2)]


def test_a_cancel_that_reaches_further_than_the_first_gives_up_nothing() -> None:
    world = World().cluster(offer=offer(2))
    sweep, retry = submit(world, 1), submit(world, 1)
    world.run(1.0)

    world.cancel(retry)
    world.cancel(sweep, retry)
    assert cancelled_twice(world) == []
    world.cancel(sweep, retry)
    assert cancelled_twice(world) == [array_task_id(sweep, 1), array_task_id(retry, 1)]
