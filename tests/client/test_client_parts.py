"""Pure client components (IDs, map windows, line splitting, retry budget), and the client's import cost."""

import os
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import taskd.client
from taskd.client.directory import current_directory
from taskd.client.endpoints import Chunk
from taskd.client.errors import ApiError, ConnectionLost, NoDaemon, ProtocolError
from taskd.client.ids import new_id
from taskd.client.request import (
    LINE_BYTES_MAX,
    NO_DEADLINE,
    RESPONSE_S_MIN,
    Deadline,
    HttpRequest,
    LineSplitter,
    RetryBudget,
    is_retryable,
    parse_error,
)
from taskd.client.responses import Result, decode_wait_line
from taskd.client.result_stream import ResultReader
from taskd.client.results import BUFFERED_RESULTS_MAX, MapWindow
from taskd.client.submission import chunk_ids, make_chunks
from taskd.util.system import mounts


def test_ids_are_monotonic_uuid7() -> None:
    ids = [new_id() for _ in range(10_000)]
    assert ids == sorted(set(ids))
    first = uuid.UUID(ids[0])
    assert (first.version, first.variant, str(first)) == (7, uuid.RFC_4122, ids[0])


def test_current_directory_prefers_valid_pwd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    home = tmp_path / "home"
    home.symlink_to(tmp_path)
    monkeypatch.chdir(home)
    inode = tmp_path.stat().st_ino
    for pwd, path in ((str(home), home), ("/", tmp_path), ("home", tmp_path), ("", tmp_path)):
        monkeypatch.setenv("PWD", pwd)
        assert current_directory() == {"path": str(path), "inode": inode, "uid": os.geteuid(), "required": False}
    monkeypatch.chdir("/")
    assert current_directory() is None
    assert (current_directory(is_required=True) or {})["path"] == "/", "a Slurm job never runs elsewhere"


def test_submit_dir_on_nfs_is_required_on_worker_unless_it_is_task_scratch_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    device = tmp_path.stat().st_dev
    table = tmp_path / "mountinfo"
    table.write_text(f"40 1 {os.major(device)}:{os.minor(device)} / /home rw shared:1 - nfs4 nas:/home rw\n")
    monkeypatch.setattr(mounts, "MOUNTINFO_PATH", str(table))
    monkeypatch.setattr(mounts, "is_on_network", mounts.is_on_network.__wrapped__)
    monkeypatch.chdir(tmp_path)
    assert (current_directory() or {})["required"]
    monkeypatch.setenv("TASKD_TASK_DIR", str(tmp_path))
    assert not (current_directory(is_required=True) or {})["required"]


def test_ids_are_unique_across_threads() -> None:
    with ThreadPoolExecutor(4) as pool:
        ids_by_thread = list(pool.map(lambda _: [new_id() for _ in range(2000)], range(4)))
    assert len(set().union(*ids_by_thread)) == 8000
    assert all(ids == sorted(ids) for ids in ids_by_thread)


def test_line_splitter_reassembles_lines_and_limits_length() -> None:
    splitter = LineSplitter()
    lines = [line for piece in (b"a", b"b\nc", b"\n\n", b"d") for line in splitter.feed(piece)]
    assert lines == [b"ab", b"c"]
    with pytest.raises(ProtocolError):
        splitter.feed(b"x" * (LINE_BYTES_MAX + 1))


def test_result_reader_requests_only_missing_results_after_reconnect() -> None:
    reader = ResultReader(Chunk(["a", "b"], b"[1,2]"), decode_wait_line)
    no_deadline = Deadline(None)
    assert reader.next_request(no_deadline).target == "/v1/tasks?stream=1"
    assert reader.feed(b'{"id":"a","state":"succeeded"}\n{"id":"a","state":"failed"}\n') == [Result("a", "succeeded")]
    assert reader.next_request(no_deadline).target == "/v1/tasks?stream=1", (
        "the submission has not been acknowledged yet"
    )
    assert reader.feed(b'{"ids":["a","b"],"durability":"local"}\n{"pending":1}\n{"id":"c","state":"failed"}\n') == []
    call = reader.next_request(no_deadline)
    assert (call.target, call.body) == ("/v1/tasks/wait", b'{"ids":["b"],"timeout":86400.0,"stream":true}')
    with pytest.raises(TimeoutError):
        reader.next_request(Deadline(0))
    with pytest.raises(ApiError) as caught:
        reader.feed(b'{"error":{"code":"no_leader","message":"gone","field":null}}\n')
    assert caught.value.code == "no_leader"


def test_result_reader_polls_once_even_if_deadline_has_passed() -> None:
    reader = ResultReader(Chunk(["a"], None), decode_wait_line)
    assert reader.next_request(Deadline(-1)).body == b'{"ids":["a"],"timeout":0.0,"stream":true}'
    with pytest.raises(TimeoutError):
        reader.next_request(Deadline(-1))
    with pytest.raises(TimeoutError):
        ResultReader(Chunk(["a"], b"[1]"), decode_wait_line).next_request(Deadline(0))


