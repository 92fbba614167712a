"""Tests that the output of calls reaches the calling program, as with ProcessPoolExecutor and spawn."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster import Cluster

LIBRARY = """
import logging, os, subprocess, sys, warnings

warnings.warn("hidden by default", DeprecationWarning)

def write(text):
    sys.stderr.write(text)

def write_both(text):
    print(text, end="", flush=True)
    write(text)

def in_all_ways(number):
    logging.getLogger("study").error("logged %d", number)
    print("größer", file=sys.stderr)
    os.write(2, b"written\\n")
    print("größer", number, flush=True)
    subprocess.run("echo child; echo child >/dev/stderr", shell=True)

def warn():
    for _ in range(3):
        warnings.warn("careful")

def fail():
    write_both("failing\\n")
    raise ValueError

def crash(text="crashing\\n"):
    write_both(text)
    os._exit(1)
"""
STANDARD = """
import concurrent.futures, functools, multiprocessing
Pool = functools.partial(concurrent.futures.ProcessPoolExecutor, mp_context=multiprocessing.get_context("spawn"))
BACKEND = {}
"""
TASKD = "import sys; from taskd import Executor as Pool; BACKEND = {'backend': 'taskd', 'python': sys.executable}"
PROGRAMS = {
    "logging, print, fd and subprocess": "with Pool(1) as pool: pool.submit(in_all_ways, 1).result()",
    "no newline": "with Pool(1) as pool: pool.submit(write_both, 'half')",
    "warning": "with Pool(1) as pool: pool.submit(warn)",
    "initializer": "with Pool(1, initializer=warn) as pool: pool.submit(int)",
    "exception": "with Pool(1) as pool: pool.submit(fail)",
    "crash": "with Pool(1) as pool: pool.submit(crash)",
    "unread chunks": "with Pool(1) as pool: values = pool.map(in_all_ways, range(9), chunksize=4)",
    "short calls": r"with Pool(1) as pool: list(pool.map(write_both, [f'{n:200}\n' for n in range(10_000)]))",
    "long output": r"with Pool(1) as pool: [pool.submit(write, 'line\n' * 100_000).result() for _ in range(7)]",
    "long stdout": r"with Pool(1) as pool: pool.submit(print, 'line\n' * 100_000)",
    "joblib": "import taskd.joblib, joblib\n"
    r"with joblib.parallel_config(**BACKEND): joblib.Parallel(2)(joblib.delayed(write)(f'{n}\n') for n in range(50))",
}


@pytest.fixture(autouse=True)
def library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "library.py").write_text(LIBRARY)
    monkeypatch.chdir(tmp_path)


def output_of(cluster: Cluster, program: str, pool: str = TASKD) -> tuple[list[str], list[str]]:
    """Run a program, and return the lines of its stdout and stderr."""
    environment = {**os.environ, "TASKD_SOCKET": str(cluster.head.socket)}
    command = [sys.executable, "-c", f"{pool}\nfrom library import *\n{program}"]
    process = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
    assert process.returncode == 0, process.stderr
    return process.stdout.splitlines(), process.stderr.splitlines()


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_output_matches_standard_pool(shared: Cluster, program: str) -> None:
    expected = output_of(shared, program, STANDARD)
    assert any(expected)
    assert list(map(sorted, output_of(shared, program))) == list(map(sorted, expected))


def test_output_of_each_attempt_is_printed_once_before_future_completes(shared: Cluster) -> None:
    program = (
        "with Pool(retries=2, backoff={'initial': 0.01}) as pool: pool.submit(fail).exception(); write_both('end')"
    )
    stdout, stderr = output_of(shared, program)
    assert stdout == stderr == ["failing", "failing", "failing", "end"]


@pytest.mark.parametrize("function", ["write_both", "crash"])
def test_truncated_output_reports_omitted_bytes(shared: Cluster, function: str) -> None:
    program = rf"with Pool() as pool: pool.submit({function}, 'x' * 5_000_000 + '\n')"
    (kept_stdout,), (stdout_notice, stderr_notice, kept_stderr) = output_of(shared, program)
    assert set(kept_stdout) == set(kept_stderr) == {"x"}
    assert stdout_notice.startswith(f"[taskd: the first {5_000_000 - len(kept_stdout)} bytes ")
    assert stderr_notice.startswith(f"[taskd: the first {5_000_000 - len(kept_stderr)} bytes ")


def test_closed_streams_do_not_fail_calls(shared: Cluster) -> None:
    program = "sys.stdout.close(); sys.stderr.close()\nwith Pool() as pool: pool.submit(write_both, 'x').result()"
    assert output_of(shared, program) == ([], [])


def test_characters_that_stdout_cannot_encode_are_escaped(shared: Cluster) -> None:
    program = "sys.stdout.reconfigure(encoding='ascii')\nwith Pool() as pool: pool.submit(print, 'größer')"
    assert output_of(shared, program) == ([r"gr\xf6\xdfer"], [])


def test_changing_directory_after_sending_files_warns(shared: Cluster) -> None:
    program = "with Pool(send=['library.py']) as pool: os.chdir('/'); pool.submit(int)"
    _, stderr = output_of(shared, program)
    assert stderr[0].startswith("<string>:3: RuntimeWarning: taskd: calls see the files that the Executor sent from")
