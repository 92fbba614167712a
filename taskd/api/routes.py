"""The route table, used for both dispatch and the OpenAPI description.

A path has at most one variable, `{id}`, as its third or fourth segment. A literal segment in that position takes
precedence.
"""

from functools import cache
from typing import Any
from urllib.parse import unquote

from taskd.api import selection
from taskd.api.bodies import NDJSON
from taskd.api.endpoints import (
    checkpoint,
    clean,
    cluster,
    curves,
    directories,
    jobs,
    live,
    output,
    queues,
    results,
    retry,
    schedules,
    services,
    streams,
    tasks,
    usage,
    wait,
)
from taskd.api.endpoints.exec import exec_after_end
from taskd.api.openapi import generate_openapi
from taskd.api.route import Route
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.api.streams import EVENTS_TYPE
from taskd.api.submit import files
from taskd.errors import MethodNotAllowed, NotFound
from taskd.schema import cluster as ct
from taskd.schema import directories as dt
from taskd.schema import jobs as jt
from taskd.schema import live as lt
from taskd.schema import schedules as st
from taskd.schema import tasks as t
from taskd.schema.curves import TaskCurves
from taskd.schema.services import DeregisteredService, RegisteredService, ServiceList, ServiceRequest
from taskd.schema.usage import UsageReport

JSON = "application/json"
TEXT = "text/plain"
TAR = cluster.TAR_TYPE


@cache
def openapi_document() -> bytes:
    return generate_openapi(ROUTES)


async def openapi(request: ApiRequest, service: Service) -> ApiResponse:
    """The OpenAPI description."""
    return ApiResponse(body=openapi_document())


_SUBMIT_ERRORS = (409, 413, 429, 507)
_TASK_ERRORS = (404, 409)

