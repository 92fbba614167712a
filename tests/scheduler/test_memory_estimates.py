"""The leader's memory estimates, and how it handles OOM-killed tasks."""

from typing import Any

import pytest
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_id, array_task_id
from taskd.core.tasks.spec import ArraySpec, Outcome, Report, TaskSpec, TaskState, decode_report, encode, to_milli_units
from taskd.protocol.messages import AttemptEnded, AttemptKey, AttemptProgress, AttemptStarted
from taskd.worker.supervisor.shim_messages import memory_full
from tests.scheduler.lab import Lab
from tests.support.core_simulation import offer

GIB = 1 << 30


class MemoryLab(Lab):
    """A cluster of four-slot workers with the given memory sizes in GiB."""

    def __init__(self, *sizes: int) -> None:
        super().__init__(0)
        for node_id, size in enumerate(sizes, 11):
            self.add(node_id, "worker", offer=offer(4, memory=size * GIB))
        self.run(1.0)

    def find(self, task_id: bytes) -> tuple[int, AttemptKey]:
        return next((node, key) for node, host in self.hosts.items() for key in host.running if key.task_id == task_id)

    def grow(self, task_id: bytes, gib: float) -> None:
        node_id, key = self.find(task_id)
        self.post(node_id, ev.Progressed([AttemptStarted(key, self.utc, memory_bytes=int(gib * GIB))], []))
        self.run(2.0)

    def oom_kill_at(self, task_id: bytes, gib: int) -> None:
        self._finish_with(task_id, Outcome.OOM, Report(error=memory_full(gib * GIB), memory_peak_bytes=gib * GIB))

    def succeed_at(self, task_id: bytes, gib: float) -> None:
        self._finish_with(task_id, Outcome.OK, Report(memory_peak_bytes=int(gib * GIB)))

    def _finish_with(self, task_id: bytes, outcome: Outcome, report: Report) -> None:
        node_id, key = self.find(task_id)
        del self.hosts[node_id].running[key]
        self.post(node_id, ev.Progressed([], [AttemptEnded(key, outcome, self.utc - 2, self.utc, encode(report))]))
        self.run(3.0)

    def sweep(self, count: int, owner: str = "ann") -> list[bytes]:
        spec = TaskSpec("command", owner=owner, argv=("true",), submitted_s=self.utc, array=ArraySpec(((1, count),)))
        array = array_id(self.fresh_id(), bytes(range(16)))
        self.request(lambda call: ev.Submitted(call, [ev.NewTask(array, spec, encode(spec))]))
        self.run(1.0)
        return [array_task_id(array, index) for index in range(1, count + 1)]

    def error_of(self, task_id: bytes) -> str:
        error = decode_report(self.record(task_id).attempts[-1].report).error
        assert error is not None
        return error.message


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_sweep_memory_estimate_comes_from_running_task(has_new_leader: bool) -> None:
    lab = MemoryLab(16)
    array_tasks = lab.sweep(10)
    lab.grow(array_tasks[0], 7.6)
    if has_new_leader:
        lab.kill(1)
        lab.restart(1)
        lab.run(5.0)
    lab.finish_round()
    assert len(lab.running(11)) == 2
    assert lab.wait_reason(array_tasks[-1]).text == "tasks of this sweep need about 7.6 GiB; node11 has capacity for 2"
    assert lab.workers_of(*lab.submit(owner="ann")) == [11]


@pytest.mark.parametrize("has_ended", [True, False])
def test_sweep_memory_estimate_ignores_single_outlier_after_ten_successes(has_ended: bool) -> None:
    lab = MemoryLab(16, 16)
    large = lab.sweep(60)[0]
    lab.grow(large, 9)
    if has_ended:
        lab.succeed_at(large, 9)
    counts = []
    for _ in range(11):
        lab.succeed_at(min(array_task for array_task in lab.running(11) + lab.running(12) if array_task != large), 1)
        counts.append(len(lab.running(11) + lab.running(12)))
    assert (counts[8], counts[10]) == (2, 8)


def test_two_running_high_memory_array_tasks_keep_sweep_estimate_high() -> None:
    lab = MemoryLab(16)
    large = lab.sweep(60)[:2]
    for array_task in large:
        lab.grow(array_task, 5)
    for _ in range(15):
        lab.succeed_at(min(array_task for array_task in lab.running(11) if array_task not in large), 0)
    assert len(lab.running(11)) == 3


