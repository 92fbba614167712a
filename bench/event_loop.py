"""`make bench NAME=event-loop`: no allowed request or message blocks an event loop for 50 ms, however large it is.

These checks assert times, so they need an idle machine and are not part of `make test`. pytest runs them.
"""

from __future__ import annotations

import gc
import sys
import time
from bisect import bisect_left
from collections.abc import Callable
from pathlib import Path

import pytest

from bench.slow_turns import UNIT_S, slow_turns, unit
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
from tests.support.core_world import World, offer
from tests.support.replicas import replicas

TASKS = 50_000  # Half the request limit: handling them all in one loop iteration would take far too long.
TURN_MS_MAX = 50.0
TASK = {"type": "resize", "params": {"width": 640}, "labels": {"run": "17"}, "constraints": ["gpu=a100"], "cpus": 2}


def test_large_requests_hold_up_no_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Daemon, "module", "bench.slow_iterations")
    monkeypatch.setattr(Daemon, "is_forked", False)
    with replicas(tmp_path, 2, 0) as made:
        leader, standby = made.schedulers
        for node in (leader, standby):
            ids = node.submit(*[TASK] * TASKS)
            assert node.ok("POST", "/v1/tasks/wait", {"ids": ids, "timeout": 0})["pending"] == TASKS
        assert len(leader.ok("POST", "/v1/tasks/cancel", {"ids": ids})["ids"]) == TASKS
        assert len(standby.ok("POST", "/v1/tasks/wait", {"ids": ids, "timeout": 0})["results"]) == TASKS
        assert leader.ok("GET", "/v1/cluster")["term"] == 1
        for node in made.schedulers:
            turns = slow_turns(node.log)
            assert not [turn for turn in turns if turn[0] > TURN_MS_MAX], (node.home.name, turns[:5])
            print(node.home.name, turns[:5])


# -- Messages between nodes --------------------------------------------------------------------------------------------

KEYS_TRIED = 100_000
Keys = tuple[msg.AttemptKey, ...]
FromWorker = Callable[[Keys], msg.Message]
FromLeader = Callable[[msg.Term, Keys], msg.Message]


def unknown(task: int) -> msg.AttemptKey:
    """Return an attempt key from an unknown leader. Each has a different term, which is the slowest to check."""
    return msg.AttemptKey(task.to_bytes(16), 1, msg.Term(1, 9, task), 5, bytes(16))


def ended(keys: Keys, outcome: Outcome = Outcome.OK) -> msg.Finished:
    return msg.Finished(tuple(msg.AttemptEnded(key, outcome, 5.0, 6.0, bytes(100)) for key in keys))


FROM_WORKER: dict[str, FromWorker] = {
    "Register": lambda keys: msg.Register(offer(), keys, keys, None),
    "Inventory": lambda keys: msg.Inventory(1 << 32, keys),
    "Started": lambda keys: msg.Started(tuple(msg.AttemptStarted(key, 5.0) for key in keys)),
    "Finished": ended,
    "Finished, failed": lambda keys: ended(keys, Outcome.EXCEPTION),
}
SPEC = encode_value(TaskSpec("command", argv=("true",)))
FROM_LEADER: dict[str, FromLeader] = {
    "Run": lambda term, keys: msg.Run(term, tuple(msg.Assignment(key, SPEC) for key in keys)),
    "Cancel": msg.Cancel,
    "Recall": msg.Recall,
    "Acknowledged": msg.Acknowledged,
}


def longest(make: FromWorker, keys: list[msg.AttemptKey]) -> msg.Message:
    """Return the longest message built from a prefix of `keys` that the protocol accepts."""

    def is_refused(count: int) -> bool:
        try:
            FrameReader().feed(encode(make(tuple(keys[:count]))))
        except ProtocolError:
            return True
        return False

    return make(tuple(keys[: bisect_left(range(1, len(keys) + 1), True, key=is_refused)]))


def turn_ms(world: World, node_id: int, sender: int, message: msg.Message) -> float:
    """Return the CPU time to decode and handle a message and collect its effects, normalized as in slow_iterations."""
    node, frame = world.hosts[node_id].node, encode(message)
    gc.collect()
    gc.disable()  # In a real daemon, the collector has almost nothing to scan.
    try:
        begun = time.thread_time()
        node.handle(ev.Received(sender, FrameReader().feed(frame)), world.now)
        node.take_effects(world.now)
        took_s = time.thread_time() - begun
    finally:
        gc.enable()
    return 1e3 * took_s / max(1.0, unit() / UNIT_S)


@pytest.fixture
def busy() -> World:
    """A leader (1), and a worker (11) with the maximum number of attempts."""
    world = World().cluster(offer=offer(10_000))
    world.submit(10_000)
    return world


@pytest.mark.parametrize("make", FROM_WORKER.values(), ids=FROM_WORKER)
@pytest.mark.parametrize("is_known", [True, False], ids=["known", "unknown"])
def test_no_message_of_a_worker_holds_up_its_leader(busy: World, make: FromWorker, is_known: bool) -> None:
    held = list(busy.hosts[11].running) if is_known else []
    keys = held + [unknown(task) for task in range(1 << 20, (1 << 20) + KEYS_TRIED - len(held))]
    assert turn_ms(busy, 1, 11, longest(make, keys)) < TURN_MS_MAX


@pytest.mark.parametrize("make", FROM_LEADER.values(), ids=FROM_LEADER)
def test_no_message_of_a_leader_holds_up_its_worker(busy: World, make: FromLeader) -> None:
    keys = tuple(unknown(task) for task in range(msg.ATTEMPTS_MAX))
    assert busy.scheduler.leader is not None
    assert turn_ms(busy, 11, 1, make(busy.scheduler.leader.term, keys)) < TURN_MS_MAX


# -- One user at every limit -------------------------------------------------------------------------------------------

RARE = {"tasks": {"argv": ["true"]}, "cron": "* * */28 2 6#5"}  # Its next run is years away and slow to compute.


def test_many_schedules_and_shapes_hold_up_no_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Use the per-user schedule quota and the cluster-wide shape limit. The test runs as an administrator."""
    monkeypatch.setattr(Daemon, "module", "bench.slow_iterations")
    monkeypatch.setattr(Daemon, "is_forked", False)
    with replicas(tmp_path, 2, 1) as made:
        leader, standby = made.schedulers
        count = owner_quota(TOTAL_BYTES_MAX, 0, may_use_reserve=False) // SCHEDULE_BYTES
        for number in range(count):
            leader.ok("PUT", f"/v1/schedules/rare{number}", RARE)
        assert len(leader.ok("GET", "/v1/schedules")["schedules"]) == count
        unmet = [{"argv": ["true"], "constraints": [f"rack={number}"]} for number in range(30_000)]
        assert leader.ask("POST", "/v1/tasks", unmet)[0] == 429
        leader.submit(*unmet[: CLASSES_MAX - 1])  # Leave one for the following tasks.
        for _ in range(20):
            leader.wait(leader.submit({"argv": ["true"]}))
        assert leader.ok("GET", "/v1/cluster")["term"] == 1
        leader.kill()
        made.wait_leader(2)
        assert len(standby.ok("GET", "/v1/schedules")["schedules"]) == count
        standby.wait(standby.submit({"argv": ["true"]}))
        turns = {node.home.name: slow_turns(node.log)[:5] for node in made.schedulers}
        print(count, "schedules", turns)
        assert not [turn for slowest in turns.values() for turn in slowest if turn[0] > TURN_MS_MAX]


if __name__ == "__main__":
    sys.exit(pytest.main([__file__, *sys.argv[1:]]))