ROUTES: tuple[Route, ...] = (
    Route(
        "POST", "/v1/tasks", tasks.submit, "Submit one task or a list; if one is rejected, all are",
        {JSON: (t.Accepted, t.AcceptedResults), NDJSON: (t.Accepted, t.TaskResult)},
        (tasks.WAIT, tasks.STREAM, tasks.KEY), t.Submission | list[t.Submission], errors=_SUBMIT_ERRORS,
        creates_tasks=True, resumes="results", is_mutating=True, allows_restricted=True,
    ),
    Route(
        "GET", "/v1/tasks", tasks.list_tasks, "List tasks, newest first", {JSON: (t.TaskPage,)},
        (tasks.STATE, tasks.QUEUE, tasks.TYPE, tasks.LABEL, tasks.OWNER, tasks.NAME, tasks.IN, tasks.CURSOR,
         tasks.LIMIT, tasks.SEARCH_TIME, tasks.TICK, tasks.ENDED_WITHIN, tasks.ARRAYS),
        errors=_TASK_ERRORS, reads=selection.reads_any_task, allows_restricted=True,
    ),
    Route(
        "POST", "/v1/tasks/plan", tasks.plan,
        "Validate a submission and show the resulting task, without submitting it",
        {JSON: (t.Plan,)}, body=t.Submission | list[t.Submission], errors=(413,),
    ),
    Route(
        "POST", wait.WAIT_PATH, wait.wait, "Wait until tasks have finished",
        {JSON: (t.Waited,), NDJSON: (t.TaskResult,)}, body=t.WaitRequest, errors=(404, 409, 413),
        reads=wait.awaited_ids, resumes="results", allows_restricted=True,
    ),
    Route(
        "POST", "/v1/tasks/cancel", tasks.cancel_selected, "Cancel the unfinished tasks of a selection",
        {JSON: (t.AffectedTasks,)}, body=t.Selection, errors=(404, 409, 413), is_mutating=True, allows_restricted=True,
    ),
    Route(
        "POST", "/v1/tasks/retry", retry.retry_selected, "Retry the finished tasks of a selection as new tasks",
        {JSON: (t.RetriedTasks,)}, body=t.RetryRequest, errors=(404, *_SUBMIT_ERRORS), creates_tasks=True,
        is_mutating=True,
        allows_restricted=True,
    ),
    Route(
        "POST", "/v1/tasks/retry-plan", retry.plan_retry, "The tasks of a retry whose files can be replaced",
        {JSON: (t.RetryPlan,)}, body=t.Selection, errors=(404, 409, 413), creates_tasks=True, allows_restricted=True,
    ),
    Route(
        "GET", "/v1/tasks/{id}", tasks.show, "Show a task in full", {JSON: (t.TaskDetail,)},
        (tasks.WITH_STORED,), errors=_TASK_ERRORS, reads=selection.ids_in_path, allows_restricted=True,
    ),
    Route(
        "GET", "/v1/tasks/{id}/attempts", tasks.attempts, "All attempts of a task", {JSON: (t.Attempts,)},
        errors=_TASK_ERRORS, reads=selection.ids_in_path, allows_restricted=True,
    ),
    Route(
        "GET", "/v1/tasks/{id}/output", output.output, "A task's standard output and standard error",
        {TEXT: (), NDJSON: (t.OutputPart,)},
        (output.STREAM, output.AS_LINES, output.FOLLOW, output.OFFSET, output.ATTEMPT),
        errors=_TASK_ERRORS, reads=selection.ids_in_path, allows_restricted=True,
    ),
    Route(
        "GET", "/v1/tasks/{id}/result", wait.result, "The result of a task, or its state", {JSON: (t.TaskResult,)},
        (wait.WAIT,), errors=_TASK_ERRORS, reads=selection.ids_in_path, allows_restricted=True,
    ),
    Route(
        "GET", "/v1/tasks/{id}/results", results.results, "The results of an array, one line per task",
        {NDJSON: (t.TaskResult,)},
        (results.WITH_ARRAY, results.WITH_HIDDEN, results.WITHOUT_METRICS, results.NUMBERS, results.PREFER),
        errors=_TASK_ERRORS, reads=selection.ids_in_path, allows_restricted=True,
    ),
    Route(
        "GET", "/v1/tasks/{id}/curves", curves.curves,
        "The metrics that a command printed, as curves. For an array, one line per task",
        {NDJSON: (TaskCurves,)}, (results.NUMBERS, curves.POINTS), errors=_TASK_ERRORS,
    ),
    Route(
        "GET", "/v1/tasks/{id}/explain", tasks.explain, "Why a task is waiting", {JSON: (t.Explanation,)},
        errors=_TASK_ERRORS,
    ),
    Route(
        "POST", "/v1/tasks/{id}/cancel", tasks.cancel, "Cancel a task", {JSON: (t.AffectedTasks,)}, errors=_TASK_ERRORS,
        is_mutating=True, allows_restricted=True,
    ),
    Route(
        "POST", "/v1/tasks/{id}/retry", retry.retry, "Retry a finished task with its original files",
        {JSON: (t.RetriedTasks,)}, errors=(404, *_SUBMIT_ERRORS), creates_tasks=True, is_mutating=True,
        allows_restricted=True,
    ),
    Route(
        "GET", "/v1/tasks/{id}/checkpoint", checkpoint.checkpoint, "The state from which the next attempt resumes",
        {JSON: (t.Checkpoint,)}, errors=_TASK_ERRORS,
    ),
    Route(
        "GET", "/v1/tasks/{id}/files", files.returned_files, "The files that a task returned, as a tar file",
        {TAR: ()}, needs_leader=False, errors=(*_TASK_ERRORS, 503, 507),
    ),
    Route(
        "POST", "/v1/tasks/{id}/streams", streams.open_stream,
        "Open a stream into a running command, for `taskd exec`, a terminal or a port. Only for its owner",
        {JSON: (t.NewStream,)}, errors=(*_TASK_ERRORS, 503), is_mutating=True,
    ),
    Route(
        "GET", "/v1/tasks/{id}/directory", directories.list_files,
        "The files that a command left on its worker. Only for its owner",
        {JSON: (dt.DirectoryListing,)}, (output.ATTEMPT,), errors=_TASK_ERRORS,
    ),
    Route(
        "POST", "/v1/tasks/{id}/directory/archive", directories.pack_files,
        "Pack files of a running or finished command. Only for its owner",
        {JSON: (dt.PackedFiles,)}, (output.ATTEMPT,), dt.PackRequest, errors=(*_TASK_ERRORS, 413),
    ),
    Route(
        "GET", "/v1/streams/{id}", directories.read_stream, "Download a large archive of a command's directory, once",
        {TAR: ()}, needs_leader=False, errors=(*_TASK_ERRORS, 503),
    ),
    Route(
        "POST", "/v1/tasks/directories", directories.locate, "Which workers still have the directories of these tasks",
        {JSON: (dt.Directories,)}, body=dt.DirectoriesRequest, errors=(*_TASK_ERRORS, 413),
    ),
    Route(
        "POST", "/v1/tasks/{id}/exec", exec_after_end,
        "Submit a command that runs in a finished command's directory. Only for its owner",
        {JSON: (dt.ExecAccepted,)}, body=dt.ExecRequest, errors=(404, *_SUBMIT_ERRORS), creates_tasks=True,
        is_mutating=True,
    ),
    Route(
        "POST", "/v1/tasks/clean", clean.clean,
        "Delete the kept directories and the stored files of finished tasks. Only for owners and administrators",
        {JSON: (dt.Cleaned,)}, body=t.Selection, errors=(*_TASK_ERRORS, 413), is_mutating=True,
    ),
    Route(
        "POST", "/v1/jobs/list", jobs.list_jobs, "List Slurm jobs and their array tasks, one per line",
        {NDJSON: (jt.JobView,)}, body=jt.JobSelection, errors=(413,),
    ),
    Route(
        "POST", "/v1/jobs/signal", jobs.signal_jobs, "Send a signal to running Slurm jobs",
        {JSON: (t.AffectedTasks,)}, body=jt.SignalRequest, errors=(413,), is_mutating=True,
    ),
    Route(
        "POST", "/v1/jobs/requeue", jobs.requeue_jobs,
        "Stop running attempts of Slurm jobs, so that the jobs run again",
        {JSON: (t.AffectedTasks,)}, body=jt.JobAttempts, errors=(409, 413), is_mutating=True,
    ),
    Route(
        "GET", "/v1/files", files.file_store, "How much of the file store each owner uses", {JSON: (ct.FileStore,)},
        needs_admin=True,
    ),
    Route(
        "PUT", "/v1/files/{id}", files.put_files, "Store an archive of files for tasks", {JSON: (dict[str, int],)},
        takes_archive=True, needs_leader=False, is_mutating=True, errors=(404, 408, 409, 413, 503, 507),
    ),
    Route(
        "GET", "/v1/files/{id}", files.get_files, "An archive from the file store", {TAR: ()},
        needs_leader=False, errors=(404, 503, 507),
    ),
    Route("GET", "/v1/nodes", cluster.nodes, "All nodes, including those that are offline", {JSON: (ct.Nodes,)}),
    Route("GET", "/v1/nodes/{id}", cluster.node, "One node", {JSON: (ct.NodeView,)}, errors=_TASK_ERRORS),
    Route(
        "POST", "/v1/nodes/{id}/drain", cluster.drain, "Stop assigning new tasks to a node; running tasks continue",
        {JSON: (ct.NodeView,)}, body=t.DrainRequest, body_may_be_empty=True, needs_admin=True, errors=_TASK_ERRORS,
        is_mutating=True,
    ),
    Route(
        "POST", "/v1/nodes/{id}/resume", cluster.resume, "Return a drained node to service", {JSON: (ct.NodeView,)},
        needs_admin=True, errors=_TASK_ERRORS,
        is_mutating=True,
    ),
    Route(
        "POST", "/v1/nodes/{id}/forget", cluster.forget,
        "Forget a node, or all nodes with this name, if offline and without tasks",
        {JSON: (ct.NodeView,)}, needs_admin=True, errors=_TASK_ERRORS, is_mutating=True,
    ),
    Route(
        "POST", "/v1/node/pause", cluster.pause,
        "Stop starting new tasks on this node for a few hours. For administrators and [worker] pause_group",
        {JSON: (ct.OwnWorker,)}, body=ct.PauseRequest, body_may_be_empty=True, needs_leader=False, errors=(409,),
        is_mutating=True,
    ),
    Route(
        "POST", "/v1/node/reload", cluster.reload,
        "Reload the key, the settings, the certificate and the handlers of this node, as SIGHUP does",
        {JSON: (ct.Reloaded,)}, needs_admin=True, needs_leader=False, errors=(409,), is_mutating=True,
    ),
    Route(
        "POST", "/v1/node/resume", cluster.end_pause, "Resume starting new tasks on this node",
        {JSON: (ct.OwnWorker,)}, needs_leader=False,
        errors=(409,), is_mutating=True,
    ),
    Route(
        "PUT", "/v1/node/services/{id}", services.register,
        "Register a service with this machine's worker. For administrators and [api.restricted_users]",
        {JSON: (RegisteredService,)}, (services.OWNER,), ServiceRequest, needs_leader=False, errors=(409, 503),
        is_mutating=True, allows_restricted=True,
    ),
    Route(
        "DELETE", "/v1/node/services/{id}", services.deregister,
        "Deregister a service and wait for its in-flight calls. The status is 409 if some remain after `wait`",
        {JSON: (DeregisteredService,)}, (services.URL, services.WAIT, services.OWNER), needs_leader=False,
        errors=(404, 409, 503), is_mutating=True, allows_restricted=True,
    ),
    Route(
        "GET", "/v1/services", services.list_services,
        "The instances and types of services and Python handlers, with their call statistics",
        {JSON: (ServiceList,)}, allows_restricted=True,
    ),
    Route(
        "DELETE", "/v1/executors/{id}", cluster.end_executor,
        "Stop the processes that workers keep for a `taskd.Executor`. Its `shutdown` does this",
        {JSON: (ct.NoContent,)}, errors=(404,), is_mutating=True,
    ),
    Route(
        "GET", "/v1/schedules", schedules.list_schedules, "The caller's schedules; for administrators, all",
        {JSON: (st.ScheduleList,)},
    ),
    Route(
        "GET", "/v1/schedules/{id}", schedules.show_schedule, "One schedule", {JSON: (st.ScheduleView,)},
        (schedules.OWNER,), errors=_TASK_ERRORS,
    ),
    Route(
        "PUT", "/v1/schedules/{id}", schedules.put_schedule, "Add or replace a schedule", {JSON: (st.ScheduleView,)},
        (schedules.OWNER,), st.ScheduleRequest, errors=(404, *_SUBMIT_ERRORS), is_mutating=True,
        rejects_task_callers=True,
    ),
    Route(
        "DELETE", "/v1/schedules/{id}", schedules.delete_schedule, "Remove a schedule; its tasks continue",
        {JSON: (st.ScheduleView,)}, (schedules.OWNER,), errors=_TASK_ERRORS, is_mutating=True,
    ),
    Route(
        "POST", "/v1/schedules/{id}/run", schedules.run_schedule, "Start a run of a schedule now",
        {JSON: (t.Accepted,)}, (schedules.OWNER,), errors=(404, *_SUBMIT_ERRORS), creates_tasks=True, is_mutating=True,
    ),
    Route("GET", "/v1/queues", queues.queues, "All queues, with their settings", {JSON: (ct.Queues,)}),
    Route("GET", "/v1/queues/{id}", queues.queue, "One queue", {JSON: (ct.QueueView,)}, errors=(404,)),
    Route(
        "PUT", "/v1/queues/{id}", queues.set_queue, "Change the settings of a queue", {JSON: (ct.QueueView,)},
        body=ct.QueueRequest, needs_admin=True, errors=(507,), is_mutating=True,
    ),
    Route(
        "DELETE", "/v1/queues/{id}", queues.remove_queue, "Remove a queue's settings; its tasks remain",
        {JSON: (ct.QueueView,)}, needs_admin=True, errors=(404,), is_mutating=True,
    ),
    Route("GET", "/v1/limits", queues.limits, "Limits used by unfinished tasks", {JSON: (ct.Limits,)}),
    Route(
        "GET", "/v1/usage", usage.usage, "Resources that tasks reserved and used, per user, queue or machine",
        {JSON: (UsageReport,)}, (usage.SINCE, usage.UNTIL, usage.BY),
    ),
    Route("GET", "/v1/handlers", cluster.handlers, "The types of tasks that handlers run", {JSON: (ct.Handlers,)}),
    Route(
        "GET", "/v1/events", cluster.events, "All changes from now on, as server-sent events",
        {EVENTS_TYPE: (ct.EventView,)}, (cluster.KIND, cluster.TASK), errors=_TASK_ERRORS,
        resumes="events",
    ),
    Route(
        "GET", "/v1/live", live.live, "The cluster at a glance, whenever it changes, as server-sent events",
        {EVENTS_TYPE: (lt.Live,)}, resumes="events",
    ),
    Route("GET", "/v1/failures", live.failures, "The newest failures, by cause", {JSON: (lt.Failures,)}),
    Route(
        "GET", "/v1/me", live.me, "The caller's identity and permissions", {JSON: (lt.Me,)}, needs_leader=False,
        allows_restricted=True,
    ),
    Route(
        "GET", "/v1/cluster", cluster.cluster, "The cluster: health, leader, and which schedulers have a replica",
        {JSON: (ct.ClusterView,)}, (cluster.OWN,), needs_leader=False, allows_peers=True,
    ),
    Route(
        "GET", "/healthz", cluster.health, "Whether this daemon is responding", {JSON: (ct.Health,)},
        needs_leader=False,
        allows_restricted=True,
    ),
    Route(
        "GET", "/readyz", cluster.ready, "Whether this node can serve requests", {JSON: (ct.Ready,)}, (cluster.OWN,),
        needs_leader=False, other_responses={503: ct.Ready},
    ),
    Route(
        "GET", "/v1/backup", cluster.backup, "A consistent backup of this scheduler, as a tar file",
        {TAR: ()}, needs_leader=False, needs_admin=True, exposes_all_data=True, errors=(409, 507),
    ),
    Route("GET", "/metrics", cluster.metrics, "Metrics for Prometheus", {TEXT: ()}, needs_leader=False),
    Route(
        "GET", "/openapi.json", openapi, "This description", {JSON: (dict[str, Any],)}, needs_leader=False,
        allows_restricted=True,
    ),
    Route("GET", "/", cluster.root, "Index of the API", {JSON: (ct.ApiIndex,)}, needs_leader=False),
)  # fmt: skip


