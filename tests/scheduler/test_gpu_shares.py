"""Fractional GPUs are placed per card: no card is overcommitted, and a task that fits on none waits at the leader."""

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.spec import TaskSpec, TaskState, to_milli_units
from taskd.scheduler.leader.stalls import STALLED_S, stalled_tasks
from tests.scheduler.lab import Lab
from tests.support.core_simulation import offer

WORKER = 11


def gpu_lab(gpus: int = 2, slots: int = 8) -> Lab:
    lab = Lab(0)
    lab.add(WORKER, "worker", offer=offer(slots, gpus=gpus))
    lab.run(1.0)
    return lab


def submit_gpu_tasks(lab: Lab, gpus: float, count: int = 1, cpus: float = 0) -> list[bytes]:
    quantities = {"gpus": gpus, "cpus": cpus}
    return lab.submit(count, resources={name: to_milli_units(amount) for name, amount in quantities.items() if amount})


def card_loads(lab: Lab, node_id: int = WORKER) -> Counter[str]:
    """Return the milli-units that running processes use on each card, according to their environment."""
    loads = Counter[str]()
    for launch_request in lab.hosts[node_id].running.values():
        if amount := launch_request.spec.resources.get("gpus"):
            loads.update(dict.fromkeys(launch_request.spec.env["TASKD_RESOURCE_GPUS"].split(","), min(amount, 1000)))
    return loads


def fragmented_lab() -> tuple[Lab, bytes, bytes]:
    """Build a cluster where two half-GPU tasks run on different cards, although they would fit on one."""
    lab = gpu_lab()
    first, second, third = submit_gpu_tasks(lab, 0.5, 3)
    lab.exit_task(first, took_s=2.0)
    assert card_loads(lab) == {"0": 500, "1": 500}
    return lab, second, third


def restart(lab: Lab, node_id: int) -> None:
    lab.kill(node_id)
    lab.restart(node_id)
    lab.run(15.0)


def test_fractional_gpu_task_that_fits_on_no_single_gpu_stays_queued() -> None:
    lab = gpu_lab()
    first, _, third = submit_gpu_tasks(lab, 0.6, 3)
    lab.run(2 * STALLED_S)
    assert (lab.state(third), lab.workers_of(third)) == (TaskState.QUEUED, [])
    assert lab.wait_reason(third).text.endswith("node11 has 0.8 GPUs free in total, but at most 0.4 on one GPU")
    assert stalled_tasks(lab.leader, lab.utc) == []
    lab.exit_task(first, took_s=2.0)
    assert third in lab.running(WORKER)


def test_explain_reports_whole_free_gpus() -> None:
    lab = gpu_lab(3)
    submit_gpu_tasks(lab, 0.5)
    filler, _ = submit_gpu_tasks(lab, 0.5, 2)
    lab.exit_task(filler, took_s=2.0)
    submit_gpu_tasks(lab, 2)
    (later,) = submit_gpu_tasks(lab, 2)
    assert lab.wait_reason(later).fits[0].reason == "has 2 GPUs free in total, but only 1 whole GPU"


def test_whole_gpu_task_is_placed_on_another_worker_with_free_gpu() -> None:
    lab, _, _ = fragmented_lab()
    (whole,) = submit_gpu_tasks(lab, 1)
    lab.add(12, "worker", offer=offer(1, gpus=1))
    lab.run(1.0)
    assert lab.running(12) == [whole]


@pytest.mark.parametrize("restarted", [None, 1, WORKER], ids=["no restart", "leader", "worker"])
def test_leader_tracks_gpu_assignments_of_running_tasks_across_restarts(restarted: int | None) -> None:
    lab, second, _ = fragmented_lab()
    (whole,) = submit_gpu_tasks(lab, 1)
    if restarted is not None:
        restart(lab, restarted)
    assert lab.scheduler.task_cache.tasks[whole].record.attempts == []
    lab.exit_task(second, took_s=2.0)
    assert card_loads(lab) == {"0": 1000, "1": 500}


def test_stream_of_fractional_gpu_tasks_does_not_starve_whole_gpu_task() -> None:
    lab, second, _ = fragmented_lab()
    (whole,) = submit_gpu_tasks(lab, 1)
    submit_gpu_tasks(lab, 0.25, 20)
    lab.exit_task(second, took_s=2.0)
    assert whole in lab.running(WORKER)


def test_fractional_gpu_task_does_not_take_gpu_reserved_for_earlier_task() -> None:
    lab = gpu_lab(2, slots=8)
    (hog,) = lab.submit(resources={"cpus": to_milli_units(4)})
    submit_gpu_tasks(lab, 0.6)
    (large,) = submit_gpu_tasks(lab, 0.7, cpus=5)
    (later,) = submit_gpu_tasks(lab, 0.5)  # The three shares add up to less than two cards.
    assert lab.workers_of(later) == []
    lab.exit_task(hog, took_s=2.0)
    assert large in lab.running(WORKER)


def test_prefetched_fractional_gpu_task_that_fits_no_gpu_is_requeued() -> None:
    lab = gpu_lab()
    spec = TaskSpec("command", resources={"gpus": to_milli_units(0.6)})
    lab.scheduler.task_cache.queue.class_of(spec).record_duration(0.01)
    *_, third = submit_gpu_tasks(lab, 0.6, 3)
    assert lab.wait_reason(third).text == "it waits at node11 for free gpus"
    lab.run(3.0)
    assert (lab.state(third), card_loads(lab)) == (TaskState.QUEUED, {"0": 600, "1": 600})


