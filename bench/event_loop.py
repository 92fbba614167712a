"""`make bench NAME=event-loop`: no allowed request or message blocks an event loop for 50 ms, however large it is.

These checks assert times, so they need an idle machine and are not part of `make test`. pytest runs them.
"""

import gc
import sys
import time
from bisect import bisect_left
from collections.abc import Callable
from pathlib import Path

import pytest

from bench.slow_iterations import CALIBRATION_S, calibrate, read_slow_iterations
from taskd.core import events as ev
from taskd.core.tasks.scheduling_class import CLASSES_MAX
from taskd.core.tasks.spec import Outcome, TaskSpec
from taskd.core.tasks.spec import encode as encode_value
from taskd.errors import ProtocolError
from taskd.protocol import messages as msg
from taskd.protocol.frames import FrameReader, encode
from taskd.scheduler.disk.metadata import SCHEDULE_BYTES, TOTAL_BYTES_MAX
from taskd.scheduler.quotas import owner_quota
from tests.support.cluster import Daemon
from tests.support.core_simulation import CoreSimulation, offer
from tests.support.replicas import replicas

TASKS = 50_000  # Half the request limit: handling them all in one loop iteration would take far too long.
ITERATION_MS_MAX = 50.0
TASK = {"type": "resize", "params": {"width": 640}, "labels": {"run": "17"}, "constraints": ["gpu=a100"], "cpus": 2}


def test_large_requests_do_not_block_event_loops(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Daemon, "module", "bench.slow_iterations")
    monkeypatch.setattr(Daemon, "is_forked", False)
    with replicas(tmp_path, 2, 0) as lab:
        leader, standby = lab.schedulers
        for node in (leader, standby):
            ids = node.submit(*[TASK] * TASKS)
            assert node.ok("POST", "/v1/tasks/wait", {"ids": ids, "timeout": 0})["pending"] == TASKS
        assert len(leader.ok("POST", "/v1/tasks/cancel", {"ids": ids})["ids"]) == TASKS
        assert len(standby.ok("POST", "/v1/tasks/wait", {"ids": ids, "timeout": 0})["results"]) == TASKS
        assert leader.ok("GET", "/v1/cluster")["term"] == 1
        for node in lab.schedulers:
            iterations = read_slow_iterations(node.log)
            assert not [iteration for iteration in iterations if iteration[0] > ITERATION_MS_MAX], (
                node.home.name,
                iterations[:5],
            )
            print(node.home.name, iterations[:5])


# -- Messages between nodes --------------------------------------------------------------------------------------------

KEYS_TRIED = 100_000
Keys = tuple[msg.AttemptKey, ...]
FromWorker = Callable[[Keys], msg.Message]
FromLeader = Callable[[msg.Term, Keys], msg.Message]


def unknown_attempt_key(task: int) -> msg.AttemptKey:
    """Return an attempt key from an unknown leader. Each has a different term, which is the slowest to check."""
    return msg.AttemptKey(task.to_bytes(16), 1, msg.Term(1, 9, task), 5, bytes(16))


def finished_message(keys: Keys, outcome: Outcome = Outcome.OK) -> msg.Finished:
    return msg.Finished(tuple(msg.AttemptEnded(key, outcome, 5.0, 6.0, bytes(100)) for key in keys))


FROM_WORKER: dict[str, FromWorker] = {
    "Register": lambda keys: msg.Register(offer(), keys, keys, None),
    "Inventory": lambda keys: msg.Inventory(1 << 32, keys),
    "Started": lambda keys: msg.Started(tuple(msg.AttemptStarted(key, 5.0) for key in keys)),
    "Finished": finished_message,
    "Finished, failed": lambda keys: finished_message(keys, Outcome.EXCEPTION),
}
SPEC = encode_value(TaskSpec("command", argv=("true",)))
FROM_LEADER: dict[str, FromLeader] = {
    "Run": lambda term, keys: msg.Run(term, tuple(msg.Assignment(key, SPEC) for key in keys)),
    "Cancel": msg.Cancel,
    "Recall": msg.Recall,
    "Acknowledged": msg.Acknowledged,
}


def longest_valid_message(make: FromWorker, keys: list[msg.AttemptKey]) -> msg.Message:
    """Return the longest message built from a prefix of `keys` that the protocol accepts."""

    def is_rejected(count: int) -> bool:
        try:
            FrameReader().feed(encode(make(tuple(keys[:count]))))
        except ProtocolError:
            return True
        return False

    return make(tuple(keys[: bisect_left(range(1, len(keys) + 1), True, key=is_rejected)]))


