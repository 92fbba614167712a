"""The request for a stream into a running command: for `taskd exec`, `taskd run -t` and `--port`."""

from __future__ import annotations

import secrets

from taskd.api.bodies import answer
from taskd.api.selection import find_row
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.core.tasks.arrays import is_array
from taskd.core.tasks.constraints import EXEC_LABEL, EXEC_OFF, FILES_LABEL
from taskd.core.tasks.spec import TaskSpec, TaskState, decode_record, decode_spec
from taskd.errors import Conflict, Forbidden, Unavailable
from taskd.protocol.messages import id_text
from taskd.schema.tasks import NewStream


async def open_stream(request: ApiRequest, service: Service) -> ApiResponse:
    """Ask the shim of the task to connect to a new stream, and answer with the secret name of that stream."""
    row = await find_row(request, service)
    if row.owner != request.caller.user:  # An administrator would act as another user, with that user's secrets.
        raise Forbidden(f"the task belongs to {row.owner}, and only its owner may enter it")
    _check_spec(decode_spec(row.spec), request)
    if is_array(row.id):
        raise Conflict(f"this is an array: name one of its tasks, such as {id_text(row.id)[-8:]}.1")
    attempt = decode_record(row.record).open_attempt
    if attempt is None:
        raise Conflict(f"the task is not running: its state is {TaskState(row.state).word}")
    worker = next((node for node in service.cluster.nodes() if node.node_id == attempt.worker), None)
    if worker is not None and worker.labels.get(EXEC_LABEL) == EXEC_OFF:
        raise Forbidden(f"{worker.name} does not let anybody enter its tasks: see [worker] allow_exec")
    stream = secrets.token_hex(16)
    if worker is None or FILES_LABEL not in worker.labels or not await service.tasks.enter(attempt.key(row.id), stream):
        raise Unavailable("the worker of the task is not connected, or cannot reach the leader's port for files")
    return answer(NewStream(stream, worker.name), did=f"entered task {id_text(row.id)} on {worker.name}")


def _check_spec(spec: TaskSpec, request: ApiRequest) -> None:
    if request.origin == "worker" and spec.origin != "worker":
        raise Forbidden("the task was submitted on a machine with a scheduler: enter it from such a machine")
    if request.caller.is_remote or request.caller.token:  # A standby relays only the id of a token.
        raise Forbidden("a task cannot be entered over HTTPS: log in to a machine of the cluster, for example with ssh")
    if spec.type != "command":
        raise Conflict("only a command can be entered, because other tasks share their processes")
