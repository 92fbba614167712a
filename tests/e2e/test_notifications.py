"""--notify with real daemons, and with real HTTP and SMTP servers on loopback."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd import Client
from taskd.util.system.private_files import save_private
from tests.support.cluster import Daemon, cluster, eventually, free_port
from tests.support.inbox import PASSWORD, Inbox, running_inbox
from tests.support.replicas import long_command, replicas


class User:
    """A CLI user with a separate home directory."""

    def __init__(self, daemon: Daemon, home: Path) -> None:
        self.daemon = daemon
        self.home = home

    def set_address(self, address: str) -> None:
        save_private(self.home / "taskd/client.toml", f'notify = "{address}"', force=True)

    def taskd(self, *args: str, exit_code: int = 0) -> str:
        env = {**os.environ, "TASKD_SOCKET": str(self.daemon.socket), "XDG_CONFIG_HOME": str(self.home)}
        command = [sys.executable, "-m", "taskd", *args]
        process = subprocess.run(command, env=env, cwd=self.home, input="", capture_output=True, text=True, check=False)
        assert process.returncode == exit_code, process.stderr
        return process.stdout if exit_code == 0 else process.stdout + process.stderr


@pytest.fixture
def inbox() -> Iterator[Inbox]:
    with running_inbox() as server:
        yield server


@pytest.fixture(scope="module")
def head(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Daemon]:
    with cluster(tmp_path_factory.mktemp("notify"), env={"TASKD_WORKER_SLOTS": "1"}) as lab:
        yield lab.head


def notify_task(daemon: Daemon, task_id: str) -> str:
    return str(daemon.ok("GET", f"/v1/tasks/{task_id}")["notify_task"])


def test_sweep_and_its_retry_each_send_email(head: Daemon, inbox: Inbox, tmp_path: Path) -> None:
    user = User(head, tmp_path)
    user.set_address(inbox.mail)
    line = f'echo "$seed"; [ "$lr" = 0.01 -o -e {tmp_path}/fixed ] || {{ echo overflow >&2; exit 1; }}'
    each = ("--each", "lr=0.1,0.01", "--each", "seed=1-2")
    (array,) = user.taskd("submit", "--notify", "--name", "train", *each, "--shell", line).split()
    assert inbox.next() == (
        "taskd: train: 2 failed, 2 succeeded",
        [
            "2 failed, 2 succeeded",
            "all 2 with lr=0.1 failed: overflow",
            "",
            f"Details: taskd results {array[-8:]}",
            f"Run again: taskd retry {array[-8:]}",
        ],
    )
    (tmp_path / "fixed").touch()
    assert len(head.ok("POST", "/v1/tasks/last/retry")["ids"]) == 1
    assert inbox.next()[0] == "taskd: train: 4 succeeded"


def test_retrying_one_task_of_cancelled_sweep_notifies(head: Daemon, inbox: Inbox) -> None:
    with Client(socket=str(head.socket), name="stopped", delay="1h", notify=inbox.webhook) as client:
        sweep = client.array(["true"], each=range(3))
        sweep.cancel()
        head.wait([notify_task(head, sweep.id)])
        client.find("stopped.2").retry()
    assert inbox.next()[0] == "taskd: stopped: 2 cancelled, 1 succeeded"


def test_notification_is_sent_while_all_slots_are_busy(head: Daemon, inbox: Inbox, tmp_path: Path) -> None:
    (busy,) = head.submit({"shell": long_command(tmp_path / "pids", tmp_path / "release")})
    eventually((tmp_path / "pids").exists)
    with Client(socket=str(head.socket)) as client:
        client.submit_command(["true"], name="late", constraints=["os=none"], deadline=0.1, notify=inbox.webhook)
    assert inbox.next()[0] == "taskd: late: expired"
    assert head.ok("GET", f"/v1/tasks/{busy}")["state"] == "running"
    (tmp_path / "release").touch()


def test_toml_submission_sends_single_notification(head: Daemon, inbox: Inbox, tmp_path: Path) -> None:
    user = User(head, tmp_path)
    user.set_address(inbox.webhook)
    (tmp_path / "chain.toml").write_text(
        '[task.a]\nargv = ["true"]\n[task.b]\nshell = "exit 3"\n[task.c]\nafter = "b"\nargv = ["true"]\narray = "1-3"'
    )
    ids = user.taskd("submit", "--notify", "--from-toml", "chain.toml").split()
    title, lines = inbox.next()
    assert len(ids) == 3
    assert title.endswith(": 3 cancelled, 1 succeeded, 1 failed")
    assert lines[1:3] == ["b: exit code 3", f"c: {ids[1][-8:]} (b) failed"]
    assert len({notify_task(head, task_id) for task_id in ids}) == 1
    user.taskd(*lines[-1].split()[3:])
    assert inbox.next()[0].endswith(": 3 cancelled, 1 failed")
    assert user.taskd("run", "--notify", "--", "echo", "hello") == "hello\n"
    assert inbox.next()[0] == "taskd: echo hello: succeeded"


def test_skipped_conditional_step_is_not_reported_as_failure(head: Daemon, inbox: Inbox, tmp_path: Path) -> None:
    user = User(head, tmp_path)
    user.set_address(inbox.webhook)
    (job,) = user.taskd("submit", "--", "true").split()
    user.taskd("submit", "--name", "alarm", "--after", f"failed:{job}", "--notify", "--", "true")
    assert (inbox.next()[0], inbox.types[-1]) == ("taskd: alarm: cancelled", "warning")
    (tmp_path / "steps.toml").write_text('[task.a]\nargv = ["true"]\n[task.b]\nafter = "failed:a"\nargv = ["true"]')
    user.taskd("submit", "--notify", "--from-toml", "steps.toml")
    assert inbox.next()[0].endswith(": 1 succeeded, 1 cancelled")
    assert inbox.types[-1] == "success"


def test_successful_scheduled_runs_and_cancelled_tasks_do_not_notify(
    head: Daemon, inbox: Inbox, tmp_path: Path
) -> None:
    user = User(head, tmp_path)
    user.set_address(inbox.webhook)
    user.taskd("schedule", "add", "nightly", "--every", "10d", "--notify", "--", "test", "!", "-e", f"{tmp_path}/bad")
    assert PASSWORD not in user.taskd("schedule", "show", "nightly")
    quiet = head.ok("POST", "/v1/schedules/nightly/run")["ids"]
    waiting = {"argv": ["sleep", "1000"], "notify": inbox.webhook}
    quiet += head.submit(waiting) + head.submit({**waiting, "array": {"numbers": "1-3"}})
    head.wait(quiet[:1])
    assert sorted(head.ok("POST", "/v1/tasks/cancel", {"owners": ["me"]})["ids"]) == sorted(quiet[1:])
    results = head.wait([notify_task(head, task_id) for task_id in quiet])
    assert [result["state"] for result in results.values()] == ["succeeded"] * 3
    assert inbox.messages.empty()
    (tmp_path / "bad").touch()
    head.ok("POST", "/v1/schedules/nightly/run")
    assert inbox.next()[0] == "taskd: nightly: failed"


def test_unreachable_notification_url_is_reported_without_leaking_password(head: Daemon, tmp_path: Path) -> None:
    user = User(head, tmp_path)
    user.set_address(f"json://ana:{PASSWORD}@127.0.0.1:{free_port()}/{PASSWORD}")
    (task_id,) = user.taskd("submit", "--notify", "--wait", "--", "true").split()
    sender = notify_task(head, task_id)
    assert head.wait([sender], timeout_s=110)[sender]["attempts"] == 4
    assert head.ok("GET", "/v1/tasks/last")["state"] == "succeeded"
    for args in (["status"], ["list"], ["show", "last"], ["show", sender], ["show", sender, "--json"]):
        text = user.taskd(*args)
        assert "the message was not sent: JSON: the connection was refused" in text, text
        assert PASSWORD not in text
    assert not any(PASSWORD in log.read_text() for log in head.home.parent.glob("*/*log"))


def test_pending_notification_survives_leader_failover(inbox: Inbox, tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 1) as lab:
        first, second = lab.schedulers
        first.ok("PUT", "/v1/queues/notify", {"paused": True})  # Delays the notifications until after the kill.
        addresses = (inbox.mail, inbox.webhook)
        first.wait(first.submit(*({"name": "job", "argv": ["true"], "notify": address} for address in addresses)))
        first.kill()
        lab.wait_leader(2)
        assert inbox.messages.empty()
        second.ok("PUT", "/v1/queues/notify", {"paused": False})
        assert [inbox.next()[0], inbox.next()[0]] == ["taskd: job: succeeded"] * 2
