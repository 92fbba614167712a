"""Tests the smoke-test tasks that `taskd doctor` runs on real workers."""

import os
import signal
import threading
from collections.abc import Iterator

import pytest

from taskd.cli.commands import doctor_smoke_test, doctor_tasks
from taskd.cli.commands.doctor_machine import FAIL, NOTE, OK
from taskd.cli.commands.doctor_tasks import run_file_tests
from taskd.cli.session import Session, parse_response
from taskd.schema.cluster import NodeView
from tests.support.cluster import Cluster, cluster, eventually, supervisor_pid


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster(tmp_path_factory.mktemp("doctor"), 2, env={"TASKD_WORKER_SLOTS": "1"}) as running:
        eventually(lambda: sum("files" in node.labels for node in nodes(running)) == 2)
        yield running


def nodes(lab: Cluster) -> list[NodeView]:
    return parse_response(lab.head.ok("GET", "/v1/nodes")["nodes"], list[NodeView])


def findings(lab: Cluster) -> dict[str, str]:
    with Session(str(lab.head.socket)) as session:
        return {finding.level: finding.text for finding in run_file_tests(session, nodes(lab))}


def unfinished(lab: Cluster) -> list[str]:
    return [task["id"] for task in lab.head.ok("GET", "/v1/tasks?state=unfinished")["tasks"]]


def test_doctor_runs_test_task_on_each_worker_without_changing_last_task_alias(lab: Cluster) -> None:
    (user_task,) = lab.head.submit({"argv": ["true"]})
    lab.head.wait([user_task])
    assert findings(lab) == {OK: "a task with a file ran on 2 workers"}
    assert lab.head.ok("GET", "/v1/tasks/last")["id"] == user_task


def test_doctor_runs_nothing_without_workers(lab: Cluster) -> None:
    with Session(str(lab.head.socket)) as session:
        assert run_file_tests(session, [node for node in nodes(lab) if "worker" not in node.roles]) == []


def test_doctor_reports_busy_worker_as_untested_instead_of_failed(
    lab: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor_smoke_test, "POLL_INTERVAL_S", 0.1)
    (long,) = lab.head.submit({"argv": ["sleep", "600"], "constraints": ["node=worker1"]})
    eventually(lambda: lab.head.ok("GET", f"/v1/tasks/{long}")["state"] == "running")
    found = findings(lab)
    assert found == {OK: "a task with a file ran on 1 worker", NOTE: "worker1: not tested: busy with other tasks"}
    eventually(lambda: unfinished(lab) == [long])
    lab.head.ok("POST", f"/v1/tasks/{long}/cancel")
    lab.head.wait([long])


def test_failed_test_task_names_its_worker_and_is_omitted_from_recent_failures(
    lab: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor_tasks, "RESULT_FILE", "nowhere/returned.bin")
    text = findings(lab)[FAIL]
    assert text.startswith("worker1, worker2: a test task failed: exit code")
    assert "nowhere/returned.bin" in text
    assert lab.head.ok("GET", "/v1/failures")["failures"] == []


def test_interrupted_doctor_cancels_its_tasks(lab: Cluster) -> None:
    def interrupt() -> None:
        eventually(lambda: unfinished(lab))
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGUSR1)

    supervisor = supervisor_pid(lab.daemons[1].home)
    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    os.kill(supervisor, signal.SIGSTOP)
    try:
        threading.Thread(target=interrupt).start()
        with pytest.raises(KeyboardInterrupt):
            findings(lab)
        states = {task["state"] for task in lab.head.ok("GET", "/v1/tasks?state=unfinished")["tasks"]}
        assert states <= {"cancelling"}
    finally:
        os.kill(supervisor, signal.SIGCONT)
        signal.signal(signal.SIGUSR1, before)
