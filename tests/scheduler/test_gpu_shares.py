"""Fractional GPUs are placed per card: no card is overcommitted, and a task that fits on none waits at the leader."""

from __future__ import annotations

from collections import Counter
from random import Random

import pytest
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.spec import TaskSpec, TaskState, to_milli_units
from taskd.scheduler.leader.stalls import STALLED_S, stalled_tasks
from tests.scheduler.lab import Lab
from tests.support.core_world import offer

WORKER = 11


def gpu_lab(gpus: int = 2, slots: int = 8) -> Lab:
    lab = Lab(0)
    lab.add(WORKER, "worker", offer=offer(slots, gpus=gpus))
    lab.run(1.0)
    return lab


def train(lab: Lab, gpus: float, count: int = 1, cpus: float = 0) -> list[bytes]:
    amounts = {"gpus": gpus, "cpus": cpus}
    return lab.submit(count, resources={name: to_milli_units(amount) for name, amount in amounts.items() if amount})


def card_loads(lab: Lab, node_id: int = WORKER) -> Counter[str]:
    """Return the milli-units that running processes use on each card, according to their environment."""
    loads = Counter[str]()
    for begin in lab.hosts[node_id].running.values():
        if amount := begin.spec.resources.get("gpus"):
            loads.update(dict.fromkeys(begin.spec.env["TASKD_RESOURCE_GPUS"].split(","), min(amount, 1000)))
    return loads


def fragmented_lab() -> tuple[Lab, bytes, bytes]:
    """Build a cluster where two half-GPU tasks run on different cards, although they would fit on one."""
    lab = gpu_lab()
    first, second, third = train(lab, 0.5, 3)
    lab.end(first, took_s=2.0)
    assert card_loads(lab) == {"0": 500, "1": 500}
    return lab, second, third


def restart(lab: Lab, node_id: int) -> None:
    lab.kill(node_id)
    lab.restart(node_id)
    lab.run(15.0)


def test_a_share_that_fits_on_no_card_waits_at_the_leader() -> None:
    lab = gpu_lab()
    first, _, third = train(lab, 0.6, 3)
    lab.run(2 * STALLED_S)
    assert (lab.state(third), lab.where(third)) == (TaskState.QUEUED, [])
    assert lab.why(third).text.endswith("node11 has 0.8 GPUs free in total, but at most 0.4 on one GPU")
    assert stalled_tasks(lab.leader, lab.utc) == []
    lab.end(first, took_s=2.0)
    assert third in lab.running(WORKER)


def test_explain_counts_the_whole_cards() -> None:
    lab = gpu_lab(3)
    train(lab, 0.5)
    filler, _ = train(lab, 0.5, 2)
    lab.end(filler, took_s=2.0)
    train(lab, 2)
    (later,) = train(lab, 2)
    assert lab.why(later).fits[0].reason == "has 2 GPUs free in total, but only 1 whole GPU"


def test_a_task_goes_to_another_worker_that_has_a_free_card() -> None:
    lab, _, _ = fragmented_lab()
    (whole,) = train(lab, 1)
    lab.add(12, "worker", offer=offer(1, gpus=1))
    lab.run(1.0)
    assert lab.running(12) == [whole]


@pytest.mark.parametrize("restarted", [None, 1, WORKER], ids=["no restart", "leader", "worker"])
def test_the_leader_knows_the_cards_of_running_tasks(restarted: int | None) -> None:
    lab, second, _ = fragmented_lab()
    (whole,) = train(lab, 1)
    if restarted is not None:
        restart(lab, restarted)
    assert lab.scheduler.task_cache.tasks[whole].record.attempts == []
    lab.end(second, took_s=2.0)
    assert card_loads(lab) == {"0": 1000, "1": 500}


def test_a_stream_of_shares_does_not_starve_a_task_that_needs_a_whole_card() -> None:
    lab, second, _ = fragmented_lab()
    (whole,) = train(lab, 1)
    train(lab, 0.25, 20)
    lab.end(second, took_s=2.0)
    assert whole in lab.running(WORKER)


def test_a_share_does_not_take_the_card_that_an_earlier_task_needs() -> None:
    lab = gpu_lab(2, slots=8)
    (hog,) = lab.submit(resources={"cpus": to_milli_units(4)})
    train(lab, 0.6)
    (large,) = train(lab, 0.7, cpus=5)
    (later,) = train(lab, 0.5)  # The three shares add up to less than two cards.
    assert lab.where(later) == []
    lab.end(hog, took_s=2.0)
    assert large in lab.running(WORKER)


