"""The leader's memory estimates, and how it handles OOM-killed tasks."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec.structs import replace

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_id, array_task_id
from taskd.core.tasks.spec import ArraySpec, Outcome, Report, TaskSpec, TaskState, decode_report, encode, to_milli_units
from taskd.protocol.messages import AttemptEnded, AttemptKey, AttemptProgress, AttemptStarted
from taskd.worker.supervisor.shim_messages import memory_full
from tests.scheduler.lab import Lab
from tests.support.core_world import offer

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

    def kill_at(self, task_id: bytes, gib: int) -> None:
        self._end_with(task_id, Outcome.OOM, Report(error=memory_full(gib * GIB), memory_peak_bytes=gib * GIB))

    def succeed_at(self, task_id: bytes, gib: float) -> None:
        self._end_with(task_id, Outcome.OK, Report(memory_peak_bytes=int(gib * GIB)))

    def _end_with(self, task_id: bytes, outcome: Outcome, report: Report) -> None:
        node_id, key = self.find(task_id)
        del self.hosts[node_id].running[key]
        self.post(node_id, ev.Progressed([], [AttemptEnded(key, outcome, self.utc - 2, self.utc, encode(report))]))
        self.run(3.0)

    def sweep(self, count: int, owner: str = "ann") -> list[bytes]:
        spec = TaskSpec("command", owner=owner, argv=("true",), submitted_s=self.utc, array=ArraySpec(((1, count),)))
        array = array_id(self.fresh_id(), bytes(range(16)))
        self.ask(lambda call: ev.Submitted(call, [ev.NewTask(array, spec, encode(spec))]))
        self.run(1.0)
        return [array_task_id(array, number) for number in range(1, count + 1)]

    def error_of(self, task_id: bytes) -> str:
        error = decode_report(self.record(task_id).attempts[-1].report).error
        assert error is not None
        return error.message


@pytest.mark.parametrize("has_new_leader", [False, True])
def test_a_sweep_learns_from_a_running_entry(has_new_leader: bool) -> None:
    lab = MemoryLab(16)
    entries = lab.sweep(10)
    lab.grow(entries[0], 7.6)
    if has_new_leader:
        lab.kill(1)
        lab.restart(1)
        lab.run(5.0)
    lab.end_round()
    assert len(lab.running(11)) == 2
    assert lab.why(entries[-1]).text == "tasks of this sweep need about 7.6 GiB; node11 has capacity for 2"
    assert lab.where(*lab.submit(owner="ann")) == [11]


@pytest.mark.parametrize("has_ended", [True, False])
def test_one_large_entry_counts_only_until_ten_others_have_succeeded(has_ended: bool) -> None:
    lab = MemoryLab(16, 16)
    large = lab.sweep(60)[0]
    lab.grow(large, 9)
    if has_ended:
        lab.succeed_at(large, 9)
    counts = []
    for _ in range(11):
        lab.succeed_at(min(entry for entry in lab.running(11) + lab.running(12) if entry != large), 1)
        counts.append(len(lab.running(11) + lab.running(12)))
    assert (counts[8], counts[10]) == (2, 8)


def test_two_large_entries_count_for_as_long_as_they_run() -> None:
    lab = MemoryLab(16)
    large = lab.sweep(60)[:2]
    for entry in large:
        lab.grow(entry, 5)
    for _ in range(15):
        lab.succeed_at(min(entry for entry in lab.running(11) if entry not in large), 0)
    assert len(lab.running(11)) == 3


def test_large_entries_that_recur_keep_their_room() -> None:
    lab = MemoryLab(16)
    lab.sweep(60)
    for gib in (9, 1, 1, 1, 1, 1, 1, 1) * 3:
        lab.succeed_at(lab.running(11)[0], gib)
    assert len(lab.running(11)) == 1


def test_what_was_learned_never_stops_an_entry_on_an_empty_machine() -> None:
    lab = MemoryLab(4)
    lab.grow(lab.sweep(10)[0], 20)
    lab.end_round()
    assert len(lab.running(11)) == 1


def test_a_killed_task_gets_twice_its_size_then_the_largest_machine_and_then_fails() -> None:
    lab = MemoryLab(16)
    task, other = lab.submit(2)
    lab.grow(other, 10)
    lab.kill_at(task, 5)
    assert "waits for 10.0 GiB" in lab.why(task).text
    lab.add(12, "worker", offer=offer(4, memory=32 * GIB))
    lab.run(1.0)
    lab.submit(20)
    lab.kill_at(task, 20)
    assert len(lab.running(12)) == 3
    lab.end_round()
    lab.run(2.0)
    assert lab.running(12) == [task]
    lab.kill_at(task, 31)
    assert lab.outcomes(task) == [Outcome.PREEMPTED, Outcome.PREEMPTED, Outcome.OOM]
    assert "killed at 31GiB; node12 has 32GiB for tasks. The task was alone on that machine" in lab.error_of(task)


@pytest.mark.parametrize(("other_gib", "where"), [(8, [11]), (32, [11, 12])])
def test_a_task_that_was_alone_only_tries_a_larger_machine(other_gib: int, where: list[int]) -> None:
    lab = MemoryLab(8, other_gib)
    (task,) = lab.submit()
    lab.kill_at(task, 7)
    assert lab.where(task) == where


def test_a_task_was_not_alone_if_its_neighbour_still_delivers_its_files() -> None:
    lab = MemoryLab(8)
    neighbour, task = lab.submit(2)
    delivery = AttemptProgress(None, "sends", "sending_results")
    lab.post(11, ev.Progressed([AttemptStarted(lab.find(neighbour)[1], lab.utc, delivery)], []))
    lab.kill_at(task, 2)
    assert lab.state(task) is TaskState.RUNNING


def test_two_tasks_that_are_killed_together_were_not_alone() -> None:
    lab = MemoryLab(8)
    first, second = lab.submit(2)
    lab.end(first, Outcome.OOM, 2.0)
    lab.kill_at(second, 4)
    assert (lab.state(first), lab.state(second)) == (TaskState.FAILED, TaskState.RUNNING)


@pytest.mark.parametrize(
    "options", [{"on_lost": "fail"}, {"job_number": 1}, {"resources": {"memory": to_milli_units(GIB)}}]
)
def test_some_killed_tasks_fail_at_once(options: dict[str, Any]) -> None:
    lab = MemoryLab(8)
    lab.submit()
    (task,) = lab.submit(**options)
    lab.kill_at(task, 1)
    assert lab.state(task) is TaskState.FAILED
    assert "killed at 1GiB; node11 has 8GiB" in lab.error_of(task)


def test_a_reservation_waits_for_a_large_sweep_and_gets_its_turn() -> None:
    lab = MemoryLab(16)
    lab.grow(lab.sweep(20)[0], 7)
    lab.end_round()
    (bobs,) = lab.submit(owner="bob", resources={"memory": to_milli_units(12 * GIB)})
    assert lab.why(bobs).text == "other tasks need the memory of node11"
    for _ in range(3):
        lab.end(lab.running(11)[0], took_s=5.0)
        lab.run(2.0)
    assert lab.where(bobs) == [11]


def test_a_task_that_runs_alone_can_have_children() -> None:
    lab = MemoryLab(8)
    task, other = lab.submit(2)
    lab.kill_at(task, 2)
    lab.kill_at(task, 4)
    lab.end(other, took_s=5.0)
    lab.submit()
    (child,) = lab.submit(parent=task)
    assert lab.running(11) == [task, child]


def test_a_stream_of_tasks_that_grow_does_not_starve_a_reservation() -> None:
    lab = MemoryLab(16)
    lab.submit(30, owner="ann")
    (bobs,) = lab.submit(owner="bob", resources={"memory": to_milli_units(12 * GIB)})
    for _ in range(4):
        for task_id in lab.running(11):
            lab.grow(task_id, 3)
        lab.end(lab.running(11)[0], took_s=5.0)
    assert lab.where(bobs) == [11]


def test_memory_that_was_given_back_is_free_again() -> None:
    lab = MemoryLab(16)
    (notebook,) = lab.submit()
    lab.grow(notebook, 15.5)
    (reserved,) = lab.submit(resources={"memory": to_milli_units(GIB)})
    lab.grow(notebook, 0.01)
    assert lab.where(reserved) == [11]


def test_a_small_service_does_not_keep_a_task_from_running_alone_for_ever() -> None:
    lab = MemoryLab(16)
    task, service = lab.submit(2)
    lab.grow(service, 0.2)
    lab.kill_at(task, 1)
    lab.kill_at(task, 1)
    lab.run(601.0)
    assert task in lab.running(11)


def test_a_notebook_does_not_keep_a_task_from_a_machine_of_twice_the_size() -> None:
    lab = MemoryLab(16)
    lab.grow(lab.submit()[0], 1)
    lab.add(12, "worker", offer=offer(4, memory=8 * GIB))
    lab.run(1.0)
    (task,) = lab.submit()
    lab.kill_at(task, 8)
    assert lab.where(task) == [12, 11]


def test_a_task_that_was_killed_at_half_a_machine_does_not_wait_for_a_colleague() -> None:
    lab = MemoryLab(16)
    lab.submit(owner="bob", resources={"memory": to_milli_units(3 * GIB)})
    (task,) = lab.submit()
    lab.kill_at(task, 8)
    assert task in lab.running(11)


@pytest.mark.parametrize(("sibling_gib", "starts"), [(4.9, True), (7, True), (4, False)])
def test_a_killed_entry_needs_no_more_than_one_as_large_that_has_succeeded(sibling_gib: float, starts: bool) -> None:
    lab = MemoryLab(16)
    lab.submit(owner="bob", resources={"memory": to_milli_units(7 * GIB)})
    killed, sibling = lab.sweep(2)
    lab.kill_at(killed, 5)
    assert killed not in lab.running(11)
    lab.succeed_at(sibling, sibling_gib)
    assert (killed in lab.running(11)) is starts


def test_an_entry_that_is_killed_after_a_success_may_take_any_machine_that_fits() -> None:
    lab = MemoryLab(16)
    (other,) = lab.submit(owner="bob")
    killed, sibling = lab.sweep(2)
    lab.succeed_at(sibling, 5)
    lab.grow(other, 12)
    lab.kill_at(killed, 5)
    lab.add(12, "worker", offer=offer(4, memory=8 * GIB))
    lab.run(2.0)
    assert lab.where(killed) == [11, 12]


def test_a_killed_task_waits_for_a_larger_machine_that_is_outside_its_hours() -> None:
    lab = MemoryLab(8)
    lab.add(
        12,
        "worker",
        offer=replace(offer(4, memory=64 * GIB), slots=0, unavailable_reason="closed", unavailable_code="hours"),
    )
    lab.run(1.0)
    (task,) = lab.submit()
    lab.kill_at(task, 7)
    assert lab.why(task).reason == "Memory"


def test_a_task_that_nearly_fills_the_largest_machine_gets_it_to_itself() -> None:
    lab = MemoryLab(32)
    task, other = lab.submit(2)
    lab.grow(other, 1)
    lab.kill_at(task, 31)
    lab.end(other, took_s=5.0)
    assert lab.running(11) == [task]
