"""Uses a shim to list or pack the files in a command's directory, which the worker itself cannot read."""

import asyncio
import secrets
import socket
from collections.abc import Callable

from taskd.core.tasks.spec import DIRECTORY_GONE, ErrorInfo, decode_report
from taskd.errors import NotFound, Unavailable
from taskd.files.directory_query import FileQuery
from taskd.files.keys import task_key
from taskd.worker.runner.base import WorkerContext
from taskd.worker.runner.supervisor_client import SupervisorClient
from taskd.worker.supervisor.messages import ProcessExited, ProcessStarted, ReadRequest, StartProcess, encode

RECEIVE_BYTES = 64 << 10


class DirectoryReader:
    """Runs a shim that reads one directory (worker/supervisor/shim/reader.py). Uses no slot. Implements
    ProcessListener.

    Args:
        files: The file server's socket path and the secret that signs task keys.
        on_done: Called once when the shim exits. If it streams an archive, this is after its response.
    """

    def __init__(
        self, context: WorkerContext, supervisor: SupervisorClient, files: tuple[str, str], on_done: Callable[[], None]
    ) -> None:
        self._context = context
        self._supervisor = supervisor
        self._files = files
        self._name = f"reader-{secrets.token_hex(8)}"
        self._error: asyncio.Future[ErrorInfo | None] = asyncio.get_running_loop().create_future()
        self._error.add_done_callback(lambda _: on_done())

    async def run_query(self, query: FileQuery) -> bytes:
        """Run a shim to list or pack files in a command's directory, and return a msgpack-encoded FoundFiles.

        Raises NotFound if the directory is gone, and Unavailable on any other failure.
        """
        try:
            local, remote = socket.socketpair()
        except OSError as socket_error:
            self._error.set_result(None)
            raise Unavailable(str(socket_error)) from None
        response = bytearray()
        with local:
            local.setblocking(False)
            self._supervisor.start(self._start_message(query), self, [remote.detach()])
            try:
                while chunk := await asyncio.get_running_loop().sock_recv(local, RECEIVE_BYTES):
                    response += chunk
            except asyncio.CancelledError:
                self._supervisor.kill(self._name)
                raise
        if response:
            return bytes(response)
        error = await asyncio.shield(self._error) or ErrorInfo("", "the worker is stopping")
        raise (NotFound if error.type == DIRECTORY_GONE else Unavailable)(error.message)

    def _start_message(self, query: FileQuery) -> StartProcess:
        """Build the supervisor request that starts the shim for this query."""
        directory = query.directory
        files_socket, secret = self._files
        return StartProcess(
            name=self._name,
            command=encode(ReadRequest(query, files_socket, task_key(secret, owner="", origin="worker"))),
            descriptors=1,
            user=directory.owner if self._context.runs_as_submitter else "",
            owner=directory.owner,
            origin=directory.origin,
            directory=directory.fence,
        )

    def on_started(self, start_event: ProcessStarted) -> None:
        """No-op: only the shim's response and exit matter."""
        pass

    def on_exited(self, exit_event: ProcessExited) -> None:
        """Record the shim's error, if any, for `run_query`. This also triggers `on_done`."""
        self._error.set_result(decode_report(exit_event.report).error)

    def on_lost(self, name: str, error: ErrorInfo) -> None:
        """Record for `run_query` that the supervisor is gone. This also triggers `on_done`."""
        self._error.set_result(error)
