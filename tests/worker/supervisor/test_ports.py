"""A forwarded port never connects to another user's process."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from taskd.worker.supervisor.shim import sessions
from taskd.worker.supervisor.shim.sessions import OpenRequest, Sessions

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to create a socket as another user")

NOBODY = 65534


@contextmanager
def as_other_user() -> Iterator[None]:
    os.seteuid(NOBODY)
    try:
        yield
    finally:
        os.seteuid(0)


@pytest.fixture
def attempt() -> Sessions:
    made = Sessions(has_terminal=False)
    made.choose_port()
    return made


def test_the_program_of_the_task_is_reached(attempt: Sessions) -> None:
    with socket.create_server(("127.0.0.1", attempt.port)) as server:
        session = attempt._open_port(OpenRequest("port"))
        server.accept()[0].close()
        session.close()


def test_a_port_that_another_user_has_on_loopback_is_refused(attempt: Sessions) -> None:
    with ExitStack() as stack:
        with as_other_user():
            stack.enter_context(socket.create_server(("127.0.0.1", attempt.port)))
        for number in range(2, 30):  # The order in the kernel's list depends on the address.
            stack.enter_context(socket.create_server((f"127.0.0.{number}", attempt.port)))
        with pytest.raises(ValueError, match="user"):
            attempt._open_port(OpenRequest("port"))


def test_another_user_who_listens_only_for_a_moment_gets_no_data(
    attempt: Sessions, monkeypatch: pytest.MonkeyPatch
) -> None:
    connect = socket.socket.connect
    with socket.create_server(("127.0.0.2", attempt.port)), ExitStack() as stack:

        def connect_to_other_user(connection: socket.socket, address: tuple[str, int]) -> None:
            with as_other_user(), socket.create_server(address) as server:
                connect(connection, address)
                stack.enter_context(server.accept()[0])

        monkeypatch.setattr(sessions.socket.socket, "connect", connect_to_other_user)
        with pytest.raises(ValueError, match="user"):
            attempt._open_port(OpenRequest("port"))
