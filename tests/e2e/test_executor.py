"""Tests `taskd.Executor` against real daemons."""

import importlib
import multiprocessing
import os
import shutil
import subprocess
import sys
import threading
import time
from concurrent import futures
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy
import pytest

from taskd import Executor
from taskd.client.futures import manager_thread, map_calls
from taskd.client.futures.outcomes import WorkerCrashed
from taskd.client.futures.serialization import ARGUMENTS_BYTES_MAX
from taskd.errors import InvalidRequest
from tests.support.cluster import Cluster, eventually
from tests.support.replicas import Replicas

# The functions are nested so that they are pickled by value, like those in a notebook.


@pytest.fixture
def executor(shared: Cluster):
    with Executor(socket=shared.daemons[1].socket, python=sys.executable, ship=False) as instance:
        yield instance


def sleeper(path: Path):
    """Return a function that writes its PID to `path` and then sleeps."""

    def sleep(_=None) -> None:
        import os
        import time

        with open(f"{path}.new", "w") as file:
            file.write(str(os.getpid()))
        os.rename(f"{path}.new", path)
        time.sleep(600)

    return sleep


def has_exited(path: Path) -> bool:
    return not os.path.exists(f"/proc/{path.read_text()}")


def test_call_can_use_joblib_backend_imported_by_client(executor):
    importlib.import_module("taskd.joblib")

    def total(count):
        from joblib import Parallel, delayed, parallel_config

        with parallel_config(backend="taskd", n_jobs=2):
            return sum(Parallel()(delayed(abs)(-number) for number in range(count)))

    assert executor.submit(total, 4).result() == 6


def test_large_arguments_and_results_round_trip(executor):
    table = os.urandom(1 << 20)
    assert list(executor.map(partial(lambda data, index: data[index], table), range(300))) == list(table[:300])
    assert executor.submit(lambda data, times: data * times, table, times=2).result() == table * 2


STUDY = """
from pathlib import Path

def write(name):
    results = Path(__file__).parent.parent / "results"
    results.mkdir(exist_ok=True)
    (results / name).write_text("done")

def read(name):
    return (Path(__file__).parent / name).read_text()
"""


@pytest.fixture
def study(tmp_path, monkeypatch):
    """A user package with a data file."""
    (tmp_path / "project/study").mkdir(parents=True)
    (tmp_path / "project/study/__init__.py").write_text(STUDY)
    (tmp_path / "project/study/data.txt").write_text("data")
    monkeypatch.syspath_prepend(tmp_path / "project")
    yield importlib.import_module("study")
    del sys.modules["study"]


def test_worker_imports_user_package_from_original_path_if_it_exists(shared: Cluster, study, tmp_path):
    with Executor(socket=shared.head.socket, ship=["study"]) as executor:
        executor.submit(study.write, "first").result()
    assert (tmp_path / "project/results/first").read_text() == "done"


def test_worker_imports_read_only_copy_of_user_package_if_original_path_is_missing(shared: Cluster, study, tmp_path):
    with Executor(socket=shared.head.socket, ship=["study"]) as executor:
        archive = executor._codec._modules.archive()
        executor._codec._modules.archive = lambda: archive
        shutil.rmtree(tmp_path / "project")
        assert executor.submit(study.read, "data.txt").result() == "data"
        for call, kind in ((study.write, PermissionError), (study.read, FileNotFoundError)):
            with pytest.raises(kind, match="only a read-only copy of your modules"):
                executor.submit(call, "other").result()


def test_send_option_puts_input_files_in_working_directory_of_call(shared: Cluster, tmp_path):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/table.csv").write_text("1,2")
    with Executor(socket=shared.head.socket, ship=False, send=[tmp_path / "data"]) as executor:
        (tmp_path / "data/table.csv").write_text("later")
        assert executor.submit(Path("data/table.csv").read_text).result() == "1,2"
        with pytest.warns(RuntimeWarning, match="where they will be deleted"):
            executor.submit(Path("model.bin").touch).result()


