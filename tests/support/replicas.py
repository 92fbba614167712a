"""Clusters with several schedulers, on loopback or with each daemon on a separate host of a test LAN."""

import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.e2e.history import History, Report
from tests.support.cluster import HANDLERS, LOOPBACK, Cluster, Daemon, eventually, free_port
from tests.support.lan import Lan

WORKER_ID = 100  # Worker IDs are above this; scheduler IDs are 1, 2, 3, ...

# These waits do not affect the behavior under test.
SHORT_WAITS = {"TASKD_SCHEDULER_HAND_OVER_AFTER_S": "0", "TASKD_SCHEDULER_EMPTY_WAIT_S": "2"}


class Replicas(Cluster):
    """A cluster with a client history. Schedulers are numbered by node ID, and workers from 1."""

    def __init__(self, directory: Path, lan: Lan | None = None) -> None:
        super().__init__(directory)
        self.history = History(directory)
        self.schedulers: list[Daemon] = []
        self.workers: list[Daemon] = []
        self.lan = lan
        self._join: list[str] = []

    def build(self, schedulers: int, workers: int, env: dict[str, str] | None = None) -> Replicas:
        """Start all daemons and wait until scheduler 1 leads, its standbys are in sync and all workers have joined.

        On a LAN, the schedulers take hosts 1, 2, ... and the workers follow. They discover each other by mDNS, as in
        production.
        """
        self.env = {**SHORT_WAITS, **HANDLERS, **(env or {})}
        if self.lan is None:
            ports = [free_port() for _ in range(schedulers)]
            self._join = [f"127.0.0.1:{port}" for port in ports]
            self.env |= {**LOOPBACK, "TASKD_NETWORK_MDNS": "false"}
        for number in range(1, schedulers + 1):
            self.add_scheduler(number)
        for number in range(1, workers + 1):
            self.add_worker(number, host=schedulers + number)
        self.schedulers[0].start()  # It generates the cluster key.
        for daemon in self.daemons[1:]:
            daemon.start(wait=False)
        for daemon in self.daemons[1:]:
            daemon.wait_ready()
        self.wait_until_converged()
        return self

    def add_scheduler(self, number: int, name: str = "", host: int = 0) -> Daemon:
        """Add a scheduler without starting it. Pass `name` and `host` for one that duplicates a node ID."""
        while self._join and not name and len(self._join) < number:  # A late joiner dials the others.
            self._join.append(f"127.0.0.1:{free_port()}")
        others = [address for index, address in enumerate(self._join, 1) if index != number or name]
        options = [option for address in others for option in ("--join", address)]
        if self._join and not name:
            options += ["--listen", self._join[number - 1]]
        daemon = self._add(name or f"scheduler{number}", "scheduler", number, host or number, *options)
        if not name:
            self.schedulers.append(daemon)
        return daemon

    def add_worker(self, number: int, host: int) -> Daemon:
        """Add a worker without starting it."""
        options = [option for address in self._join for option in ("--join", address)]
        self.workers.append(self._add(f"worker{number}", "worker", WORKER_ID + number, host, *options))
        return self.workers[-1]

    def _add(self, name: str, role: str, node_id: int, host: int, *options: str) -> Daemon:
        prefix = self.lan.prefix(host) if self.lan is not None else ()
        return self.add(name, role, "--node-id", str(node_id), *options, prefix=prefix)

    def drop(self, daemon: Daemon) -> None:
        """Remove a daemon from the cluster, killing it if it is still running."""
        if daemon.process is not None:
            daemon.kill()
        self.daemons.remove(daemon)

    @property
    def addresses(self) -> list[str]:
        """The schedulers' loopback addresses, as HOST:PORT."""
        return self._join

    @property
    def live(self) -> list[Daemon]:
        """The running daemons."""
        return [daemon for daemon in self.daemons if daemon.process is not None]

    @property
    def stores(self) -> list[Path]:
        """The databases of all schedulers."""
        return [store_of(daemon) for daemon in self.schedulers]

    def wait_leader(self, number: int, *seen_by: Daemon) -> None:
        """Wait until the daemons `seen_by` (default: all running ones) follow scheduler `number`."""
        nodes = seen_by or tuple(self.live)
        eventually(lambda: all(leader_at(node) == number for node in nodes))

    def wait_in_sync(self, *numbers: int) -> None:
        """Wait until the given standbys are in sync with their leader."""
        eventually(lambda: all(replication(self.schedulers[number - 1], number) == "in_sync" for number in numbers))

    def wait_until_converged(self) -> None:
        """Wait until scheduler 1 leads, all standbys are in sync and all workers have joined."""
        self.wait_leader(1)
        self.wait_in_sync(*range(2, len(self.schedulers) + 1))
        leader = self.schedulers[0]
        eventually(lambda: leader.ok("GET", "/v1/cluster")["workers"] >= len(self.workers))

    def settle(self, timeout_s: float = 60) -> Report:
        """Wait until all tasks have finished and the stores agree; assert that none is lost, duplicated or
        divergent.
        """
        report = self.history.settle(self.stores, timeout_s)
        print(report.counters)
        assert not report.violations, (report.violations, report.counters)
        return report


def store_of(daemon: Daemon) -> Path:
    """Return the path of a scheduler's database."""
    return daemon.home / "scheduler" / "taskd.db"


def wipe(daemon: Daemon) -> None:
    """Simulate a new disk for a stopped daemon.

    The state is moved instead of deleted, because the daemon's writer process may still be exiting.
    """
    assert daemon.process is None
    old = daemon.home / daemon.role
    old.rename(Path(tempfile.mkdtemp(prefix="old-", dir=daemon.home)) / daemon.role)


def leader_at(node: Daemon) -> int | None:
    """Return the ID of the leader that a node follows, or None."""
    try:
        leader: int | None = node.ok("GET", "/v1/cluster?own=1")["leader"]
    except OSError:
        return None  # The daemon is still starting.
    return leader


def replication(leader: Daemon, standby: int) -> str | None:
    """Return a scheduler's replication state according to the leader: leading, in_sync, catching_up or away."""
    views = leader.ok("GET", "/v1/cluster")["replicas"]
    state: str | None = next((view["replication"] for view in views if view["node_id"] == standby), None)
    return state


def long_command(pids: Path, release: Path) -> str:
    """Return a shell command that appends its PID to `pids` and runs until `release` exists."""
    return f"echo $$ >> {pids}; until [ -e {release} ]; do sleep 0.05; done"


@contextmanager
def replicas(
    directory: Path, schedulers: int, workers: int, lan: Lan | None = None, env: dict[str, str] | None = None
) -> Iterator[Replicas]:
    """Yield a running, converged cluster."""
    cluster = Replicas(directory, lan)
    try:
        yield cluster.build(schedulers, workers, env)
    finally:
        cluster.close()
