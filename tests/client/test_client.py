"""The blocking client, tested against a fake daemon with real sockets, HTTP and restarts."""

import _thread
import math
import os
import pickle
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from taskd.api.bodies import json_response
from taskd.client import (
    ApiError,
    Client,
    ConnectionLost,
    Handle,
    NoDaemon,
    TaskCancelled,
    TaskExpired,
    TaskFailed,
    TaskTimedOut,
    endpoints,
)
from taskd.core.tasks.spec import PARAMS_BYTES_MAX
from tests.support.fake_daemon import FakeDaemon, no_descriptors, silent_daemon

LONGEST_VALUE = "x" * (PARAMS_BYTES_MAX - len('{"value":""}'))  # Three fill a request.


@pytest.fixture
def client(daemon: FakeDaemon) -> Iterator[Client]:
    with Client(daemon.path) as client:
        yield client


# -- One task ----------------------------------------------------------------------------------------------------------


def test_submit_sends_params_and_returns_result(client: Client, daemon: FakeDaemon) -> None:
    handle = client.submit("echo", value={"a": [1, None, "ü"]}, self=1, task=2)
    assert handle.result(timeout=10) == {"a": [1, None, "ü"]}
    assert handle.state == "succeeded"
    assert daemon.submitted[0]["params"] == {"value": {"a": [1, None, "ü"]}, "self": 1, "task": 2}
    assert daemon.submitted[0]["id"] == handle.id


def test_submit_accepts_task_function_or_handler_class(client: Client, daemon: FakeDaemon) -> None:
    def resize() -> None: ...

    resize.task_type = "echo"  # type: ignore[attr-defined]

    class Shout:
        type = "echo"

    assert client.submit(resize, value=1).result() == 1
    assert client.submit(Shout, value=2).result() == 2
    with pytest.raises(TypeError, match="is not a task"):
        client.submit(test_submit_accepts_task_function_or_handler_class)


def test_params_are_converted_to_json(client: Client) -> None:
    @dataclass
    class Size:
        width: int

    timestamp = datetime(2026, 1, 1, tzinfo=UTC)
    assert client.submit("echo", value=[Size(3), timestamp]).result() == [{"width": 3}, "2026-01-01T00:00:00Z"]
    with pytest.raises(TypeError):
        client.submit("echo", value=object())


def test_infinity_is_rejected_by_every_submit_method(client: Client) -> None:
    params = {"value": float("inf")}
    submitters = [
        lambda: client.submit("echo", **params),
        lambda: client.submit_many("echo", [params]),
        lambda: list(client.map("echo", [params])),
        lambda: list(client.map("echo", [params], chunk=2)),
        lambda: client.array("echo", each=[params]),
        lambda: client.array("echo", numbers="1-2", params=params),
        lambda: client.submit_http("http://localhost/", params),
        lambda: client.schedule("nightly", every=60).submit("echo", **params),
    ]
    for submit in submitters:
        with pytest.raises(ValueError, match=r"^params(\[0\])?\.value is inf"):
            submit()
    with pytest.raises(ValueError, match=r"^timeout is inf"):
        client.with_options(timeout=float("inf")).submit("echo")


def test_task_failed_carries_error_and_traceback(client: Client) -> None:
    handle = client.submit("fail")
    with pytest.raises(TaskFailed, match="ValueError: no luck") as caught:
        handle.result()
    error = caught.value
    assert (error.task_id, error.error_type, error.error_message) == (handle.id, "ValueError", "no luck")
    assert "Traceback" in error.__notes__[0]
    unpickled = pickle.loads(pickle.dumps(error))
    assert (unpickled.args, unpickled.__dict__) == (error.args, error.__dict__)
    assert isinstance(handle.exception(), TaskFailed)
    assert handle.outcome().error is not None


@pytest.mark.parametrize(
    ("command", "kind"),
    [
        (["exit", "7"], TaskFailed),
        (["signal", "9"], TaskFailed),
        (["timeout"], TaskTimedOut),
        (["expire"], TaskExpired),
    ],
)
def test_each_failure_state_maps_to_exception_type(client: Client, command: list[str], kind: type[Exception]) -> None:
    error = client.submit_command(command).exception()
    assert type(error) is kind
    if isinstance(error, TaskFailed):
        assert (error.exit_code, error.signal) == ((7, None) if command[0] == "exit" else (None, 9))


