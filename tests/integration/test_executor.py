"""`taskd.Executor` at real daemons."""

from __future__ import annotations

import importlib
import os
import subprocess
import sys
import threading
from concurrent import futures
from concurrent.futures.process import BrokenProcessPool
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from taskd import Executor
from taskd.errors import InvalidRequest
from taskd.futures import courier
from taskd.futures.parcels import WorkerCrashed
from tests.integration.cluster import Cluster, eventually
from tests.integration.replicas import Replicas

# The functions are nested, so they travel as those of a notebook do.


@pytest.fixture
def executor(shared: Cluster):
    with Executor(socket=shared.daemons[1].socket, ship=False) as made:
        yield made


def sleeper(path: Path):
    """A call that writes its process id to a file, and then sleeps."""

    def sleep(_=None) -> None:
        import os
        import time

        with open(f"{path}.new", "w") as file:
            file.write(str(os.getpid()))
        os.rename(f"{path}.new", path)
        time.sleep(600)

    return sleep


def is_gone(path: Path) -> bool:
    return not os.path.exists(f"/proc/{path.read_text()}")


def test_functions_with_large_data_return_large_values(executor):
    table = os.urandom(1 << 20)
    assert list(executor.map(partial(lambda data, place: data[place], table), range(300))) == list(table[:300])
    assert executor.submit(lambda data, times: data * times, table, times=2).result() == table * 2


def test_modules_beside_the_program_travel(shared: Cluster, tmp_path, monkeypatch):
    (tmp_path / "squares.py").write_text("def area(width): return width ** 2")
    monkeypatch.syspath_prepend(tmp_path)
    squares = importlib.import_module("squares")
    with Executor(socket=shared.head.socket, ship=["squares"]) as executor:
        assert list(executor.map(squares.area, range(4))) == [0, 1, 4, 9]
    del sys.modules["squares"]


def test_the_limit_for_max_workers_belongs_to_the_user(shared: Cluster):
    with Executor(1, socket=shared.head.socket, ship=False) as executor:
        assert executor.submit(abs, -1).result() == 1
    task = shared.head.ok("GET", "/v1/tasks/last")
    assert task["limits"][0].startswith(f"own/{task['owner']}/executor-")


def test_a_running_call_can_be_cancelled(executor, tmp_path):
    future = executor.submit(sleeper(tmp_path / "pid"))
    eventually((tmp_path / "pid").exists)
    assert future.cancel()
    eventually(partial(is_gone, tmp_path / "pid"))
    assert futures.wait([future]).done == {future}
    with pytest.raises(futures.CancelledError):
        future.result()


def test_the_rest_of_a_map_is_cancelled_when_nobody_wants_it(executor, tmp_path):
    sleep = sleeper(tmp_path / "pid")
    values = executor.map(lambda call: call(), [int, sleep])
    assert next(values) == 0
    eventually((tmp_path / "pid").exists)
    values.close()
    eventually(partial(is_gone, tmp_path / "pid"))


def test_an_error_in_a_map_cancels_the_rest(executor, tmp_path):
    def fail(path: Path) -> None:
        while not path.exists():
            pass
        raise KeyError("enough")

    sleep = sleeper(tmp_path / "pid")
    with pytest.raises(KeyError, match="enough"):
        list(executor.map(lambda call: call(), [int, partial(fail, tmp_path / "pid"), sleep]))
    eventually(partial(is_gone, tmp_path / "pid"))


def test_a_crash_ends_one_call_and_no_other(executor):
    crashing = executor.submit(lambda: os._exit(3))
    assert executor.submit(lambda: 1).result() == 1
    with pytest.raises(WorkerCrashed):
        crashing.result()
    assert executor.submit(lambda: 2).result() == 2


def test_a_failing_initializer_breaks_the_executor(shared: Cluster):
    with Executor(1, None, lambda number: 1 / number, (0,), socket=shared.head.socket, ship=False) as executor:
        calls = [executor.submit(abs, 1) for _ in range(20)]
        for call in calls:
            with pytest.raises(BrokenProcessPool, match="ZeroDivisionError"):
                call.result()
        with pytest.raises(BrokenProcessPool):
            executor.submit(abs, 1)


