"""`make bench NAME=interactive`: keystroke echo and a port-forwarded download, on taskd versus ssh.

The client, the leader and the worker are three hosts of a LAN of network namespaces, so this needs root. ssh goes
directly from the client to the worker.
"""

import os
import pty
import re
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from bench import figures
from bench.ceilings import median
from bench.figures import Figure
from tests.support.cluster import eventually
from tests.support.lan import Lan, lan
from tests.support.replicas import Replicas, replicas

CLIENT = 2  # the host of the standby
WORKER = 3
KEYS = 500
SSH_PORT = 18000
ECHO = "stty raw -echo; echo ready; exec cat"
# Sends the given number of MiB to each client.
SERVER = """
import socket, sys
for connection, _ in iter(socket.create_server(("127.0.0.1", int(sys.argv[1]))).accept, None):
    with connection:
        for _ in range(int(sys.argv[2])):
            connection.sendall(bytes(1 << 20))
"""
DOWNLOAD = """
import socket, sys, time
start = time.perf_counter()
connection = socket.create_connection(("127.0.0.1", int(sys.argv[1])))
size = sum(map(len, iter(lambda: connection.recv(1 << 20), b"")))
print(size / 2**20 / (time.perf_counter() - start))
"""


@contextmanager
def background_process(command: Sequence[str], **streams: int) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(command, **streams) as process:  # type: ignore[call-overload]
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def ssh_server(directory: Path, network: Lan) -> Iterator[list[str]]:
    """Start sshd on the worker, and yield the command that logs in to it from the client."""
    key = str(directory / "ssh_key")
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    os.makedirs("/run/sshd", exist_ok=True)
    options = ["-f", "/dev/null", "-h", key, f"-oAuthorizedKeysFile={key}.pub", "-oStrictModes=no"]
    login = [*network.prefix(CLIENT), "ssh", "-q", "-F", "/dev/null", "-i", key, "-oStrictHostKeyChecking=no"]
    login += ["-oUserKnownHostsFile=/dev/null", f"10.99.0.{WORKER}"]
    with background_process([*network.prefix(WORKER), "/usr/sbin/sshd", "-D", *options]):
        eventually(lambda: subprocess.call([*login, "true"]) == 0)
        yield login


def echo_ms(command: Sequence[str]) -> float:
    master, slave = pty.openpty()
    with background_process(command, stdin=slave, stdout=slave):
        screen = b""
        while not screen.endswith(b"ready\n"):
            screen += os.read(master, 100)
        times_s = []
        for _ in range(KEYS):
            time.sleep(0.005)  # At human typing speed, all processes are asleep when a key arrives.
            start = time.perf_counter()
            os.write(master, b"k")
            os.read(master, 1)
            times_s.append(time.perf_counter() - start)
    os.close(master)
    os.close(slave)
    return median(times_s) * 1e3


def download_mib_per_s(network: Lan, port: int) -> float:
    command = [*network.prefix(CLIENT), sys.executable, "-c", DOWNLOAD, str(port)]
    return float(subprocess.run(command, capture_output=True, check=False).stdout or 0)


def lost_peers(lab: Replicas) -> int:
    return sum(len(re.findall("silent for|worker lost", daemon.log.read_text())) for daemon in lab.daemons)


def beside_ssh(directory: Path, scale: float) -> Iterator[Figure]:
    server = [sys.executable, "-c", SERVER]
    mebibytes = str(int(2048 * scale))
    with lan(3) as network, replicas(directory, 2, 1, network) as lab, ssh_server(directory, network) as ssh:
        run = [*network.prefix(CLIENT), sys.executable, "-m", "taskd", "run", f"--socket={lab.schedulers[1].socket}"]
        yield Figure("keystroke echo", echo_ms([*run, "-t", "--shell", ECHO]), "ms", echo_ms([*ssh, "-t", ECHO]), "ssh")
        tunnel = [*ssh, "-N", f"-L{SSH_PORT}:127.0.0.1:{SSH_PORT}"]
        with (
            background_process([*network.prefix(WORKER), *server, str(SSH_PORT), mebibytes]),
            background_process(tunnel),
        ):
            by_ssh = eventually(lambda: download_mib_per_s(network, SSH_PORT))
        forwarding = [*run, "--port", "-n", "--", *server, "{port}", mebibytes]
        with background_process(forwarding, stderr=subprocess.PIPE) as process:
            assert process.stderr is not None
            port = next(int(match[1]) for line in process.stderr if (match := re.search(rb":(\d+)/ forwards", line)))
            yield Figure(f"a download of {mebibytes} MiB", download_mib_per_s(network, port), "MiB/s", by_ssh, "ssh")
        yield Figure("peers declared dead", lost_peers(lab), "")


if __name__ == "__main__":
    figures.main("interactive", __doc__, [beside_ssh])