@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ({"fetch": ["out"]}, "return the contents"),
        ({"input": b"x"}, "as an argument"),
        ({"max_tasks_per_child": 1}, "create a new Executor"),
        ({"mp_context": multiprocessing.get_context("fork")}, "omit mp_context"),
        ({"initargs": (1,)}, "pass one"),
        ({"python": "/usr/bin/python3", "software": "torch"}, "only one of them"),
        ({"send": ["data"], "cwd": "/srv"}, "either"),
        ({"send": ["/no/such/file"]}, "/no"),
    ],
)
def test_unsupported_option_is_rejected_by_constructor(shared: Cluster, options, advice):
    with pytest.raises((TypeError, ValueError, FileNotFoundError), match=advice):
        Executor(socket=shared.head.socket, **options)


@pytest.mark.parametrize("option", [{"timeout": 60}, {"retries": 1}])
def test_timeout_and_retries_apply_per_call(shared: Cluster, option):
    with Executor(1, socket=shared.head.socket, ship=False, **option) as executor:
        assert len(set(executor.map(lambda _: os.environ["TASKD_TASK_ID"], range(30)))) == 30
        with pytest.raises(ValueError, match="drop chunksize"):
            executor.map(abs, range(30), chunksize=5)


def test_writing_to_shared_memory_array_fails(executor, tmp_path):
    mapped = numpy.memmap(tmp_path / "array", dtype=int, shape=(4, 4), mode="w+")
    in_shared_memory = numpy.frombuffer(multiprocessing.RawArray("d", 4))
    for array in (mapped, mapped[:, 1], numpy.asarray(mapped), in_shared_memory):
        assert executor.submit(numpy.sum, array).result() == 0
        with pytest.raises(ValueError, match="Return the values instead"):
            executor.submit(lambda array: array.fill(1), array).result()


def test_array_shared_by_many_calls_is_uploaded_once(executor, monkeypatch):
    sizes = []
    store = executor._client.files.store
    monkeypatch.setattr(executor._client.files, "store", lambda data: sizes.append(len(data)) or store(data))
    table = numpy.random.default_rng().random(125_000)
    assert list(executor.map(lambda table, index: table[index], [table] * 12, range(12))) == list(table[:12])
    assert sum(sizes) // table.nbytes == 1


def test_uploaded_call_payload_is_not_released_until_task_finishes(executor, monkeypatch, tmp_path):
    released = []
    forget = executor._client.files.forget
    monkeypatch.setattr(executor._client.files, "forget", lambda name: released.append(name) or forget(name))
    # The arguments fit inline in the task, but not together with the function.
    large = executor.submit(sleeper(tmp_path / "pid"), bytes(ARGUMENTS_BYTES_MAX - 100))
    eventually((tmp_path / "pid").exists)
    small = executor.submit(abs, 1)
    eventually(lambda: small.task_id)  # The thread releases unused files before it submits.
    released_too_early = [*released]
    large.cancel()
    executor.shutdown()
    assert released_too_early == []
    assert len(released) == 1


def test_map_stops_reading_input_at_memory_limit(shared: Cluster, monkeypatch):
    monkeypatch.setattr(map_calls, "HELD_BYTES_MAX", 1000)
    read = []
    with Executor(1, socket=shared.head.socket, ship=False, delay=3600) as executor, pytest.raises(TimeoutError):
        executor.map(len, (read.append(number) or bytes(400) for number in range(100)), timeout=0)
    assert len(read) == 4


@pytest.mark.parametrize("ending", ["shutdown", "garbage"])
def test_pool_processes_exit_when_executor_is_shut_down_or_garbage_collected(shared: Cluster, ending):
    executor = Executor(socket=shared.head.socket, ship=False)
    pids = set(executor.map(lambda _: os.getpid(), range(20)))
    if ending == "shutdown":
        executor.shutdown()
    del executor
    eventually(lambda: not any(os.path.exists(f"/proc/{pid}") for pid in pids))


def test_max_workers_concurrency_limit_is_namespaced_by_user(shared: Cluster):
    with Executor(1, socket=shared.head.socket, ship=False) as executor:
        assert executor.submit(abs, -1).result() == 1
    task = shared.head.ok("GET", "/v1/tasks/last")
    assert task["limits"][0].startswith(f"own/{task['owner']}/executor-")