def test_map_window_yields_results_in_order_and_limits_tasks_in_flight() -> None:
    window = MapWindow(make_chunks(b'{"type":"x"', ({"n": n} for n in range(20_000))), is_ordered=True)
    sent: list[str] = []
    while window.has_capacity:
        chunk = window.next_chunk()
        assert chunk is not None
        sent += chunk.ids
    assert len(sent) == 8000
    assert window.on_results([Result(sent[1], "succeeded")]) == []
    assert window.on_results([Result(sent[0], "succeeded")]) == [
        Result(sent[0], "succeeded"),
        Result(sent[1], "succeeded"),
    ]
    assert window.has_capacity


def test_map_window_limits_buffered_out_of_order_results() -> None:
    window = MapWindow(chunk_ids(str(n) for n in range(150_000)), is_ordered=True)
    first = window.next_chunk()
    assert first is not None
    window.on_results([Result(task_id, "succeeded") for task_id in first.ids[1:]])
    assert not window.has_capacity, "too many results are buffered behind the first"
    assert len(window.on_results([Result(first.ids[0], "succeeded")])) == 100_000
    assert window.has_capacity


def test_retry_budget_is_exhausted_and_restored() -> None:
    budget = RetryBudget(0.3)
    delays = []
    now = 100.0
    while (delay := budget.next_delay_s(now)) is not None:
        delays.append(delay)
        now += delay
    assert delays == pytest.approx([0.05, 0.1, 0.15])
    budget.reset()
    assert budget.next_delay_s(now) == pytest.approx(0.05)
    assert RetryBudget(0).next_delay_s(0) is None


def test_only_transient_errors_are_retried() -> None:
    no_daemon, lost, full = NoDaemon(), ConnectionLost(), ApiError(429, "overloaded", "full")
    leaderless = ApiError(503, "no_leader", "wait")
    assert all(is_retryable(error, True, True) for error in (no_daemon, lost, leaderless))
    assert not is_retryable(full, True, True)
    assert is_retryable(no_daemon, False, True), "nothing was sent"
    assert not any(is_retryable(error, False, True) for error in (lost, leaderless))
    assert not is_retryable(no_daemon, True, False), "a daemon that never responded is missing, not restarting"


def test_deadline_reports_remaining_time_or_raises() -> None:
    assert Deadline(None).remaining_s() is None
    remaining_s = Deadline(60).remaining_s()
    assert remaining_s is not None
    assert 0 < remaining_s <= 60
    with pytest.raises(TimeoutError):
        Deadline(0).remaining_s()


def test_deadline_caps_request_timeout_and_retry_delay() -> None:
    call = HttpRequest("GET", "/", timeout_s=30.0)
    assert NO_DEADLINE.limit_timeout(call) is call
    assert Deadline(60).limit_timeout(call) is call
    assert Deadline(-1).limit_timeout(call).timeout_s == RESPONSE_S_MIN
    for unbounded in (call, call._replace(timeout_s=None)):
        timeout_s = Deadline(5).limit_timeout(unbounded).timeout_s
        assert timeout_s is not None
        assert timeout_s <= 5
    assert Deadline(5).cap_delay_s(60.0) <= 5
    assert NO_DEADLINE.cap_delay_s(60.0) == 60.0
    with pytest.raises(TimeoutError):
        Deadline(0).cap_delay_s(0.1)


@pytest.mark.parametrize("body", [b"", b"<html>", b"[]", b'{"error": "x"}', b'{"detail": 1}'])
def test_non_taskd_error_response_keeps_status(body: bytes) -> None:
    error = parse_error(502, body)
    assert (error.status, error.code) == (502, "http_502")
    assert "status 502" in error.message


def test_blocking_client_imports_no_asyncio_or_http_libraries() -> None:
    code = (
        "import sys; from taskd.client import Client\n"
        "found = {'asyncio', 'aiohttp', 'http.client', 'ssl', 'rich', 'taskd.api', 'taskd.core'} & set(sys.modules)\n"
        "sys.exit(', '.join(sorted(found)) or 0)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


def test_package_dir_lists_only_public_names():
    import taskd

    assert {"Client", "Executor", "task"} <= set(dir(taskd))
    assert "Any" not in dir(taskd)


def test_each_public_name_can_be_imported() -> None:
    for package in (taskd, taskd.client):
        for name in package.__all__:
            assert getattr(package, name)


def test_map_stops_submitting_while_result_buffer_is_full() -> None:
    first, *others = ids = [str(number) for number in range(BUFFERED_RESULTS_MAX + 1)]
    window = MapWindow(iter([Chunk(ids, None)]), is_ordered=True)
    window.next_chunk()
    assert (window.on_results([Result(other, "succeeded") for other in others]), window.has_capacity) == ([], False)
    assert (len(window.on_results([Result(first, "succeeded")])), window.has_capacity) == (len(ids), True)
