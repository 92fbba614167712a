"""A stolen worker key must not allow impersonation on a worker that runs tasks as their submitters."""

import grp
import json
import pwd
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from taskd.client.ids import new_id
from taskd.protocol import messages as msg
from taskd.transport.keyring import load_keys
from tests.attacks.intruder import Intruder
from tests.attacks.target import NO_MDNS, intruder_node
from tests.support.cluster import Cluster, Daemon, eventually, free_port, is_listening
from tests.support.other_user import as_other_user
from tests.support.runner_harness import USER, needs_root, traversable_directory

pytestmark = needs_root
NOBODY = pwd.getpwnam(USER)
ENV = {**NO_MDNS, "TASKD_API_SOCKET_MODE": "0666"}


class Lab:
    """A scheduler, and a worker whose supervisor runs as a root service."""

    def __init__(self, directory: Path) -> None:
        self.cluster, self.port = Cluster(directory), free_port()
        self.socket, group = directory / "tasks.sock", grp.getgrgid(NOBODY.pw_gid).gr_name
        command = [sys.executable, "-m", "taskd", "supervisor", "--user", "daemon", "--submitters", group]
        command += ["--directory", str(directory / "tasks"), "--socket", str(self.socket)]
        self.supervisor = subprocess.Popen(command, stderr=subprocess.DEVNULL)
        eventually(lambda: is_listening(self.socket))
        self.head = self.cluster.add("head", "scheduler", "--listen", f"127.0.0.1:{self.port}", env=ENV).start()
        self.head.home.chmod(0o711)  # The socket is inside this directory.
        lab = {"TASKD_SUPERVISOR": str(self.socket), "TASKD_WORKER_TASK_USER": "@submitter"}
        self.cluster.add("lab", "worker", "--join", f"127.0.0.1:{self.port}", env={**ENV, **lab}).start()
        self.cluster.wait_for_workers(1)
        keys = load_keys(self.cluster.key)
        assert keys is not None
        self.worker_key = keys.for_workers().current

    def close(self) -> None:
        self.cluster.close()
        self.supervisor.terminate()
        self.supervisor.wait(30)

    def submit(self, **task: Any) -> str:
        """Submit as the unprivileged user, on the scheduler's machine."""
        with as_other_user(NOBODY.pw_uid):
            return self.head.submit(task)[0]

    def impersonate(self, target: str, body: dict[str, Any]) -> list[str]:
        """Impersonate the user with the stolen worker key, and return the IDs of the new tasks."""
        thief = Intruder.greeted(self.port, self.worker_key, intruder_node())
        thief.send(msg.Request(1, USER, False, "POST", target, json.dumps(body).encode(), True, UUID(new_id()).bytes))
        response = thief.receive(msg.Response)
        thief.socket.close()
        assert response.status == 200, response
        ids: list[str] = json.loads(response.body)["ids"]
        return ids


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with traversable_directory() as directory:
        lab = Lab(directory)
        try:
            yield lab
        finally:
            lab.close()


def unschedulable_reason(daemon: Daemon, task: str) -> str:
    explanation = daemon.ok("GET", f"/v1/tasks/{task}/explain")
    assert explanation["reason"] == "NoMatchingNode", explanation
    return str(explanation["text"])


def test_stolen_worker_key_cannot_be_used_to_impersonate_submitter(lab: Lab) -> None:
    genuine = lab.submit(shell="id -un; exit 3")
    assert lab.head.wait([genuine])[genuine]["exit_code"] == 3
    assert lab.head.ok("GET", f"/v1/tasks/{genuine}")["attempts"][0]["stdout_tail"] == f"{USER}\n"

    (command,) = lab.impersonate("/v1/tasks", {"argv": ["id"]})
    (retried,) = lab.impersonate("/v1/tasks/retry", {"ids": [genuine]})
    (array,) = lab.impersonate("/v1/tasks", {"argv": ["id"], "array": {"numbers": "1-2"}})
    later = lab.submit(argv=["true"])
    assert lab.head.wait([later])[later]["state"] == "succeeded", "the worker is idle again"
    for task in (command, retried, f"{array}.1"):
        assert "trust_workers_about_users" in unschedulable_reason(lab.head, task)


def test_worker_that_runs_tasks_as_their_submitter_refuses_tasks_from_root(lab: Lab) -> None:
    (task,) = lab.head.submit({"argv": ["id"]})
    assert "none as root" in unschedulable_reason(lab.head, task)


def test_regular_users_cannot_connect_to_supervisor_socket(lab: Lab) -> None:
    """Otherwise they could join the accept queue in which a restarted worker waits."""
    with as_other_user(NOBODY.pw_uid), socket.socket(socket.AF_UNIX) as connection, pytest.raises(PermissionError):
        connection.connect(str(lab.socket))
