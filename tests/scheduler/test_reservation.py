"""Worker reservations for large tasks, and detection of deadlocked and stalled tasks."""

import pytest

from taskd.core import events as ev
from taskd.core.tasks.spec import TaskSpec, TaskState, to_milli_units
from taskd.daemon.status.cluster_problems import IDLE_RESERVATION_S, _idle_reservations
from taskd.protocol.messages import Offer
from taskd.scheduler.leader.reservation import DEADLOCK_TIMEOUT_INITIAL_S
from taskd.scheduler.leader.stalls import (
    STALLED_S,
    find_deadlocks,
    idle_reservations,
    stalled_tasks,
)
from tests.scheduler.lab import Lab
from tests.support.core_simulation import offer

WHOLE_WORKER = {"cpus": to_milli_units(2)}


def reserved_node_id(lab: Lab) -> int | None:
    node_ids = [worker.node_id for worker in lab.leader.rules.reservations.by_worker]
    assert len(node_ids) <= 1
    return node_ids[0] if node_ids else None


def full_lab(workers: int = 2, **options: object) -> tuple[Lab, bytes]:
    """Fill all workers and the queue with small tasks, then submit a task that needs a whole worker."""
    lab = Lab(workers)
    lab.submit(20)
    (large,) = lab.submit(resources=WHOLE_WORKER, priority=100, **options)
    return lab, large


def finish_one(lab: Lab, node_id: int) -> None:
    lab.exit_task(lab.running(node_id)[0], took_s=2.0)


@pytest.mark.parametrize("name", ["cpus", "memory", "gpus"])
def test_large_task_reserves_one_worker_while_others_stay_full(name: str) -> None:
    lab = Lab(0)
    for node_id in (11, 12):
        lab.add(node_id, "worker", offer=offer(2, **{name: 2}))
    lab.submit(20, resources={name: to_milli_units(1)})
    (large,) = lab.submit(resources={name: to_milli_units(2)}, priority=100)
    assert (lab.wait_reason(large).reason, lab.wait_reason(large).text) == (
        "Reservation",
        "node11 is reserved for it",
    )
    finish_one(lab, 11)
    for _ in range(3):
        finish_one(lab, 12)
        assert (len(lab.running(11)), len(lab.running(12))) == (1, 2)
    finish_one(lab, 11)
    assert lab.running(11) == [large]
    finish_one(lab, 11)
    assert (len(lab.running(11)), reserved_node_id(lab)) == (2, None)


def test_explain_tells_small_task_that_free_slot_is_reserved_for_larger_task() -> None:
    lab, _ = full_lab(1)
    finish_one(lab, 11)
    (small,) = lab.submit()
    lab.run(2 * STALLED_S)
    wait_reason = lab.wait_reason(small)
    assert wait_reason.text == "it waits for another worker: node11 is reserved for a larger task"
    assert not wait_reason.fits[0].fits
    assert stalled_tasks(lab.leader, lab.utc) == []


def test_reservation_moves_to_worker_where_large_task_is_closest_to_fitting() -> None:
    lab, large = full_lab()
    finish_one(lab, 12)
    assert reserved_node_id(lab) == 12
    finish_one(lab, 11)
    assert len(lab.running(11)) == 2
    finish_one(lab, 12)
    assert lab.workers_of(large) == [12]


def test_tasks_that_fit_alongside_reservation_are_backfilled() -> None:
    lab = Lab(0)
    lab.add(11, "worker", offer=offer(4, gpus=2))
    lab.submit(resources={"gpus": to_milli_units(1)})
    lab.submit(resources={"gpus": to_milli_units(2)})
    (gpu,) = lab.submit(resources={"gpus": to_milli_units(1)})
    cpu_tasks = lab.submit(4)
    assert [lab.workers_of(task) for task in (gpu, *cpu_tasks)] == [[], [11], [11], [11], []]


def test_cancelling_large_task_releases_reservation() -> None:
    lab, large = full_lab()
    finish_one(lab, 11)
    lab.cancel(large)
    assert len(lab.running(11)) == 2


def test_task_blocked_by_paused_queue_or_concurrency_limit_reserves_no_worker() -> None:
    lab, _ = full_lab(queue="night")
    finish_one(lab, 11)
    lab.set_queue("night", b'{"paused":true}')
    assert (reserved_node_id(lab), len(lab.running(11))) == (None, 2)
    lab = Lab(1)
    lab.submit(limits={"matlab": 1})
    lab.submit(resources=WHOLE_WORKER, limits={"matlab": 1})
    (small,) = lab.submit()
    assert lab.workers_of(small) == [11]


