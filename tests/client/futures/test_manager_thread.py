"""Every batch completes however the daemon responds, and runs twice only if that is allowed."""

import json
import pickle
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from taskd.client import Client
from taskd.client.errors import NoDaemon, TaskdError
from taskd.client.futures import manager_thread
from taskd.client.futures.batch_size import BatchSizer
from taskd.client.futures.batches import CallBatch, Future, PickledCall
from taskd.client.futures.blobs import Blob
from taskd.client.futures.main_program import NO_VARIABLES
from taskd.client.futures.manager_thread import SUBMISSIONS_MAX, ManagerThread
from taskd.client.futures.outcomes import Outcomes
from taskd.client.futures.serialization import Pickled
from taskd.client.responses import Result
from tests.support.cluster import eventually
from tests.support.fake_daemon import FakeDaemon

WAIT_S = 30.0


class ScriptedCodec:
    """A TaskCodec for the fake daemon: a call's name is its task type, and its result is the task ID."""

    def encode(self, calls: list[PickledCall], task_id: str) -> tuple[bytes, list[Blob]]:
        return json.dumps({"id": task_id, "type": calls[0].name, "params": {"value": {}}}).encode(), []

    def decode(self, result: Result) -> Outcomes:
        return Outcomes(result.id, 1.0, [(pickle.dumps(result.id), [])])

    def release_unused_files(self) -> None:
        pass

    def release_all_files(self) -> None:
        pass


@pytest.fixture
def daemon(tmp_path: Path) -> Iterator[FakeDaemon]:
    with FakeDaemon(tmp_path / "taskd.sock") as daemon:
        yield daemon


@contextmanager
def manager_for(daemon: FakeDaemon, *, may_run_twice: bool = False) -> Iterator[ManagerThread]:
    client = Client(socket=daemon.path, retry_timeout=0)
    manager = ManagerThread(client, ScriptedCodec(), "executor", may_run_twice=may_run_twice)
    try:
        yield manager
    finally:
        manager.close(wait=True, is_interrupted=True)


def submit(manager: ManagerThread, task_type: str) -> Future:
    batch = CallBatch(BatchSizer(1), manager.cancel)
    future = Future()
    batch.add(PickledCall(task_type, Pickled(b"function"), Pickled(b"arguments"), NO_VARIABLES, 0), 1, future)
    manager.send(batch)
    return future


def start_held_call(manager: ManagerThread, daemon: FakeDaemon) -> Future:
    """Submit, in a separate request, a call that runs until `daemon.release`."""
    future = submit(manager, "hold")
    daemon.wait_for(lambda: future.task_id in daemon.tasks)
    return future


def test_each_call_gets_its_result_after_result_streams_are_merged_at_stream_limit(daemon, monkeypatch):
    monkeypatch.setattr(manager_thread, "STREAMS_MAX", 2)
    with manager_for(daemon) as manager:
        calls = [start_held_call(manager, daemon) for _ in range(6)]
        assert any("/wait" in request for request in daemon.requests)
        daemon.release({})
        assert [call.result(WAIT_S) for call in calls] == list(daemon.tasks)


def test_call_is_retried_while_queue_is_full(daemon, monkeypatch):
    monkeypatch.setattr(manager_thread, "OVERLOADED_DELAY_S", 0.01)
    daemon.stub_error("/v1/tasks", 429, "overloaded", times=SUBMISSIONS_MAX + 1)
    with manager_for(daemon) as manager:
        assert [submit(manager, "echo").result(WAIT_S)] == list(daemon.tasks)


def test_calls_cancelled_while_queue_is_full_never_run(daemon, monkeypatch):
    monkeypatch.setattr(manager_thread, "OVERLOADED_DELAY_S", 0.01)
    daemon.stub_error("/v1/tasks", 429, "overloaded", times=10_000)
    with manager_for(daemon) as manager:
        unbatched = submit(manager, "echo")
        eventually(lambda: unbatched.task_id)
        with manager.lock:  # These two calls share a request.
            cancelled = submit(manager, "echo")
            kept = submit(manager, "echo")
        eventually(lambda: kept.task_id)
        with manager.lock:
            assert unbatched.cancel()
            assert cancelled.cancel()
        daemon.wait_for(lambda: "POST /v1/tasks/cancel" in daemon.requests)
        daemon.clear_stubs("/v1/tasks")
        assert [kept.result(WAIT_S)] == list(daemon.tasks)


def test_shutdown_cancels_calls_rejected_by_full_queue(daemon, monkeypatch):
    monkeypatch.setattr(manager_thread, "OVERLOADED_DELAY_S", 0.01)
    daemon.stub_error("/v1/tasks", 429, "overloaded", times=10_000)
    with manager_for(daemon) as manager:
        rejected = submit(manager, "echo")
        eventually(lambda: rejected.task_id)
        manager.cancel_queued()
        daemon.wait_for(lambda: "POST /v1/tasks/cancel" in daemon.requests)
        daemon.clear_stubs("/v1/tasks")
        assert rejected.cancelled()
    assert not daemon.tasks


def test_calls_fail_while_daemon_is_down_and_work_after_restart(daemon):
    with manager_for(daemon) as manager:
        calls = [start_held_call(manager, daemon) for _ in range(2)]
        daemon.stop()
        assert all(isinstance(call.exception(WAIT_S), NoDaemon) for call in calls)
        daemon.start()
        assert submit(manager, "echo").result(WAIT_S) in daemon.tasks


@pytest.mark.parametrize(("may_run_twice", "runs"), [(False, 1), (True, SUBMISSIONS_MAX)])
def test_call_fails_eventually_if_results_are_always_lost(daemon, monkeypatch, may_run_twice, runs):
    lost = TaskdError("the file with the results is lost")

    def decode(codec: ScriptedCodec, result: Result) -> Outcomes:
        raise lost

    monkeypatch.setattr(ScriptedCodec, "decode", decode)
    monkeypatch.setattr(manager_thread, "RESUBMIT_PAUSE_S", 0.0)
    with manager_for(daemon, may_run_twice=may_run_twice) as manager:
        assert submit(manager, "echo").exception(WAIT_S) is lost
    assert len(daemon.tasks) == runs
