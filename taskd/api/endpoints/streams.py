"""Opens a stream into a running command, for `taskd exec`, `taskd run -t` and `--port`."""

import secrets

from taskd.api.bodies import json_response
from taskd.api.directories import find_callers_command
from taskd.api.service import ApiRequest, ApiResponse, Service
from taskd.core.tasks.constraints import EXEC_LABEL, EXEC_OFF, FILES_LABEL
from taskd.core.tasks.spec import TaskState, decode_record
from taskd.errors import Conflict, Forbidden, Unavailable
from taskd.protocol.messages import id_text
from taskd.schema.cluster import NodeView
from taskd.schema.tasks import NewStream


async def open_stream(request: ApiRequest, service: Service) -> ApiResponse:
    """Have the task's shim connect to a new stream, and respond with the stream's secret name."""
    row = await find_callers_command(request, service)
    if request.caller.is_remote or request.caller.token:  # A standby relays only the token's ID.
        raise Forbidden("cannot exec into a task over HTTPS: log in to a cluster machine, for example with ssh")
    attempt = decode_record(row.record).active_attempt
    if attempt is None:
        raise Conflict(f"the task is not running: its state is {TaskState(row.state).display_name}")
    worker = next((node for node in service.cluster.nodes() if node.node_id == attempt.worker), None)
    if worker is not None:
        check_allows_exec(worker)
    stream = secrets.token_hex(16)
    if worker is None or FILES_LABEL not in worker.labels or not await service.tasks.enter(attempt.key(row.id), stream):
        raise Unavailable(
            "the task's worker is not connected, or cannot reach the leader's file port",
            details={"node": service.cluster.node_name(attempt.worker)},
        )
    return json_response(NewStream(stream, worker.name), audit_note=f"entered task {id_text(row.id)} on {worker.name}")


def check_allows_exec(worker: NodeView) -> None:
    """Raise Forbidden if this worker's settings do not allow entering its tasks."""
    if worker.labels.get(EXEC_LABEL) == EXEC_OFF:
        raise Forbidden(f"exec is disabled on {worker.name}: see [worker] allow_exec")
