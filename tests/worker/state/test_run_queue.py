"""A worker's run queue: which attempts can start alongside the running ones."""

from taskd.core.tasks.spec import TaskSpec
from taskd.protocol import messages as msg
from taskd.worker.state.run_queue import RunQueue


def key(number: int) -> msg.AttemptKey:
    return msg.AttemptKey(number.to_bytes(16), 1, msg.Term(1, 1, 1), 1)


def test_short_handler_calls_are_batched_into_about_10_ms_of_work_per_slot() -> None:
    run_queue = RunQueue(msg.Offer(1, {"cpus": 1000}, {}, (), (msg.HandlerInfo("echo", b"{}"),)))
    for mean_s, count in ((0.00001, 256), (0.0001, 85), (0.001, 9), (0.0049, 2), (0.006, 1)):  # s, calls
        for _ in range(100):
            run_queue.record_duration("echo", mean_s)
        for number in range(300):
            run_queue.add(key(number), TaskSpec("echo"))
        launches = run_queue.pop_startable(0)
        assert len(launches) == count
        for started, _, allocation in launches:
            run_queue.release(started, allocation)
        for waiting in list(run_queue):
            run_queue.discard(waiting)


def test_up_to_two_notification_tasks_run_without_occupying_a_worker_slot() -> None:
    run_queue = RunQueue(msg.Offer(1, {"cpus": 1000}, {}, ("command", "notify")))
    for number, type in enumerate(("command", "command", "notify", "notify", "notify")):
        run_queue.add(key(number), TaskSpec(type))
    running = {started: allocation for started, _, allocation in run_queue.pop_startable(0)}
    assert list(running) == [key(0), key(2), key(3)]
    run_queue.release(key(0), running[key(0)])
    assert [started for started, _, _ in run_queue.pop_startable(2)] == [key(1)]
    run_queue.release(key(2), running[key(2)])
    assert [started for started, _, _ in run_queue.pop_startable(2)] == [key(4)]