def find_route(method: str, path: str) -> tuple[Route, str]:
    """Return the route for a request and the value of its path variable. Raises NotFound, MethodNotAllowed."""
    methods, argument = _find_methods(path, method)
    if not methods:
        raise NotFound(f"path {path} not found; GET /openapi.json lists all paths")
    route = methods.get(method)
    if route is None:
        raise MethodNotAllowed(f"{path} takes {' and '.join(methods)}, not {method}")
    return route, argument


def takes_archive(method: str, path: str) -> bool:
    """Whether the body of a request is an archive, which must not be read into memory."""
    route = _find_methods(path, method)[0].get(method)
    return route is not None and route.takes_archive


def allowed_methods(path: str) -> tuple[str, ...]:
    """Return the methods that a path accepts, or () if there is no such path."""
    return tuple(_find_methods(path)[0])


def _find_methods(path: str, method: str = "") -> tuple[dict[str, Route], str]:
    """Return a path's routes by HTTP method (empty if none match), and the value of its `{id}`.

    A literal path takes precedence only for its own methods, so that `GET /v1/tasks/clean` finds a task named "clean".
    """
    methods = _FIXED_ROUTES.get(path)
    if methods is not None and method in methods:
        return methods, ""
    segments = path.split("/", 5)
    for index in range(3, min(len(segments), 5)):
        by_id = _PARAMETERIZED_ROUTES.get("/".join([*segments[:index], "{id}", *segments[index + 1 :]]))
        if by_id is not None and segments[index]:
            return {**by_id, **(methods or {})}, unquote(segments[index])
    return methods or {}, ""


_FIXED_ROUTES: dict[str, dict[str, Route]] = {}
_PARAMETERIZED_ROUTES: dict[str, dict[str, Route]] = {}
for _route in ROUTES:
    (_PARAMETERIZED_ROUTES if "{id}" in _route.path else _FIXED_ROUTES).setdefault(_route.path, {})[_route.method] = (
        _route
    )
