"""Tests for the dashboard summary: machines, users, and wait reasons consistent with `taskd explain`."""

from __future__ import annotations

from types import SimpleNamespace

from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.spec import ArraySpec, to_milli_units
from taskd.daemon.status.live_feed import LiveFeed
from taskd.daemon.status.summary import TaskRates, summarize, summarize_waits
from taskd.protocol.messages import GpuUsage, Usage, id_text
from taskd.scheduler.leader.explain import explain
from taskd.schema.cluster import ClusterView
from taskd.schema.live import Live, LiveCurves, LiveWait
from tests.support.core_simulation import CoreSimulation, offer


def counts_by_state(world: CoreSimulation) -> dict[str, int]:
    tasks: dict[str, int] = {}
    for (state, _), count in world.scheduler.counts().items():
        tasks[state] = tasks.get(state, 0) + count
    return tasks


def waits(world: CoreSimulation, *, hides_types: bool = False) -> list[LiveWait]:
    return summarize_waits(world.scheduler, counts_by_state(world), hides_types=hides_types)


def view(world: CoreSimulation) -> ClusterView:
    return ClusterView(
        "lab", 1, "node1", ["scheduler"], 1, "node1", 1, "ok", "", "local", 1, 1, 2, 0, counts_by_state(world), "1", []
    )


def seen(world: CoreSimulation) -> Live:
    return summarize(
        world.scheduler, view(world), world.utc, TaskRates(3.0, 1.0), waits(world), LiveCurves(15, [], [], [], [])
    )


def test_task_that_ran_between_refreshes_wakes_readers() -> None:
    world = CoreSimulation().cluster()
    feed = LiveFeed(SimpleNamespace(utc=lambda: world.utc), lambda: view(world), reads_only_own_tasks=False)

    def wakes_readers(now: float) -> bool:
        ready = feed._summary_ready
        feed._refresh(world.scheduler, now)
        return ready.is_set()

    assert [wakes_readers(100.0), wakes_readers(100.5)] == [True, False]
    world.exit_task(*world.submit())
    assert [wakes_readers(101.0), wakes_readers(101.5)] == [True, False]


def test_summary_groups_wait_reasons_from_explain() -> None:
    world = CoreSimulation().cluster(offer=offer(1))
    first, *_ = world.submit(5)
    world.exit_task(first, took_s=10.0)
    (huge,) = world.submit(resources={"memory": to_milli_units(512)})
    world.submit(3, not_before_utc=world.utc + 50)
    found = waits(world)
    assert [(it.count, it.reason, it.never) for it in found] == [
        (1, "NoMatchingNode", True), (3, "Resources", False), (3, "BeginTime", False)
    ]  # fmt: skip
    assert (found[0].text, found[0].first) == (
        explain(world.scheduler, world.scheduler.task_cache.tasks[huge]).text, id_text(huge)
    )  # fmt: skip
    assert (found[0].left_s, found[1].left_s) == (None, None), "finished tasks must not predict the running ones"


def test_unmaterialized_array_tasks_count_as_waiting() -> None:
    world = CoreSimulation().cluster(offer=offer(2))
    world.submit(array=ArraySpec(((1, 5000),)))
    assert [(it.count, it.reason) for it in waits(world)] == [(4998, "Resources")]
    world = CoreSimulation().cluster(offer=offer(2))
    world.submit(array=ArraySpec(((1, 5000),), max_concurrent=1))
    assert [(it.count, it.reason) for it in waits(world)] == [(4999, "ArrayTasks")]
    assert seen(world).owners[0].waiting == 4999


def test_restricted_visibility_hides_task_types() -> None:
    world = CoreSimulation().cluster()
    world.submit(type="secret-project", queue="gpu")
    (wait,) = waits(world, hides_types=True)
    assert (wait.type, wait.queue, wait.reason, wait.first) == ("", "gpu", "NoHandler", "")
    assert "secret" not in wait.text


def test_summary_reports_node_state_load_and_drain_reason() -> None:
    world = CoreSimulation().cluster(2, offer=replace(offer(2), labels={}))
    world.submit(3)
    world.request(lambda call: ev.DrainRequested(call, 12, "disk"))
    live = seen(world)
    assert [(node.name, node.state, node.slots, node.note) for node in live.nodes] == [
        ("node11", "up", 2, ""), ("node12", "draining", 2, "disk")
    ]  # fmt: skip
    assert sum(node.running for node in live.nodes) == live.slots[0] == 3
    assert (live.slots[1], live.reserved["cpus"], live.ended, live.failed) == (3, (3.0, 4.0), 3.0, 1.0)
    world.kill(11)
    world.run(1.0)
    assert seen(world).nodes[0].state == "lost"


def test_drained_node_slots_are_not_counted() -> None:
    world = CoreSimulation().cluster(2, offer=offer(2))
    world.request(lambda call: ev.DrainRequested(call, 12, "disk"))
    assert seen(world).slots == (0, 2)


def test_node_with_new_role_is_listed_once() -> None:
    world = CoreSimulation().cluster(2)
    world.cut(1, 12, is_orderly=True)
    world.run(0.1)
    assert [node.state for node in seen(world).nodes] == ["up", "stopped"]
    before = world.scheduler.registry.get(12)
    assert before is not None
    before.name = "node11"  # The node ID differs because it includes the role.
    assert [node.state for node in seen(world).nodes] == ["up"]


def test_usage_is_separate_from_reservations_and_resent_on_reconnect() -> None:
    world = CoreSimulation().cluster(offer=offer(2))
    world.submit(2, owner="ann")
    gpu = GpuUsage("0", "T4", None, None, None, is_used_outside=True)
    world.handle_event(11, ev.UsageMeasured(Usage(8, 0.25, 1000, 900, None, (gpu,))))
    world.run(0.1)
    live = seen(world)
    assert (live.reserved["cpus"], live.used) == ((2.0, 2.0), {"cpus": (2.0, 8.0), "memory": (100.0, 1000.0)})
    assert (live.nodes[0].owners, live.nodes[0].gpus_outside) == ({"ann": 2}, ["0"])
    world.cut(1, 11)
    world.run(0.1)
    assert seen(world).used == {}
    world.connect(1, 11)
    world.run(0.1)
    assert seen(world).used == live.used