def test_running_task_keeps_its_gpu_after_gpus_are_renumbered() -> None:
    lab = gpu_lab()
    submit_gpu_tasks(lab, 0.6)
    (key,) = lab.hosts[WORKER].running
    lab.post(WORKER, ev.GpusRenumbered({key: ("1",)}))
    submit_gpu_tasks(lab, 1)
    assert lab.started[-1][1].spec.env["TASKD_RESOURCE_GPUS"] == "0"


def test_unavailable_gpu_gets_no_new_fractional_tasks() -> None:
    lab = gpu_lab()
    submit_gpu_tasks(lab, 0.5)
    reduced_offer = replace(offer(8, gpus=1.5), devices={"gpus": ("1",)}, draining_gpus=500, excluded_gpus=500)
    lab.post(WORKER, ev.OfferChanged(reduced_offer))
    submit_gpu_tasks(lab, 0.5, 3)
    assert card_loads(lab) == {"0": 500, "1": 1000}


def test_other_named_devices_are_shared_like_gpus() -> None:
    lab = Lab(0)
    lab.add(WORKER, "worker", offer=replace(offer(8, **{"fpga-x": 2}, tape=9), devices={"fpga-x": ("a", "b")}))
    lab.submit(3, resources={"fpga-x": to_milli_units(0.6), "tape": to_milli_units(1)})
    assert [launch_request.spec.env for _, launch_request in lab.started] == [
        {"TASKD_RESOURCE_FPGA_X": name} for name in "ab"
    ]


@pytest.mark.parametrize(
    ("cards", "running", "waiting", "usable_cpus"),
    [
        pytest.param(1, [(1, 8)], (1, 8), 8, id="it inherits all its CPUs"),
        pytest.param(1, [(1, 2)], (1, 8), 8, id="it inherits a part"),
        pytest.param(2, [(1, 8), (1, 2)], (1, 6), 2, id="the smaller holder may finish first"),
        pytest.param(2, [(1, 4), (1, 4)], (2, 8), 8, id="two holders must finish"),
        pytest.param(2, [(0.6, 6), (0.6, 6)], (0.6, 6), 4, id="no card has enough"),
        pytest.param(2, [(1, 8)], (1, 12), 0, id="it waits for CPUs only"),
    ],
)
def test_task_waiting_for_gpu_reserves_only_cpus_that_gpu_holders_will_not_free(
    cards: int, running: list[tuple[float, int]], waiting: tuple[float, int], usable_cpus: int
) -> None:
    lab = gpu_lab(cards, slots=16)
    for gpus, cpus in running:
        submit_gpu_tasks(lab, gpus, cpus=cpus)
    submit_gpu_tasks(lab, waiting[0], cpus=waiting[1])
    small = lab.submit(20)
    assert len(set(small) & set(lab.running(WORKER))) == usable_cpus


def test_task_waiting_for_gpu_inherits_slot_of_gpu_holder() -> None:
    lab = gpu_lab(1, slots=2)
    first, second = submit_gpu_tasks(lab, 1, 2)
    small, _ = lab.submit(2)
    assert lab.running(WORKER) == [first, small]
    lab.exit_task(first, took_s=2.0)
    assert lab.running(WORKER) == [small, second]


@pytest.mark.parametrize("seed", range(50))
def test_backfill_never_delays_task_waiting_for_gpu(seed: int) -> None:
    """The oracle is the same run without the backfilled tasks, which never finish."""

    def still_running_at_start(backfill: int) -> int:
        random = Random(seed)
        lab = gpu_lab(3, slots=16)
        for _ in range(8):
            (task_id,) = submit_gpu_tasks(lab, random.choice((0, 0.5, 0.6, 1)), cpus=random.randint(1, 4))
            if task_id not in lab.running(WORKER):
                lab.cancel(task_id)
        earlier = lab.running(WORKER)
        random.shuffle(earlier)
        (waiting,) = submit_gpu_tasks(lab, random.choice((0.5, 1, 2, 3)), cpus=random.randint(1, 12))
        lab.submit(backfill)
        while waiting not in lab.running(WORKER):
            lab.exit_task(earlier.pop(), took_s=2.0)
            lab.run(1.0)
        return len(earlier)

    assert still_running_at_start(backfill=20) == still_running_at_start(backfill=0)


@pytest.mark.parametrize("seed", range(20))
def test_random_fractional_gpu_tasks_never_overcommit_a_gpu_or_queue_at_a_worker(seed: int) -> None:
    random = Random(seed)
    lab = gpu_lab(3)
    lab.add(12, "worker", offer=offer(4, gpus=2))
    submitted: list[bytes] = []
    for _ in range(60):
        running = lab.running(11) + lab.running(12)
        step = random.random()
        if step < 0.1:
            restart(lab, random.choice((1, 11, 12)))
        elif step < 0.5 and running:
            lab.exit_task(random.choice(running), took_s=2.0)
        else:
            submitted += submit_gpu_tasks(lab, random.choice((0.25, 0.3, 0.5, 0.6, 0.75, 1, 2)))
        lab.run(0.2)
        for node_id in (11, 12):
            assert max(card_loads(lab, node_id).values(), default=0) <= 1000
            assert lab.hosts[node_id].node.worker.waiting_count == 0
    for task_id in submitted:
        lab.finish(task_id)
        assert len(lab.workers_of(task_id)) == 1
