"""Tests the README's quick start: tasks from a machine with only the worker key cannot reach the scheduler key."""

import os
from collections.abc import Iterator
from typing import Any

import pytest

from taskd.transport.keyring import load_keys
from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.other_user import NO_MDNS, as_other_user
from tests.support.runner_harness import traversable_directory


@pytest.fixture
def machines() -> Iterator[tuple[Daemon, Daemon]]:
    """The first machine, and a second one that has only the key from `taskd key show --role worker`."""
    with traversable_directory() as directory:
        cluster = Cluster(directory)
        try:
            address = f"127.0.0.1:{free_port()}"
            first = cluster.add("first", "scheduler,worker", "--listen", address, env=NO_MDNS).start()
            keys = load_keys(cluster.key)
            assert keys is not None
            cluster.key = directory / "worker.key"
            keys.for_workers().save(cluster.key)
            second = cluster.add("second", "worker", "--join", address, env=NO_MDNS).start()
            cluster.wait_for_workers(2)
            yield first, second
        finally:
            cluster.close()


def workers_of(daemon: Daemon, ids: list[str]) -> set[str]:
    assert {result["state"] for result in daemon.wait(ids).values()} == {"succeeded"}
    return {daemon.ok("GET", f"/v1/tasks/{task}")["worker_name"] for task in ids}


def rejections(daemon: Daemon, task: str) -> dict[str, str]:
    """Return the reason, by worker name, for each worker that could never run the task."""
    fits: list[dict[str, Any]] = daemon.ok("GET", f"/v1/tasks/{task}/explain")["nodes"]
    return {fit["name"]: fit["reason"] for fit in fits if fit["ever"] is False}


def test_worker_key_cannot_escalate_to_scheduler_key(machines: tuple[Daemon, Daemon]) -> None:
    first, second = machines
    task = {"argv": ["hostname"]}
    assert workers_of(second, second.submit(*[task] * 20)) == {"second"}
    assert "second" not in rejections(second, second.submit({**task, "delay": 60})[0])

    second.ok("POST", "/v1/nodes/second/drain", {})
    assert workers_of(first, first.submit(task)) == {"first"}
    (waiting,) = second.submit(task)
    assert "task_user" in rejections(second, waiting)["first"]
    second.ok("POST", "/v1/nodes/second/resume", {})
    assert workers_of(second, [waiting]) == {"second"}


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch users")
def test_root_worker_without_task_user_setting_rejects_tasks_of_other_users(machines: tuple[Daemon, Daemon]) -> None:
    first, _ = machines
    with as_other_user():
        (waiting,) = first.submit({"argv": ["id", "-u"]})
    assert "runs as root" in eventually(lambda: rejections(first, waiting))["first"]
    explanation = first.ok("GET", f"/v1/tasks/{waiting}/explain")
    assert explanation["reason"] == "NoMatchingNode"
    assert "task_user" in explanation["text"]
    assert workers_of(first, first.submit({"argv": ["id", "-u"]})) <= {"first", "second"}