def test_recurring_large_array_tasks_keep_estimate_high() -> None:
    lab = MemoryLab(16)
    lab.sweep(60)
    for gib in (9, 1, 1, 1, 1, 1, 1, 1) * 3:
        lab.succeed_at(lab.running(11)[0], gib)
    assert len(lab.running(11)) == 1


def test_estimate_never_blocks_array_task_on_empty_machine() -> None:
    lab = MemoryLab(4)
    lab.grow(lab.sweep(10)[0], 20)
    lab.finish_round()
    assert len(lab.running(11)) == 1


def test_oom_killed_task_gets_double_memory_then_largest_machine_then_fails() -> None:
    lab = MemoryLab(16)
    task, other = lab.submit(2)
    lab.grow(other, 10)
    lab.oom_kill_at(task, 5)
    assert "waits for 10.0 GiB" in lab.wait_reason(task).text
    lab.add(12, "worker", offer=offer(4, memory=32 * GIB))
    lab.run(1.0)
    lab.submit(20)
    lab.oom_kill_at(task, 20)
    assert len(lab.running(12)) == 3
    lab.finish_round()
    lab.run(2.0)
    assert lab.running(12) == [task]
    lab.oom_kill_at(task, 31)
    assert lab.outcomes(task) == [Outcome.PREEMPTED, Outcome.PREEMPTED, Outcome.OOM]
    assert "killed at 31GiB; node12 has 32GiB for tasks. The task was alone on that machine" in lab.error_of(task)


@pytest.mark.parametrize(("other_gib", "where"), [(8, [11]), (32, [11, 12])])
def test_task_oom_killed_while_alone_on_machine_retries_only_on_larger_machine(
    other_gib: int, where: list[int]
) -> None:
    lab = MemoryLab(8, other_gib)
    (task,) = lab.submit()
    lab.oom_kill_at(task, 7)
    assert lab.workers_of(task) == where


def test_oom_killed_task_is_retried_if_another_task_was_still_uploading_results() -> None:
    lab = MemoryLab(8)
    neighbor, task = lab.submit(2)
    delivery = AttemptProgress(None, "sends", "sending_results")
    lab.post(11, ev.Progressed([AttemptStarted(lab.find(neighbor)[1], lab.utc, delivery)], []))
    lab.oom_kill_at(task, 2)
    assert lab.state(task) is TaskState.RUNNING


def test_oom_killed_task_is_retried_if_another_task_was_killed_at_same_time() -> None:
    lab = MemoryLab(8)
    first, second = lab.submit(2)
    lab.exit_task(first, Outcome.OOM, 2.0)
    lab.oom_kill_at(second, 4)
    assert (lab.state(first), lab.state(second)) == (TaskState.FAILED, TaskState.RUNNING)


@pytest.mark.parametrize(
    "options", [{"on_lost": "fail"}, {"job_number": 1}, {"resources": {"memory": to_milli_units(GIB)}}]
)
def test_at_most_once_slurm_and_explicit_memory_tasks_are_not_retried_after_oom_kill(options: dict[str, Any]) -> None:
    lab = MemoryLab(8)
    lab.submit()
    (task,) = lab.submit(**options)
    lab.oom_kill_at(task, 1)
    assert lab.state(task) is TaskState.FAILED
    assert "killed at 1GiB; node11 has 8GiB" in lab.error_of(task)


def test_memory_reservation_is_not_starved_by_large_sweep() -> None:
    lab = MemoryLab(16)
    lab.grow(lab.sweep(20)[0], 7)
    lab.finish_round()
    (bobs_task,) = lab.submit(owner="bob", resources={"memory": to_milli_units(12 * GIB)})
    assert lab.wait_reason(bobs_task).text == "other tasks need the memory of node11"
    for _ in range(3):
        lab.exit_task(lab.running(11)[0], took_s=5.0)
        lab.run(2.0)
    assert lab.workers_of(bobs_task) == [11]


