"""Makes a task with missing inputs wait rather than fail while another scheduler may still have them.

A worker can only report that no reachable scheduler has the results or files. Only the leader knows whether every
scheduler was reachable. Until then the attempt counts as rejected, so it shows up in the status and is retried with
backoff.
"""

from msgspec.structs import replace

from taskd.core.tasks.spec import INPUTS_MISSING, NO_INPUTS, Outcome, decode_report, encode, error_info
from taskd.core.tasks.task import Task
from taskd.errors import short_list
from taskd.protocol.messages import AttemptEnded
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.disk.nodes import OUT_OF_SYNC_S_MAX
from taskd.scheduler.replication.standby_tracker import StandbyTracker

LISTED_NAMES_MAX = 3


def classify_missing_inputs(
    task: Task, result: AttemptEnded, context: LeaderContext, standbys: StandbyTracker, now: float
) -> AttemptEnded:
    """Decide whether an attempt that could not get its input files is requeued or fails. Return its result.

    It is requeued if another scheduler may have the files: one that is offline, or joined after the dispatch. Results
    with any other error are returned unchanged.
    """
    report = decode_report(result.report)
    if report.error is None or report.error.type != INPUTS_MISSING:
        return result
    message = report.error.message
    attempt = task.record.attempts[-1]
    # Even with a shared database, each scheduler has its own files.
    offline = context.scheduler.nodes.recently_seen(context.utc(now), exclude=(context.term.node_id, *standbys.in_sync))
    if offline:
        names = short_list([row.name for row in offline], LISTED_NAMES_MAX)
        explanation = (
            f"The task waits for {names}, which may have them, until that scheduler has been offline for "
            f"{OUT_OF_SYNC_S_MAX / 86_400:.0f} days. To stop waiting, run: taskd node forget {offline[0].name}"
        )
    elif attempt.term != context.term or attempt.lsn <= standbys.last_joined_lsn or not standbys.has_all_commits(now):
        explanation = "Another scheduler may have just supplied them, so the task will be retried"
    else:
        return replace(result, report=encode(replace(report, error=error_info(NO_INPUTS, message))))
    error = error_info(INPUTS_MISSING, f"{message}. {explanation}")
    return replace(result, outcome=Outcome.RETURNED, report=encode(replace(report, error=error)))