def test_cancel_stops_running_task(client: Client, daemon: FakeDaemon) -> None:
    handle = client.submit("hold")
    assert not handle.done()
    assert handle.cancel()
    with pytest.raises(TaskCancelled):
        handle.result()
    assert not handle.cancel()
    assert client.cancel([handle, client.submit("hold"), client.submit("hold").id]) == 2


def test_wait_times_out(client: Client, daemon: FakeDaemon) -> None:
    handle = client.submit("hold")
    with pytest.raises(TimeoutError, match="did not finish in time: it is running: every worker that could run it is"):
        handle.result(timeout=0.01)
    daemon.stub_error(f"/v1/tasks/{handle.id}/explain", 404, "not_found")
    with pytest.raises(TimeoutError, match=r"did not finish in time$"):
        handle.result(timeout=0.01)
    assert not handle.wait(timeout=0)
    daemon.release("late")
    assert handle.wait()
    assert handle.result() == "late"


@pytest.mark.parametrize("timeout", [0, 1e-6, -1])
def test_zero_timeout_returns_finished_tasks(client: Client, daemon: FakeDaemon, timeout: float) -> None:
    assert client.submit("echo", value=1).result(timeout=timeout) == 1
    assert client.submit("echo").wait(timeout)
    finished, held = client.submit("echo"), client.submit("hold")
    assert client.wait([held, finished], timeout) == ([finished], [held])
    with pytest.raises(TimeoutError):
        held.result(timeout)
    sent = len(daemon.tasks)
    with pytest.raises(TimeoutError):
        list(client.map("echo", [{}], timeout=timeout))
    assert len(daemon.tasks) == sent, "no task is submitted after the timeout has expired"


@pytest.mark.parametrize("timeout", [30 * 86_400, math.inf, 1e10, 1e300])
def test_huge_timeouts_are_accepted(client: Client, daemon: FakeDaemon, timeout: float) -> None:
    held = client.submit("hold")
    values = client.map("hold", [{}] * 2001, timeout=timeout)  # Two streams.
    daemon.release("late")
    assert list(values) == ["late"] * 2001
    assert held.result(timeout=timeout) == "late"


def assert_notices_ctrl_c(block: Callable[[], object], after_s: float) -> None:
    timer = threading.Timer(after_s, _thread.interrupt_main)

    def wait() -> None:
        timer.start()
        block()

    with pytest.raises(KeyboardInterrupt):
        wait()
    timer.join()


@pytest.mark.timeout(20)
def test_ctrl_c_interrupts_wait_even_if_signal_does_not_interrupt_syscall(client: Client) -> None:
    """This happens if the signal arrives just before the system call, or is delivered to another thread."""
    assert_notices_ctrl_c(client.submit("hold").wait, after_s=0.1)


@pytest.mark.timeout(20)
@pytest.mark.parametrize("timeout", [None, 600])
@pytest.mark.parametrize("streams", [1, 2])
def test_ctrl_c_interrupts_map(client: Client, streams: int, timeout: float | None) -> None:
    results = client.map("hold", [{"value": LONGEST_VALUE}] * 3 * streams, timeout=timeout)
    assert_notices_ctrl_c(lambda: next(results), after_s=0.5)


