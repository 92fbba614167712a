"""`make bench NAME=flood`: how a connection flood on the leader's peer port affects legitimate clients.

The cluster has a leader, a standby and a worker. A client submits tasks sequentially, first undisturbed and then while
attacker processes, each with a separate address, open more connections than the leader accepts. Some connections stay
silent, some send garbage, some abandon the TLS handshake, and some present a certificate from another cluster. The
attackers share the CPUs with the cluster at the lowest priority. Flooding an unrelated process measures the cost of
that alone.
"""

import argparse
import contextlib
import itertools
import os
import select
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from bench import figures
from bench.ceilings import median, percentile
from bench.depth import rss_bytes
from bench.figures import Figure
from bench.run import HANDLERS, NOOP, cpu_s, lag_ms
from taskd.protocol.messages import NodeInfo
from taskd.transport import tls
from tests.support.load import Load
from tests.support.replicas import Replicas, replicas

ATTACKERS = 3
CONNECTIONS_PER_ATTACKER = 64
OPENED_PER_S = 2000.0  # Maximum per attacker. The total exceeds what a node accepts.
KINDS = ("silent", "nonsense", "half a handshake", "another cluster")
CONNECTION_TIMEOUT_S = 3.0
PAUSE_S = 0.005
LOWEST_PRIORITY = 19
IP_BIND_ADDRESS_NO_PORT = 24  # Pythons built against an old libc do not define it.
REQUESTS_MIN = 500
BYSTANDER = """
import os, socket, struct
os.nice(19)
listener = socket.create_server(("127.0.0.1", 0), backlog=1024)
print(listener.getsockname()[1], flush=True)
while True:
    end, _ = listener.accept()
    end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    end.close()
"""


class AttackConnection:
    """An attacker's connection and its outcome."""

    def __init__(self, kind: str, address: tuple[str, int], source: str, context: ssl.SSLContext) -> None:
        self.kind = kind
        self.opened_at = time.monotonic()
        self.outcome = ""
        self.socket = socket.socket()
        self.socket.setblocking(False)
        self.socket.setsockopt(socket.IPPROTO_IP, IP_BIND_ADDRESS_NO_PORT, 1)
        self.socket.bind((source, 0))
        self.socket.connect_ex(address)
        self._context = context
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls: ssl.SSLObject | None = None
        self._has_sent = False

    def on_readable(self) -> None:
        """Read from the socket, and respond according to the kind of attack."""
        try:
            received = self.socket.recv(1 << 16)
            if not received:
                self.outcome = "closed"
            elif self.kind == "another cluster" or (self.kind == "half a handshake" and not self._has_sent):
                self._handshake(received)
            elif self.kind == "nonsense" and not self._has_sent:
                self._send(os.urandom(512))
        except BlockingIOError:
            pass
        except OSError:
            self.outcome = "refused"

    def _handshake(self, received: bytes) -> None:
        if self._tls is None:  # The first data is the banner.
            self._tls = self._context.wrap_bio(self._incoming, self._outgoing)
        else:
            self._incoming.write(received)
        with contextlib.suppress(ssl.SSLWantReadError):
            self._tls.do_handshake()
        self._send(self._outgoing.read())

    def _send(self, text: bytes) -> None:
        self._has_sent = True
        self.socket.send(text)


def attack(host: str, port: int, source: str, seconds: float) -> Counter[str]:
    """Open connections for `seconds`, and count them by kind and outcome.

    Uses raw sockets, because the attacker's CPU time is taken from the cluster under test.
    """
    node = NodeInfo(66, "stranger", ("scheduler",), bytes(16), 1, "flood")
    context = tls.Credentials(tls.SchedulerKey.generate(), node).client
    kinds = itertools.cycle(KINDS)
    poll = select.epoll()
    open_connections: dict[int, AttackConnection] = {}
    outcomes: Counter[str] = Counter()
    started_at = now = time.monotonic()
    opened = 0

    def close_connection(connection: AttackConnection, outcome: str) -> None:
        outcomes[f"{connection.kind}: {outcome}"] += 1
        del open_connections[connection.socket.fileno()]
        connection.socket.close()

    while now < started_at + seconds:
        while len(open_connections) < CONNECTIONS_PER_ATTACKER and opened < (now - started_at) * OPENED_PER_S:
            opened += 1
            connection = AttackConnection(next(kinds), (host, port), source, context)
            open_connections[connection.socket.fileno()] = connection
            poll.register(connection.socket, select.EPOLLIN | select.EPOLLRDHUP)
        for descriptor, _ in poll.poll(1 / OPENED_PER_S * 10):
            open_connections[descriptor].on_readable()
            if open_connections[descriptor].outcome:
                close_connection(open_connections[descriptor], open_connections[descriptor].outcome)
        now = time.monotonic()
        for connection in [each for each in open_connections.values() if each.opened_at < now - CONNECTION_TIMEOUT_S]:
            close_connection(connection, "left open")
    return outcomes


