"""A forwarded port never connects to another user's process."""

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
    attempt_sessions = Sessions(has_terminal=False)
    attempt_sessions.choose_port()
    return attempt_sessions


def test_forwarded_port_reaches_task_listener(attempt: Sessions) -> None:
    with socket.create_server(("127.0.0.1", attempt.port)) as server:
        session = attempt._open_port(OpenRequest("port"))
        server.accept()[0].close()
        session.close()


def test_port_forwarding_refuses_listening_socket_of_another_user(attempt: Sessions) -> None:
    with ExitStack() as stack:
        with as_other_user():
            stack.enter_context(socket.create_server(("127.0.0.1", attempt.port)))
        for number in range(2, 30):  # The order in the kernel's list depends on the address.
            stack.enter_context(socket.create_server((f"127.0.0.{number}", attempt.port)))
        with pytest.raises(ValueError, match="user"):
            attempt._open_port(OpenRequest("port"))


def test_port_forwarding_refuses_other_users_socket_that_listens_only_during_connect(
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
