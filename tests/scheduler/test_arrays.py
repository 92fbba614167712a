"""Arrays and their tasks, in simulated clusters."""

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
from tests.scheduler.arrays import array_task_states, submit
from tests.support.core_simulation import CoreSimulation, offer


def always(outcome: Outcome):
    return lambda launch_request: outcome


def test_array_runs_every_task_and_succeeds():
    simulation = CoreSimulation().cluster(2)
    simulation.work = always(Outcome.OK)
    array = submit(simulation, 300)
    simulation.run(1.0)
    assert array_task_states(simulation) == dict.fromkeys(range(1, 301), TaskState.SUCCEEDED)
    assert sorted(int(launch_request.spec.argv[1]) for _, launch_request in simulation.started) == list(range(1, 301))
    assert simulation.state(array) is TaskState.SUCCEEDED
    assert simulation.record(array).reason == "300 succeeded"


def test_array_fails_if_any_task_fails():
    simulation = CoreSimulation().cluster()
    simulation.work = lambda launch_request: Outcome.EXIT_NONZERO if launch_request.spec.argv[1] == "2" else Outcome.OK
    array = submit(simulation, 3)
    simulation.run(1.0)
    assert simulation.state(array) is TaskState.FAILED
    assert simulation.record(array).reason == "2 succeeded, 1 failed"


def test_large_array_creates_task_rows_only_for_a_limited_lookahead_window(monkeypatch):
    monkeypatch.setattr(arrays, "WINDOW", 20)
    monkeypatch.setattr(arrays, "BATCH", 5)
    simulation = CoreSimulation().cluster(0)
    array = submit(simulation, 1000)
    simulation.run(1.0)
    assert sorted(array_task_states(simulation)) == list(range(1, 21))
    progress = simulation.scheduler.progress(array)
    assert progress is not None
    assert (progress.total, progress.unmaterialized, progress.queued) == (1000, 980, 20)
    assert simulation.scheduler.counts() == {("unmaterialized", "default"): 980, ("queued", "default"): 20}
    simulation.work = always(Outcome.OK)
    simulation.add(11, "worker")
    simulation.run(5.0)
    assert simulation.state(array) is TaskState.SUCCEEDED
    assert len(array_task_states(simulation)) == 1000


def test_max_concurrent_limits_running_array_tasks():
    simulation = CoreSimulation().cluster(offer=offer(8))
    array = submit(simulation, 5, max_concurrent=2)
    simulation.run(1.0)
    assert array_task_states(simulation) == dict.fromkeys([1, 2], TaskState.RUNNING)
    simulation.exit_task(array_task_id(array, 1))
    assert array_task_states(simulation) == {1: TaskState.SUCCEEDED, 2: TaskState.RUNNING, 3: TaskState.RUNNING}


def test_new_leader_resumes_array_without_rerunning_tasks(monkeypatch):
    monkeypatch.setattr(arrays, "WINDOW", 10)
    monkeypatch.setattr(arrays, "BATCH", 3)
    simulation = CoreSimulation().cluster(offer=offer(4))
    array = submit(simulation, 40)
    simulation.run(1.0)
    for _ in range(3):
        for index in [index for index, state in array_task_states(simulation).items() if state is TaskState.RUNNING]:
            simulation.exit_task(array_task_id(array, index))
    simulation.crash(1)
    simulation.restart(1)
    simulation.work = always(Outcome.OK)
    simulation.run(30.0)
    for index in [index for index, state in array_task_states(simulation).items() if state is TaskState.RUNNING]:
        simulation.exit_task(array_task_id(array, index))
    simulation.run(5.0)
    assert simulation.state(array) is TaskState.SUCCEEDED
    assert Counter(launch_request.spec.argv[1] for _, launch_request in simulation.started) == Counter(
        map(str, range(1, 41))
    )


def test_new_leader_rematerializes_missing_array_tasks():
    simulation = CoreSimulation().cluster()
    array = submit(simulation, 6)
    simulation.run(1.0)
    simulation.crash(1)
    for index in (3, 4):  # Simulate an interrupted merge.
        del simulation.hosts[1].rows[array_task_id(array, index)]
    simulation.restart(1)
    simulation.work = always(Outcome.OK)
    simulation.run(30.0)
    for index in (1, 2):
        simulation.exit_task(array_task_id(array, index))
    simulation.run(5.0)
    assert array_task_states(simulation) == dict.fromkeys(range(1, 7), TaskState.SUCCEEDED)
    assert simulation.state(array) is TaskState.SUCCEEDED


def test_cancelled_array_stops_materializing_and_finishes_with_last_task(monkeypatch):
    monkeypatch.setattr(arrays, "WINDOW", 12)
    monkeypatch.setattr(arrays, "BATCH", 4)
    simulation = CoreSimulation().cluster(offer=offer(2))
    array = submit(simulation, 50)
    simulation.run(1.0)
    assert simulation.cancel(array) == [array]
    simulation.run(0.1)
    assert Counter(array_task_states(simulation).values()) == {TaskState.CANCELLING: 2, TaskState.CANCELLED: 10}
    assert simulation.state(array) is TaskState.OPEN
    for index in (1, 2):
        simulation.exit_task(array_task_id(array, index), Outcome.SIGNAL)
    assert simulation.state(array) is TaskState.CANCELLED
    assert simulation.record(array).reason == "12 cancelled, 38 never started"


