"""The ready queue: ordering, scheduling classes and their eviction."""

from hypothesis import given
from hypothesis import strategies as st

from taskd.core.tasks.backlog import pack_timed_id, unpack_timed_id
from taskd.core.tasks.class_queue import STALE_RANKS_MIN, ClassQueue, task_rank
from taskd.core.tasks.ready_queue import CLASSES_KEPT, ReadyQueue
from taskd.core.tasks.scheduling_class import SchedulingClass
from taskd.core.tasks.spec import Record, TaskSpec, TaskState
from taskd.core.tasks.task import Task


def task(number: int, **options: object) -> Task:
    spec = TaskSpec("command", **options)  # type: ignore[arg-type]
    return Task(number.to_bytes(16, "big"), spec, b"", TaskState.QUEUED, Record([]))


def first_class_queue(queue: ReadyQueue) -> ClassQueue:
    """Return the class queue whose head ranks first."""
    return min([*queue.fresh, *queue.stuck], key=lambda class_queue: class_queue.head() or ())


TASKS = st.lists(
    st.builds(
        dict,
        priority=st.integers(-2, 2),
        submitted_s=st.integers(0, 3).map(float),
        resources=st.sampled_from(({}, {"cpus": 1000}, {"gpus": 1000})),
    ),
    max_size=60,
)


@given(TASKS, st.data())
def test_tasks_are_ordered_by_priority_then_age_then_id_after_any_removals(
    options: list[dict[str, object]], data: st.DataObject
) -> None:
    queue = ReadyQueue(10_000)
    tasks = [task(number, **option) for number, option in enumerate(options)]
    for it in tasks:
        queue.push(it)
    removed = data.draw(st.sets(st.sampled_from(tasks))) if tasks else set()
    for it in sorted(removed, key=task_rank):
        queue.remove(it)
    expected = sorted((it for it in tasks if it not in removed), key=task_rank)
    assert [queue.position(it, lambda scheduling_class: 0) for it in expected] == list(range(len(expected)))
    requeues_left = data.draw(st.integers(0, 3))
    popped = []
    while queue.waiting_counts():
        it = queue.pop(first_class_queue(queue))
        if requeues_left:  # A requeued task keeps its position.
            requeues_left -= 1
            queue.push(it)
        else:
            popped.append(it)
    assert popped == expected
    assert [*queue.fresh, *queue.stuck] == []


def test_tasks_with_equal_requirements_share_scheduling_class() -> None:
    queue = ReadyQueue(10_000)
    one, same, other = task(1, resources={"gpus": 1}), task(2, resources={"gpus": 1}), task(3, constraints=("zone=a",))
    for it in (one, same, other):
        queue.push(it)
    assert one.scheduling_class is same.scheduling_class is not other.scheduling_class
    assert [len(class_queue) for class_queue in [*queue.fresh, *queue.stuck]] == [2, 1]


def test_zero_resource_requests_are_ignored() -> None:
    assert SchedulingClass(TaskSpec("command", resources={"gpus": 0})).needs == ()


def test_empty_scheduling_classes_are_evicted_above_limit() -> None:
    queue = ReadyQueue(10_000)
    for number in range(3 * CLASSES_KEPT):
        it = task(number, resources={"cpus": number + 1})
        queue.push(it)
        queue.pop(first_class_queue(queue))
    assert len(queue._scheduling_classes) == len(queue._class_queues) <= CLASSES_KEPT


def test_scheduling_classes_with_queued_tasks_are_never_evicted() -> None:
    queue = ReadyQueue(10_000)
    tasks = [task(number, resources={"cpus": number + 1}) for number in range(3 * CLASSES_KEPT)]
    for it in tasks:
        queue.push(it)
    assert len([*queue.fresh, *queue.stuck]) == len(tasks)
    assert all(queue.class_of(it.spec) is it.scheduling_class for it in tasks)


def test_task_can_be_requeued_after_its_scheduling_class_is_evicted() -> None:
    queue = ReadyQueue(10_000)
    requeued = task(1, resources={"gpus": 7})
    queue.push(requeued)
    queue.pop(first_class_queue(queue))
    for number in range(2 * CLASSES_KEPT):
        queue.class_of(TaskSpec("command", resources={"cpus": number + 1}))
    queue.push(requeued)
    assert queue.pop(first_class_queue(queue)) is requeued


def test_scheduling_class_cache_limit_does_not_drop_tasks_queued_on_disk() -> None:
    queue = ReadyQueue(10_000)
    for number in range(2 * CLASSES_KEPT):
        spec = TaskSpec("command", resources={"cpus": number + 1}, submitted_s=1e9)
        queue.load(spec, pack_timed_id(1e9, number.to_bytes(16, "big")))
    assert sum(queue.waiting_counts().values()) == 2 * CLASSES_KEPT


def test_removed_tasks_do_not_accumulate_in_heap() -> None:
    queue = ReadyQueue(10_000)
    tasks = [task(number) for number in range(10_000)]
    for it in tasks:
        queue.push(it)
    for it in tasks:
        queue.remove(it)
    assert not queue.waiting_counts()
    (class_queue,) = queue._class_queues.values()
    assert len(class_queue._heap) <= STALE_RANKS_MIN


def test_mean_task_duration_is_moving_average_seeded_by_first_sample() -> None:
    scheduling_class = SchedulingClass(TaskSpec("command"))
    assert scheduling_class.mean_s is None
    scheduling_class.record_duration(10.0)
    assert scheduling_class.mean_s == 10.0
    scheduling_class.record_duration(0.0)
    assert scheduling_class.mean_s == 9.0


def test_tasks_queued_on_disk_are_paged_into_memory_in_priority_order() -> None:
    queue = ReadyQueue(window=12)
    for index, priority in enumerate((1, 3, 2)):
        timed_ids = b"".join(pack_timed_id(1e9 + index + 10 * age, bytes([index, age]) * 8) for age in range(3))
        queue.load(TaskSpec("command", priority=priority, submitted_s=1e9), timed_ids)
    ((class_queue, page),) = queue.next_pages(1024)
    assert [unpack_timed_id(timed_id)[0] - 1e9 for timed_id in page] == [1, 11, 21, 2, 12, 22]
    assert len(class_queue) == 9