def test_running_call_can_be_cancelled(executor, tmp_path):
    future = executor.submit(sleeper(tmp_path / "pid"))
    eventually((tmp_path / "pid").exists)
    assert future.cancel()
    eventually(partial(has_exited, tmp_path / "pid"))
    assert futures.wait([future]).done == {future}
    with pytest.raises(futures.CancelledError):
        future.result()


def test_closing_map_cancels_remaining_calls(executor, tmp_path):
    sleep = sleeper(tmp_path / "pid")
    values = executor.map(lambda call: call(), [int, sleep])
    assert next(values) == 0
    eventually((tmp_path / "pid").exists)
    values.close()
    eventually(partial(has_exited, tmp_path / "pid"))


def test_error_in_map_cancels_remaining_calls(executor, tmp_path):
    def fail(path: Path) -> None:
        while not path.exists():
            pass
        raise KeyError("enough")

    sleep = sleeper(tmp_path / "pid")
    with pytest.raises(KeyError, match="enough"):
        list(executor.map(lambda call: call(), [int, partial(fail, tmp_path / "pid"), sleep]))
    eventually(partial(has_exited, tmp_path / "pid"))


def test_process_crash_fails_only_the_call_that_caused_it(executor):
    crashing = executor.submit(lambda: os._exit(3))
    assert executor.submit(lambda: 1).result() == 1
    with pytest.raises(WorkerCrashed):
        crashing.result()
    assert executor.submit(lambda: 2).result() == 2


def test_failing_initializer_breaks_executor(shared: Cluster):
    with Executor(1, None, lambda number: 1 / number, (0,), socket=shared.head.socket, ship=False) as executor:
        calls = [executor.submit(abs, 1) for _ in range(20)]
        for call in calls:
            with pytest.raises(BrokenProcessPool, match="ZeroDivisionError"):
                call.result()
        with pytest.raises(BrokenProcessPool):
            executor.submit(abs, 1)


