"""Tests that the stderr of calls reaches the calling program, as with ProcessPoolExecutor."""

from __future__ import annotations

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

def in_all_ways(number):
    logging.getLogger("study").error("logged %d", number)
    print("größer", file=sys.stderr)
    os.write(2, b"written\\n")
    subprocess.run("echo child >/dev/stderr", shell=True)

def warn():
    for _ in range(3):
        warnings.warn("careful")

def fail():
    write("failing\\n")
    raise ValueError

def crash(text="crashing\\n"):
    write(text)
    os._exit(1)
"""
STANDARD = "from concurrent.futures import ProcessPoolExecutor as Pool; BACKEND = {}"
TASKD = "import sys; from taskd import Executor as Pool; BACKEND = {'backend': 'taskd', 'python': sys.executable}"
PROGRAMS = {
    "logging, print, fd and subprocess": "with Pool(1) as pool: pool.submit(in_all_ways, 1).result()",
    "no newline": "with Pool(1) as pool: pool.submit(write, 'half')",
    "warning": "with Pool(1) as pool: pool.submit(warn)",
    "initializer": "with Pool(1, initializer=warn) as pool: pool.submit(int)",
    "exception": "with Pool(1) as pool: pool.submit(fail)",
    "crash": "with Pool(1) as pool: pool.submit(crash)",
    "unread chunks": "with Pool(1) as pool: values = pool.map(in_all_ways, range(9), chunksize=4)",
    "short calls": r"with Pool(1) as pool: list(pool.map(write, [f'{n:200}\n' for n in range(10_000)]))",
    "long output": r"with Pool(1) as pool: [pool.submit(write, 'line\n' * 100_000).result() for _ in range(7)]",
    "joblib": "import taskd.joblib, joblib\n"
    r"with joblib.parallel_config(**BACKEND): joblib.Parallel(2)(joblib.delayed(write)(f'{n}\n') for n in range(50))",
}


@pytest.fixture(autouse=True)
def library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "library.py").write_text(LIBRARY)
    monkeypatch.chdir(tmp_path)


def stderr_of(cluster: Cluster, program: str, pool: str = TASKD) -> list[str]:
    environment = {**os.environ, "TASKD_SOCKET": str(cluster.head.socket)}
    command = [sys.executable, "-c", f"{pool}\nfrom library import *\n{program}"]
    process = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
    assert process.returncode == 0, process.stderr
    return process.stderr.splitlines()


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_stderr_matches_standard_pool(shared: Cluster, program: str) -> None:
    expected = stderr_of(shared, program, STANDARD)
    assert expected
    assert sorted(stderr_of(shared, program)) == sorted(expected)


def test_stderr_of_each_attempt_is_printed_once_before_future_completes(shared: Cluster) -> None:
    program = "with Pool(retries=2, backoff={'initial': 0.01}) as pool: pool.submit(fail).exception(); write('done')"
    assert stderr_of(shared, program) == ["failing", "failing", "failing", "done"]


@pytest.mark.parametrize("function", ["write", "crash"])
def test_truncated_stderr_reports_omitted_bytes(shared: Cluster, function: str) -> None:
    notice, kept = stderr_of(shared, rf"with Pool() as pool: pool.submit({function}, 'x' * 5_000_000 + '\n')")
    assert set(kept) == {"x"}
    assert notice.startswith(f"[taskd: the first {5_000_000 - len(kept)} bytes ")


def test_closed_stderr_does_not_fail_calls(shared: Cluster) -> None:
    assert stderr_of(shared, "sys.stderr.close()\nwith Pool() as pool: pool.submit(write, 'x').result()") == []
