"""Preemption: which tasks are preempted and for whom, and what `user_max` limits."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import FilesSpec, Outcome, TaskState, to_milli_units
from taskd.errors import InvalidRequest
from tests.scheduler.lab import Lab
from tests.support.core_world import offer

RESUME = FilesSpec(fetch=("ckpt",), resume=True)
WORKER = 11


class GpuLab(Lab):
    """One worker with GPUs."""

    def __init__(self, gpus: int = 4, slots: int = 8, *, preemption: bool = True, **settings: Any) -> None:
        super().__init__(0)
        self.post(1, ev.SettingsChanged(SchedulerSettings(preemption=preemption, **settings)))
        self.add(WORKER, "worker", offer=offer(slots, gpus=gpus))
        self.run(1.0)

    def train(self, owner: str, count: int = 1, gpus: float = 1, **options: Any) -> list[bytes]:
        resources = {"gpus": to_milli_units(gpus)} if gpus else {}
        return self.submit(count, **{"owner": owner, "resources": resources, "files": RESUME, **options})

    def stopped(self) -> list[bytes]:
        """Return the running tasks that have received SIGTERM."""
        host = self.hosts[WORKER]
        keys = {it.key for it in host.signals if isinstance(it, fx.Terminate)}
        return [key.task_id for key in host.running if key in keys]

    def end_stopped(self) -> None:
        for task_id in self.stopped():
            self.end(task_id, Outcome.SIGNAL, 600.0)


def held_by_ann(**options: Any) -> GpuLab:
    lab = GpuLab()
    lab.train("ann", 6, **options)
    lab.run(610.0)
    return lab


@pytest.mark.parametrize("gpus", [1, 4])
def test_a_waiting_task_is_told_when_others_can_give_way(gpus: int) -> None:
    lab = GpuLab(gpus)
    lab.train("ann", gpus)
    lab.run(200.0)
    (bobs,) = lab.train("bob", files=None)
    assert ("may be preempted in 7 min at the earliest" in lab.why(bobs).text) == (gpus > 1)


def test_by_default_nothing_gives_way_and_the_setting_is_named() -> None:
    lab = held_by_ann()
    lab.post(1, ev.SettingsChanged(SchedulerSettings()))
    (bobs,) = lab.train("bob")
    lab.run(70.0)
    assert not lab.stopped()
    assert "[scheduler] preemption is off" in lab.why(bobs).text


def test_the_safe_time_doubles_after_each_stop() -> None:
    lab = GpuLab(2)
    lab.train("ann", files=None)
    training = lab.train("ann")
    for safe_s in (600.0, 1200.0, 2400.0):
        (bobs,) = lab.train("bob")
        lab.run(safe_s - 5)
        assert not lab.stopped()
        lab.run(10.0)
        assert lab.stopped() == training
        lab.end_stopped()
        lab.end(bobs, took_s=5.0)


def test_one_task_gives_way_after_a_minute_and_keeps_its_place() -> None:
    lab = held_by_ann()
    (bobs,) = lab.train("bob", files=None)
    lab.run(55.0)
    assert not lab.stopped()
    assert lab.why(bobs).text.endswith("ann holds 4 GPUs (for over 10 min); this task is next")
    lab.run(30.0)
    (victim,) = lab.stopped()
    assert (lab.why(bobs).reason, lab.why(victim).reason) == ("Preemption", "GivingWay")
    lab.end_stopped()
    assert lab.where(bobs) == [WORKER]
    (attempt,) = lab.record(victim).attempts
    assert (attempt.outcome, attempt.reason) == (Outcome.PREEMPTED, "it was preempted by a task owned by bob")
    lab.end(bobs, took_s=5.0)
    assert victim in lab.running(WORKER)


@pytest.mark.parametrize(
    "options", [{"files": None}, {"terminal": True}, {"port": True}, {"on_lost": "fail"}, {"job_number": 1}], ids=str
)
def test_some_tasks_never_give_way(options: dict[str, Any]) -> None:
    lab = held_by_ann(**options)
    lab.train("bob")
    lab.run(70.0)
    assert not lab.stopped()


@pytest.mark.parametrize("why", ["young", "only GPU", "off", "own", "higher queue", "paused"])
def test_nothing_is_stopped(why: str) -> None:
    lab = GpuLab(1 if why == "only GPU" else 4, preemption=why != "off")
    lab.set_queue("urgent", b'{"priority":1}')
    lab.set_queue("night", b'{"paused":true}')
    lab.train("ann", 4, queue="urgent" if why == "higher queue" else "default")
    lab.run(400.0 if why == "young" else 610.0)
    lab.train("ann" if why == "own" else "bob", queue="night" if why == "paused" else "default")
    lab.run(70.0)
    assert not lab.stopped()


def test_the_fewest_tasks_are_stopped() -> None:
    lab = GpuLab()
    lab.train("ann", 2)
    large = lab.train("ann", gpus=2)
    lab.train("ann", gpus=0)
    lab.run(610.0)
    lab.train("bob", gpus=2)
    lab.run(70.0)
    assert lab.stopped() == large


def test_two_sweeps_end_up_with_equal_shares_and_stay_so() -> None:
    lab = held_by_ann()
    bobs = lab.train("bob", 6)
    for _ in range(15):
        lab.run(100.0)
        lab.end_stopped()
    assert (len(set(bobs) & set(lab.running(WORKER))), lab.starts_on(WORKER)) == (2, 6)


def test_a_short_task_that_lacks_only_a_slot_gets_one() -> None:
    lab = GpuLab(slots=2)
    lab.end(lab.submit(owner="bob")[0], took_s=0.01)
    lab.train("ann", 2, gpus=0)
    lab.run(610.0)
    (bobs,) = lab.submit(owner="bob")
    lab.run(70.0)
    lab.end_stopped()
    assert bobs in lab.running(WORKER)


@pytest.mark.parametrize("step", range(4))
def test_the_next_leader_goes_on(step: int) -> None:
    lab = held_by_ann()
    (bobs,) = lab.train("bob", gpus=2)

    def end_one() -> None:
        lab.end(lab.stopped()[0], Outcome.SIGNAL, 600.0)

    for number, action in enumerate([lambda: lab.run(70.0), end_one, end_one, lambda: lab.run(70.0)]):
        if number == step:
            lab.kill(1)
            lab.restart(1)
            lab.run(5.0)
        action()
    assert (lab.where(bobs), lab.starts_on(WORKER), lab.stopped()) == ([WORKER], 5, [])


@pytest.mark.parametrize("preemption", [False, True])
@pytest.mark.parametrize(("how", "count"), [("drain", 0), ("hours", 4), ("pause", 0)])
def test_only_the_end_of_its_hours_empties_a_worker(how: Any, count: int, preemption: bool) -> None:
    lab = GpuLab(preemption=preemption)
    lab.train("ann", 4)
    lab.run(610.0)
    if how == "drain":
        lab.ask(lambda call: ev.DrainRequested(call, WORKER, ""))
    else:
        lab.post(
            WORKER,
            ev.OfferChanged(replace(offer(8, gpus=4), slots=0, unavailable_reason="closed", unavailable_code=how)),
        )
    lab.run(2.0)
    stopped = lab.stopped()
    lab.end_stopped()
    assert [lab.state(task_id) for task_id in stopped] == [TaskState.QUEUED] * count


def test_without_preemption_user_max_counts_all_tasks() -> None:
    lab = GpuLab(preemption=False, user_max={"gpus": 2})
    lab.train("ann", 3)
    assert len(lab.running(WORKER)) == 2


def test_user_max_counts_only_tasks_that_cannot_give_way() -> None:
    lab = GpuLab(8, user_max={"gpus": 2})
    first, _, third = lab.train("ann", 3, files=None)
    others = [*lab.train("ann", 3), *lab.train("bob", files=None), *lab.submit(owner="ann")]
    assert all(map(lab.where, others))
    assert lab.why(third).text.startswith("one user may hold at most 2 gpus (user_max)")
    lab.end(first, took_s=5.0)
    assert lab.where(third) == [WORKER]
    lab.train("ann", gpus=3, files=None)
    assert isinstance([*lab.replies.values()][-1], InvalidRequest)


def test_two_tasks_that_share_a_cap_stop_only_one() -> None:
    lab = held_by_ann()
    lab.train("bob", limits={"licence": 1})
    lab.train("cy", limits={"licence": 1})
    lab.run(70.0)
    assert len(lab.stopped()) == 1


def test_the_reservation_of_a_user_who_has_less_stays() -> None:
    lab = GpuLab(8, slots=16)
    lab.train("ann", 4)
    bobs = lab.train("bob", 20, files=None)
    lab.run(610.0)
    (cys,) = lab.train("cy", gpus=4, files=None)
    for task_id in bobs[:5]:
        if task_id in lab.running(WORKER):
            lab.end(task_id, took_s=100.0)
        lab.run(70.0)
    assert lab.where(cys) == [WORKER]


def test_the_only_gpu_stays_with_a_user_who_has_all_of_something_else() -> None:
    lab = GpuLab(1)
    lab.post(WORKER, ev.OfferChanged(offer(8, gpus=1, licence=1)))
    lab.train("ann")
    lab.submit(owner="ann", resources={"licence": to_milli_units(1)})
    lab.run(610.0)
    lab.train("bob")
    lab.run(70.0)
    assert not lab.stopped()


def test_an_exclusive_task_gets_no_machine_that_is_larger_than_user_max() -> None:
    lab = GpuLab(user_max={"gpus": 2})
    (task,) = lab.submit(exclusive=True, resources={"cpus": to_milli_units(1)})
    assert "user_max" in lab.why(task).text
    lab.add(12, "worker", offer=offer(8, gpus=2))
    lab.run(1.0)
    assert lab.where(task) == [12]


def test_the_victims_for_a_whole_gpu_share_one_card() -> None:
    lab = GpuLab(2)
    first, second, third, fourth = (_train_later(lab, "ann", 0.5) for _ in range(4))
    lab.end(second, took_s=2.0)
    youngest = _train_later(lab, "ann", 0.5)  # on the same card as `first`
    lab.run(610.0)
    (bobs,) = lab.train("bob")
    lab.run(70.0)
    assert set(lab.stopped()) == {first, youngest}
    lab.end_stopped()
    assert set(lab.running(WORKER)) == {third, fourth, bobs}


def test_nothing_is_stopped_if_no_card_would_become_free() -> None:
    lab = GpuLab(2)
    for files in (RESUME, None, RESUME, None):
        _train_later(lab, "ann", 0.5, files=files)
    lab.run(610.0)
    lab.train("bob")
    lab.run(70.0)
    assert lab.stopped() == []


def _train_later(lab: GpuLab, owner: str, gpus: float, **options: Any) -> bytes:
    lab.run(1.0)
    (task_id,) = lab.train(owner, gpus=gpus, **options)
    return task_id
