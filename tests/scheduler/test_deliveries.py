"""Result uploads, and input downloads for later array tasks, overlap with the next task's computation."""

from typing import Any

import pytest

from taskd.core import events as ev
from taskd.core.tasks.arrays import array_id, array_task_id
from taskd.core.tasks.spec import ArraySpec, Condition, FilesSpec, TaskSpec, TaskState, encode, to_milli_units
from taskd.protocol.messages import AttemptProgress, AttemptStarted
from tests.scheduler.lab import Lab

FETCH = FilesSpec(fetch=("out",))


class FileLab(Lab):
    def report(self, task_id: bytes, progress: AttemptProgress | None) -> None:
        for node_id, host in self.hosts.items():
            for key in [key for key in host.running if key.task_id == task_id]:
                self.post(node_id, ev.Progressed([AttemptStarted(key, self.utc, progress)], []))
        self.run(0.1)

    def deliver(self, task_id: bytes, *, is_store_full: bool = False) -> None:
        self.report(task_id, AttemptProgress(None, "sends", "sending_results", is_store_full=is_store_full))

    def sweep(self, count: int, max_concurrent: int = 0) -> list[bytes]:
        archives = {f"{index:064x}": {str(index): 0} for index in range(1, count + 1)}
        array_spec = ArraySpec(((1, count),), max_concurrent, send=("{#}",), archives=archives)
        spec = TaskSpec("command", owner="ann", argv=("true",), submitted_s=self.utc, array=array_spec, files=FETCH)
        array = array_id(self.fresh_id(), bytes(range(16)))
        self.request(lambda call: ev.Submitted(call, [ev.NewTask(array, spec, encode(spec))]))
        self.run(1.0)
        return [array_task_id(array, index) for index in range(1, count + 1)]


@pytest.mark.parametrize("options", [{}, {"resources": {"cpus": to_milli_units(1)}}, {"exclusive": True}])
def test_task_uploading_results_frees_its_slot_up_to_per_owner_upload_limit(options: dict[str, Any]) -> None:
    lab = FileLab(1, slots=1)
    first, second, third, _ = lab.submit(4, files=FETCH, **options)
    lab.deliver(first)
    lab.deliver(second)
    assert (lab.running(11), lab.wait_reason(third).reason) == ([first, second], "Deliveries")
    lab.exit_task(first, took_s=5.0)
    lab.exit_task(second, took_s=5.0)
    assert lab.running(11) == [third]


def test_concurrency_limits_and_dependents_are_released_only_after_result_upload() -> None:
    lab = FileLab(1, slots=4)
    first, _ = lab.submit(2, files=FETCH, limits={"licence": 1})
    lab.submit(after=(Condition(first),))
    array_task, _ = lab.sweep(2, max_concurrent=1)
    lab.deliver(first)
    lab.deliver(array_task)
    assert lab.running(11) == [first, array_task]
    lab.exit_task(first, took_s=5.0)
    assert len(lab.running(11)) == 3


def test_owner_with_full_file_store_is_blocked_only_from_tasks_with_output_files() -> None:
    lab = FileLab(1, slots=2)
    first, second = lab.submit(2, owner="ann", files=FETCH, resources={"cpus": to_milli_units(2)})
    lab.deliver(first, is_store_full=True)
    others = [*lab.submit(owner="ann"), *lab.submit(owner="bob", files=FETCH)]
    lab.run(5.0)
    others += lab.submit(owner="bob")
    lab.exit_task(others.pop(0), took_s=5.0)
    assert lab.running(11) == [first, *others]  # No worker is reserved for Ann's large task.
    for task_id in others:
        lab.exit_task(task_id, took_s=5.0)
    assert "taskd clean" in lab.wait_reason(second).text
    lab.deliver(first)
    lab.run(1.5)
    assert lab.running(11) == [first, second]


def test_short_tasks_with_slow_uploads_are_not_prefetched() -> None:
    lab = FileLab(1, slots=1)
    for task_id in lab.submit(6, files=FETCH):
        lab.deliver(task_id)
        lab.exit_task(task_id, took_s=0.01)
        assert len(lab.leader.registry.get_or_add(11).assigned) <= 1


def test_worker_gets_array_task_with_prefetched_input_without_breaking_fairness() -> None:
    lab = FileLab(2, slots=1)
    array_tasks = lab.sweep(20)
    lab.report(array_tasks[0], None)
    lab.report(array_tasks[1], None)
    (bobs_task,) = lab.submit(owner="bob")
    lab.exit_task(array_tasks[1], took_s=5.0)
    assert lab.running(12) == [bobs_task]
    lab.exit_task(bobs_task, took_s=5.0)
    assert lab.running(12) == [array_tasks[3]]
    for _ in range(6):  # The third array task does not wait indefinitely for the slow worker.
        (current,) = lab.running(12)
        lab.report(current, None)
        lab.exit_task(current, took_s=5.0)
    assert lab.state(array_tasks[2]) is not TaskState.QUEUED
