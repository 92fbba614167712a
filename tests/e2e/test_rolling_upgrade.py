"""Rolling upgrade of real daemons to a release with a different protocol version."""

import contextlib
import re
import signal
import socket
from pathlib import Path

import pytest

from taskd.protocol.messages import PROTOCOL_VERSION
from taskd.scheduler.election.election import JOIN_S
from taskd.scheduler.election.other_versions import REJECTION_VALID_S
from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.problems import assert_healthy, assert_in_status, assert_shown, problems_of

pytestmark = pytest.mark.timeout(300)

NEWER = {"FAKE_PROTOCOL": str(PROTOCOL_VERSION + 1), "FAKE_VERSION": "9.0.0"}
SETTINGS = {
    "TASKD_NETWORK_MDNS": "false",
    "TASKD_WORKER_SLOTS": "3",
    "TASKD_NODE_LOG_FORMAT": "json",
    # On a busy machine, restarting two workers takes longer than the default grace periods.
    "TASKD_SCHEDULER_WORKER_GRACE_S": "60",
    "TASKD_SCHEDULER_RESTART_GRACE_S": "60",
}


@pytest.fixture
def nodes(fresh: Cluster, monkeypatch: pytest.MonkeyPatch) -> dict[str, Daemon]:
    """Two schedulers and two workers of this version. s1 leads, and s2 is in sync."""
    monkeypatch.setattr(Daemon, "module", "tests.e2e.altered")
    monkeypatch.setattr(Daemon, "is_forked", False)
    first, second = (f"127.0.0.1:{free_port()}" for _ in range(2))
    nodes = {
        "s1": fresh.add("s1", "scheduler", "--node-id", "1", "--listen", first, "--join", second, env=SETTINGS),
        "s2": fresh.add("s2", "scheduler", "--node-id", "2", "--listen", second, "--join", first, env=SETTINGS),
        "w1": fresh.add("w1", "worker", "--join", first, env=SETTINGS),
        "w2": fresh.add("w2", "worker", "--join", first, env=SETTINGS),
    }
    for daemon in nodes.values():
        daemon.start()
    fresh.wait_for_workers(2)
    assert_healthy(nodes["s1"])
    return nodes


def upgrade(daemon: Daemon) -> None:
    """Restart a daemon with the newer version the way systemd does, so that its commands keep running."""
    daemon.signal(signal.SIGUSR2)
    daemon.wait_exit()
    daemon.start(wait=False, env=NEWER)
    eventually(lambda: is_responding(daemon))


def is_responding(daemon: Daemon) -> bool:
    try:
        return daemon.request("GET", "/healthz")[0] == 200
    except OSError:
        return False


def terms_led(daemon: Daemon) -> int:
    """Return how often the daemon became leader. Reads the log, which also shows very brief terms."""
    return len(re.findall(r'"event": ?"leading"', daemon.log.read_text()))


def assert_keeps_waiting(daemon: Daemon, leader: Daemon, status_text: str) -> None:
    """Assert that `daemon` does not become leader, even after a single rejection by `leader` would have expired."""
    before = terms_led(daemon)
    assert_in_status(daemon, status_text)
    assert "taskd node upgrade" in problems_of(daemon, "no_leader")[0]["advice"]
    leader.wait(leader.submit({"argv": ["sleep", str(2 * REJECTION_VALID_S)]}))
    assert terms_led(daemon) == before


def counting_tasks(runs: Path, numbers: range, script: str) -> list[dict[str, object]]:
    """Return tasks that append their number to `runs` each time they start."""
    return [{"argv": ["sh", "-c", f"echo {number} >> {runs}; {script}"]} for number in numbers]


def started_numbers(runs: Path) -> list[int]:
    return sorted(map(int, runs.read_text().split())) if runs.exists() else []


@pytest.mark.parametrize(("first", "last"), [("s1", "s2"), ("s2", "s1")])
def test_no_task_runs_twice_when_schedulers_are_upgraded_first(
    nodes: dict[str, Daemon], first: str, last: str, tmp_path: Path
) -> None:
    runs = tmp_path / "runs"
    gate = tmp_path / "gate"
    ids = nodes[first].submit(*counting_tasks(runs, range(2), f"until [ -e {gate} ]; do sleep 0.2; done"))
    eventually(lambda: started_numbers(runs) == [0, 1])
    ids += nodes[first].submit(*counting_tasks(runs, range(2, 60), "sleep 0.3"))
    terms_before = terms_led(nodes[first])

    upgrade(nodes[first])
    assert_keeps_waiting(nodes[first], nodes[last], f"{last} leads with an older version of taskd")
    ids += nodes[last].submit(*counting_tasks(runs, range(60, 100), "sleep 0.3"))
    assert terms_led(nodes[first]) == terms_before
    for name in (last, "w1", "w2"):
        upgrade(nodes[name])
    gate.touch()

    assert {result["state"] for result in nodes[first].wait(ids, 120).values()} == {"succeeded"}
    assert started_numbers(runs) == list(range(100))
    assert_healthy(nodes["s1"])


def test_only_one_version_runs_tasks_in_mixed_cluster(nodes: dict[str, Daemon], tmp_path: Path) -> None:
    runs = tmp_path / "runs"
    old, new = nodes["s2"], nodes["s1"]
    upgrade(nodes["w1"])
    ids = new.submit(*counting_tasks(runs, range(60), "sleep 0.5"))

    upgrade(new)
    assert_keeps_waiting(new, old, "s2 leads with an older version of taskd")
    assert_shown(old, "other_version", "cannot work with s1, w1: taskd 9.0.0")
    assert "taskd node upgrade" in problems_of(old, "other_version")[0]["advice"]
    old.wait(ids)
    assert started_numbers(runs) == list(range(60))
    assert terms_led(new) == 1

    for name in ("s2", "w2"):
        upgrade(nodes[name])
    assert_healthy(new)


def test_new_version_takes_over_from_dead_leader_and_old_version_waits(nodes: dict[str, Daemon]) -> None:
    old, new = nodes["s1"], nodes["s2"]
    upgrade(new)
    upgrade(nodes["w1"])
    assert_in_status(new, "s1 leads with an older version of taskd")
    old.kill()
    new.wait_ready()
    old.start(wait=False)
    eventually(lambda: is_responding(old))
    assert_keeps_waiting(old, new, "s2 leads with a newer version of taskd")
    assert terms_led(old) == 1


def test_starting_scheduler_does_not_become_leader_while_peer_is_slow_to_respond(fresh: Cluster) -> None:
    with socket.create_server(("127.0.0.1", 0)) as slow:
        options = ("--listen", "127.0.0.1:0", "--join", f"127.0.0.1:{slow.getsockname()[1]}")
        scheduler = fresh.add("s1", "scheduler", *options, env=SETTINGS).start(wait=False)
        with slow.accept()[0] as connection:
            connection.settimeout(3 * JOIN_S)  # Checking that nothing happens requires a fixed wait.
            with contextlib.suppress(TimeoutError):
                connection.recv(1)
            assert terms_led(scheduler) == 0
        eventually(lambda: terms_led(scheduler) == 1)
