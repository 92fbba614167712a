"""Task groups: sets of similar tasks whose failures are counted together (scheduler/leader/breakers.py)."""

from taskd.core.tasks.spec import NOTIFY, TaskSpec

# The ID of a sweep or of a single command; or the owner, type and Executor function of calls.
GroupKey = bytes | tuple[str, str, str]

FAILURE_THRESHOLD = 3  # consecutive failures


def task_group_key(task_id: bytes, spec: TaskSpec) -> GroupKey:
    """Return the key of a task's group: an array, or one owner's calls of one handler or function.

    A standalone command or notification is its own group, with `task_id` as the key.
    """
    if spec.array_task is not None:
        return spec.array_task.array
    if spec.type in ("command", NOTIFY):
        return task_id
    function = spec.name if spec.type == "python" else ""
    return spec.owner, spec.type, function
