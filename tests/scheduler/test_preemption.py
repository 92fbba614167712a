"""Preemption: which tasks are preempted and for whom, and what `user_max` limits."""

from typing import Any

import pytest
from msgspec.structs import replace

from taskd.core import effects as fx
from taskd.core import events as ev
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.spec import FilesSpec, Outcome, TaskState, to_milli_units
from taskd.errors import InvalidRequest
from tests.scheduler.lab import Lab
from tests.support.core_simulation import offer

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

    def terminating(self) -> list[bytes]:
        """Return the running tasks that have received SIGTERM."""
        host = self.hosts[WORKER]
        keys = {it.key for it in host.signals if isinstance(it, fx.Terminate)}
        return [key.task_id for key in host.running if key in keys]

    def finish_terminating(self) -> None:
        for task_id in self.terminating():
            self.exit_task(task_id, Outcome.SIGNAL, 600.0)


def lab_occupied_by_ann(**options: Any) -> GpuLab:
    lab = GpuLab()
    lab.train("ann", 6, **options)
    lab.run(610.0)
    return lab


@pytest.mark.parametrize("gpus", [1, 4])
def test_explain_reports_when_preemption_becomes_possible(gpus: int) -> None:
    lab = GpuLab(gpus)
    lab.train("ann", gpus)
    lab.run(200.0)
    (bobs,) = lab.train("bob", files=None)
    assert ("may be preempted in 7 min at the earliest" in lab.wait_reason(bobs).text) == (gpus > 1)


def test_preemption_is_off_by_default_and_explain_mentions_setting() -> None:
    lab = lab_occupied_by_ann()
    lab.post(1, ev.SettingsChanged(SchedulerSettings()))
    (bobs,) = lab.train("bob")
    lab.run(70.0)
    assert not lab.terminating()
    assert "[scheduler] preemption is off" in lab.wait_reason(bobs).text


def test_minimum_run_time_before_preemption_doubles_after_each_preemption() -> None:
    lab = GpuLab(2)
    lab.train("ann", files=None)
    training = lab.train("ann")
    for protected_s in (600.0, 1200.0, 2400.0):
        (bobs,) = lab.train("bob")
        lab.run(protected_s - 5)
        assert not lab.terminating()
        lab.run(10.0)
        assert lab.terminating() == training
        lab.finish_terminating()
        lab.exit_task(bobs, took_s=5.0)


def test_one_task_is_preempted_after_a_minute_and_keeps_queue_position() -> None:
    lab = lab_occupied_by_ann()
    (bobs,) = lab.train("bob", files=None)
    lab.run(55.0)
    assert not lab.terminating()
    assert lab.wait_reason(bobs).text.endswith("ann holds 4 GPUs (for over 10 min); this task is next")
    lab.run(30.0)
    (victim,) = lab.terminating()
    assert (lab.wait_reason(bobs).reason, lab.wait_reason(victim).reason) == ("Preemption", "Preempting")
    lab.finish_terminating()
    assert lab.workers_of(bobs) == [WORKER]
    (attempt,) = lab.record(victim).attempts
    assert (attempt.outcome, attempt.reason) == (Outcome.PREEMPTED, "it was preempted by a task owned by bob")
    lab.exit_task(bobs, took_s=5.0)
    assert victim in lab.running(WORKER)


@pytest.mark.parametrize(
    "options", [{"files": None}, {"terminal": True}, {"port": True}, {"on_lost": "fail"}, {"job_number": 1}], ids=str
)
def test_non_preemptible_tasks_are_never_preempted(options: dict[str, Any]) -> None:
    lab = lab_occupied_by_ann(**options)
    lab.train("bob")
    lab.run(70.0)
    assert not lab.terminating()


@pytest.mark.parametrize("why", ["young", "only GPU", "off", "own", "higher queue", "paused"])
def test_no_preemption_unless_all_conditions_hold(why: str) -> None:
    lab = GpuLab(1 if why == "only GPU" else 4, preemption=why != "off")
    lab.set_queue("urgent", b'{"priority":1}')
    lab.set_queue("night", b'{"paused":true}')
    lab.train("ann", 4, queue="urgent" if why == "higher queue" else "default")
    lab.run(400.0 if why == "young" else 610.0)
    lab.train("ann" if why == "own" else "bob", queue="night" if why == "paused" else "default")
    lab.run(70.0)
    assert not lab.terminating()


def test_preemption_picks_fewest_victims() -> None:
    lab = GpuLab()
    lab.train("ann", 2)
    large = lab.train("ann", gpus=2)
    lab.train("ann", gpus=0)
    lab.run(610.0)
    lab.train("bob", gpus=2)
    lab.run(70.0)
    assert lab.terminating() == large


def test_two_sweeps_converge_to_equal_shares() -> None:
    lab = lab_occupied_by_ann()
    bobs = lab.train("bob", 6)
    for _ in range(15):
        lab.run(100.0)
        lab.finish_terminating()
    assert (len(set(bobs) & set(lab.running(WORKER))), lab.starts_on(WORKER)) == (2, 6)


def test_short_task_preempts_another_users_task_when_all_slots_are_busy() -> None:
    lab = GpuLab(slots=2)
    lab.exit_task(lab.submit(owner="bob")[0], took_s=0.01)
    lab.train("ann", 2, gpus=0)
    lab.run(610.0)
    (bobs,) = lab.submit(owner="bob")
    lab.run(70.0)
    lab.finish_terminating()
    assert bobs in lab.running(WORKER)


