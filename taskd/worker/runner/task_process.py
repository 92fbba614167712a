"""A supervised process that serves handler, function or HTTP calls, and the worker's ends of its connections.

Its runner decides when to start, reuse or stop it.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from typing import Self

from msgspec.structs import replace

from taskd.worker.runner.channels import AnswerPipe, RequestSocket, sending_socket
from taskd.worker.runner.output.memory_capture import make_file
from taskd.worker.runner.supervisor_client import ProcessOwner, SupervisorClient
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
        self._pipes: list[AnswerPipe] = []
        with self:
            self.stdout = self._output_file(f"taskd-{kind}-stdout")
            self.stderr = self._output_file(f"taskd-{kind}-stderr")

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

    def add_answers(self, on_frame: Callable[[bytes], None], on_unreadable: Callable[[], None]) -> AnswerPipe:
        """Give the process a pipe for its replies."""
        pipe = self._worker_ends.enter_context(closing(AnswerPipe(on_frame, on_unreadable)))
        self._pipe_positions.append(len(self._passed_descriptors))
        self._pipes.append(pipe)
        self.add_file(pipe.their_end)
        return pipe

    def add_requests(self) -> RequestSocket:
        """Give the process a socket from which it reads frames."""
        requests = self._worker_ends.enter_context(closing(RequestSocket()))
        self.add_file(requests.their_end)
        return requests

    def add_packets(self) -> socket.socket:
        """Give the process a socket from which it reads single messages."""
        ours, theirs = sending_socket(socket.SOCK_SEQPACKET)
        self.add_file(theirs)
        return self._worker_ends.enter_context(ours)

    def at_close(self, close: Callable[[], object]) -> None:
        """Register a callback that runs when the connections are closed."""
        self._worker_ends.callback(close)

    def start(
        self, message: StartProcess, owner: ProcessOwner, stored: Sequence[int] = (), *, shares_output: bool = False
    ) -> None:
        """Ask the supervisor to start the process.

        Args:
            message: The start request. Its descriptor fields are filled in here.
            input_fds: Descriptors for the shim. The caller closes them.
            shares_output: Let the process write directly to the worker's files rather than through its shim. Use this
                only for the administrator's code.
        """
        for descriptor in stored:
            self.add_file(os.dup(descriptor))
        # The positions of the files that the shim replaces with pipes. Positions 0 and 1 are stdout and stderr.
        piped = tuple(self._pipe_positions) if shares_output else (0, 1, *self._pipe_positions)
        self._process_ends.pop_all()  # The supervisor takes ownership of these descriptors.
        message = replace(message, descriptors=len(self._passed_descriptors), stored=len(stored), piped=piped)
        self._supervisor.start(message, owner, self._passed_descriptors)

    def _output_file(self, name: str) -> int:
        """Create an in-memory file for the process's stdout or stderr, and return the worker's descriptor for it."""
        descriptor = make_file(name)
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

    def read_rest(self) -> None:
        """Read any remaining replies that the process sent before it exited."""
        for pipe in self._pipes:
            pipe.read_rest()

    def close(self) -> None:
        """Close the connections once the process has exited."""
        self._process_ends.close()
        self._worker_ends.close()