@pytest.mark.parametrize("how", ["drained", "lost", "closed"])
def test_reservation_moves_off_unavailable_worker(how: str) -> None:
    lab, _ = full_lab()
    assert reserved_node_id(lab) == 11
    if how == "drained":
        lab.request(lambda call: ev.DrainRequested(call, 11, "upkeep"))
    elif how == "lost":
        lab.crash(11)
    else:
        lab.post(11, ev.OfferChanged(Offer(0, WHOLE_WORKER, {}, ("command",), unavailable_reason="paused")))
        lab.settle()
    assert reserved_node_id(lab) == 12


def test_reservation_is_reestablished_after_leader_restart() -> None:
    lab, large = full_lab(1)
    finish_one(lab, 11)
    lab.kill(1)
    lab.restart(1)
    lab.run(15.0)
    finish_one(lab, 11)
    assert lab.running(11) == [large]


def test_higher_priority_task_bypasses_reservation() -> None:
    lab, _ = full_lab(1)
    finish_one(lab, 11)
    (urgent,) = lab.submit(priority=200)
    lab.run(1.0)
    assert lab.workers_of(urgent) == [11]


def test_later_large_task_reserves_only_workers_earlier_tasks_cannot_use() -> None:
    lab = Lab(1)
    lab.submit(20)
    lab.run(1.0)
    lab.submit(resources=WHOLE_WORKER)
    assert reserved_node_id(lab) is None
    lab = Lab(1)
    lab.add(12, "worker", offer=offer(2, gpus=2))
    lab.submit(20, resources={"gpus": to_milli_units(1)})
    lab.submit()
    lab.submit(resources=WHOLE_WORKER)
    assert reserved_node_id(lab) == 11


def test_reservation_survives_fair_share_changes() -> None:
    lab = Lab(2)
    lab.submit(owner="bob")
    lab.submit(20, owner="ann")
    (large,) = lab.submit(owner="bob", resources=WHOLE_WORKER)
    finish_one(lab, 12)
    lab.exit_task(lab.running(11)[1], took_s=2.0)  # Now ann has no more than bob.
    finish_one(lab, 12)
    assert lab.running(12) == [large]


def test_prefetched_tasks_are_revoked_from_worker_reserved_for_large_task() -> None:
    lab = Lab(1)
    lab.scheduler.task_cache.queue.class_of(TaskSpec("command")).record_duration(0.01)
    lab.submit(20)
    assert lab.leader.registry.get_or_add(11).unstarted_tasks
    lab.submit(resources=WHOLE_WORKER, priority=100)
    assert not lab.leader.registry.get_or_add(11).unstarted_tasks


def test_large_task_waiting_on_worker_for_cpus_is_not_starved_by_later_small_tasks() -> None:
    lab = Lab(1)
    for resources in ({}, WHOLE_WORKER):
        lab.scheduler.task_cache.queue.class_of(TaskSpec("command", resources=resources)).record_duration(0.01)
    lab.submit()
    (large,) = lab.submit(resources=WHOLE_WORKER)
    assert lab.wait_reason(large).text == "it waits at node11 for free cpus"
    lab.submit(100)
    for _ in range(20):
        lab.exit_task(lab.running(11)[0], took_s=0.01)
        lab.run(0.2)
    assert lab.workers_of(large) == [11]


def test_long_idle_worker_reservation_is_reported_and_does_not_block_other_reservations() -> None:
    lab = Lab(1)
    lab.add(12, "worker", offer=offer(4, gpus=1))
    lab.submit(owner="eve", resources={"gpus": to_milli_units(0.5)})
    (holder,) = lab.submit(owner="eve", resources={"gpus": to_milli_units(1), "cpus": to_milli_units(4)})
    lab.run(IDLE_RESERVATION_S + 5)
    assert not list(idle_reservations(lab.leader, lab.utc, IDLE_RESERVATION_S)), "no other task is waiting"
    lab.submit(20, owner="ann")
    (large,) = lab.submit(owner="bob", resources=WHOLE_WORKER)
    finish_one(lab, 11)
    finish_one(lab, 11)
    assert lab.running(11) == [large]
    assert not list(idle_reservations(lab.leader, lab.utc, IDLE_RESERVATION_S))
    lab.run(IDLE_RESERVATION_S + 5)
    (idle,) = idle_reservations(lab.leader, lab.utc, IDLE_RESERVATION_S)
    assert (idle.task, idle.node_id, idle.idle_slots) == (holder, 12, 3)
    ((node_id, problem),) = _idle_reservations(lab.leader, lab.utc)
    assert (node_id, problem.kind) == (12, "idle_reservation")
    assert problem.text.startswith("3 slots stay idle while tasks wait")
    lab.cancel(holder)
    assert not list(idle_reservations(lab.leader, lab.utc, IDLE_RESERVATION_S))


