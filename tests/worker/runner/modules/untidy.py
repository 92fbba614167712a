"""Handlers that leave processes or tasks running, and module-level helpers that must survive the cleanup."""

import asyncio
import functools
import multiprocessing
import multiprocessing.pool
import multiprocessing.process
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import AsyncIterator
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import shared_memory
from pathlib import Path

from programs import SAVING

from taskd import task

HELPER = subprocess.Popen(["sleep", "1000"])
EXECUTOR = ProcessPoolExecutor(1)  # Its process starts during the first call.


@task("use_helper")
def use_helper() -> int:
    assert HELPER.poll() is None
    return HELPER.pid


@task("use_executor")
def use_executor() -> int:
    return EXECUTOR.submit(os.getpid).result()


@functools.cache
def _pool() -> multiprocessing.pool.Pool:
    return multiprocessing.Pool(1)


@task("use_pool")
def use_pool() -> int:
    return _pool().apply(os.getpid)


@task("use_resource_tracker")
def use_resource_tracker() -> None:
    memory = shared_memory.SharedMemory(create=True, size=1)
    memory.close()
    memory.unlink()


@task("wait_for_thread")
def wait_for_thread(begun: Path) -> None:
    threading.Thread(target=time.sleep, args=(1000,)).start()
    begun.touch()
    time.sleep(1000)


@task("leave_child")
def leave_child() -> int:
    return subprocess.Popen(["sleep", "1000"]).pid


@task("leave_orphan")
def leave_orphan() -> int:
    return int(subprocess.check_output("sleep 1000 >/dev/null & echo $!", shell=True))


@task("leave_child_of_fork_server")
def leave_child_of_fork_server() -> int | None:
    child = multiprocessing.Process(target=time.sleep, args=(1000,))
    child.start()
    return child.pid


@task("wait_for_child")
async def wait_for_child(begun: Path) -> None:
    child = await asyncio.create_subprocess_exec("sleep", "1000")
    begun.write_text(str(child.pid))  # noqa: ASYNC240 # fast enough
    await child.wait()


async def _fail() -> None:
    raise ValueError("failed")


async def _wait(mark: Path) -> None:
    try:
        await asyncio.sleep(1000)
    finally:
        mark.touch()  # noqa: ASYNC240 # fast enough


@task("fail_in_gather")
async def fail_in_gather(mark: Path) -> None:
    await asyncio.gather(_wait(mark), _fail())


async def _rows(mark: Path) -> AsyncIterator[int]:
    try:
        yield 1
        yield 2
    finally:
        await asyncio.sleep(0)
        mark.touch()  # noqa: ASYNC240 # fast enough


@task("leave_generator")
async def leave_generator(mark: Path, fails: bool) -> None:
    rows = _rows(mark)
    await anext(rows)
    if fails:
        raise ValueError("failed")


@task("take_memory")
def take_memory(size_bytes: int, seconds: float) -> int:
    taken = b"x" * size_bytes
    time.sleep(seconds)
    return len(taken)


@task("wait_for_oom_score")
def wait_for_oom_score(is_high: bool) -> None:
    while (int(Path("/proc/self/oom_score_adj").read_text()) > 900) != is_high:
        time.sleep(0.05)


@task("run_saving_program")
def run_saving_program(directory: Path) -> None:
    subprocess.run(SAVING, cwd=directory, check=True)
    (directory / "published").touch()


@task("run_saving_program_and_miss_signal")
def run_saving_program_and_miss_signal(directory: Path) -> None:
    """SIGTERM does not interrupt the wait, as if it had arrived just before the system call."""
    signal.siginterrupt(signal.SIGTERM, False)
    run_saving_program(directory)


@task("run_saving_program_in_shell")
def run_saving_program_in_shell(directory: Path) -> None:
    subprocess.run(["sh", "-c", '"$@"; true', "sh", *SAVING], cwd=directory, capture_output=True, check=False)
    (directory / "published").touch()


# Takes a while to exit, because the kernel frees its memory before it reparents its child.
_LARGE_LAUNCHER = "import subprocess, sys; kept = [b'x' * 4000 for _ in range(100_000)]; subprocess.run(sys.argv[1:])"


@task("run_saving_program_in_large_launcher")
def run_saving_program_in_large_launcher(directory: Path) -> None:
    subprocess.run([sys.executable, "-c", _LARGE_LAUNCHER, *SAVING], cwd=directory, check=True)


# Saves only if its helper is still running.
_SAVING_WITH_HELPER = """
import pathlib, signal, subprocess, sys, time
helper = subprocess.Popen(["sleep", "1000"])
def save(number, frame):
    time.sleep(0.5)
    if helper.poll() is None:
        pathlib.Path("saved").touch()
    sys.exit()
signal.signal(signal.SIGTERM, save)
pathlib.Path("started").touch()
time.sleep(1000)
"""


@task("run_program_with_helper")
def run_program_with_helper(directory: Path) -> None:
    subprocess.run([sys.executable, "-c", _SAVING_WITH_HELPER], cwd=directory, check=True)


@task("await_saving_program")
async def await_saving_program(directory: Path) -> None:
    child = await asyncio.create_subprocess_exec(*SAVING, cwd=directory)
    await child.wait()
    (directory / "published").touch()


def _save_on_sigterm(directory: Path) -> None:
    def save(number: int, frame: object) -> None:
        time.sleep(2.5)
        (directory / "saved").touch()
        sys.exit()

    signal.signal(signal.SIGTERM, save)
    (directory / "ready").touch()
    while True:
        time.sleep(0.05)


def _run_saving_process(process: multiprocessing.process.BaseProcess, directory: Path) -> None:
    process.start()
    # The parent reports the start. It may still be in its at-fork hooks, where Python ignores exceptions, when the
    # child is ready.
    while not (directory / "ready").exists():
        time.sleep(0.01)
    (directory / "ready").rename(directory / "started")
    process.join()
    (directory / "published").touch()


@task("fork_saving_process")
def fork_saving_process(directory: Path) -> None:
    context = multiprocessing.get_context("fork")
    _run_saving_process(context.Process(target=_save_on_sigterm, args=(directory,)), directory)


@task("run_saving_process_in_fork")
def run_saving_process_in_fork(directory: Path) -> None:
    multiprocessing.set_start_method("fork", force=True)
    _run_saving_process(multiprocessing.Process(target=_save_on_sigterm, args=(directory,)), directory)


@task("run_saving_program_in_executor")
def run_saving_program_in_executor(directory: Path) -> None:
    with ProcessPoolExecutor(2) as executor:
        executor.submit(run_saving_program, directory).result()


@task("run_saving_program_in_pool")
def run_saving_program_in_pool(directory: Path) -> None:
    """Has an idle worker too. It holds the lock of the pool's queue, so its death would deadlock `Pool.terminate`."""
    with multiprocessing.Pool(2) as pool:
        pool.apply(run_saving_program, (directory,))


@task("run_stubborn_program")
def run_stubborn_program(directory: Path) -> None:
    try:
        subprocess.run(["bash", "-c", "trap '' TERM; touch started; exec sleep 1000"], cwd=directory, check=True)
    finally:
        (directory / "cleaned").touch()
