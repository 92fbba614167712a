"""A part of `make soak NAME=real`: a terminal, a forwarded connection and `taskd exec` must respond after each pause.

It runs inside a test machine, and so uses only the standard library and the installed `taskd`.
"""

import argparse
import os
import pty
import re
import select
import socket
import subprocess
import time
from typing import NamedTuple

RESPONSE_S_MAX = 120.0
ECHO_SERVER = """
import os, socket
server = socket.create_server(("127.0.0.1", int(os.environ["TASKD_PORT"])))
while True:
    connection, _ = server.accept()
    while data := connection.recv(4096):
        connection.sendall(data)
"""


class Stream(NamedTuple):
    """File descriptors connected to a task that echoes each line."""

    name: str
    client: subprocess.Popen[bytes]
    writer: int
    reader: int

    def round_trip_s(self, number: int) -> float:
        started_at = time.monotonic()
        os.write(self.writer, b"line %d.\n" % number)
        read_until(self.reader, rb"line %d\." % number)
        return time.monotonic() - started_at


def read_until(descriptor: int, pattern: bytes) -> re.Match[bytes]:
    data = b""
    while not (match := re.search(pattern, data)):
        assert select.select([descriptor], [], [], RESPONSE_S_MAX)[0], f"no {pattern!r} after {data!r}"
        chunk = os.read(descriptor, 4096)
        assert chunk, f"the stream closed after {data!r}"
        data += chunk
    assert b"again" not in data, f"the client had to reconnect: {data!r}"
    return match


def open_terminal(run: list[str]) -> Stream:
    master, slave = pty.openpty()
    command = [*run, "-t", "--", "sh", "-c", "stty -echo; echo ready; cat"]
    client = subprocess.Popen(command, stdin=slave, stdout=slave, stderr=slave)
    read_until(master, b"ready")
    return Stream("terminal", client, master, master)


def open_port(run: list[str], name: str) -> Stream:
    command = [*run, "--name", name, "--port", "--", "python3", "-c", ECHO_SERVER]
    client = subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE)
    assert client.stderr is not None
    port = int(read_until(client.stderr.fileno(), rb"127.0.0.1:(\d+)/")[1])
    connection = socket.create_connection(("127.0.0.1", port)).detach()
    return Stream("port", client, connection, connection)


def open_exec(name: str) -> Stream:
    client = subprocess.Popen(["taskd", "exec", name, "--", "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert client.stdin is not None
    assert client.stdout is not None
    return Stream("exec", client, client.stdin.fileno(), client.stdout.fileno())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("node")
    parser.add_argument("pause_s", type=float)
    parser.add_argument("pauses", type=int)
    options = parser.parse_args()
    run = ["taskd", "run", "--constraint", options.node]
    name = f"echo-on-{options.node}"
    streams = [open_terminal(run), open_port(run, name), open_exec(name)]
    print("open", flush=True)
    slowest_s = dict.fromkeys(streams, 0.0)
    for number in range(options.pauses):
        time.sleep(options.pause_s)
        for stream in streams:
            slowest_s[stream] = max(slowest_s[stream], stream.round_trip_s(number))
    for stream in reversed(streams):
        stream.client.terminate()
        stream.client.wait(RESPONSE_S_MAX)
    print("slowest responses:", ", ".join(f"{stream.name} {seconds:.3f} s" for stream, seconds in slowest_s.items()))


if __name__ == "__main__":
    main()
