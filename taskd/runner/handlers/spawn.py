"""Starts handler processes through the supervisor, and holds the worker's ends of their connections."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from contextlib import ExitStack

import msgspec

from taskd import subprograms
from taskd.runner.handlers.shared_memory import SharedPage
from taskd.runner.output.memory_capture import make_file
from taskd.runner.supervisor_client import ProcessOwner, SupervisorClient
from taskd.supervisor.messages import CommandLine, StartProcess

_FILES = (3, 4, 5)  # The descriptors of the stream, the control socket and the page in the new process.
_encode = msgspec.msgpack.Encoder().encode


class Spawned:
    """A handler process, and the worker's ends of its connections. Raises OSError.

    The connections are the stream and the control socket (messages.py), which do not block, the shared page
    (shared_memory.py), and the files for stdout and stderr.
    """

    def __init__(
        self, supervisor: SupervisorClient, environment: Mapping[str, str], mark: str, owner: ProcessOwner
    ) -> None:
        self._supervisor = supervisor
        self._name = mark
        with ExitStack() as ours, ExitStack() as theirs:  # The stacks close all files if a step fails.
            page_fd = own(theirs, SharedPage.make())
            self.page = SharedPage(page_fd)
            ours.callback(self.page.close)
            self.stdout_fd = own(ours, make_file("taskd-handler-stdout"))
            self.stderr_fd = own(ours, make_file("taskd-handler-stderr"))
            given = [own(theirs, os.dup(each)) for each in (self.stdout_fd, self.stderr_fd)]
            self.stream, their_stream = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
            ours.enter_context(self.stream)
            given.append(own(theirs, their_stream.detach()))
            self.control, their_control = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            ours.enter_context(self.control)
            given += own(theirs, their_control.detach()), page_fd
            self.control.setblocking(False)
            self._ours = ours.pop_all()
            theirs.pop_all()  # The supervisor takes ownership of these descriptors.
        variables = dict(environment)
        # Pass the loader's variables only to our own user, because other users cannot read the files named there.
        if not supervisor.is_for_others:
            variables = subprograms.environment(variables)
        line = CommandLine(tuple(subprograms.command("handlers", *_FILES)), variables)
        supervisor.start(StartProcess(self._name, _encode(line), len(given)), owner, given)

    def kill(self) -> None:
        """Kill the process and its descendants."""
        self._supervisor.kill(self._name)

    def check_memory(self, limit_bytes: int) -> None:
        """Kill the process and its descendants if together they use more than `limit_bytes` now."""
        self._supervisor.check_memory(self._name, limit_bytes)

    def close(self) -> None:
        """Close the connections, after the process has ended."""
        self._ours.close()


def own(stack: ExitStack, descriptor: int) -> int:
    """Close `descriptor` when `stack` exits."""
    stack.callback(os.close, descriptor)
    return descriptor