def test_long_wait_is_split_into_several_requests(
    client: Client, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Also the timeout of each request, so it must suffice on a busy machine.
    monkeypatch.setattr("taskd.client.request.STEP_S_MAX", 0.2)
    results: list[object] = []
    held = client.submit("hold")
    thread = threading.Thread(target=lambda: results.append(held.result(timeout=1e10)))
    thread.start()
    daemon.wait_for(lambda: daemon.requests.count("POST /v1/tasks/wait") >= 3)
    daemon.release("late")
    thread.join()
    assert results == ["late"]


def test_nan_timeout_is_rejected(client: Client, daemon: FakeDaemon) -> None:
    held = client.submit("hold")
    for wait in (
        held.result,
        held.wait,
        lambda nan: client.wait([held], nan),
        lambda nan: client.as_completed([], nan),
    ):
        with pytest.raises(ValueError, match="not a number of seconds"):
            wait(math.nan)
    with pytest.raises(ValueError, match="not a number of seconds"):
        client.map("echo", [{}], timeout=math.nan)
    assert daemon.requests == ["POST /v1/tasks"]


def test_wait_times_out_without_leader(client: Client, daemon: FakeDaemon) -> None:
    handle = client.submit("hold")
    daemon.stub_error("/v1/tasks/wait", 503, "no_leader", times=1000)
    with Client(daemon.path, retry_timeout=math.inf) as retrying_client, pytest.raises(TimeoutError, match="in time"):
        Handle(retrying_client, handle.id).result(timeout=0.1)


def test_wait_times_out_if_daemon_is_unresponsive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in ("request", "client"):
        monkeypatch.setattr(f"taskd.client.{module}.RESPONSE_S_MIN", 0.01)
    with silent_daemon(tmp_path / "silent.sock"), Client(tmp_path / "silent.sock") as client:
        with pytest.raises(TimeoutError, match=r"task 1 did not finish in time$"):
            Handle(client, "1").result(timeout=0.05)
        with pytest.raises(TimeoutError, match="in time"):
            client.map("echo", [{}], timeout=0.05)


def test_submit_timeout_error_says_that_tasks_may_still_be_accepted(tmp_path: Path) -> None:
    with silent_daemon(tmp_path / "silent.sock"), Client(tmp_path / "silent.sock") as client:
        with pytest.raises(NoDaemon, match="may still accept the tasks"):
            client.transport.request(endpoints.submit(b"{}")._replace(timeout_s=0.01))
        with pytest.raises(NoDaemon, match=r"within 0.01 s$"):
            client.transport.request(endpoints.cluster()._replace(timeout_s=0.01))


def test_validation_error_message_includes_field() -> None:
    assert str(ApiError(400, "invalid", "must be a list", "constraints")) == "constraints: must be a list"
    assert str(ApiError(404, "not_found", "there is no such task", "id")) == "there is no such task"


def test_retry_creates_new_task(client: Client) -> None:
    handle = client.submit("fail")
    handle.wait()
    retried = handle.retry()
    assert retried.id != handle.id
    assert isinstance(retried.exception(), TaskFailed)


def test_output_returns_stdout_and_stderr(client: Client, daemon: FakeDaemon) -> None:
    handle = client.submit_command(["print", "hi", "oh"])
    assert handle.output() == b"hi\n"
    assert handle.output("stderr") == b"oh\n"
    assert [(written.stream, written.data) for written in handle.follow()] == [("stdout", b"hi\n"), ("stderr", b"oh\n")]


def test_follow_streams_output(client: Client, daemon: FakeDaemon) -> None:
    follow = client.submit_command("hold").follow()
    for text in ("one", "two"):
        daemon.write(text)
        assert next(follow).data == text.encode()
    daemon.release()
    assert list(follow) == []


def test_client_and_task_options_are_merged(client: Client, daemon: FakeDaemon) -> None:
    later = datetime.fromtimestamp(2_000_000_000, UTC)
    busy = client.with_options(queue="bulk", timeout=timedelta(minutes=1), retries=3, backoff="5s")
    busy.submit("echo")
    busy.with_options(retries=0, at=later, backoff={"initial": timedelta(seconds=1), "factor": 3}).submit("echo")
    client.submit_command(["true"], labels={"a": "b"}, memory="2GiB", cwd="/tmp")
    client.submit_command("echo hi")
    client.submit_http("http://localhost/sum", {"a": 1}, headers={"x": "y"}, expect_status=(200,), priority=2)
    first, second, third, fourth, fifth = ({**task, "id": ""} for task in daemon.submitted)
    here = {"path": os.getcwd(), "inode": os.stat(".").st_ino, "uid": os.stat(".").st_uid, "required": False}
    common = {"type": "echo", "queue": "bulk", "timeout": 60.0, "id": "", "params": {}}
    assert first == {**common, "retries": 3, "backoff": {"initial": "5s"}}
    assert second == {**common, "retries": 0, "at": 2_000_000_000.0, "backoff": {"initial": 1.0, "factor": 3}}
    os.umask(umask := os.umask(0o077))
    assert third == {
        "type": "command",
        "argv": ["true"],
        "labels": {"a": "b"},
        "memory": "2GiB",
        "cwd": "/tmp",
        "submit_dir": here,
        "umask": umask,
        "id": "",
    }
    assert fourth == {"type": "command", "shell": "echo hi", "submit_dir": here, "umask": umask, "id": ""}
    target = {"url": "http://localhost/sum", "method": "POST", "headers": {"x": "y"}, "expect_status": [200]}
    assert fifth == {"type": "http", "http": target, "params": {"a": 1}, "priority": 2, "id": ""}


def test_unknown_option_raises_type_error(client: Client) -> None:
    with pytest.raises(TypeError, match="no such option: prio; available: after, after_files, at, backoff"):
        client.with_options(prio=1)  # type: ignore[call-arg]
    with pytest.raises(TypeError, match="no such option"):
        Client("/nowhere", prio=1)  # type: ignore[call-arg]


# -- Many tasks --------------------------------------------------------------------------------------------------------


def test_map_uses_one_request_and_preserves_order(client: Client, daemon: FakeDaemon) -> None:
    values = list(range(500))
    assert list(client.map("echo", [{"value": value} for value in values])) == values
    assert daemon.requests == ["POST /v1/tasks?stream=1"]


def test_unordered_map_is_not_blocked_by_slow_task(client: Client, daemon: FakeDaemon) -> None:
    results = client.map("echo", [{"value": 1}, {"value": 2}], ordered=False)
    held = client.with_options(name="slow").map("hold", [{}], ordered=False)
    assert sorted(results) == [1, 2]
    daemon.release("slow")
    assert list(held) == ["slow"]


def test_map_submits_eagerly(client: Client, daemon: FakeDaemon) -> None:
    client.map("echo", [{"value": 1}])
    assert len(daemon.tasks) == 1


def test_large_map_submits_in_chunks_and_consumes_input_lazily(client: Client, daemon: FakeDaemon) -> None:
    consumed = 0

    def params() -> Iterator[dict[str, int]]:
        nonlocal consumed
        for value in range(30_000):
            consumed += 1
            yield {"value": value}

    values = client.map("echo", params())
    assert consumed <= 8001  # The initial window. How far it advances later depends on which stream is read first.
    assert list(values) == list(range(30_000))
    assert {len(body) for body in daemon.bodies} == {2000}


def test_map_splits_requests_by_size(client: Client, daemon: FakeDaemon) -> None:
    assert list(client.map("echo", [{"value": LONGEST_VALUE}] * 9)) == [LONGEST_VALUE] * 9
    assert [len(body) for body in daemon.bodies] == [3, 3, 3]
    with pytest.raises(ValueError, match="exceeds the request size limit"):
        list(client.map("echo", [{"value": "x" * (17 << 20)}]))
    with pytest.raises(TypeError, match="dict of names and values"):
        list(client.map("echo", [1]))  # type: ignore[list-item]
    assert list(client.map("echo", [])) == []


def test_map_raises_or_returns_task_errors(client: Client, daemon: FakeDaemon) -> None:
    results = client.map("fail", [{}, {}])
    with pytest.raises(TaskFailed):
        next(results)
    errors = list(client.map("fail", [{}, {}], return_exceptions=True))
    assert [type(error) for error in errors] == [TaskFailed] * 2


def test_map_times_out(client: Client, daemon: FakeDaemon) -> None:
    results = client.map("hold", [{}] * 3, timeout=0.05)
    with pytest.raises(TimeoutError):
        next(results)


def test_map_resumes_broken_stream(client: Client, daemon: FakeDaemon) -> None:
    daemon.break_stream(0, 3, 0)  # Break both before and after the daemon acknowledges the tasks.
    assert list(client.map("echo", [{"value": value} for value in range(10)])) == list(range(10))
    assert len(daemon.tasks) == 10
    assert daemon.requests == [
        "POST /v1/tasks?stream=1", "POST /v1/tasks?stream=1", "POST /v1/tasks/wait", "POST /v1/tasks/wait",
    ]  # fmt: skip


def test_map_retries_when_daemon_is_overloaded(client: Client, daemon: FakeDaemon) -> None:
    def params() -> Iterator[dict[str, int]]:
        for value in range(5000):
            if value == 3000:
                daemon.stub_error("/v1/tasks", 429, "overloaded", times=2)  # Rejects the chunk that is being built.
            yield {"value": value}

    assert list(client.map("echo", params())) == list(range(5000))
    assert [len(body) for body in daemon.bodies] == [2000, 2000, 2000, 2000, 1000]
    daemon.stub_error("/v1/tasks", 429, "overloaded")
    with Client(daemon.path, retry_timeout=0) as no_retry_client, pytest.raises(ApiError):
        no_retry_client.map("echo", [{}])


def test_submit_many_batches_requests_and_wait_separates_done_from_pending(client: Client, daemon: FakeDaemon) -> None:
    handles = client.submit_many("echo", ({"value": value} for value in range(4500)))
    assert [len(body) for body in daemon.bodies] == [2000, 2000, 500]
    held = client.submit("hold")
    assert client.wait(handles) == (handles, [])
    done, pending = client.wait([held, *handles], timeout=0.01)
    assert (done, pending) == (handles, [held])
    assert [handle.result() for handle in handles] == list(range(4500))
    assert daemon.requests[-1] == "POST /v1/tasks/wait", "cached results are not requested again"


def test_as_completed_yields_each_handle_once(client: Client, daemon: FakeDaemon) -> None:
    slow, quick = client.submit("hold"), client.submit("echo")
    duplicate = client.find(slow.id[-6:])
    order = client.as_completed([slow, quick, duplicate])
    assert next(order) is quick
    daemon.release()
    assert set(order) == {slow, duplicate}
    assert set(client.as_completed([slow, quick, duplicate])) == {slow, quick, duplicate}


def test_missing_task_or_partial_id_raises(client: Client, daemon: FakeDaemon) -> None:
    with pytest.raises(ApiError) as caught:
        client.find("ffffffff")
    known = client.submit("echo").id
    for guess in ("last", known[-6:], known[1:], f"{known}.1", f"{known}\n", ""):
        with pytest.raises(ApiError, match="not a full task ID"):
            client.handle(guess)
        with pytest.raises(ApiError, match="not a full task ID"):
            client.cancel([guess])
    assert (caught.value.status, caught.value.code) == (404, "not_found")
    handle = client.submit("hold")
    daemon.service.stored.clear()
    with pytest.raises(ApiError, match=r"task .* not found"):
        handle.result()


# -- Queries -----------------------------------------------------------------------------------------------------------


def test_task_listing_is_paginated(client: Client, daemon: FakeDaemon) -> None:
    client.submit_many("echo", [{}] * 2100)
    client.with_options(queue="other", labels={"a": "b c"}).submit("hold")
    assert len(list(client.tasks())) == 2101
    assert sum(request.startswith("GET /v1/tasks?") for request in daemon.requests) == 3
    (task,) = client.tasks(states=["unfinished"], queues=["other"], types=["hold"], labels={"a": "b c"})
    assert not task.is_finished
    assert client.handle(task.id).info().attempts[0].worker_name == "arm"


def test_schedule_sends_cron_or_interval_time_zone_and_task(
    client: Client, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TZ", "Europe/Berlin")
    monkeypatch.setattr(daemon.service, "now_utc", datetime(2026, 1, 1, tzinfo=UTC).timestamp)
    nightly = client.with_options(retries=2).schedule("nightly", cron="30 2 * * *").submit("backup", what="all")
    next_s = datetime(2026, 1, 1, 1, 30, tzinfo=UTC).timestamp()
    assert (nightly.name, nightly.cron, nightly.next) == ("nightly", "30 2 * * *", next_s)
    client.schedule("poll", every="15m", zone="UTC").submit_command(["true"])
    task = {"type": "backup", "params": {"what": "all"}, "name": "nightly", "retries": 2}
    assert daemon.bodies[0] == {"zone": "Europe/Berlin", "cron": "30 2 * * *", "tasks": task}
    assert (daemon.bodies[1]["every"], daemon.bodies[1]["tasks"]["argv"]) == ("15m", ["true"])


def test_set_queue_changes_only_given_settings(client: Client, daemon: FakeDaemon) -> None:
    assert client.set_queue("gpu", max_concurrent=8).max_concurrent == 8
    assert client.set_queue("gpu", priority=2).max_concurrent == 8
    assert client.set_queue("gpu", max_concurrent=None).max_concurrent is None
    for _ in range(2):
        client.submit_command(["true"], queue="gpu", delay="1h")
    assert [(queue.name, queue.priority, queue.waiting) for queue in client.queues()] == [("gpu", 2, 2)]


def test_cluster_node_and_handler_queries(client: Client, daemon: FakeDaemon) -> None:
    assert client.cluster().health == "ok"
    daemon.service.change_cluster(by_leader=False, refuses="the disk is nearly full")
    (leader,) = daemon.service.status().replicas
    daemon.service.change_cluster(replicas=[replace(leader, replication="away", seen=5.5, replicated=7)])
    cluster = client.cluster()
    assert (cluster.by_leader, cluster.refuses) == (False, "the disk is nearly full")
    assert [(one.replication, one.seen, one.replicated) for one in cluster.replicas] == [("away", 5.5, 7)]
    older = msgspec.to_builtins(cluster)
    del older["by_leader"], older["refuses"]
    daemon.stub_response("/v1/cluster", json_response(older), times=2)
    assert (client.cluster().by_leader, client.cluster().refuses) == (True, ""), "an older daemon"
    assert [(node.name, node.is_leader) for node in client.nodes()] == [("head", True), ("arm", False)]
    assert client.handlers()[0].type == "resize"
    assert client.submit("hold").explain().nodes[0].reason == "all 4 slots are busy"


def test_api_error_has_status_error_code_and_invalid_field(client: Client) -> None:
    with pytest.raises(ApiError) as caught:
        client.submit_command(["true"], memory="lots")
    error = caught.value
    assert (error.status, error.code, error.field) == (400, "invalid", "memory")
    assert error.message == "'lots' is not a size: use a number of bytes, or a value such as 2GiB, 500MB or 512k"
    assert pickle.loads(pickle.dumps(error)).field == "memory"


# -- Connections -------------------------------------------------------------------------------------------------------


def test_sequential_calls_reuse_one_connection(client: Client, daemon: FakeDaemon) -> None:
    for value in range(20):
        assert client.submit("echo", value=value).result() == value
    assert daemon.connections == 1


def test_client_is_thread_safe(client: Client, daemon: FakeDaemon) -> None:
    results: list[int] = []

    def submit_range(start: int) -> None:
        results.extend(client.submit("echo", value=value).result() for value in range(start, start + 20))

    threads = [threading.Thread(target=submit_range, args=(start,)) for start in range(0, 80, 20)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(results) == list(range(80))
    assert daemon.connections <= 8


def test_daemon_restart_is_transparent(client: Client, daemon: FakeDaemon) -> None:
    handle = client.submit("hold")
    daemon.stop()
    threading.Timer(0.1, daemon.start).start()
    waiting = client.submit("echo", value=1)  # Sent while the daemon is down.
    assert waiting.result() == 1
    daemon.release("kept")
    assert handle.result() == "kept"


def test_wait_survives_daemon_restart(client: Client, daemon: FakeDaemon) -> None:
    handle = client.submit("hold")
    results: list[object] = []
    thread = threading.Thread(target=lambda: results.append(handle.result()))
    thread.start()
    daemon.wait_for(lambda: "POST /v1/tasks/wait" in daemon.requests)
    daemon.stop()
    daemon.start()
    daemon.wait_for(lambda: daemon.requests.count("POST /v1/tasks/wait") == 2)
    daemon.release("kept")
    thread.join()
    assert results == ["kept"]


def test_submit_is_retried_during_failover(client: Client, daemon: FakeDaemon) -> None:
    daemon.stub_error("/v1/tasks", 503, "no_leader", times=2)
    assert client.submit("echo", value=1).result() == 1
    assert len(daemon.tasks) == 1
    daemon.stub_error("/v1/tasks", 429, "overloaded")
    with pytest.raises(ApiError):
        client.submit("echo")


def test_zero_retry_timeout_raises_connection_errors_without_retrying(daemon: FakeDaemon) -> None:
    with Client(daemon.path, retry_timeout=0) as client:
        handle = client.submit("hold")
        daemon.break_stream(0)
        with pytest.raises(ConnectionLost):
            handle.result()
        daemon.stub_error("/v1/tasks", 503, "no_leader")
        with pytest.raises(ApiError):
            client.submit("echo")
        daemon.stop()
        with pytest.raises(NoDaemon):
            client.submit("echo")


def test_non_idempotent_request_is_not_resent(client: Client, daemon: FakeDaemon) -> None:
    handle = client.submit("fail")
    daemon.stub_error("/v1/tasks/retry", 503, "unavailable", times=2)
    with pytest.raises(ApiError):
        handle.retry()
    assert daemon.requests.count("POST /v1/tasks/retry") == 1


def test_missing_daemon_is_reported_immediately(tmp_path: Path) -> None:
    with Client(tmp_path / "none.sock") as client, pytest.raises(NoDaemon, match="taskd start"):
        client.submit("echo")


def test_fd_exhaustion_is_not_reported_as_missing_daemon(client: Client, daemon: FakeDaemon) -> None:
    client.cluster()
    results = client.map("hold", [{}])  # Reuses the pooled connection.
    with no_descriptors(), pytest.raises(OSError, match="too many files open to connect"):
        client.cluster()
    daemon.release(1)
    assert list(results) == [1]


def test_closed_client_raises_value_error(daemon: FakeDaemon) -> None:
    client = Client(daemon.path)
    results = client.map("hold", [{}])
    client.close()
    with pytest.raises(ValueError, match="closed"):
        client.submit("echo")
    with pytest.raises(ValueError, match="closed"):
        next(results)


def test_closing_client_raises_in_threads_waiting_for_output_or_result(daemon: FakeDaemon) -> None:
    client = Client(daemon.path)
    follow = client.submit_command("hold").follow()
    daemon.write("one")
    assert next(follow).data == b"one"
    waiting = client.submit("hold")
    messages: list[str] = []

    def read(blocking_call: Callable[[], object]) -> None:
        try:
            blocking_call()
        except ValueError as error:
            messages.append(str(error))

    threads = [
        threading.Thread(target=read, args=(blocking_call,)) for blocking_call in (lambda: list(follow), waiting.result)
    ]
    for thread in threads:
        thread.start()
    daemon.wait_for(lambda: "POST /v1/tasks/wait" in daemon.requests)
    client.close()
    for thread in threads:
        thread.join(20)
    assert messages == ["the client is closed"] * 2


def test_reading_task_output_after_closing_client_raises(daemon: FakeDaemon) -> None:
    client = Client(daemon.path)
    follow = client.submit_command("hold").follow()
    daemon.write("one")
    assert next(follow).data == b"one"
    client.close()
    with pytest.raises(ValueError, match="the client is closed"):
        next(follow)


def test_forked_child_does_not_reuse_parent_connection(client: Client, daemon: FakeDaemon) -> None:
    client.submit("echo")
    child = os.fork()
    if child == 0:
        os._exit(0 if client.cluster().health == "ok" else 1)
    assert os.waitpid(child, 0)[1] == 0
    assert client.submit("echo", value=6).result() == 6
    assert daemon.connections == 2


def test_close_in_forked_child_keeps_parent_streams_open(client: Client, daemon: FakeDaemon) -> None:
    follow = client.submit_command("hold").follow()
    daemon.write("one")
    assert next(follow).data == b"one"
    child = os.fork()
    if child == 0:
        client.close()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    daemon.write("two")
    assert next(follow).data == b"two"
