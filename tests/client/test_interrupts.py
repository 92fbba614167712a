"""Ctrl-C reaches the caller at any point of a request.

Python ignores an exception that is raised inside a finalizer or a weakref callback, so a request must run neither.
"""

import gc
import inspect
import itertools
import socket
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType

import pytest

from taskd.client import Client
from tests.support.fake_daemon import FakeDaemon

REQUESTS: dict[str, Callable[[Client], object]] = {
    "query": lambda client: client.cluster(),
    "result": lambda client: client.submit("echo", value=1).result(),
    "map": lambda client: list(client.map("echo", [{"value": 1}])),
}


class Interrupter:
    """A profile function that raises KeyboardInterrupt on entry to a Python function, as a signal handler would."""

    def __init__(self, calls_before: int) -> None:
        self._calls_left = calls_before
        self.interrupted_function = ""

    def __call__(self, frame: FrameType, event: str, argument: object) -> None:
        # Closing a generator also counts as a call, but the interpreter does not check for signals there.
        if event != "call" or frame.f_code.co_flags & inspect.CO_GENERATOR:
            return
        self._calls_left -= 1
        if self._calls_left < 0:
            self.interrupted_function = frame.f_code.co_qualname
            raise KeyboardInterrupt  # This also removes the profile function.


@contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Keep the finalizers of other tests' objects from running."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()
        gc.collect()


def is_interrupted(request: Callable[[Client], object], client: Client, interrupter: Interrupter) -> bool:
    sys.setprofile(interrupter)
    try:
        request(client)
    except KeyboardInterrupt:
        return True
    finally:
        sys.setprofile(None)
    return False


# An interrupt between opening a socket and handing it to its owner leaves it to the garbage collector.
@pytest.mark.filterwarnings("ignore::ResourceWarning")
@pytest.mark.parametrize("name", REQUESTS)
def test_ctrl_c_is_never_swallowed_during_request(daemon: FakeDaemon, name: str) -> None:
    request = REQUESTS[name]
    with Client(daemon.path) as client:
        request(client)  # Finish all lazy imports, because the import system has weakref callbacks.
    with without_garbage_collection():
        for calls_before in itertools.count():
            interrupter = Interrupter(calls_before)
            with Client(daemon.path) as client:
                if not is_interrupted(request, client, interrupter):
                    break
    assert calls_before > 0
    assert interrupter.interrupted_function == ""


def test_discarded_map_closes_its_connections(daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    connections: list[socket.socket] = []
    monkeypatch.setattr("taskd.client.transport.connect_unix", recording_connect(connections))
    with Client(daemon.path) as client:
        client.map("hold", [{}])
        assert [connection.fileno() for connection in connections] == [-1]


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # In a cycle, a socket may be finalized before its owner.
def test_discarded_map_in_reference_cycle_is_collected(daemon: FakeDaemon) -> None:
    class Job:
        def __init__(self, client: Client) -> None:
            self.results = client.map("hold", self.params())

        def params(self) -> Iterator[dict[str, object]]:
            yield from itertools.repeat({})

    with Client(daemon.path) as client:
        job = weakref.ref(Job(client))
        gc.collect()
        assert job() is None


def recording_connect(connections: list[socket.socket]) -> Callable[[socket.socket, str, float], None]:
    def connect(connection: socket.socket, path: str, timeout_s: float) -> None:
        connection.connect(path)
        connections.append(connection)

    return connect
