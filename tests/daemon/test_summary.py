"""Tests for the dashboard summary: machines, users, and wait reasons consistent with `taskd explain`."""

from types import SimpleNamespace

from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.spec import ArraySpec, to_milli_units
from taskd.daemon.status.live_feed import LiveFeed
from taskd.daemon.status.summary import TaskRates, summarize, summarize_waits, without_requirements
from taskd.protocol.messages import GpuUsage, Usage, id_text
from taskd.scheduler.leader.explain import explain
from taskd.schema.cluster import ClusterView
from taskd.schema.live import Live, LiveCurves, LiveWait
from tests.support.core_simulation import CoreSimulation, offer


def counts_by_state(sim: CoreSimulation) -> dict[str, int]:
    tasks: dict[str, int] = {}
    for (state, _), count in sim.scheduler.counts().items():
        tasks[state] = tasks.get(state, 0) + count
    return tasks


def waits(sim: CoreSimulation) -> list[LiveWait]:
    return summarize_waits(sim.scheduler, counts_by_state(sim))


def view(sim: CoreSimulation) -> ClusterView:
    return ClusterView(
        "lab", 1, "node1", ["scheduler"], 1, "node1", 1, "ok", "", "local", 1, 1, 2, 0, counts_by_state(sim), "1", []
    )


def seen(sim: CoreSimulation) -> Live:
    return summarize(sim.scheduler, view(sim), sim.utc, TaskRates(3.0, 1.0), waits(sim), LiveCurves(15, [], [], [], []))


def test_task_that_ran_between_two_refreshes_triggers_dashboard_update() -> None:
    sim = CoreSimulation().cluster()
    feed = LiveFeed(SimpleNamespace(utc=lambda: sim.utc), lambda: view(sim), reads_only_own_tasks=False)

    def wakes_readers(now: float) -> bool:
        ready = feed._summary_ready
        feed._refresh(sim.scheduler, now)
        return ready.is_set()

    assert [wakes_readers(100.0), wakes_readers(100.5)] == [True, False]
    sim.exit_task(*sim.submit())
    assert [wakes_readers(101.0), wakes_readers(101.5)] == [True, False]


def test_summary_groups_waiting_tasks_by_same_reason_as_taskd_explain() -> None:
    sim = CoreSimulation().cluster(offer=offer(1))
    first, *_ = sim.submit(5)
    sim.exit_task(first, took_s=10.0)
    (huge,) = sim.submit(resources={"memory": to_milli_units(512)})
    sim.submit(3, not_before_utc=sim.utc + 50)
    found = waits(sim)
    assert [(it.count, it.reason, it.never) for it in found] == [
        (1, "NoMatchingNode", True), (3, "Resources", False), (3, "BeginTime", False)
    ]  # fmt: skip
    assert (found[0].text, found[0].first) == (
        explain(sim.scheduler, sim.scheduler.task_cache.tasks[huge]).text, id_text(huge)
    )  # fmt: skip
    assert (found[0].left_s, found[1].left_s) == (None, None), "finished tasks must not predict the running ones"


def test_array_tasks_not_yet_in_database_count_as_waiting() -> None:
    sim = CoreSimulation().cluster(offer=offer(2))
    sim.submit(array=ArraySpec(((1, 5000),)))
    assert [(it.count, it.reason) for it in waits(sim)] == [(4998, "Resources")]
    sim = CoreSimulation().cluster(offer=offer(2))
    sim.submit(array=ArraySpec(((1, 5000),), max_concurrent=1))
    assert [(it.count, it.reason) for it in waits(sim)] == [(4999, "ArrayTasks")]
    assert seen(sim).owners[0].waiting == 4999


def test_summary_for_other_users_shows_task_types_but_not_constraints() -> None:
    sim = CoreSimulation().cluster()
    sim.submit(type="resize")
    for constraint in ("project=hush", "customer=hush"):
        sim.submit(constraints=(constraint,))
    assert sum("hush" in wait.text for wait in waits(sim)) == 2
    unfit, unserved = without_requirements(waits(sim))
    assert (unfit.count, unfit.reason, "hush" in unfit.text) == (2, "NoMatchingNode", False)
    assert (unserved.type, unserved.reason, "'resize'" in unserved.text) == ("resize", "NoHandler", True)


def test_summary_reports_node_state_load_and_drain_reason() -> None:
    sim = CoreSimulation().cluster(2, offer=replace(offer(2), labels={}))
    sim.submit(3)
    sim.request(lambda call: ev.DrainRequested(call, 12, "disk"))
    live = seen(sim)
    assert [(node.name, node.state, node.slots, node.note) for node in live.nodes] == [
        ("node11", "up", 2, ""), ("node12", "draining", 2, "disk")
    ]  # fmt: skip
    assert sum(node.running for node in live.nodes) == live.slots[0] == 3
    assert (live.slots[1], live.reserved["cpus"], live.ended, live.failed) == (3, (3.0, 4.0), 3.0, 1.0)
    sim.kill(11)
    sim.run(1.0)
    assert seen(sim).nodes[0].state == "lost"


def test_drained_node_slots_are_not_counted() -> None:
    sim = CoreSimulation().cluster(2, offer=offer(2))
    sim.request(lambda call: ev.DrainRequested(call, 12, "disk"))
    assert seen(sim).slots == (0, 2)


def test_node_with_new_role_is_listed_once() -> None:
    sim = CoreSimulation().cluster(2)
    sim.cut(1, 12, is_orderly=True)
    sim.run(0.1)
    assert [node.state for node in seen(sim).nodes] == ["up", "stopped"]
    before = sim.scheduler.registry.get(12)
    assert before is not None
    before.name = "node11"  # The node ID differs because it includes the role.
    assert [node.state for node in seen(sim).nodes] == ["up"]


def test_measured_usage_is_shown_apart_from_reserved_resources_and_resent_on_reconnect() -> None:
    sim = CoreSimulation().cluster(offer=offer(2))
    sim.submit(2, owner="ann")
    gpu = GpuUsage("0", "T4", None, None, None, is_used_outside=True)
    sim.handle_event(11, ev.UsageMeasured(Usage(8, 0.25, 1000, 900, None, (gpu,))))
    sim.run(0.1)
    live = seen(sim)
    assert (live.reserved["cpus"], live.used) == ((2.0, 2.0), {"cpus": (2.0, 8.0), "memory": (100.0, 1000.0)})
    assert (live.nodes[0].owners, live.nodes[0].gpus_outside) == ({"ann": 2}, ["0"])
    sim.cut(1, 11)
    sim.run(0.1)
    assert seen(sim).used == {}
    sim.connect(1, 11)
    sim.run(0.1)
    assert seen(sim).used == live.used
