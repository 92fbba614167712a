"""Warns when a submission depends on another user's task whose result it will not receive."""

from taskd.api.selection import ROW_BATCH_SIZE
from taskd.api.service import Caller, Service
from taskd.api.unmaterialized_tasks import rows_with_unmaterialized
from taskd.api.visibility import visible_owner
from taskd.core.events import NewTask
from taskd.core.tasks.arrays import short_id
from taskd.errors import short_list

LISTED_MAX = 3


async def hidden_dependency_warnings(tasks: list[NewTask], caller: Caller, service: Service) -> tuple[str, ...]:
    """Return a warning if some of these tasks depend on a task that is hidden from them.

    This applies to administrators too, because a worker fetches a task's inputs without their privileges.
    """
    ids = {condition.id for task in tasks for condition in task.spec.after}
    if not ids or visible_owner(Caller(caller.user, is_admin=False, allowlists=caller.allowlists), service) is None:
        return ()
    stored_ids = sorted(ids - {task.id for task in tasks})
    hidden = []
    for start in range(0, len(stored_ids), ROW_BATCH_SIZE):
        rows = await rows_with_unmaterialized(stored_ids[start : start + ROW_BATCH_SIZE], service)
        hidden += [f"{short_id(row.id)} of {row.owner}" for row in rows if row.owner != caller.user]
    if not hidden:
        return ()
    listed = short_list(hidden, LISTED_MAX)
    return (f"the results of other users' tasks are hidden, so `after` passes on only the state of {listed}",)
