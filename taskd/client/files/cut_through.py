"""Prefetches results: the local node downloads them into its cache while the worker is still uploading.

Nothing is written to the user's directory until the task has finished. This is best effort: after any failure, the
fetch downloads the results normally. An HTTPS client has no local node, and prefetches nothing.
"""

from contextlib import suppress
from threading import Thread

from taskd.client.http1 import quote
from taskd.client.request import HttpRequest, Json
from taskd.client.result_stream import wait_for_result
from taskd.client.transport import Transport
from taskd.errors import TaskdError
from taskd.files.archive import PREFETCH_QUERY
from taskd.util.system.paths import files_socket

REQUEST_S_MAX = 1.0  # By then the next progress report is due, which repeats the request.


def prefetch_results(api: Transport, progress: Json) -> None:
    """Make the local node start caching a task's result archive while the worker is still uploading it.

    Best effort, and does not wait for the download. A no-op over HTTPS, where there is no local node.
    """
    if not progress.get("archive") or api.is_remote:
        return
    request = HttpRequest("POST", f"/v1/files/{quote(progress['archive'])}?{PREFETCH_QUERY}", timeout_s=REQUEST_S_MAX)
    with suppress(TaskdError, OSError), Transport(files_socket(api.path)) as transport:
        transport.request(request)


def prefetch_in_background(api: Transport, task_id: str) -> None:
    """Call `prefetch_results` from a thread until the task finishes, for callers that do not read progress."""

    def watch() -> None:
        # Use a separate transport, so that `api.on_retry` does not report each outage twice.
        with suppress(TaskdError, OSError), Transport(api.path, retry_timeout_s=api.retry_timeout_s) as transport:
            wait_for_result(transport, task_id, lambda _, progress: prefetch_results(api, progress))

    if not api.is_remote:
        Thread(target=watch, name="taskd-prefetch", daemon=True).start()