def handling_time_ms(simulation: CoreSimulation, node_id: int, sender: int, message: msg.Message) -> float:
    """Return the CPU time to decode and handle a message and collect its effects, normalized as in slow_iterations."""
    node, frame = simulation.hosts[node_id].node, encode(message)
    gc.collect()
    gc.disable()  # In a real daemon, the collector has almost nothing to scan.
    try:
        started_at = time.thread_time()
        node.handle(ev.Received(sender, FrameReader().feed(frame)), simulation.now)
        node.take_effects(simulation.now)
        took_s = time.thread_time() - started_at
    finally:
        gc.enable()
    return 1e3 * took_s / max(1.0, calibrate() / CALIBRATION_S)


@pytest.fixture
def busy_cluster() -> CoreSimulation:
    """A leader (1), and a worker (11) with the maximum number of attempts."""
    simulation = CoreSimulation().cluster(offer=offer(10_000))
    simulation.submit(10_000)
    return simulation


@pytest.mark.parametrize("make", FROM_WORKER.values(), ids=FROM_WORKER)
@pytest.mark.parametrize("is_known", [True, False], ids=["known", "unknown"])
def test_worker_messages_do_not_block_leader(busy_cluster: CoreSimulation, make: FromWorker, is_known: bool) -> None:
    held = list(busy_cluster.hosts[11].running) if is_known else []
    keys = held + [unknown_attempt_key(task) for task in range(1 << 20, (1 << 20) + KEYS_TRIED - len(held))]
    assert handling_time_ms(busy_cluster, 1, 11, longest_valid_message(make, keys)) < ITERATION_MS_MAX


@pytest.mark.parametrize("make", FROM_LEADER.values(), ids=FROM_LEADER)
def test_leader_messages_do_not_block_worker(busy_cluster: CoreSimulation, make: FromLeader) -> None:
    keys = tuple(unknown_attempt_key(task) for task in range(msg.ATTEMPTS_MAX))
    assert busy_cluster.scheduler.leader is not None
    assert handling_time_ms(busy_cluster, 11, 1, make(busy_cluster.scheduler.leader.term, keys)) < ITERATION_MS_MAX


# -- One user at every limit -------------------------------------------------------------------------------------------

# Its next run is years away and slow to compute.
RARE_SCHEDULE = {"tasks": {"argv": ["true"]}, "cron": "* * */28 2 6#5"}


def test_many_schedules_and_scheduling_classes_do_not_block_event_loops(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Use the per-user schedule quota and the cluster-wide shape limit. The test runs as an administrator."""
    monkeypatch.setattr(Daemon, "module", "bench.slow_iterations")
    monkeypatch.setattr(Daemon, "is_forked", False)
    with replicas(tmp_path, 2, 1) as lab:
        leader, standby = lab.schedulers
        count = owner_quota(TOTAL_BYTES_MAX, 0, may_use_reserve=False) // SCHEDULE_BYTES
        for number in range(count):
            leader.ok("PUT", f"/v1/schedules/rare{number}", RARE_SCHEDULE)
        assert len(leader.ok("GET", "/v1/schedules")["schedules"]) == count
        unsatisfiable = [{"argv": ["true"], "constraints": [f"rack={number}"]} for number in range(30_000)]
        assert leader.request("POST", "/v1/tasks", unsatisfiable)[0] == 429
        leader.submit(*unsatisfiable[: CLASSES_MAX - 1])  # Leave one for the following tasks.
        for _ in range(20):
            leader.wait(leader.submit({"argv": ["true"]}))
        assert leader.ok("GET", "/v1/cluster")["term"] == 1
        leader.kill()
        lab.wait_leader(2)
        assert len(standby.ok("GET", "/v1/schedules")["schedules"]) == count
        standby.wait(standby.submit({"argv": ["true"]}))
        iterations = {node.home.name: read_slow_iterations(node.log)[:5] for node in lab.schedulers}
        print(count, "schedules", iterations)
        assert not [
            iteration for slowest in iterations.values() for iteration in slowest if iteration[0] > ITERATION_MS_MAX
        ]


if __name__ == "__main__":
    sys.exit(pytest.main([__file__, *sys.argv[1:]]))
