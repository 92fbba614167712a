"""Two machines with both roles: a running task survives the other machine's network outage, and the leader survives its
standby's restart.
"""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster import Cluster, Daemon, eventually
from tests.support.lan import Lan, lan, lan_skip_reason
from tests.support.replicas import leader_at, replication

SKIP_REASON = lan_skip_reason()
pytestmark = [pytest.mark.namespaces, pytest.mark.skipif(SKIP_REASON is not None, reason=str(SKIP_REASON))]

SETTINGS = {
    "TASKD_WORKER_SLOTS": "4",
    "TASKD_SCHEDULER_WORKER_GRACE_S": "2",
    "TASKD_SCHEDULER_RESTART_GRACE_S": "4",
    "TASKD_SCHEDULER_HAND_OVER_AFTER_S": "1",
}
SCRIPT = """
echo $TASKD_ATTEMPT | tee attempt scratch
printf 'loss=%s\\n' 3 2 1 >&2
until [ -e "$0" ]; do sleep 0.1; done
echo done
"""
NEEDS_NETWORK = f"[ $TASKD_ATTEMPT = 1 ] || exit 3; {SCRIPT}"


@pytest.fixture
def network() -> Iterator[Lan]:
    with lan(2) as simulated_lan:
        yield simulated_lan


@pytest.fixture
def nodes(tmp_path: Path, network: Lan) -> Iterator[list[Daemon]]:
    cluster = Cluster(tmp_path)
    cluster.env = SETTINGS
    try:
        for number in (1, 2):
            options = ("--node-id", str(number))
            cluster.add(f"lab{number}", "scheduler,worker", *options, prefix=network.prefix(number)).start()
        wait_until_healed(cluster.daemons)
        yield cluster.daemons
    finally:
        cluster.close()


def wait_until_healed(nodes: list[Daemon]) -> None:
    eventually(lambda: all(leader_at(node) == 1 for node in nodes) and replication(nodes[0], 2) == "in_sync", 60)


def taskd(node: Daemon, *arguments: str) -> str:
    command = [sys.executable, "-m", "taskd", *arguments]
    env = {**os.environ, "TASKD_SOCKET": str(node.socket)}
    output = subprocess.check_output(command, stdin=subprocess.DEVNULL, text=True, timeout=60, cwd=node.home, env=env)
    return output.strip()


def attempts(node: Daemon, task: str) -> list[dict[str, Any]]:
    return list(node.request("GET", f"/v1/tasks/{task}/attempts")[1].get("attempts", ()))


def states(node: Daemon, tasks: list[str]) -> list[str | None]:
    return [node.request("GET", f"/v1/tasks/{task}")[1].get("state") for task in tasks]


def problems(node: Daemon) -> set[str]:
    return {problem["kind"] for problem in node.ok("GET", "/v1/cluster")["problems"]}


@pytest.mark.timeout(240)
@pytest.mark.parametrize("idle_id", [2, 1], ids=["on the leader", "on the standby"])
def test_original_attempts_are_kept_and_duplicates_stopped_when_partition_heals(
    nodes: list[Daemon], network: Lan, idle_id: int, tmp_path: Path
) -> None:
    head, idle = nodes[0], nodes[idle_id - 1]
    release = tmp_path / "release"

    def submit(script: str, *options: str) -> str:
        return taskd(head, "submit", "--fetch", "attempt", *options, "--", "sh", "-c", script, str(release))

    def running_attempt_numbers(node: Daemon) -> list[int]:
        return [it["number"] for task in tasks for it in attempts(node, task) if it["started"] and not it["outcome"]]

    def cut_off(host: int, duplicate: int) -> None:
        network.cut(host)
        eventually(
            lambda: running_attempt_numbers(idle) == [duplicate] * 2 and states(idle, tasks[2:]) == ["waiting"] * 2, 60
        )
        eventually(lambda: "deferred_failure" in problems(idle))
        assert "taskd node forget" in taskd(idle, "show", tasks[2])
        network.reconnect(host)
        wait_until_healed(nodes)
        eventually(lambda: running_attempt_numbers(head) == [1] * 4 and "deferred_failure" not in problems(head))

    taskd(head, "node", "drain", str(idle_id))
    tasks = [submit(SCRIPT), submit(SCRIPT, "--resume"), submit(SCRIPT, "--on-lost", "fail"), submit(NEEDS_NETWORK)]
    eventually(lambda: states(head, tasks) == ["running"] * 4)
    taskd(head, "node", "resume", str(idle_id))
    cut_off(2, duplicate=2)
    cut_off(1, duplicate=3)
    release.touch()
    assert {result["state"] for result in head.wait(tasks).values()} == {"succeeded"}
    assert [taskd(head, "logs", task) for task in tasks] == ["1\ndone"] * 4
    assert head.ok("GET", f"/v1/tasks/{tasks[1]}/curves")["curves"]["loss"]["y"] == [3, 2, 1]
    for task in tasks[:2]:
        taskd(head, "fetch", "--force", "--attempt", "3", task, "scratch")
        assert (head.home / "scratch").read_text() == "3\n", "the losing attempt's directory must be retained"
        (head.home / "scratch").unlink()


def test_restarted_standby_without_saved_addresses_waits_for_slow_leader(nodes: list[Daemon]) -> None:
    leader, standby = nodes
    standby.kill()
    for saved in standby.home.rglob("addresses.json"):
        saved.unlink()
    standby.socket.unlink()
    leader.signal(signal.SIGSTOP)
    standby.start(wait=False)
    eventually(standby.socket.exists)
    time.sleep(1.5)  # The leader's delay is the fault under test.
    leader.signal(signal.SIGCONT)
    wait_until_healed(nodes)
    assert "stepping down" not in leader.log.read_text()


def test_taskd_wait_on_old_leader_returns_when_task_finished_on_other_side_of_partition(
    nodes: list[Daemon], network: Lan, tmp_path: Path
) -> None:
    leader, standby = nodes
    release = tmp_path / "release"
    task = taskd(leader, "submit", "--constraint", "node=lab2", "--", "sh", "-c", SCRIPT, str(release))
    eventually(lambda: states(standby, [task]) == ["running"])
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(taskd, leader, "wait", task)
        network.cut(2)
        eventually(lambda: leader_at(standby) == 2)
        release.touch()
        eventually(lambda: states(standby, [task]) == ["succeeded"])
        network.reconnect(2)
        waiting.result()