def test_no_result_is_lost_when_answers_are_merged(executor, monkeypatch):
    monkeypatch.setattr(courier, "STREAMS_MAX", 4)
    calls = []
    for number in range(200):
        calls.append(executor.submit(abs, -number))
        if number % 3 == 0:
            calls[number // 2].result()  # So there are many requests.
    assert [call.result() for call in calls] == list(range(200))


def test_shutdown_can_cancel_what_has_not_begun(shared: Cluster, tmp_path):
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


def test_items_are_read_no_further_than_the_buffer(executor):
    read = []
    values = executor.map(abs, (read.append(number) or number for number in range(100)), buffersize=5)
    assert len(read) == 5
    assert [next(values) for _ in range(50)] == list(range(50))
    assert len(read) <= 55
    assert list(values) == list(range(50, 100))


def test_another_version_of_python_is_refused_at_once(shared: Cluster, monkeypatch):
    monkeypatch.setattr("taskd.futures.executor.sys", SimpleNamespace(version_info=SimpleNamespace(major=2, minor=7)))
    with pytest.raises(InvalidRequest, match=r"no worker has Python 2\.7; they have .*python=sys\.executable"):
        Executor(socket=shared.head.socket)


def test_a_program_says_why_it_waits_for_ever(shared: Cluster, monkeypatch, caplog):
    monkeypatch.setattr(courier, "SILENCE_S", 0.05)
    with Executor(socket=shared.head.socket, ship=False, gpus=99) as executor:
        future = executor.submit(int)
        try:
            eventually(lambda: "no connected worker could ever run it" in caplog.text)
        finally:
            future.cancel()


def test_a_map_survives_the_deaths_of_a_worker_and_of_the_leader(pair: Replicas):
    pair.wait_until_whole()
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
    pair.wait_until_whole()


def test_nothing_stays_when_all_results_are_there(executor):
    assert executor.submit(abs, -1).result() == 1
    eventually(lambda: not any(thread.name == "taskd-courier" for thread in threading.enumerate()))


def test_the_thread_ends_when_everything_was_cancelled(executor):
    for _ in range(50):
        for call in [executor.submit(abs, 1) for _ in range(3)]:
            assert call.cancel() or call.done()
    eventually(lambda: not any(thread.name == "taskd-courier" for thread in threading.enumerate()))


SCRIPT = """
from taskd import Executor

table, calls = None, 0

def load(size):
    global table
    table = list(range(size))

def look_up(place):
    global calls
    calls += 1
    return table[place]

if __name__ == "__main__":
    with Executor(1, initializer=load, initargs=(100,)) as executor:
        print(sum(executor.map(look_up, range(100))), executor.submit(look_up, place=7).result())
"""


def test_functions_of_a_program_see_what_its_initializer_has_set(shared: Cluster, tmp_path):
    (tmp_path / "program.py").write_text(SCRIPT)
    environment = {**os.environ, "TASKD_SOCKET": str(shared.head.socket)}
    ran = subprocess.run(
        [sys.executable, tmp_path / "program.py"], env=environment, capture_output=True, text=True, check=False
    )
    assert (ran.stdout, ran.stderr) == ("4950 7\n", "")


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
def test_ctrl_c_ends_all_calls(shared: Cluster, tmp_path, last_line):
    environment = {**os.environ, "TASKD_SOCKET": str(shared.head.socket)}
    words = [sys.executable, "-c", INTERRUPTED + last_line]
    ran = subprocess.run(words, env=environment, cwd=tmp_path, capture_output=True, timeout=60, check=False)
    assert ran.stderr.endswith(b"KeyboardInterrupt\n")
    eventually(partial(is_gone, tmp_path / "pid"))
    eventually(lambda: not shared.head.ok("GET", "/v1/tasks?type=python&state=unfinished")["tasks"])


def test_an_object_that_exits_while_it_is_pickled_ends_only_its_call(executor):
    class Exits:
        def __reduce__(self):
            raise SystemExit(3)

    with pytest.raises(SystemExit):
        executor.submit(partial(abs, Exits())).result(20)
    assert executor.submit(abs, -1).result(20) == 1


def test_a_forked_child_is_told_to_make_its_own_executor(executor):
    assert executor.submit(abs, -1).result() == 1
    child = os.fork()
    if child == 0:
        try:
            executor.submit(abs, -2)
        except RuntimeError as error:
            os._exit(0 if "make another one here" in str(error) else 1)
        os._exit(2)
    assert os.waitpid(child, 0)[1] == 0


def test_files_of_a_cancelled_call_are_not_kept(shared: Cluster, tmp_path):
    before = {path.name for path in (shared.head.home / "scheduler/files").glob("*")}
    with Executor(socket=shared.head.socket, ship=False) as executor:
        future = executor.submit(lambda sleep, _: sleep(), sleeper(tmp_path / "pid"), os.urandom(1 << 20))
        eventually((tmp_path / "pid").exists)
        assert future.cancel()
    large = [path for path in (shared.head.home / "scheduler/files").glob("*") if path.stat().st_size >= 1 << 20]
    [new] = [path for path in large if path.name not in before]
    assert new.stat().st_mtime == 0, "the next purge removes it"
