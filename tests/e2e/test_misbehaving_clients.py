"""Tests that slow, numerous or disconnecting clients do not affect others or leak resources."""

import http.client
import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.cluster import Cluster, Daemon, UnixConnection, eventually

MIB = 1 << 20
OUTPUT_BYTES = 24 * MIB


@contextmanager
def open_response(daemon: Daemon, path: str) -> Iterator[http.client.HTTPResponse]:
    """Yield a streaming response for the caller to read at its own pace."""
    connection = UnixConnection(daemon.socket, 60)
    try:
        connection.request("GET", path)
        yield connection.getresponse()
    finally:
        connection.close()


@pytest.fixture(scope="module")
def long_output(shared: Cluster) -> str:
    """The output URL path of a task with a large output."""
    (task,) = shared.head.submit({"shell": f"head -c {OUTPUT_BYTES} /dev/zero"})
    assert shared.head.wait([task])[task]["state"] == "succeeded"
    return f"/v1/tasks/{task}/output"


def test_slow_reader_gets_complete_output_from_any_node(shared: Cluster, long_output: str) -> None:
    for daemon in shared.daemons:
        with open_response(daemon, long_output) as slow:
            assert slow.read(1) == b"\0"
            # Without backpressure, the slow reader would be overrun by the time the fast one finishes.
            with open_response(daemon, long_output) as fast:
                assert len(fast.read()) == OUTPUT_BYTES
            assert len(slow.read()) == OUTPUT_BYTES - 1


def test_disconnecting_readers_leak_no_file_descriptors(shared: Cluster, long_output: str) -> None:
    def open_outputs() -> int:
        found = 0
        for daemon in shared.daemons:
            assert daemon.process is not None
            directory = f"/proc/{daemon.process.pid}/fd"
            for name in os.listdir(directory):
                try:
                    target = os.readlink(f"{directory}/{name}")
                    found += "/output/" in target and "/bundles/" not in target
                except OSError:  # Closed in the meantime.
                    continue
        return found

    before = open_outputs()
    for daemon in shared.daemons:
        for _ in range(5):
            with open_response(daemon, long_output) as response:
                response.read(MIB)
    (task,) = shared.head.submit({"shell": "echo begun; sleep 1000"})
    for daemon in shared.daemons:
        for _ in range(5):
            with open_response(daemon, f"/v1/tasks/{task}/output?follow=1") as response:
                assert response.read(6) == b"begun\n"
    shared.head.ok("POST", f"/v1/tasks/{task}/cancel")
    shared.head.wait([task])
    eventually(lambda: open_outputs() <= before)


def test_many_incomplete_requests_do_not_block_clients(shared: Cluster) -> None:
    for daemon in shared.daemons:
        connections = [socket.socket(socket.AF_UNIX) for _ in range(300)]
        try:
            for number, connection in enumerate(connections):
                connection.connect(str(daemon.socket))
                head = b"POST /v1/tasks HTTP/1.1\r\nHost: taskd\r\nContent-Length: 1000\r\n\r\n[{"
                connection.sendall(head[: 1 + number % len(head)])
            (result,) = daemon.ok("POST", "/v1/tasks?wait=30", {"argv": ["true"]})["results"]
            assert result["state"] == "succeeded"
        finally:
            for connection in connections:
                connection.close()
        assert daemon.is_ready()


def test_task_filters_with_nul_or_invalid_utf8_match_nothing_or_return_400(shared: Cluster) -> None:
    for daemon in shared.daemons:
        for field in ("queue", "type", "owner", "label"):
            _, listed = daemon.request("GET", f"/v1/tasks?{field}=%00x")
            assert not listed.get("tasks"), (field, listed)
        assert daemon.request("GET", "/v1/tasks?queue=%ED%A0%80")[0] == 400
    assert shared.head.ok("GET", "/v1/tasks?queue=default") is not None
