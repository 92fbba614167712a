"""Explanations of why a task is waiting: the reason code, and what each worker is missing."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.privilege_guards import SUBMITTERS_LABEL, privilege_guard_labels
from taskd.core.tasks.spec import Backoff, Outcome, TaskState
from taskd.protocol import messages as msg
from taskd.protocol.messages import ServiceInfo
from taskd.scheduler.leader.explain import WaitReason, WorkerFit, explain
from tests.scheduler.arrays import submit as submit_array
from tests.support.core_world import World, offer


@pytest.fixture
def world() -> World:
    return World()


def why(world: World, task: bytes) -> WaitReason:
    return explain(world.scheduler, world.scheduler.task_cache.tasks[task])


def fit(world: World, task: bytes, node_id: int = 11) -> WorkerFit:
    (found,) = (fit for fit in why(world, task).fits if fit.node_id == node_id)
    return replace(found, runs_as_owner=None)


def test_a_delayed_task_shows_its_start_time(world: World) -> None:
    world.cluster()
    (task,) = world.submit(not_before_utc=world.utc + 50)
    assert (why(world, task).reason, why(world, task).until_utc) == ("BeginTime", world.utc + 50)


def test_between_two_attempts(world: World) -> None:
    world.cluster().work = lambda begin: Outcome.OOM
    (task,) = world.submit(retries=1, backoff=Backoff(initial_s=40.0, jitter=0.0))
    assert (why(world, task).reason, why(world, task).until_utc) == ("Backoff", world.utc + 40)
    assert "attempt 1 ran out of memory; it will be tried again" in why(world, task).text


def test_a_worker_that_rejects_a_task_says_what_to_do(world: World) -> None:
    world.cluster(offer=replace(offer(), labels=privilege_guard_labels(holds_scheduler_key=True, is_root=False)))
    (task,) = world.submit(origin="worker")
    assert why(world, task).reason == "NoMatchingNode"
    assert why(world, task).text.endswith(f"node11 {fit(world, task).reason}")
    assert (fit(world, task).ever, "task_user" in fit(world, task).reason) == (False, True)


def test_a_worker_that_runs_tasks_as_their_submitters_names_both_ways_out(world: World) -> None:
    lab = replace(offer(), labels={SUBMITTERS_LABEL: "yes"}, types=("command", "resize"))
    world.cluster(offer=lab)
    (task,) = world.submit(owner="ann", origin="worker")
    assert why(world, task).reason == "NoMatchingNode"
    assert "`taskd token create`" in why(world, task).text
    assert "trust_workers_about_users" in why(world, task).text
    (of_root,) = world.submit(owner="root")
    assert "none as root" in why(world, of_root).text
    (handler,) = world.submit(type="resize", owner="ann", origin="worker")
    assert world.state(handler) is not TaskState.QUEUED


@pytest.mark.parametrize(
    ("labels", "task_user", "expected"),
    [({SUBMITTERS_LABEL: "yes"}, "taskd-task", True), ({}, "ann", True), ({}, "taskd-task", False)],
)
def test_a_client_learns_whether_a_worker_runs_commands_as_their_owner(
    world: World, labels: dict[str, str], task_user: str, expected: bool
) -> None:
    world.cluster(offer=replace(offer(), labels=labels, task_user=task_user))
    (task,) = world.submit(owner="ann", constraints=("missing",))
    assert [fit.runs_as_owner for fit in why(world, task).fits] == [expected]


def test_a_leader_can_trust_workers_about_users(world: World) -> None:
    lab = replace(offer(), labels={SUBMITTERS_LABEL: "yes"})
    world.cluster(offer=lab, settings=SchedulerSettings(trust_workers_about_users=True))
    told, of_root = world.submit(owner="ann", origin="worker") + world.submit(owner="root", origin="worker")
    assert [world.state(told), world.state(of_root)] == [TaskState.RUNNING, TaskState.QUEUED]


def test_a_worker_that_cannot_fetch_files_names_the_port_to_open(world: World) -> None:
    world.cluster()
    (task,) = world.submit(constraints=("files",))
    assert "no connected worker may run it: node11 cannot reach port 7712 of the leader" in why(world, task).text


def test_assigned_running_and_cancelling_tasks_are_explained(world: World) -> None:
    world.cluster(offer=offer(1))
    world.work = lambda begin: Outcome.OK
    world.submit()
    world.work = lambda begin: None
    running, waiting = world.submit(2)
    assert why(world, running) == WaitReason("Running", "it runs on node11")
    assert why(world, waiting).reason == "Assigned"
    world.cancel(running)
    assert why(world, running) == WaitReason("Cancelling", "it is being stopped on node11")


def test_a_worker_that_is_away_and_until_when_it_is_waited_for(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    lost_at = world.utc
    world.cut(1, 11)
    world.run(2)
    found = why(world, task)
    assert (found.reason, found.until_utc) == ("WorkerAway", lost_at + world.scheduler.settings.worker_grace_s)
    assert "node11 is not connected" in found.text


def test_no_worker_is_connected(world: World) -> None:
    world.cluster(0)
    (task,) = world.submit()
    assert why(world, task) == WaitReason("NoMatchingNode", "no worker is connected", position=0)


def test_a_type_that_no_worker_runs(world: World) -> None:
    world.cluster()
    (task,) = world.submit(type="resize")
    assert why(world, task).reason == "NoHandler"
    assert why(world, task).text == "no connected worker has a handler for 'resize'"
    assert fit(world, task) == WorkerFit(11, "node11", False, False, "does not run type 'resize'")


def test_a_type_whose_service_is_down_is_no_typing_error(world: World) -> None:
    services = (ServiceInfo("mail", ("shop.mail",), "down"), ServiceInfo("mails", ("shop.mails",)))
    world.cluster(offer=replace(offer(), services=services))
    (task,) = world.submit(type="shop.mail")
    assert why(world, task).text == "the service for 'shop.mail' accepts no connections on node11"


@pytest.mark.parametrize("type", ["total", "tasks.total"])
def test_a_function_without_its_module_suggests_the_full_types(world: World, type: str) -> None:
    world.cluster(offer=replace(offer(), types=("totals", "shop.tasks.total", "payroll.tasks.total")))
    (task,) = world.submit(type=type)
    assert why(world, task).text.endswith("; did you mean 'payroll.tasks.total' or 'shop.tasks.total'?")


def test_a_type_with_a_typing_error_suggests_the_right_one(world: World) -> None:
    world.cluster(offer=replace(offer(), types=("command", "resize")))
    (task,) = world.submit(type="resise")
    assert why(world, task).text == "no connected worker has a handler for 'resise'; did you mean 'resize'?"


def test_a_task_needs_more_than_any_worker_has(world: World) -> None:
    world.cluster(offer=offer(2, memory=4 << 30))
    (task,) = world.submit(resources={"memory": (8 << 30) * 1000, "gpus": 1500})
    assert why(world, task).reason == "NoMatchingNode"
    assert not fit(world, task).ever
    assert fit(world, task).reason == "has no GPU (the task needs 1.5), has 4.0 GiB of memory (the task needs 8.0 GiB)"
    advice = "If taskd has not found the GPUs of a machine, set [worker] gpus there"
    assert why(world, task).text == f"no connected worker could ever run it: node11 {fit(world, task).reason}. {advice}"


def test_the_worker_that_is_named_is_the_one_that_meets_the_constraints(world: World) -> None:
    world.cluster(offer=offer(2, memory=4 << 30))
    world.add(12, "worker", offer=replace(offer(2, memory=1 << 30), labels={"node": "small"}))
    world.run(1.0)
    (task,) = world.submit(resources={"memory": (8 << 30) * 1000}, constraints=("node=small",))
    assert why(world, task).text.endswith("node12 has 1.0 GiB of memory (the task needs 8.0 GiB)")
    (task,) = world.submit(constraints=("files", "node=small"))
    assert "may run it: node12 cannot reach port" in why(world, task).text


def test_an_array_has_the_reason_of_its_first_entry_that_waits(world: World) -> None:
    world.cluster()
    never = submit_array(world, 3, resources={"gpus": 1000})
    assert why(world, never).reason == "NoMatchingNode"
    assert why(world, never).text.startswith("0 of its tasks are running, 3 are waiting; number 1: no connected worker")
    busy = submit_array(world, 3)
    assert why(world, busy).text.startswith("2 of its tasks are running, 1 are waiting; number 3: ")


def test_an_array_that_only_waits_for_its_own_entries(world: World) -> None:
    world.cluster()
    array = submit_array(world, 3, max_concurrent=1)
    assert why(world, array) == WaitReason("Entries", "1 of its tasks are running, 2 are waiting")


def test_labels_that_no_worker_has(world: World) -> None:
    world.cluster()
    (task,) = world.submit(constraints=("zone=a", "!gpu"))
    assert why(world, task).reason == "NoMatchingNode"
    assert fit(world, task).reason == "does not meet: zone=a"


def test_all_slots_busy(world: World) -> None:
    world.cluster(offer=offer(1))
    _, first, second = world.submit(3)
    assert why(world, first).reason == "Resources"
    assert why(world, first).position == 0
    assert why(world, second).position == 1
    assert "1 task comes first" in why(world, second).text
    assert fit(world, second) == WorkerFit(11, "node11", False, True, "its only slot is busy")


def test_tasks_that_can_never_run_do_not_count_in_the_position(world: World) -> None:
    world.cluster(offer=offer(1))
    world.submit()
    world.submit(resources={"gpus": 1000})
    (task,) = world.submit()
    assert why(world, task).position == 0
    assert "come" not in why(world, task).text


def test_a_resource_that_is_in_use(world: World) -> None:
    world.cluster(offer=offer(4, gpus=2))
    world.submit(resources={"gpus": 1500})
    _, task = world.submit(2, resources={"gpus": 1000})  # The first one has the reservation.
    assert why(world, task).reason == "Resources"
    assert fit(world, task).reason == "has 0.5 GPUs free"


def test_short_tasks_still_wait_for_a_resource_in_use(world: World) -> None:
    world.cluster(offer=offer(4, gpus=1))
    world.work = lambda begin: Outcome.OK
    world.submit(resources={"gpus": 1000})
    world.work = lambda begin: None
    world.submit(5000, resources={"gpus": 1000})
    last = next(reversed(world.scheduler.task_cache.tasks))
    assert why(world, last).reason == "Resources"


def test_a_share_of_cpus_that_is_in_use(world: World) -> None:
    world.cluster(offer=offer(2))
    world.submit(resources={"cpus": 1500})
    (task,) = world.submit()
    assert why(world, task).reason == "Resources"
    assert fit(world, task).reason == "has 0.5 CPUs free"


def test_drained_and_gone(world: World) -> None:
    world.cluster(2)
    world.ask(lambda call: ev.DrainRequested(call, 11, "new disk"))
    world.ask(lambda call: ev.DrainRequested(call, 12, ""))
    (task,) = world.submit()
    assert (why(world, task).reason, why(world, task).text) == (
        "NoMatchingNode",
        "every worker that could run it is drained",
    )
    assert fit(world, task, 11) == WorkerFit(11, "node11", False, True, "is drained: new disk")
    assert fit(world, task, 12).reason == "is drained"
    world.cut(1, 12)
    assert fit(world, task, 12) == WorkerFit(12, "node12", False, True, "is not connected", is_connected=False)


def test_absent_workers_that_could_run_the_task_are_named(world: World) -> None:
    world.cluster(2)
    world.crash(11)
    world.crash(12)
    world.run(10)
    (task,) = world.submit()
    assert why(world, task).text == "no worker is connected; node11, node12 could run it"
    (greedy,) = world.submit(resources={"gpus": 1000})
    assert why(world, greedy).text == "no worker is connected"
    assert fit(world, greedy) == WorkerFit(
        11, "node11", False, False, "is not connected, and has no GPU (the task needs 1)", is_connected=False
    )
    world.crash(1)
    world.restart(1)
    world.run(1)
    assert fit(world, task).ever is None, "a new leader knows only the worker's name"


def test_about_to_be_handed_out(world: World) -> None:
    """Between two ticks, queued tasks have not been placed yet."""
    world.cluster()
    node = world.hosts[1].node
    world.submit()
    (key,) = world.hosts[11].running
    spec = world.scheduler.task_cache.tasks[key.task_id].spec
    tasks = [ev.NewTask(bytes([number] * 16), spec, b"") for number in (1, 2)]
    node.handle(ev.Submitted(99, tasks), world.now)
    assert why(world, tasks[0].id).reason == "Starting"
    assert why(world, tasks[1].id).reason == "Priority"
    assert fit(world, tasks[0].id) == WorkerFit(11, "node11", True, True, "has capacity")


def test_explain_changes_no_state(world: World) -> None:
    world.cluster()
    (task,) = world.submit()
    world.crash(1)
    world.hosts[1].metadata.clear()
    del world.hosts[11]
    world.restart(1)
    world.run(1)
    before = len(world.scheduler.registry)
    assert why(world, task).reason == "WorkerAway"
    assert len(world.scheduler.registry) == before
    assert world.state(task) is TaskState.RUNNING


def test_a_closed_worker_says_why_and_until_when(world: World) -> None:
    world.cluster(offer=replace(offer(), slots=0, unavailable_reason="paused by alice until 17:30"))
    (task,) = world.submit()
    assert why(world, task).reason == "WorkerClosed"
    assert why(world, task).text == "node11 is paused by alice until 17:30"
    assert fit(world, task) == WorkerFit(11, "node11", False, True, "is paused by alice until 17:30")
    (task,) = world.submit(resources={"gpus": 1000})
    assert why(world, task).reason == "NoMatchingNode", "the task would not fit even if the worker were available"


def test_a_worker_without_slots_is_busy_and_could_never(world: World) -> None:
    world.cluster(offer=msg.Offer(0, {}, {}, ("command",)))
    (task,) = world.submit()
    assert why(world, task).reason == "NoMatchingNode"


def test_a_queue_that_is_paused_or_full(world: World) -> None:
    world.cluster()
    world.set_queue("ci", b'{"at_once": 1}')
    first, second = world.submit(2, queue="ci")
    assert (why(world, second).reason, why(world, second).text) == (
        "QueueFull",
        "its queue ci runs at most 1 at a time, and that limit is reached",
    )
    world.set_queue("ci", b'{"paused": true}')
    world.end(first)
    assert (why(world, second).reason, why(world, second).position) == ("QueuePaused", None)
    assert why(world, second).text.endswith("taskd queue resume ci")


def test_a_limit_names_its_holders(world: World) -> None:
    world.cluster(offer=offer(9))
    world.submit(2, owner="ann", limits={"matlab": 5})
    world.submit(3, owner="bob", limits={"matlab": 5})
    (task,) = world.submit(owner="ann", limits={"matlab": 5})
    assert why(world, task).reason == "Limit"
    assert why(world, task).text == "it waits for the limit matlab:5: 5 tasks hold it, 3 of them are bob's"
    (alone,) = world.submit(2, owner="ann", limits={"x": 1})[1:]
    assert why(world, alone).text == "it waits for the limit x:1: 1 task holds it, it is ann's"


def test_the_shares_of_two_users(world: World) -> None:
    world.cluster(offer=offer(4))
    first = world.submit(20, owner="ann")
    second = world.submit(2, owner="bob")
    assert why(world, first[-1]).reason == "Share"
    assert why(world, first[-1]).text.endswith("with the smallest share: ann has 100% of the cluster, bob 0%")
    assert (why(world, second[-1]).reason, why(world, second[-1]).position) == ("Resources", 1)
    for task in first[:2]:
        world.end(task, took_s=100.0)
    assert why(world, first[-1]).reason == "Resources"
    assert why(world, first[-1]).position == 15


def test_a_size_cannot_be_compared_with_a_bare_number(world: World) -> None:
    world.cluster(offer=replace(offer(), labels={"disk": "2TB"}))
    (task,) = world.submit(constraints=("disk>=500",))
    assert "has disk=2TB, which cannot be compared with 500" in why(world, task).text


def test_a_gpu_that_is_in_use_outside_taskd_is_waited_for(world: World) -> None:
    world.cluster(
        offer=replace(
            offer(), capacity={"cpus": 2000, "gpus": 0}, excluded_gpus=1000, excluded_reason="in use outside taskd"
        )
    )
    (task,) = world.submit(resources={"gpus": 1000})
    assert why(world, task).reason == "Resources"
    assert why(world, task).text == "it waits while GPUs are in use outside taskd on node11"
    assert fit(world, task) == WorkerFit(11, "node11", False, True, "has 1 of its GPUs in use outside taskd")
    (too_large,) = world.submit(resources={"gpus": 2000})
    assert fit(world, too_large) == WorkerFit(11, "node11", False, False, "has 1 GPU (the task needs 2)")