@pytest.mark.parametrize("step", range(4))
def test_preemption_survives_leader_restart(step: int) -> None:
    lab = lab_occupied_by_ann()
    (bobs,) = lab.train("bob", gpus=2)

    def finish_one() -> None:
        lab.exit_task(lab.terminating()[0], Outcome.SIGNAL, 600.0)

    for number, action in enumerate([lambda: lab.run(70.0), finish_one, finish_one, lambda: lab.run(70.0)]):
        if number == step:
            lab.kill(1)
            lab.restart(1)
            lab.run(5.0)
        action()
    assert (lab.workers_of(bobs), lab.starts_on(WORKER), lab.terminating()) == ([WORKER], 5, [])


@pytest.mark.parametrize("preemption", [False, True])
@pytest.mark.parametrize(("how", "count"), [("drain", 0), ("hours", 4), ("pause", 0)])
def test_end_of_worker_availability_hours_preempts_tasks_but_drain_and_pause_do_not(
    how: Any, count: int, preemption: bool
) -> None:
    lab = GpuLab(preemption=preemption)
    lab.train("ann", 4)
    lab.run(610.0)
    if how == "drain":
        lab.request(lambda call: ev.DrainRequested(call, WORKER, ""))
    else:
        lab.post(
            WORKER,
            ev.OfferChanged(replace(offer(8, gpus=4), slots=0, unavailable_reason="closed", unavailable_code=how)),
        )
    lab.run(2.0)
    stopped = lab.terminating()
    lab.finish_terminating()
    assert [lab.state(task_id) for task_id in stopped] == [TaskState.QUEUED] * count


def test_user_max_quota_counts_all_tasks_when_preemption_is_off() -> None:
    lab = GpuLab(preemption=False, user_max={"gpus": 2})
    lab.train("ann", 3)
    assert len(lab.running(WORKER)) == 2


def test_user_max_quota_counts_only_non_preemptible_tasks_when_preemption_is_on() -> None:
    lab = GpuLab(8, user_max={"gpus": 2})
    first, _, third = lab.train("ann", 3, files=None)
    others = [*lab.train("ann", 3), *lab.train("bob", files=None), *lab.submit(owner="ann")]
    assert all(map(lab.workers_of, others))
    assert lab.wait_reason(third).text.startswith("one user may hold at most 2 gpus (user_max)")
    lab.exit_task(first, took_s=5.0)
    assert lab.workers_of(third) == [WORKER]
    lab.train("ann", gpus=3, files=None)
    assert isinstance([*lab.replies.values()][-1], InvalidRequest)


def test_two_tasks_sharing_concurrency_limit_of_one_preempt_only_one_victim() -> None:
    lab = lab_occupied_by_ann()
    lab.train("bob", limits={"licence": 1})
    lab.train("cy", limits={"licence": 1})
    lab.run(70.0)
    assert len(lab.terminating()) == 1


def test_preemption_preserves_worker_reservation_of_user_with_smaller_fair_share() -> None:
    lab = GpuLab(8, slots=16)
    lab.train("ann", 4)
    bobs = lab.train("bob", 20, files=None)
    lab.run(610.0)
    (cys_task,) = lab.train("cy", gpus=4, files=None)
    for task_id in bobs[:5]:
        if task_id in lab.running(WORKER):
            lab.exit_task(task_id, took_s=100.0)
        lab.run(70.0)
    assert lab.workers_of(cys_task) == [WORKER]


def test_users_sole_gpu_task_is_not_preempted_even_if_they_dominate_another_resource() -> None:
    lab = GpuLab(1)
    lab.post(WORKER, ev.OfferChanged(offer(8, gpus=1, licence=1)))
    lab.train("ann")
    lab.submit(owner="ann", resources={"licence": to_milli_units(1)})
    lab.run(610.0)
    lab.train("bob")
    lab.run(70.0)
    assert not lab.terminating()


def test_exclusive_task_avoids_machines_larger_than_user_max() -> None:
    lab = GpuLab(user_max={"gpus": 2})
    (task,) = lab.submit(exclusive=True, resources={"cpus": to_milli_units(1)})
    assert "user_max" in lab.wait_reason(task).text
    lab.add(12, "worker", offer=offer(8, gpus=2))
    lab.run(1.0)
    assert lab.workers_of(task) == [12]


def test_fractional_gpu_tasks_preempted_for_whole_gpu_task_share_one_gpu() -> None:
    lab = GpuLab(2)
    first, second, third, fourth = (_train_later(lab, "ann", 0.5) for _ in range(4))
    lab.exit_task(second, took_s=2.0)
    youngest = _train_later(lab, "ann", 0.5)  # on the same card as `first`
    lab.run(610.0)
    (bobs,) = lab.train("bob")
    lab.run(70.0)
    assert set(lab.terminating()) == {first, youngest}
    lab.finish_terminating()
    assert set(lab.running(WORKER)) == {third, fourth, bobs}


def test_no_preemption_if_no_whole_gpu_would_become_free() -> None:
    lab = GpuLab(2)
    for files in (RESUME, None, RESUME, None):
        _train_later(lab, "ann", 0.5, files=files)
    lab.run(610.0)
    lab.train("bob")
    lab.run(70.0)
    assert lab.terminating() == []


def _train_later(lab: GpuLab, owner: str, gpus: float, **options: Any) -> bytes:
    lab.run(1.0)
    (task_id,) = lab.train(owner, gpus=gpus, **options)
    return task_id