def test_small_task_is_not_starved_by_tasks_filling_different_resources() -> None:
    lab = Lab(0)
    lab.add(11, "worker", offer=offer(4, memory=4))
    for _ in range(5):
        lab.submit(resources={"cpus": to_milli_units(3.5), "memory": to_milli_units(0.1)})
        lab.submit(resources={"cpus": to_milli_units(0.1), "memory": to_milli_units(3.5)})
    (small,) = lab.submit(resources={"cpus": to_milli_units(1), "memory": to_milli_units(1)}, priority=100)
    finish_one(lab, 11)
    finish_one(lab, 11)
    assert lab.workers_of(small) == [11]


# -- Tasks that submit tasks -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("owner", ["ann", "nobody"])
def test_only_children_of_running_tasks_bypass_reservation(owner: str) -> None:
    lab = Lab(1)
    parent, finished = lab.submit(2, owner="ann")
    (large,) = lab.submit(owner="ann", resources=WHOLE_WORKER)
    lab.exit_task(finished, took_s=2.0)
    lab.submit(owner=owner, parent=finished)
    (child,) = lab.submit(owner=owner, parent=parent)
    assert lab.running(11) == [parent, child]
    lab.finish_round()
    assert lab.running(11) == [large]


def test_child_task_bypasses_reservation_only_on_worker_running_its_ancestor() -> None:
    lab = Lab(2)
    (parent,) = lab.submit(owner="eve")
    lab.submit(20, owner="eve", parent=parent)
    (large,) = lab.submit(owner="bob", resources=WHOLE_WORKER)
    finish_one(lab, 12)
    finish_one(lab, 12)
    assert lab.running(12) == [large]


def test_grandchild_task_bypasses_reservation_on_worker_running_its_grandparent() -> None:
    lab = Lab(0)
    lab.add(11, "worker", offer=offer(2, gpus=1))
    (parent,) = lab.submit()
    lab.add(12, "worker", offer=offer(1))
    (child,) = lab.submit(parent=parent)
    lab.submit(resources=WHOLE_WORKER)
    (grandchild,) = lab.submit(parent=child, resources={"gpus": to_milli_units(1)})
    assert (lab.workers_of(child), lab.workers_of(grandchild)) == ([12], [11])


@pytest.mark.parametrize("parent", [b"", b"an ended parent."])
def test_orphaned_children_bypass_reservation_after_long_stall(parent: bytes) -> None:
    lab = Lab(1)
    (waiting,) = lab.submit(owner="ann")
    (large,) = lab.submit(owner="bob", resources=WHOLE_WORKER)
    children = lab.submit(3, owner="ann", parent=parent)
    lab.run(DEADLOCK_TIMEOUT_INITIAL_S - 5)
    assert lab.running(11) == [waiting]
    lab.run(10.0)
    for child in children[:2]:
        lab.exit_task(child, took_s=2.0)
    lab.exit_task(waiting, took_s=2.0)
    lab.submit(owner="ann")
    lab.run(DEADLOCK_TIMEOUT_INITIAL_S + 5)
    assert lab.running(11) == [children[2]], "the second wait is longer"
    lab.exit_task(children[2], took_s=2.0)
    assert lab.running(11) == [large]


def test_sweep_of_long_tasks_never_bypasses_reservation() -> None:
    lab = Lab(1)
    lab.submit(20)
    lab.run(1.0)
    lab.finish_round()
    lab.submit(resources=WHOLE_WORKER, priority=100)
    finish_one(lab, 11)
    lab.run(DEADLOCK_TIMEOUT_INITIAL_S + 5)
    assert len(lab.running(11)) == 1


def test_paused_queue_is_not_a_deadlock() -> None:
    lab = Lab(2)
    (parent,) = lab.submit()
    lab.set_queue("default", b'{"paused":true}')
    (child,) = lab.submit(parent=parent)
    assert (lab.wait_reason(child).reason, find_deadlocks(lab.leader)) == ("QueuePaused", [])