def test_a_prefetched_share_waits_for_a_card_and_is_recalled() -> None:
    lab = gpu_lab()
    spec = TaskSpec("command", resources={"gpus": to_milli_units(0.6)})
    lab.scheduler.task_cache.queue.class_of(spec).record_duration(0.01)
    *_, third = train(lab, 0.6, 3)
    assert lab.why(third).text == "it waits at node11 for free gpus"
    lab.run(3.0)
    assert (lab.state(third), card_loads(lab)) == (TaskState.QUEUED, {"0": 600, "1": 600})


def test_a_task_keeps_its_card_when_cards_are_renumbered() -> None:
    lab = gpu_lab()
    train(lab, 0.6)
    (key,) = lab.hosts[WORKER].running
    lab.post(WORKER, ev.GpusRenumbered({key: ("1",)}))
    train(lab, 1)
    assert lab.started[-1][1].spec.env["TASKD_RESOURCE_GPUS"] == "0"


def test_a_withheld_card_gets_no_further_share() -> None:
    lab = gpu_lab()
    train(lab, 0.5)
    withheld = replace(offer(8, gpus=1.5), devices={"gpus": ("1",)}, draining_gpus=500, excluded_gpus=500)
    lab.post(WORKER, ev.OfferChanged(withheld))
    train(lab, 0.5, 3)
    assert card_loads(lab) == {"0": 500, "1": 1000}


def test_other_named_devices_are_shared_in_the_same_way() -> None:
    lab = Lab(0)
    lab.add(WORKER, "worker", offer=replace(offer(8, **{"fpga-x": 2}, tape=9), devices={"fpga-x": ("a", "b")}))
    lab.submit(3, resources={"fpga-x": to_milli_units(0.6), "tape": to_milli_units(1)})
    assert [begin.spec.env for _, begin in lab.started] == [{"TASKD_RESOURCE_FPGA_X": name} for name in "ab"]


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
def test_a_task_waiting_for_a_gpu_reserves_only_the_cpus_that_it_will_not_inherit(
    cards: int, running: list[tuple[float, int]], waiting: tuple[float, int], usable_cpus: int
) -> None:
    lab = gpu_lab(cards, slots=16)
    for gpus, cpus in running:
        train(lab, gpus, cpus=cpus)
    train(lab, waiting[0], cpus=waiting[1])
    small = lab.submit(20)
    assert len(set(small) & set(lab.running(WORKER))) == usable_cpus


def test_a_task_waiting_for_a_gpu_inherits_a_slot() -> None:
    lab = gpu_lab(1, slots=2)
    first, second = train(lab, 1, 2)
    small, _ = lab.submit(2)
    assert lab.running(WORKER) == [first, small]
    lab.end(first, took_s=2.0)
    assert lab.running(WORKER) == [small, second]


@pytest.mark.parametrize("seed", range(50))
def test_backfilled_tasks_never_delay_a_task_that_waits_for_a_gpu(seed: int) -> None:
    """The oracle is the same run without the backfilled tasks, which never finish."""

    def ends_until_start(backfill: int) -> int:
        random = Random(seed)
        lab = gpu_lab(3, slots=16)
        for _ in range(8):
            (task_id,) = train(lab, random.choice((0, 0.5, 0.6, 1)), cpus=random.randint(1, 4))
            if task_id not in lab.running(WORKER):
                lab.cancel(task_id)
        earlier = lab.running(WORKER)
        random.shuffle(earlier)
        (waiting,) = train(lab, random.choice((0.5, 1, 2, 3)), cpus=random.randint(1, 12))
        lab.submit(backfill)
        while waiting not in lab.running(WORKER):
            lab.end(earlier.pop(), took_s=2.0)
            lab.run(1.0)
        return len(earlier)

    assert ends_until_start(backfill=20) == ends_until_start(backfill=0)


@pytest.mark.parametrize("seed", range(20))
def test_random_shares_never_overcommit_a_card_or_wait_at_a_worker(seed: int) -> None:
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
            lab.end(random.choice(running), took_s=2.0)
        else:
            submitted += train(lab, random.choice((0.25, 0.3, 0.5, 0.6, 0.75, 1, 2)))
        lab.run(0.2)
        for node_id in (11, 12):
            assert max(card_loads(lab, node_id).values(), default=0) <= 1000
            assert lab.hosts[node_id].node.worker.waiting_count == 0
    for task_id in submitted:
        lab.finish(task_id)
        assert len(lab.where(task_id)) == 1
