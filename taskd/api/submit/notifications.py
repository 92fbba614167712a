"""Creates `notify` tasks for submissions that request a notification.

See docs/decisions/0075-notifications-are-tasks.md.
"""

from collections import defaultdict
from collections.abc import Container
from hashlib import blake2s

import msgspec
from msgspec.structs import replace

from taskd.api.ids import run_ids
from taskd.api.submit.dependencies import ATOMIC_TASKS_MAX
from taskd.api.task_views import command_text
from taskd.core.events import NewTask
from taskd.core.tasks.spec import NOTIFY, Backoff, Condition, Notification, TaskSpec, encode
from taskd.errors import TooLarge

TIMEOUT_S = 120.0
RETRIES = 3
BACKOFF = Backoff(initial_s=2.0, factor=5.0)  # The last attempt starts about a minute after the first.
TITLE_CHARS_MAX = 80


def notifications_for(
    tasks: list[NewTask], *, only_failures: bool = False, exclude: Container[bytes] = ()
) -> list[NewTask]:
    """Create the `notify` tasks for one request: one per owner and address.

    Also updates `tasks` in place so that each references its `notify` task. Tasks whose IDs are in `exclude` are
    skipped. With `only_failures` (used for scheduled runs), no message is sent on success.
    """
    groups = defaultdict[tuple[str, str, str, bool], list[int]](list)
    for index, task in enumerate(tasks):
        spec = task.spec
        if spec.notify is not None and spec.type != NOTIFY and task.id not in exclude:
            is_quiet = only_failures or spec.notify.only_failures
            groups[spec.owner, spec.origin, spec.notify.address, is_quiet].append(index)
    added = []
    for (_, _, address, is_quiet), indexes in groups.items():
        for start in range(0, len(indexes), ATOMIC_TASKS_MAX):  # Only a retry can need more than one batch.
            batch = indexes[start : start + ATOMIC_TASKS_MAX]
            notify_task = _notify_task([tasks[index] for index in batch], Notification(address, is_quiet))
            added.append(notify_task)
            for index in batch:
                spec = replace(tasks[index].spec, notify=Notification(address, is_quiet, notify_task.id))
                tasks[index] = NewTask(tasks[index].id, spec, encode(spec))
    return added


def check_fits_one_commit(tasks: list[NewTask]) -> None:
    """Raise TooLarge if these tasks plus their `notify` tasks do not fit in one commit."""
    addresses = {task.spec.notify.address for task in tasks if task.spec.notify is not None}
    if addresses and len(tasks) + len(addresses) > ATOMIC_TASKS_MAX:
        raise TooLarge(
            f"a list with `notify` must have fewer than {ATOMIC_TASKS_MAX} tasks: use a sweep", field="notify"
        )


def _notify_task(tasks: list[NewTask], notification: Notification) -> NewTask:
    """Create the task that sends one message once all of `tasks` have finished.

    It has no name or labels, so that searches by name or label return only the user's own tasks.
    """
    first = tasks[0].spec
    assert first.notify is not None
    if len(tasks) == 1:
        run = ""
        title = first.name or command_text(replace(first, params=b""))
    else:
        runs = {task.spec.labels.get("run", "") for task in tasks}
        run = runs.pop() if len(runs) == 1 else ""
        title = run or f"{len(tasks):,} tasks"
    ids = {task.id for task in tasks}
    is_self_contained = all(condition.id in ids for task in tasks for condition in task.spec.after)
    subject = {"title": title[:TITLE_CHARS_MAX], "run": run, "is_self_contained": is_self_contained}
    spec = TaskSpec(
        NOTIFY,
        queue=NOTIFY,
        owner=first.owner,
        submitted_s=first.submitted_s,
        params=msgspec.json.encode(subject),
        timeout_s=TIMEOUT_S,
        retries=RETRIES,
        backoff=BACKOFF,
        retry_of=first.notify.task,
        after=tuple(Condition(task.id, allows_failure=True) for task in tasks),
        notify=notification,
        origin=first.origin,
    )
    return NewTask(_notify_id(tasks[0].id), spec, encode(spec))


def _notify_id(task_id: bytes) -> bytes:
    """Derive the ID of a task's `notify` task. Hashing makes this idempotent across repeated requests."""
    return run_ids(blake2s(task_id).digest(), int.from_bytes(task_id[:6]) / 1000).id(0)
