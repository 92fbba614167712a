"""Forwards requests from a scheduler to the separate worker daemon on the same machine.

On such a machine `taskd.sock` points to the scheduler (default_socket.py), but services register with the worker.
"""

from pathlib import Path
from urllib.parse import urlencode

import aiohttp
from yarl import URL

from taskd.api.dispatch import error_response
from taskd.api.service import ApiRequest, ApiResponse
from taskd.errors import Unavailable
from taskd.util.system.paths import ROLE_SOCKET_NAMES

TIMEOUT_MARGIN_S = 20.0  # Added to the wait that the request specifies.


async def forward_to_local_worker(daemon_socket: str, request: ApiRequest, wait_s: float) -> ApiResponse:
    """Send a request to the worker socket next to `daemon_socket`, as this daemon's user.

    If no worker responds, return a 503 instead of raising, because it is not an error in this daemon.
    """
    path = str(Path(daemon_socket).with_name(ROLE_SOCKET_NAMES["worker"]))
    no_worker = Unavailable(
        f"services register with a worker, but none is responding at {path}",
        advice="start the worker on this machine, or send the request on a worker's machine",
    )
    if path == daemon_socket:
        return error_response(no_worker)
    url = URL.build(scheme="http", host="taskd", path=request.path, query_string=urlencode(request.query), encoded=True)
    timeout = aiohttp.ClientTimeout(total=wait_s + TIMEOUT_MARGIN_S)
    try:
        async with (
            aiohttp.ClientSession(connector=aiohttp.UnixConnector(path), timeout=timeout) as session,
            session.request(request.method, url, data=request.body) as response,
        ):
            return ApiResponse(response.status, response.content_type, await response.read())
    except aiohttp.ClientError, OSError:
        return error_response(no_worker)