def test_deadlocks_are_detected_per_owner_despite_other_users_tasks() -> None:
    lab = Lab(2)
    for owner in ("ann", "bob"):
        (parent,) = lab.submit(owner=owner, limits={owner: 1})
        lab.submit(owner=owner, limits={owner: 1}, parent=parent)
        lab.submit(owner="eve", parent=parent)
    assert [deadlock.owner for deadlock in find_deadlocks(lab.leader)] == ["ann", "bob"]


def test_large_child_does_not_reserve_worker_of_its_parent() -> None:
    lab = Lab(2)
    (parent,) = lab.submit()
    lab.submit(20)
    lab.submit(resources=WHOLE_WORKER, parent=parent, priority=1)
    lab.exit_task(lab.running(11)[1], took_s=2.0)
    assert reserved_node_id(lab) == 12


@pytest.mark.parametrize("is_sent_in_advance", [False, True])
def test_deadlock_is_detected_when_parents_hold_all_slots(is_sent_in_advance: bool) -> None:
    lab = Lab(1)
    first, second = lab.submit(2)
    if is_sent_in_advance:
        lab.scheduler.task_cache.queue.class_of(TaskSpec("command", parent=first)).record_duration(0.01)
        lab.scheduler.task_cache.queue.class_of(TaskSpec("command")).record_duration(0.01)
    (child,) = lab.submit(parent=first)
    assert not find_deadlocks(lab.leader), "the second task can still finish"
    lab.submit(parent=second)
    assert lab.state(child) is (TaskState.ASSIGNED if is_sent_in_advance else TaskState.QUEUED)
    (deadlock,) = find_deadlocks(lab.leader)
    assert (deadlock.task, deadlock.parents, deadlock.workers) == (child, (first, second), ("node11",))
    assert lab.wait_reason(child).reason == "Deadlock"
    lab.exit_task(second)
    assert not find_deadlocks(lab.leader)


def test_parent_with_running_child_is_not_deadlocked() -> None:
    lab = Lab(1)
    (parent,) = lab.submit()
    child, _ = lab.submit(2, parent=parent)
    assert not find_deadlocks(lab.leader)
    lab.submit(parent=child)
    assert find_deadlocks(lab.leader)


def test_deadlock_is_detected_when_parent_holds_concurrency_limit_that_child_needs() -> None:
    lab = Lab(1)
    (parent,) = lab.submit(limits={"matlab": 1})
    (child,) = lab.submit(parent=parent, limits={"matlab": 1})
    assert lab.wait_reason(child).reason == "Deadlock"


# -- Tasks that wait despite free capacity -----------------------------------------------------------------------------


def test_dispatched_task_that_never_starts_is_reported_stalled() -> None:
    lab = Lab(1)
    lab.links.remove((1, 11))
    (task,) = lab.submit()
    assert lab.wait_reason(task).text == "it was sent to node11, which has capacity for it and has not started it yet"
    assert stalled_tasks(lab.leader, lab.utc + STALLED_S - 1) == []
    (stalled,) = stalled_tasks(lab.leader, lab.utc + STALLED_S)
    assert (stalled.task, stalled.worker, stalled.symptom) == (task, "node11", "not_begun")


@pytest.mark.parametrize("cpus", [0, 1])
def test_task_waiting_after_cpu_capacity_shrinks_is_not_stalled(cpus: int) -> None:
    lab = Lab(1)
    lab.submit()
    lab.post(11, ev.OfferChanged(Offer(2, {"cpus": to_milli_units(cpus)}, {}, ("command",))))
    lab.settle()
    (task,) = lab.submit()
    lab.run(2 * STALLED_S)
    assert lab.state(task) is TaskState.ASSIGNED
    assert stalled_tasks(lab.leader, lab.utc) == []


def test_task_overlooked_by_placement_is_reported_stalled() -> None:
    lab = Lab(1)
    first, _, task = lab.submit(3)
    assert stalled_tasks(lab.leader, lab.utc + STALLED_S) == []
    lab.leader.registry.get_or_add(11).release(lab.scheduler.task_cache.tasks[first])
    lab.leader.registry.with_new_capacity.clear()  # Simulate a placement bug.
    (stalled,) = stalled_tasks(lab.leader, lab.utc + STALLED_S)
    assert (stalled.task, stalled.symptom) == (task, "not_sent")