def test_no_result_is_lost_when_result_streams_are_merged_at_connection_limit(executor, monkeypatch):
    monkeypatch.setattr(manager_thread, "STREAMS_MAX", 4)
    calls = []
    for number in range(200):
        calls.append(executor.submit(abs, -number))
        if number % 3 == 0:
            calls[number // 2].result()  # Forces many separate requests.
    assert [call.result() for call in calls] == list(range(200))


def test_shutdown_cancels_pending_futures(shared: Cluster, tmp_path):
    executor = Executor(1, socket=shared.head.socket, ship=False)
    running = executor.submit(sleeper(tmp_path / "pid"))
    eventually((tmp_path / "pid").exists)
    waiting = [executor.submit(abs, 1) for _ in range(10)]
    executor.shutdown(wait=False, cancel_futures=True)
    assert futures.wait(waiting).not_done == set()
    assert all(call.cancelled() for call in waiting)
    assert not running.done()
    assert running.cancel()
    with pytest.raises(RuntimeError, match="after shutdown"):
        executor.submit(abs, 1)


def test_map_reads_at_most_buffersize_ahead(executor):
    read = []
    values = executor.map(abs, (read.append(number) or number for number in range(100)), buffersize=5)
    assert len(read) == 5
    assert [next(values) for _ in range(50)] == list(range(50))
    assert len(read) <= 55
    assert list(values) == list(range(50, 100))


def test_python_version_mismatch_is_rejected_by_constructor(shared: Cluster, monkeypatch):
    monkeypatch.setattr(
        "taskd.client.futures.executor.sys", SimpleNamespace(version_info=SimpleNamespace(major=2, minor=7))
    )
    with pytest.raises(InvalidRequest, match=r"no worker has Python 2\.7; they have .*python=sys\.executable"):
        Executor(socket=shared.head.socket)


def test_call_that_no_worker_can_run_logs_why_it_is_waiting(shared: Cluster, monkeypatch, caplog):
    monkeypatch.setattr(manager_thread, "SILENCE_S", 0.05)
    with Executor(socket=shared.head.socket, ship=False, gpus=99) as executor:
        for _ in range(2):  # A later call is explained too.
            caplog.clear()
            future = executor.submit(int)
            try:
                eventually(lambda: "no connected worker could ever run it" in caplog.text)
            finally:
                future.cancel()
            assert caplog.text.count(" is waiting: ") == 1


def test_map_survives_worker_and_leader_crashes(pair: Replicas):
    pair.wait_until_converged()
    first, second = pair.workers

    def slow(number: int) -> int:
        import time

        time.sleep(0.02)
        return number

    with Executor(socket=second.socket, ship=False) as executor:
        values = executor.map(slow, range(1000))
        assert [next(values) for _ in range(100)] == list(range(100))
        first.kill()
        assert [next(values) for _ in range(300)] == list(range(100, 400))
        pair.schedulers[0].kill()
        assert list(values) == list(range(400, 1000))
    first.start()
    pair.schedulers[0].start()
    pair.wait_until_converged()


def executor_threads() -> set[threading.Thread]:
    return {thread for thread in threading.enumerate() if thread.name == "taskd-executor"}


def test_manager_thread_exits_after_all_results_arrive(executor):
    others = executor_threads()
    assert executor.submit(abs, -1).result() == 1
    eventually(lambda: executor_threads() <= others)


def test_manager_thread_exits_after_all_calls_are_cancelled(executor):
    others = executor_threads()
    for _ in range(50):
        for call in [executor.submit(abs, 1) for _ in range(3)]:
            assert call.cancel() or call.done()
    eventually(lambda: executor_threads() <= others)


INTERRUPTED = """
import os, pathlib, signal, time, taskd

signal.signal(signal.SIGINT, signal.default_int_handler)

def sleep(client, path):
    path.write_text(str(os.getpid()))
    os.kill(client, signal.SIGINT)
    time.sleep(600)

with taskd.Executor(1) as executor:
    first = executor.submit(sleep, os.getpid(), pathlib.Path("pid").absolute())
    executor.submit(time.sleep, 600)
"""


@pytest.mark.parametrize("last_line", ["", "    first.result()"])
def test_ctrl_c_cancels_all_calls(shared: Cluster, tmp_path, last_line):
    environment = {**os.environ, "TASKD_SOCKET": str(shared.head.socket)}
    argv = [sys.executable, "-c", INTERRUPTED + last_line]
    process = subprocess.run(argv, env=environment, cwd=tmp_path, capture_output=True, timeout=60, check=False)
    assert process.stderr.endswith(b"KeyboardInterrupt\n")
    eventually(partial(has_exited, tmp_path / "pid"))
    eventually(lambda: not shared.head.ok("GET", "/v1/tasks?type=python&state=unfinished")["tasks"])


def test_system_exit_during_pickling_fails_only_its_call(executor):
    class Exits:
        def __reduce__(self):
            raise SystemExit(3)

    with pytest.raises(SystemExit):
        executor.submit(partial(abs, Exits())).result(20)
    assert executor.submit(abs, -1).result(20) == 1


def test_sys_exit_in_forked_child_behaves_normally(executor):
    def fork(code):
        reader, writer = os.pipe()
        if (child := os.fork()) == 0:
            os.dup2(writer, 2)
            sys.exit(code)
        os.close(writer)
        with open(reader) as errors:
            return errors.read(), os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    assert list(executor.map(fork, [None, 3, "text"])) == [("", 0), ("", 3), ("text\n", 1)]


def test_executor_is_unusable_in_forked_child(executor):
    assert executor.submit(abs, -1).result() == 1
    child = os.fork()
    if child == 0:
        try:
            executor.submit(abs, -2)
        except RuntimeError as error:
            os._exit(0 if "create a new one here" in str(error) else 1)
        os._exit(2)
    assert os.waitpid(child, 0)[1] == 0


def test_files_of_cancelled_call_are_marked_for_purge(shared: Cluster, tmp_path):
    before = {path.name for path in (shared.head.home / "scheduler/files").glob("*")}
    with Executor(socket=shared.head.socket, ship=False) as executor:
        future = executor.submit(lambda sleep, _: sleep(), sleeper(tmp_path / "pid"), os.urandom(1 << 20))
        eventually((tmp_path / "pid").exists)
        assert future.cancel()
    large = [path for path in (shared.head.home / "scheduler/files").glob("*") if path.stat().st_size >= 1 << 20]
    [new] = [path for path in large if path.name not in before]
    assert new.stat().st_mtime == 0, "the next purge removes it"


def remove_large_files(cluster: Cluster) -> None:
    """Simulate the loss of a leader that had the only replica."""
    for daemon in cluster.daemons:
        for path in daemon.home.glob("*/files/*"):
            if path.stat().st_size >= 1 << 20:
                path.unlink()


def test_executor_reuploads_input_files_that_cluster_lost(shared: Cluster, tmp_path):
    (tmp_path / "sent").write_bytes(os.urandom(1 << 20))
    table = os.urandom(1 << 20)
    with Executor(1, socket=shared.head.socket, ship=False, send=[tmp_path / "sent"]) as executor:
        size = partial(lambda data: len(data) + os.path.getsize("sent"), table)
        assert executor.submit(size).result() == 2 << 20
        remove_large_files(shared)  # The leader rejects the next task.
        assert executor.submit(size).result() == 2 << 20

        shared.head.ok("PUT", "/v1/queues/default", {"paused": True})
        call = executor.submit(size)
        eventually(lambda: shared.head.ok("GET", "/v1/tasks?type=python&state=queued")["tasks"])
        remove_large_files(shared)  # The worker does not find the files of an accepted task.
        shared.head.ok("PUT", "/v1/queues/default", {"paused": False})
        assert call.result() == 2 << 20


def test_call_reruns_if_result_file_is_lost(shared: Cluster, executor, monkeypatch):
    decode = executor._codec.decode

    def lose_first(result):
        monkeypatch.undo()
        remove_large_files(shared)
        return decode(result)

    monkeypatch.setattr(executor._codec, "decode", lose_first)
    assert len(executor.submit(os.urandom, 1 << 20).result()) == 1 << 20


def test_task_lost_with_scheduler_disk_is_resubmitted(fresh: Cluster):
    scheduler = fresh.add("alone", "scheduler,worker")
    scheduler.start()
    scheduler.ok("PUT", "/v1/queues/default", {"paused": True})
    with Executor(socket=scheduler.socket, ship=False) as executor:
        call = executor.submit(abs, -1)
        eventually(lambda: scheduler.ok("GET", "/v1/tasks?state=queued")["tasks"])
        scheduler.kill()
        (scheduler.home / "scheduler").rename(scheduler.home / "lost")
        scheduler.start()
        assert call.result() == 1


def test_remote_traceback_includes_source_lines(executor):
    error = executor.submit(lambda: 1 / 0).exception()
    assert "executor.submit(lambda: 1 / 0)" in str(error.__cause__)


def test_program_exits_while_holding_cancelled_map_iterator(shared: Cluster):
    program = """
import time, taskd
executor = taskd.Executor(1)
results = executor.map(time.sleep, [0] + [0.2] * 20)
next(results)
executor.shutdown(cancel_futures=True)
"""
    environment = {**os.environ, "TASKD_SOCKET": str(shared.head.socket)}
    subprocess.run([sys.executable, "-c", program], env=environment, timeout=60, check=True)


def test_files_stored_on_scheduler_have_mode_0600_regardless_of_umask(shared: Cluster, executor):
    executor.submit(abs, 1).result()
    files = [path for path in (shared.head.home / "scheduler/files").iterdir() if not path.suffix]
    assert {path.stat().st_mode & 0o777 for path in files} == {0o600}


def test_call_succeeds_if_first_argument_uploads_never_reach_leader(executor, monkeypatch):
    store = executor._client.files.store
    reaches_leader_at = time.monotonic() + 1.0
    monkeypatch.setattr(
        executor._client.files, "store", lambda data: time.monotonic() < reaches_leader_at or store(data)
    )
    assert executor.submit(len, os.urandom(1 << 20)).result() == 1 << 20
