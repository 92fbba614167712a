"""Limits, queues and two users on one cluster."""

import os
import subprocess
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest

from taskd.cli.main import run as taskd
from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.other_user import NO_MDNS, as_other_user
from tests.support.runner_harness import traversable_directory
from tests.support.slurm_users import environment_at

# Other users' commands never run as root.
WORKER = {**NO_MDNS, "TASKD_WORKER_SLOTS": "4", "TASKD_WORKER_TASK_USER": "nobody"}


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    """A cluster in a directory that other users can access."""
    with traversable_directory() as directory:
        cluster = Cluster(directory)
        try:
            yield cluster
        finally:
            cluster.close()


def running(head: Daemon, ids: list[str]) -> list[str]:
    return [task for task in ids if head.ok("GET", f"/v1/tasks/{task}")["state"] == "running"]


def explain(head: Daemon, task: str) -> str:
    explanation: dict[str, Any] = head.ok("GET", f"/v1/tasks/{task}/explain")
    return f"{explanation['reason']}: {explanation['text']}"


@pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
@pytest.mark.parametrize(
    ("own", "others"),
    [
        ("taskd cancel --name train", "taskd cancel --name train --owner all"),
        ("scancel --name train", "scancel --name train --user {owner}"),
    ],
)
def test_admin_cancels_other_users_tasks_only_with_explicit_owner(cluster: Cluster, own: str, others: str) -> None:
    head = cluster.add("head", "scheduler", "--listen", "127.0.0.1:0", env=NO_MDNS).start()
    run = partial(subprocess.check_output, shell=True, env=environment_at(head), cwd=head.home, text=True)
    mine = run("sbatch --parsable -J train --wrap true").strip()
    job = head.ok("GET", f"/v1/tasks/{mine}")
    with as_other_user():
        (theirs,) = head.submit({field: job[field] for field in ("argv", "name", "labels", "software")})

    def task_states() -> list[tuple[str, str | None, str]]:
        tasks = [head.ok("GET", f"/v1/tasks/{task}") for task in (mine, theirs)]
        return [(task["state"], task["cancelled_by"], task["reason"]) for task in tasks]

    run(own)
    assert task_states() == [("cancelled", None, ""), ("queued", None, "")]
    run(others.format(owner=head.ok("GET", f"/v1/tasks/{theirs}")["owner"]))
    assert task_states() == [("cancelled", None, ""), ("cancelled", "root", "cancelled by root")]
    assert "cancelled by root" in run(f"taskd show {theirs}")


@pytest.mark.skipif(os.geteuid() != 0, reason="switching users requires root")
def test_concurrency_limits_paused_queues_and_two_user_fair_share_are_enforced(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    address = f"127.0.0.1:{free_port()}"
    head = cluster.add("head", "scheduler", "--listen", address, env=NO_MDNS).start()
    cluster.add("lab", "worker", "--join", address, env=WORKER).start()
    cluster.wait_for_workers(1)
    socket_args = ("--socket", str(head.socket))
    sleep = {"argv": ["sleep", "600"]}

    limited = head.submit(*[{**sleep, "limits": ["matlab:1"]}] * 2)
    assert eventually(lambda: running(head, limited)) == limited[:1]
    assert explain(head, limited[1]).startswith("Limit: it waits for the limit matlab:1: 1 task holds it")

    assert taskd(["queue", "pause", "ci", *socket_args]) == 0
    (paused,) = head.submit({**sleep, "queue": "ci"})
    (other,) = head.submit(sleep)
    assert eventually(lambda: running(head, [paused, other])) == [other]
    assert explain(head, paused).endswith("taskd queue resume ci")
    assert taskd(["queue", "list", *socket_args]) == 0
    assert "matlab" in capsys.readouterr().out
    assert taskd(["queue", "resume", "ci", *socket_args]) == 0
    assert eventually(lambda: running(head, [paused])) == [paused]
    head.ok("POST", "/v1/tasks/cancel", {"ids": [*limited, paused, other]})

    first = head.submit(*[sleep] * 8)
    assert eventually(lambda: running(head, first) if len(running(head, first)) == 4 else []) == first[:4]
    with as_other_user():
        second = head.submit(*[sleep] * 8)
        assert head.request("PUT", "/v1/queues/ci", {"paused": True})[0] == 403
    # If tasks have been short so far, some are prefetched at the worker, and those prefetches are revoked for the
    # second user.
    assert eventually(lambda: explain(head, first[-1]).startswith("Share: "))
    head.ok("POST", "/v1/tasks/cancel", {"ids": first[:2]})
    assert eventually(lambda: running(head, second) if len(running(head, second)) == 2 else []) == second[:2]
    assert running(head, first) == first[2:4]
