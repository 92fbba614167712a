"""A supervised process that serves handler, function or HTTP calls, and the worker's ends of its connections.

Its runner decides when to start, reuse or stop it.
"""

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from typing import Self

from msgspec.structs import replace

from taskd.worker.runner.channels import RequestSocket, ResponsePipe, sending_socket
from taskd.worker.runner.output.memory_capture import create_memory_file
from taskd.worker.runner.supervisor_client import ProcessListener, SupervisorClient
from taskd.worker.supervisor.messages import StartProcess


class TaskProcess:
    """A supervised process and its connections to the worker.

    Add the connections inside a `with` block, and call `start` last. An exception in the block closes everything. The
    process gets stdout and stderr, followed by the connections as descriptors 3, 4 and so on, in the order they were
    added. The constructor and the setup methods raise OSError.

    Args:
        name: Identifies the process to the supervisor.
        kind: A label used in the names of its in-memory output files.
    """

    def __init__(self, supervisor: SupervisorClient, name: str, kind: str) -> None:
        self.name = name
        self._supervisor = supervisor
        self._worker_ends = ExitStack()
        self._process_ends = ExitStack()
        self._passed_descriptors: list[int] = []
        self._pipe_positions: list[int] = []
        self._pipes: list[ResponsePipe] = []
        with self:
            self.stdout = self._add_output_file(f"taskd-{kind}-stdout")
            self.stderr = self._add_output_file(f"taskd-{kind}-stderr")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        if error_type is not None:
            self.close()

    # -- Setup ---------------------------------------------------------------------------------------------------------

    def add_file(self, descriptor: int) -> int:
        """Pass a descriptor to the process. Takes ownership of it and returns it."""
        self._process_ends.callback(os.close, descriptor)
        self._passed_descriptors.append(descriptor)
        return descriptor

    def add_reply_pipe(self, on_frame: Callable[[bytes], None], on_unreadable: Callable[[], None]) -> ResponsePipe:
        """Give the process a pipe for its replies, as its next file descriptor.

        `on_frame` gets each reply. `on_unreadable` is called if one cannot be decoded, and reading then stops.
        """
        pipe = self._worker_ends.enter_context(closing(ResponsePipe(on_frame, on_unreadable)))
        self._pipe_positions.append(len(self._passed_descriptors))
        self._pipes.append(pipe)
        self.add_file(pipe.child_fd)
        return pipe

    def add_request_socket(self) -> RequestSocket:
        """Give the process a socket from which it reads frames."""
        requests = self._worker_ends.enter_context(closing(RequestSocket()))
        self.add_file(requests.child_fd)
        return requests

    def add_packet_socket(self) -> socket.socket:
        """Give the process a socket from which it reads single messages."""
        worker_end, process_end = sending_socket(socket.SOCK_SEQPACKET)
        self.add_file(process_end)
        return self._worker_ends.enter_context(worker_end)

    def add_close_callback(self, callback: Callable[[], object]) -> None:
        self._worker_ends.callback(callback)

    def start(
        self,
        message: StartProcess,
        listener: ProcessListener,
        input_fds: Sequence[int] = (),
        *,
        shares_output: bool = False,
    ) -> None:
        """Ask the supervisor to start the process.

        Args:
            message: The start request. Its descriptor fields are filled in here.
            input_fds: Descriptors for the shim. The caller closes them.
            shares_output: Let the process write directly to the worker's files rather than through its shim. Use this
                only for the administrator's code.
        """
        for descriptor in input_fds:
            self.add_file(os.dup(descriptor))
        # The positions of the files that the shim replaces with pipes. Positions 0 and 1 are stdout and stderr.
        piped = tuple(self._pipe_positions) if shares_output else (0, 1, *self._pipe_positions)
        self._process_ends.pop_all()  # The supervisor takes ownership of these descriptors.
        message = replace(
            message, descriptors=len(self._passed_descriptors), input_fd_count=len(input_fds), piped=piped
        )
        self._supervisor.start(message, listener, self._passed_descriptors)

    def _add_output_file(self, name: str) -> int:
        """Create an in-memory file for the process's stdout or stderr, and return the worker's descriptor for it."""
        descriptor = create_memory_file(name)
        self._worker_ends.callback(os.close, descriptor)
        self.add_file(os.dup(descriptor))
        return descriptor

    # -- Running process -----------------------------------------------------------------------------------------------

    def terminate(self) -> None:
        """Send SIGTERM to the process and its descendants."""
        self._supervisor.terminate(self.name)

    def kill(self) -> None:
        """Kill the process and its descendants."""
        self._supervisor.kill(self.name)

    def check_memory(self, limit_bytes: int) -> None:
        """Kill the process and its descendants if their combined memory usage currently exceeds `limit_bytes`."""
        self._supervisor.check_memory(self.name, limit_bytes)

    def start_grace_period(self, grace_s: float) -> None:
        """Let the descendants of the process outlive it for the next `grace_s`."""
        self._supervisor.start_grace_period(self.name, grace_s)

    def drain_replies(self) -> None:
        """Read any remaining replies that the process sent before it exited."""
        for pipe in self._pipes:
            pipe.read_remaining()

    def close(self) -> None:
        """Close the connections once the process has exited."""
        self._process_ends.close()
        self._worker_ends.close()
