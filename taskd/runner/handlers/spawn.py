"""Starts handler processes through the supervisor, and holds the worker's ends of their connections."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from contextlib import ExitStack, closing
from typing import Protocol

import msgspec

from taskd.runner.channels import AnswerPipe, RequestSocket, own, sending_socket
from taskd.runner.handlers.shared_memory import SharedPage
from taskd.runner.output.memory_capture import make_file
from taskd.runner.supervisor_client import ProcessOwner, SupervisorClient
from taskd.supervisor.messages import CommandLine, StartProcess
from taskd.system import subprograms

_FILES = (3, 4, 5, 6, 7)  # The descriptors of the two pipes, the two sockets and the page in the new process.
_PIPED = (2, 3)  # the positions of the pipes, after stdout and stderr
_encode = msgspec.msgpack.Encoder().encode


class ProcessListener(ProcessOwner, Protocol):
    """Receives what a handler process sends: see AnswerPipe."""

    def on_results(self, frame: bytes) -> None: ...

    def on_notice(self, frame: bytes) -> None: ...

    def on_unreadable(self) -> None: ...


class Spawned:
    """A handler process, and the worker's ends of its connections. Raises OSError.

    The connections are two sockets and two pipes (messages.py), the shared page (shared_memory.py), and the files for
    stdout and stderr.
    """

    def __init__(
        self, supervisor: SupervisorClient, environment: Mapping[str, str], mark: str, owner: ProcessListener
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
            self.results = ours.enter_context(closing(AnswerPipe(owner.on_results, owner.on_unreadable)))
            given.append(own(theirs, self.results.their_end))
            self.notices = ours.enter_context(closing(AnswerPipe(owner.on_notice, owner.on_unreadable)))
            given.append(own(theirs, self.notices.their_end))
            self.stream = ours.enter_context(closing(RequestSocket()))
            given.append(own(theirs, self.stream.their_end))
            self.control, their_control = sending_socket(socket.SOCK_SEQPACKET)
            ours.enter_context(self.control)
            given += own(theirs, their_control), page_fd
            self._ours = ours.pop_all()
            theirs.pop_all()  # The supervisor takes ownership of these descriptors.
        variables = dict(environment)
        # Pass the loader's variables only to our own user, because other users cannot read the files named there.
        if not supervisor.is_for_others:
            variables = subprograms.environment(variables)
        line = CommandLine(tuple(subprograms.command("handlers", *_FILES)), variables)
        supervisor.start(StartProcess(self._name, _encode(line), len(given), piped=_PIPED), owner, given)

    def kill(self) -> None:
        """Kill the process and its descendants."""
        self._supervisor.kill(self._name)

    def check_memory(self, limit_bytes: int) -> None:
        """Kill the process and its descendants if together they use more than `limit_bytes` now."""
        self._supervisor.check_memory(self._name, limit_bytes)

    def close(self) -> None:
        """Close the connections, after the process has ended."""
        self._ours.close()