@pytest.mark.parametrize(("user", "shown"), [("ana", ""), ("dave", "dave")])
def test_array_and_its_tasks_record_cancelling_user_unless_that_is_the_submitter(user: str, shown: str) -> None:
    simulation = CoreSimulation().cluster(offer=offer(1))
    array = submit(simulation, 2, owner="ana")
    simulation.run(1.0)
    simulation.request(lambda call: ev.CancelRequested(call, [array], user=user))
    simulation.run(0.1)
    # Too late to count.
    simulation.request(lambda call: ev.CancelRequested(call, [array, array_task_id(array, 1)], user="eve"))
    simulation.exit_task(array_task_id(array, 1), Outcome.SIGNAL)
    records = [simulation.record(task) for task in (array_task_id(array, 1), array_task_id(array, 2), array)]
    assert {(record.cancelled_by, record.reason_code) for record in records} == {(shown, shown and "administrator")}
    reasons = ["cancelled by dave"] * 2 + ["cancelled by dave; 2 cancelled"] if shown else ["", "", "2 cancelled"]
    assert [record.reason for record in records] == reasons


def test_unmaterialized_array_tasks_can_be_cancelled(monkeypatch):
    monkeypatch.setattr(arrays, "WINDOW", 4)
    monkeypatch.setattr(arrays, "BATCH", 2)
    simulation = CoreSimulation().cluster()
    array = submit(simulation, 20)
    simulation.run(1.0)
    task_ids = [array_task_id(array, index) for index in (10, 11, 99)]
    assert simulation.cancel(*task_ids) == task_ids[:2]
    simulation.work = always(Outcome.OK)
    for index in (1, 2):
        simulation.exit_task(array_task_id(array, index))
    simulation.run(1.0)
    assert Counter(array_task_states(simulation).values()) == {TaskState.SUCCEEDED: 18, TaskState.CANCELLED: 2}
    assert simulation.record(array).reason == "18 succeeded, 2 cancelled"


def test_array_stops_after_max_failures():
    simulation = CoreSimulation().cluster(offer=offer(1))
    simulation.work = lambda launch_request: Outcome.EXIT_NONZERO if int(launch_request.spec.argv[1]) % 2 else None
    array = submit(simulation, 9, max_concurrent=1, max_failures=1)
    simulation.run(1.0)
    simulation.exit_task(array_task_id(array, 2))
    simulation.run(1.0)
    assert simulation.state(array) is TaskState.FAILED
    assert simulation.record(array).reason == "1 succeeded, 2 failed, 6 never started"


def test_array_stops_creating_task_rows_at_per_user_queued_task_quota():
    simulation = CoreSimulation().cluster(settings=SchedulerSettings(queued_max=2500))
    submit(simulation, 10_000)
    simulation.run(1.0)
    assert len(array_task_states(simulation)) == 1124  # Together with the array itself, this is one owner's quota.


def test_array_is_rejected_if_its_parameter_values_exceed_scheduler_memory_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(admission, "ITEMS_BYTES_MAX", 2000)
    simulation = CoreSimulation().cluster()
    block = zlib.compress(json.dumps(["x" * 600]).encode(), 0)
    spec = TaskSpec("command", argv=("run",), submitted_s=simulation.utc, array=ArraySpec(((1, 1),), items=(block,)))
    new = [ev.NewTask(array_id(simulation.fresh_id(), simulation.fresh_id()), spec, encode(spec)) for _ in range(2)]
    first, second = (simulation.request(lambda call, one=one: ev.Submitted(call, [one])) for one in new)  # type: ignore[misc]
    assert (first, type(second)) == ([], Overloaded)


def repeated_cancels(simulation: CoreSimulation) -> list[bytes]:
    cancels = [message for _, _, message in simulation.sent if isinstance(message, Cancel) and message.is_repeated]
    return [key.task_id for cancel in cancels for key in cancel.keys]


def test_cancel_is_flagged_as_repeated_to_worker_only_when_user_cancels_twice() -> None:
    simulation = CoreSimulation().cluster(offer=offer(2))
    array = submit(simulation, 2, max_failures=0)
    simulation.run(1.0)
    simulation.exit_task(array_task_id(array, 1), Outcome.EXIT_NONZERO)
    simulation.run(1.0)
    assert simulation.state(array_task_id(array, 2)) is TaskState.CANCELLING, (
        "the leader must have cancelled it because of max_failures"
    )

    simulation.cancel(array)
    assert repeated_cancels(simulation) == []
    simulation.cancel(array)
    assert repeated_cancels(simulation) == [array_task_id(array, 2)]


def test_cancel_that_includes_an_additional_array_is_not_flagged_as_repeated() -> None:
    simulation = CoreSimulation().cluster(offer=offer(2))
    sweep, retry = submit(simulation, 1), submit(simulation, 1)
    simulation.run(1.0)

    simulation.cancel(retry)
    simulation.cancel(sweep, retry)
    assert repeated_cancels(simulation) == []
    simulation.cancel(sweep, retry)
    assert repeated_cancels(simulation) == [array_task_id(sweep, 1), array_task_id(retry, 1)]
