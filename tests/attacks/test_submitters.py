"""A stolen worker key must not allow impersonation on a worker that runs tasks as their submitters."""

from __future__ import annotations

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
from tests.attacks.target import ALONE, somebody
from tests.support.cluster import Cluster, Daemon, eventually, free_port, is_listening
from tests.support.stage import USER, needs_root, open_directory
from tests.support.strangers import stranger

pytestmark = needs_root
NOBODY = pwd.getpwnam(USER)
ENV = {**ALONE, "TASKD_API_SOCKET_MODE": "0666"}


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
        with stranger(NOBODY.pw_uid):
            return self.head.submit(task)[0]

    def steal(self, target: str, body: dict[str, Any]) -> list[str]:
        """Impersonate the user with the stolen worker key, and return the IDs of the new tasks."""
        thief = Intruder.greeted(self.port, self.worker_key, somebody())
        thief.say(msg.Request(1, USER, False, "POST", target, json.dumps(body).encode(), True, UUID(new_id()).bytes))
        answer = thief.hear(msg.Response)
        thief.socket.close()
        assert answer.status == 200, answer
        ids: list[str] = json.loads(answer.body)["ids"]
        return ids


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with open_directory() as directory:
        lab = Lab(directory)
        try:
            yield lab
        finally:
            lab.close()


def explained(daemon: Daemon, task: str) -> str:
    why = daemon.ok("GET", f"/v1/tasks/{task}/explain")
    assert why["reason"] == "NoMatchingNode", why
    return str(why["text"])


def test_a_stolen_worker_key_runs_nothing_as_a_user(lab: Lab) -> None:
    mine = lab.submit(shell="id -un; exit 3")
    assert lab.head.wait([mine])[mine]["exit_code"] == 3
    assert lab.head.ok("GET", f"/v1/tasks/{mine}")["attempts"][0]["stdout_tail"] == f"{USER}\n"

    (command,) = lab.steal("/v1/tasks", {"argv": ["id"]})
    (again,) = lab.steal("/v1/tasks/retry", {"ids": [mine]})
    (array,) = lab.steal("/v1/tasks", {"argv": ["id"], "array": {"numbers": "1-2"}})
    later = lab.submit(argv=["true"])
    assert lab.head.wait([later])[later]["state"] == "succeeded", "the worker is idle again"
    for task in (command, again, f"{array}.1"):
        assert "trust_workers_about_users" in explained(lab.head, task)


def test_no_task_runs_as_root(lab: Lab) -> None:
    (task,) = lab.head.submit({"argv": ["id"]})
    assert "none as root" in explained(lab.head, task)


def test_users_cannot_reach_the_supervisor(lab: Lab) -> None:
    """Otherwise they could join the accept queue in which a restarted worker waits."""
    with stranger(NOBODY.pw_uid), socket.socket(socket.AF_UNIX) as connection, pytest.raises(PermissionError):
        connection.connect(str(lab.socket))
