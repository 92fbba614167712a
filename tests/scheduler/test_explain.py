"""Explanations of why a task is waiting: the reason code, and what each worker is missing."""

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
from tests.support.core_simulation import CoreSimulation, offer


@pytest.fixture
def simulation() -> CoreSimulation:
    return CoreSimulation()


def wait_reason(simulation: CoreSimulation, task: bytes) -> WaitReason:
    return explain(simulation.scheduler, simulation.scheduler.task_cache.tasks[task])


def worker_fit(simulation: CoreSimulation, task: bytes, node_id: int = 11) -> WorkerFit:
    (found,) = (fit for fit in wait_reason(simulation, task).fits if fit.node_id == node_id)
    return replace(found, runs_as_owner=None)


def test_delayed_task_shows_start_time(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(not_before_utc=simulation.utc + 50)
    assert (wait_reason(simulation, task).reason, wait_reason(simulation, task).until_utc) == (
        "BeginTime",
        simulation.utc + 50,
    )


def test_retrying_task_shows_backoff_and_last_outcome(simulation: CoreSimulation) -> None:
    simulation.cluster().work = lambda launch_request: Outcome.OOM
    (task,) = simulation.submit(retries=1, backoff=Backoff(initial_s=40.0, jitter=0.0))
    assert (wait_reason(simulation, task).reason, wait_reason(simulation, task).until_utc) == (
        "Backoff",
        simulation.utc + 40,
    )
    assert "attempt 1 ran out of memory; it will be tried again" in wait_reason(simulation, task).text


def test_task_blocked_by_worker_privilege_guard_suggests_task_user_setting(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=replace(offer(), labels=privilege_guard_labels(holds_scheduler_key=True, is_root=False)))
    (task,) = simulation.submit(origin="worker")
    assert wait_reason(simulation, task).reason == "NoMatchingNode"
    assert wait_reason(simulation, task).text.endswith(f"node11 {worker_fit(simulation, task).reason}")
    assert (worker_fit(simulation, task).ever, "task_user" in worker_fit(simulation, task).reason) == (False, True)


def test_unverified_submitter_is_told_to_create_token_or_set_trust_workers_about_users(
    simulation: CoreSimulation,
) -> None:
    submitter_offer = replace(offer(), labels={SUBMITTERS_LABEL: "yes"}, types=("command", "resize"))
    simulation.cluster(offer=submitter_offer)
    (task,) = simulation.submit(owner="ann", origin="worker")
    assert wait_reason(simulation, task).reason == "NoMatchingNode"
    assert "`taskd token create`" in wait_reason(simulation, task).text
    assert "trust_workers_about_users" in wait_reason(simulation, task).text
    (root_task,) = simulation.submit(owner="root")
    assert "none as root" in wait_reason(simulation, root_task).text
    (handler,) = simulation.submit(type="resize", owner="ann", origin="worker")
    assert simulation.state(handler) is not TaskState.QUEUED


@pytest.mark.parametrize(
    ("labels", "task_user", "expected"),
    [({SUBMITTERS_LABEL: "yes"}, "taskd-task", True), ({}, "ann", True), ({}, "taskd-task", False)],
)
def test_explanation_reports_whether_each_worker_runs_commands_as_task_owner(
    simulation: CoreSimulation, labels: dict[str, str], task_user: str, expected: bool
) -> None:
    simulation.cluster(offer=replace(offer(), labels=labels, task_user=task_user))
    (task,) = simulation.submit(owner="ann", constraints=("missing",))
    assert [fit.runs_as_owner for fit in wait_reason(simulation, task).fits] == [expected]


def test_trust_workers_about_users_setting_allows_all_submitters_but_root(simulation: CoreSimulation) -> None:
    submitter_offer = replace(offer(), labels={SUBMITTERS_LABEL: "yes"})
    simulation.cluster(offer=submitter_offer, settings=SchedulerSettings(trust_workers_about_users=True))
    trusted_task, root_task = simulation.submit(owner="ann", origin="worker") + simulation.submit(
        owner="root", origin="worker"
    )
    assert [simulation.state(trusted_task), simulation.state(root_task)] == [TaskState.RUNNING, TaskState.QUEUED]


def test_worker_without_file_access_reports_unreachable_port(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(constraints=("files",))
    assert (
        "no connected worker may run it: node11 cannot reach port 7712 of the leader"
        in wait_reason(simulation, task).text
    )


def test_assigned_running_and_cancelling_tasks_are_explained(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    simulation.work = lambda launch_request: Outcome.OK
    simulation.submit()
    simulation.work = lambda launch_request: None
    running, waiting = simulation.submit(2)
    assert wait_reason(simulation, running) == WaitReason("Running", "it runs on node11")
    assert wait_reason(simulation, waiting).reason == "Assigned"
    simulation.cancel(running)
    assert wait_reason(simulation, running) == WaitReason("Cancelling", "it is being stopped on node11")


def test_disconnected_worker_is_reported_with_grace_deadline(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    lost_at = simulation.utc
    simulation.cut(1, 11)
    simulation.run(2)
    found = wait_reason(simulation, task)
    assert (found.reason, found.until_utc) == ("WorkerAway", lost_at + simulation.scheduler.settings.worker_grace_s)
    assert "node11 is not connected" in found.text


def test_explains_that_no_worker_is_connected(simulation: CoreSimulation) -> None:
    simulation.cluster(0)
    (task,) = simulation.submit()
    assert wait_reason(simulation, task) == WaitReason("NoMatchingNode", "no worker is connected", position=0)


def test_explains_missing_handler(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(type="resize")
    assert wait_reason(simulation, task).reason == "NoHandler"
    assert wait_reason(simulation, task).text == "no connected worker has a handler for 'resize'"
    assert worker_fit(simulation, task) == WorkerFit(11, "node11", False, False, "does not run type 'resize'")


def test_down_service_is_reported_instead_of_typo_suggestion(simulation: CoreSimulation) -> None:
    services = (ServiceInfo("mail", ("shop.mail",), "down"), ServiceInfo("mails", ("shop.mails",)))
    simulation.cluster(offer=replace(offer(), services=services))
    (task,) = simulation.submit(type="shop.mail")
    assert wait_reason(simulation, task).text == "the service for 'shop.mail' accepts no connections on node11"


@pytest.mark.parametrize("type", ["total", "tasks.total"])
def test_unqualified_function_name_suggests_fully_qualified_task_types(simulation: CoreSimulation, type: str) -> None:
    simulation.cluster(offer=replace(offer(), types=("totals", "shop.tasks.total", "payroll.tasks.total")))
    (task,) = simulation.submit(type=type)
    assert wait_reason(simulation, task).text.endswith("; did you mean 'payroll.tasks.total' or 'shop.tasks.total'?")


def test_misspelled_task_type_suggests_closest_match(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=replace(offer(), types=("command", "resize")))
    (task,) = simulation.submit(type="resise")
    assert (
        wait_reason(simulation, task).text == "no connected worker has a handler for 'resise'; did you mean 'resize'?"
    )


def test_explains_resource_request_no_worker_can_satisfy(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(2, memory=4 << 30))
    (task,) = simulation.submit(resources={"memory": (8 << 30) * 1000, "gpus": 1500})
    assert wait_reason(simulation, task).reason == "NoMatchingNode"
    assert not worker_fit(simulation, task).ever
    assert (
        worker_fit(simulation, task).reason
        == "has no GPU (the task needs 1.5), has 4.0 GiB of memory (the task needs 8.0 GiB)"
    )
    advice = "If taskd has not found the GPUs of a machine, set [worker] gpus there"
    assert (
        wait_reason(simulation, task).text
        == f"no connected worker could ever run it: node11 {worker_fit(simulation, task).reason}. {advice}"
    )


def test_explanation_cites_worker_that_matches_constraints(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(2, memory=4 << 30))
    simulation.add(12, "worker", offer=replace(offer(2, memory=1 << 30), labels={"node": "small"}))
    simulation.run(1.0)
    (task,) = simulation.submit(resources={"memory": (8 << 30) * 1000}, constraints=("node=small",))
    assert wait_reason(simulation, task).text.endswith("node12 has 1.0 GiB of memory (the task needs 8.0 GiB)")
    (task,) = simulation.submit(constraints=("files", "node=small"))
    assert "may run it: node12 cannot reach port" in wait_reason(simulation, task).text


def test_array_reports_reason_of_first_waiting_task(simulation: CoreSimulation) -> None:
    simulation.cluster()
    unsatisfiable_array = submit_array(simulation, 3, resources={"gpus": 1000})
    assert wait_reason(simulation, unsatisfiable_array).reason == "NoMatchingNode"
    assert wait_reason(simulation, unsatisfiable_array).text.startswith(
        "0 of its tasks are running, 3 are waiting; number 1: no connected worker"
    )
    busy = submit_array(simulation, 3)
    assert wait_reason(simulation, busy).text.startswith("2 of its tasks are running, 1 are waiting; number 3: ")


def test_throttled_array_reports_running_and_waiting_task_counts(simulation: CoreSimulation) -> None:
    simulation.cluster()
    array = submit_array(simulation, 3, max_concurrent=1)
    assert wait_reason(simulation, array) == WaitReason("ArrayTasks", "1 of its tasks are running, 2 are waiting")


def test_explains_unmet_label_constraints(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit(constraints=("zone=a", "!gpu"))
    assert wait_reason(simulation, task).reason == "NoMatchingNode"
    assert worker_fit(simulation, task).reason == "does not meet: zone=a"


def test_explains_busy_slots_and_queue_position(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    _, first, second = simulation.submit(3)
    assert wait_reason(simulation, first).reason == "Resources"
    assert wait_reason(simulation, first).position == 0
    assert wait_reason(simulation, second).position == 1
    assert "1 task comes first" in wait_reason(simulation, second).text
    assert worker_fit(simulation, second) == WorkerFit(11, "node11", False, True, "its only slot is busy")


def test_unsatisfiable_tasks_do_not_count_toward_queue_position(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(1))
    simulation.submit()
    simulation.submit(resources={"gpus": 1000})
    (task,) = simulation.submit()
    assert wait_reason(simulation, task).position == 0
    assert "come" not in wait_reason(simulation, task).text


def test_explains_gpus_in_use(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(4, gpus=2))
    simulation.submit(resources={"gpus": 1500})
    _, task = simulation.submit(2, resources={"gpus": 1000})  # The first one has the reservation.
    assert wait_reason(simulation, task).reason == "Resources"
    assert worker_fit(simulation, task).reason == "has 0.5 GPUs free"


def test_short_tasks_still_wait_for_resource_in_use(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(4, gpus=1))
    simulation.work = lambda launch_request: Outcome.OK
    simulation.submit(resources={"gpus": 1000})
    simulation.work = lambda launch_request: None
    simulation.submit(5000, resources={"gpus": 1000})
    last = next(reversed(simulation.scheduler.task_cache.tasks))
    assert wait_reason(simulation, last).reason == "Resources"


def test_explains_fractional_cpus_in_use(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(2))
    simulation.submit(resources={"cpus": 1500})
    (task,) = simulation.submit()
    assert wait_reason(simulation, task).reason == "Resources"
    assert worker_fit(simulation, task).reason == "has 0.5 CPUs free"


def test_explains_drained_and_disconnected_workers(simulation: CoreSimulation) -> None:
    simulation.cluster(2)
    simulation.request(lambda call: ev.DrainRequested(call, 11, "new disk"))
    simulation.request(lambda call: ev.DrainRequested(call, 12, ""))
    (task,) = simulation.submit()
    assert (wait_reason(simulation, task).reason, wait_reason(simulation, task).text) == (
        "NoMatchingNode",
        "every worker that could run it is drained",
    )
    assert worker_fit(simulation, task, 11) == WorkerFit(11, "node11", False, True, "is drained: new disk")
    assert worker_fit(simulation, task, 12).reason == "is drained"
    simulation.cut(1, 12)
    assert worker_fit(simulation, task, 12) == WorkerFit(
        12, "node12", False, True, "is not connected", is_connected=False
    )


def test_disconnected_workers_that_could_run_task_are_listed(simulation: CoreSimulation) -> None:
    simulation.cluster(2)
    simulation.crash(11)
    simulation.crash(12)
    simulation.run(10)
    (task,) = simulation.submit()
    assert wait_reason(simulation, task).text == "no worker is connected; node11, node12 could run it"
    (gpu_task,) = simulation.submit(resources={"gpus": 1000})
    assert wait_reason(simulation, gpu_task).text == "no worker is connected"
    assert worker_fit(simulation, gpu_task) == WorkerFit(
        11, "node11", False, False, "is not connected, and has no GPU (the task needs 1)", is_connected=False
    )
    simulation.crash(1)
    simulation.restart(1)
    simulation.run(1)
    assert worker_fit(simulation, task).ever is None, "a new leader knows only the worker's name"


def test_explains_tasks_not_yet_placed(simulation: CoreSimulation) -> None:
    """Between two ticks, queued tasks have not been placed yet."""
    simulation.cluster()
    node = simulation.hosts[1].node
    simulation.submit()
    (key,) = simulation.hosts[11].running
    spec = simulation.scheduler.task_cache.tasks[key.task_id].spec
    tasks = [ev.NewTask(bytes([number] * 16), spec, b"") for number in (1, 2)]
    node.handle(ev.Submitted(99, tasks), simulation.now)
    assert wait_reason(simulation, tasks[0].id).reason == "Starting"
    assert wait_reason(simulation, tasks[1].id).reason == "Priority"
    assert worker_fit(simulation, tasks[0].id) == WorkerFit(11, "node11", True, True, "has capacity")


def test_explain_has_no_side_effects(simulation: CoreSimulation) -> None:
    simulation.cluster()
    (task,) = simulation.submit()
    simulation.crash(1)
    simulation.hosts[1].metadata.clear()
    del simulation.hosts[11]
    simulation.restart(1)
    simulation.run(1)
    before = len(simulation.scheduler.registry)
    assert wait_reason(simulation, task).reason == "WorkerAway"
    assert len(simulation.scheduler.registry) == before
    assert simulation.state(task) is TaskState.RUNNING


def test_unavailable_worker_reports_its_reason(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=replace(offer(), slots=0, unavailable_reason="paused by alice until 17:30"))
    (task,) = simulation.submit()
    assert wait_reason(simulation, task).reason == "WorkerClosed"
    assert wait_reason(simulation, task).text == "node11 is paused by alice until 17:30"
    assert worker_fit(simulation, task) == WorkerFit(11, "node11", False, True, "is paused by alice until 17:30")
    (task,) = simulation.submit(resources={"gpus": 1000})
    assert wait_reason(simulation, task).reason == "NoMatchingNode", (
        "the task would not fit even if the worker were available"
    )


def test_worker_with_zero_slots_is_reported_as_no_matching_node(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=msg.Offer(0, {}, {}, ("command",)))
    (task,) = simulation.submit()
    assert wait_reason(simulation, task).reason == "NoMatchingNode"


def test_explains_full_or_paused_queue(simulation: CoreSimulation) -> None:
    simulation.cluster()
    simulation.set_queue("ci", b'{"at_once": 1}')
    first, second = simulation.submit(2, queue="ci")
    assert (wait_reason(simulation, second).reason, wait_reason(simulation, second).text) == (
        "QueueFull",
        "its queue ci runs at most 1 at a time, and that limit is reached",
    )
    simulation.set_queue("ci", b'{"paused": true}')
    simulation.exit_task(first)
    assert (wait_reason(simulation, second).reason, wait_reason(simulation, second).position) == ("QueuePaused", None)
    assert wait_reason(simulation, second).text.endswith("taskd queue resume ci")


def test_concurrency_limit_explanation_lists_owners_holding_it(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(9))
    simulation.submit(2, owner="ann", limits={"matlab": 5})
    simulation.submit(3, owner="bob", limits={"matlab": 5})
    (task,) = simulation.submit(owner="ann", limits={"matlab": 5})
    assert wait_reason(simulation, task).reason == "Limit"
    assert wait_reason(simulation, task).text == "it waits for the limit matlab:5: 5 tasks hold it, 3 of them are bob's"
    (alone,) = simulation.submit(2, owner="ann", limits={"x": 1})[1:]
    assert wait_reason(simulation, alone).text == "it waits for the limit x:1: 1 task holds it, it is ann's"


def test_explains_fair_share_between_two_users(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=offer(4))
    first = simulation.submit(20, owner="ann")
    second = simulation.submit(2, owner="bob")
    assert wait_reason(simulation, first[-1]).reason == "Share"
    assert wait_reason(simulation, first[-1]).text.endswith(
        "with the smallest share: ann has 100% of the cluster, bob 0%"
    )
    assert (wait_reason(simulation, second[-1]).reason, wait_reason(simulation, second[-1]).position) == (
        "Resources",
        1,
    )
    for task in first[:2]:
        simulation.exit_task(task, took_s=100.0)
    assert wait_reason(simulation, first[-1]).reason == "Resources"
    assert wait_reason(simulation, first[-1]).position == 15


def test_explains_size_label_compared_with_unitless_number(simulation: CoreSimulation) -> None:
    simulation.cluster(offer=replace(offer(), labels={"disk": "2TB"}))
    (task,) = simulation.submit(constraints=("disk>=500",))
    assert "has disk=2TB, which cannot be compared with 500" in wait_reason(simulation, task).text


def test_task_waits_for_gpu_in_use_outside_taskd(simulation: CoreSimulation) -> None:
    simulation.cluster(
        offer=replace(
            offer(), capacity={"cpus": 2000, "gpus": 0}, excluded_gpus=1000, excluded_reason="in use outside taskd"
        )
    )
    (task,) = simulation.submit(resources={"gpus": 1000})
    assert wait_reason(simulation, task).reason == "Resources"
    assert wait_reason(simulation, task).text == "it waits while GPUs are in use outside taskd on node11"
    assert worker_fit(simulation, task) == WorkerFit(
        11, "node11", False, True, "has 1 of its GPUs in use outside taskd"
    )
    (too_large,) = simulation.submit(resources={"gpus": 2000})
    assert worker_fit(simulation, too_large) == WorkerFit(11, "node11", False, False, "has 1 GPU (the task needs 2)")