def measure_submissions_s(lab: Replicas, seconds: float) -> list[float]:
    """Return one client's submission latencies, over at least `seconds` and REQUESTS_MIN requests."""
    with Load(lab.history, lab.schedulers[0], lambda: NOOP, pause_s=PAUSE_S) as load:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline or len(load.response_times) < REQUESTS_MIN:
            time.sleep(0.1)
    return [responded_at - sent_at for sent_at, responded_at in load.response_times]


@contextlib.contextmanager
def bystander() -> Iterator[str]:
    """Yield the port of a process outside the cluster that resets every connection."""
    with subprocess.Popen([sys.executable, "-c", BYSTANDER], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield process.stdout.readline().strip()
        process.kill()


def measure_under_flood(lab: Replicas, port: str, seconds: float) -> tuple[list[float], int]:
    """Return the submission latencies while `port` is flooded, and the number of connections opened."""
    command = [sys.executable, "-m", "bench.flood", "--attack", port, "--seconds", str(seconds)]
    attackers = [
        subprocess.Popen([*command, "--source", f"127.0.1.{number + 1}"], stdout=subprocess.PIPE, text=True)
        for number in range(ATTACKERS)
    ]
    latencies = measure_submissions_s(lab, seconds)
    return latencies, sum(int(attacker.communicate()[0].split()[-1]) for attacker in attackers)


def flood(directory: Path, seconds: float) -> tuple[list[Figure], list[str]]:
    """Run the benchmark. Return its figures and a message for each failed check."""
    with replicas(directory, 2, 1, env=HANDLERS) as lab:
        leader = lab.schedulers[0]
        measure_submissions_s(lab, 2)
        baseline = measure_submissions_s(lab, max(10.0, seconds / 3))
        with bystander() as port:
            elsewhere, _ = measure_under_flood(lab, port, max(10.0, seconds / 3))
        used, started_at = cpu_s(leader), time.monotonic()
        flooded, attempts = measure_under_flood(lab, lab.addresses[0].rpartition(":")[2], seconds)
        cpu_share = (cpu_s(leader) - used) / (time.monotonic() - started_at)
        view = leader.ok("GET", "/v1/cluster")
        lost = sum(
            daemon.log.read_text().count(phrase)
            for daemon in lab.daemons
            for phrase in ("worker lost", "durability is local")
        )
        failures = [f"{lab.history.errors()[:3]}"] if lab.history.errors() else []
        if view["term"] != 1 or view["leader"] != 1:
            failures.append(f"the leader changed: {view['leader']} {view['term']}")
        if lost:
            failures.append(f"{lost} times a peer was declared dead")
        results = [
            Figure("attacker connections", attempts / seconds, "a second"),
            Figure("submission without a flood, p50", median(baseline) * 1e3, "ms"),
            Figure("submission without a flood, p99", percentile(baseline, 99) * 1e3, "ms"),
            Figure("submission in a flood elsewhere, p99", percentile(elsewhere, 99) * 1e3, "ms"),
            Figure("submission in the flood, p50", median(flooded) * 1e3, "ms"),
            Figure("submission in the flood, p99", percentile(flooded, 99) * 1e3, "ms"),
            Figure("  relative to no flood", percentile(flooded, 99) / percentile(baseline, 99), "", 3.0, "at most"),
            Figure("leader's CPU in the flood", 100 * cpu_share, "% of one"),
            Figure("leader's event loop lag, p99 at most", lag_ms(leader), "ms"),
            Figure("leader's memory", rss_bytes(leader) / 2**20, "MiB"),
            Figure("peers declared dead", lost, ""),
        ]
    return results, failures


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.flood", description=__doc__)
    parser.add_argument("--seconds", type=float, default=60.0, help="how long the flood lasts (default 60)")
    parser.add_argument("--json", type=Path, default=figures.RESULTS / "flood.json", help="output file for the results")
    parser.add_argument("--attack", type=int, metavar="PORT", help=argparse.SUPPRESS)
    parser.add_argument("--source", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.attack:
        os.nice(LOWEST_PRIORITY)
        outcomes = attack("127.0.0.1", options.attack, options.source, options.seconds)
        print(dict(outcomes), file=sys.stderr)
        print(sum(outcomes.values()))
        return 0
    with tempfile.TemporaryDirectory(prefix="taskd-flood-") as directory:
        results, failures = flood(Path(directory), options.seconds)
    figures.print_table("Connection flood", results)
    figures.save_json(results, options.json)
    for text in failures:
        print(f"FAILED: {text}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