def test_oom_retry_with_machine_to_itself_can_still_start_child_tasks() -> None:
    lab = MemoryLab(8)
    task, other = lab.submit(2)
    lab.oom_kill_at(task, 2)
    lab.oom_kill_at(task, 4)
    lab.exit_task(other, took_s=5.0)
    lab.submit()
    (child,) = lab.submit(parent=task)
    assert lab.running(11) == [task, child]


def test_stream_of_memory_growing_tasks_does_not_starve_task_that_requests_memory() -> None:
    lab = MemoryLab(16)
    lab.submit(30, owner="ann")
    (bobs_task,) = lab.submit(owner="bob", resources={"memory": to_milli_units(12 * GIB)})
    for _ in range(4):
        for task_id in lab.running(11):
            lab.grow(task_id, 3)
        lab.exit_task(lab.running(11)[0], took_s=5.0)
    assert lab.workers_of(bobs_task) == [11]


def test_released_memory_becomes_available_again() -> None:
    lab = MemoryLab(16)
    (notebook,) = lab.submit()
    lab.grow(notebook, 15.5)
    (reserved,) = lab.submit(resources={"memory": to_milli_units(GIB)})
    lab.grow(notebook, 0.01)
    assert lab.workers_of(reserved) == [11]


def test_small_long_running_task_does_not_block_exclusive_oom_retry_forever() -> None:
    lab = MemoryLab(16)
    task, service = lab.submit(2)
    lab.grow(service, 0.2)
    lab.oom_kill_at(task, 1)
    lab.oom_kill_at(task, 1)
    lab.run(601.0)
    assert task in lab.running(11)


def test_oom_killed_task_is_retried_on_larger_worker_even_if_small_task_runs_there() -> None:
    lab = MemoryLab(16)
    lab.grow(lab.submit()[0], 1)
    lab.add(12, "worker", offer=offer(4, memory=8 * GIB))
    lab.run(1.0)
    (task,) = lab.submit()
    lab.oom_kill_at(task, 8)
    assert lab.workers_of(task) == [12, 11]


def test_task_oom_killed_at_half_of_machine_memory_retries_alongside_other_users_task() -> None:
    lab = MemoryLab(16)
    lab.submit(owner="bob", resources={"memory": to_milli_units(3 * GIB)})
    (task,) = lab.submit()
    lab.oom_kill_at(task, 8)
    assert task in lab.running(11)


@pytest.mark.parametrize(("sibling_gib", "starts"), [(4.9, True), (7, True), (4, False)])
def test_success_of_similar_array_task_lowers_estimate_of_oom_killed_sibling(sibling_gib: float, starts: bool) -> None:
    lab = MemoryLab(16)
    lab.submit(owner="bob", resources={"memory": to_milli_units(7 * GIB)})
    killed, sibling = lab.sweep(2)
    lab.oom_kill_at(killed, 5)
    assert killed not in lab.running(11)
    lab.succeed_at(sibling, sibling_gib)
    assert (killed in lab.running(11)) is starts


def test_array_task_oom_killed_after_sibling_success_retries_on_any_machine_that_fits() -> None:
    lab = MemoryLab(16)
    (other,) = lab.submit(owner="bob")
    killed, sibling = lab.sweep(2)
    lab.succeed_at(sibling, 5)
    lab.grow(other, 12)
    lab.oom_kill_at(killed, 5)
    lab.add(12, "worker", offer=offer(4, memory=8 * GIB))
    lab.run(2.0)
    assert lab.workers_of(killed) == [11, 12]


def test_oom_killed_task_waits_for_larger_machine_that_is_outside_its_working_hours() -> None:
    lab = MemoryLab(8)
    lab.add(
        12,
        "worker",
        offer=replace(offer(4, memory=64 * GIB), slots=0, unavailable_reason="closed", unavailable_code="hours"),
    )
    lab.run(1.0)
    (task,) = lab.submit()
    lab.oom_kill_at(task, 7)
    assert lab.wait_reason(task).reason == "Memory"


def test_task_oom_killed_near_size_of_largest_machine_is_retried_alone() -> None:
    lab = MemoryLab(32)
    task, other = lab.submit(2)
    lab.grow(other, 1)
    lab.oom_kill_at(task, 31)
    lab.exit_task(other, took_s=5.0)
    assert lab.running(11) == [task]
