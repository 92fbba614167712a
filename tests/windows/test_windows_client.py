"""The command line and the Python clients on Windows, with a daemon on Linux."""

from __future__ import annotations

import json
import os
import pty
import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.windows.conftest import TIMEOUT_S, WindowsPython, windows_path

pytestmark = pytest.mark.timeout(600)  # The first test installs Python.

ALL_BYTES = bytes(range(256)) + b"\r\n\x1a\n"  # Text mode would translate line endings and stop at Ctrl-Z.


def test_list_prints_utf8(windows: WindowsPython) -> None:
    submitted = windows.taskd("submit", "--name", "größe→", "--", "true")
    assert len(submitted.stdout) == 37, submitted.stderr
    assert "größe→" in windows.taskd("list").stdout.decode()


def test_run_sends_and_fetches_files(windows: WindowsPython, tmp_path: Path) -> None:
    data = ALL_BYTES + os.urandom(1 << 20)
    (tmp_path / "in/data").mkdir(parents=True)
    (tmp_path / "in/data/a.bin").write_bytes(data)
    (tmp_path / "in/job").write_text("#!/bin/sh\nmkdir out; cp data/a.bin out/b.bin; stat -c %a $0 data/a.bin\n")
    directory = windows_path(tmp_path / "in/data") + "\\"  # as PowerShell completes it
    files = ("--send", r".\in\job", "--send", directory, "--fetch", r"out\*.bin")
    ran = windows.taskd("run", *files, "--", "in/job")
    assert (ran.returncode, ran.stdout) == (0, b"755\n644\n"), ran.stderr
    assert (tmp_path / "out/b.bin").read_bytes() == data
    for _ in range(2):  # The second time, the file is replaced.
        fetched = windows.taskd("fetch", "last", "--to", windows_path(tmp_path / "again"))
        assert fetched.stdout.decode() == windows_path(tmp_path / "again/out/b.bin") + "\n", fetched.stderr
    assert (tmp_path / "again/out/b.bin").read_bytes() == data


def test_a_project_starts_in_the_same_subdirectory(windows: WindowsPython, tmp_path: Path) -> None:
    for name in (".git", "runs/deep", "data"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / ".gitignore").write_bytes(b"*.log\r\n")
    for name in ("runs/deep/kept.txt", "runs/deep/old.log", "data/in.csv"):
        (tmp_path / name).touch()
    windows.directory = tmp_path / "runs/deep"
    ran = windows.taskd("run", "--project", "--data", r"..\..\data", "--shell", "ls; ls ../../data/")
    assert ran.stdout == b"kept.txt\nin.csv\n", ran.stderr


def test_input_and_output_are_bytes(windows: WindowsPython) -> None:
    assert windows.taskd("run", "--", "cat", input=ALL_BYTES).stdout == ALL_BYTES


def test_a_closed_pipe_ends_the_command_quietly(windows: WindowsPython) -> None:
    with windows.start("-m", "taskd", "run", "-n", "--", "yes") as process:
        assert process.stdout.readline() == b"y\n"
        process.stdout.close()
        assert (process.wait(TIMEOUT_S), process.stderr.read()) == (141, b"")


def test_the_working_directory_is_one_of_the_worker(windows: WindowsPython) -> None:
    assert windows.taskd("run", "--cwd", "/usr/share", "--", "pwd").stdout == b"/usr/share\n"
    refused = windows.taskd("run", "--cwd", r"C:\work", "--", "pwd")
    assert (refused.returncode, b"workers run Linux" in refused.stderr) == (2, True)


def test_habits_of_windows_are_explained(windows: WindowsPython, tmp_path: Path) -> None:
    (tmp_path / "job").write_bytes(b"#!/usr/bin/env sh\r\ntrue\r\n")
    assert b"write ./job" in windows.taskd("run", "--send", "job", "--", r".\job").stderr
    assert b"CR LF" in windows.taskd("run", "--send", "job", "--", "./job").stderr
    assert b"add --send job" in windows.taskd("run", "--", "sh", "job").stderr


def test_names_that_windows_would_misread_are_not_written(windows: WindowsPython, tmp_path: Path) -> None:
    (tmp_path / "here").mkdir()
    windows.directory = tmp_path / "here"
    line = r"echo first >A; for name in a '..\up' C:drive ok:stream NUL aux.txt dot. ok; do echo x >$name; done"
    ran = windows.taskd("run", "--fetch", "*", "--fetch", "..*", "--shell", line)
    assert (ran.returncode, b"was not written" in ran.stderr) == (125, True), ran.stderr
    (aside,) = tmp_path.glob("here/task-*")
    assert set(tmp_path.rglob("*")) == {aside.parent, tmp_path / "here/A", tmp_path / "here/ok", aside, aside / "a"}
    assert (tmp_path / "here/A").read_text() == "first\n"


def test_a_short_name_does_not_lead_into_a_hidden_directory(windows: WindowsPython, tmp_path: Path) -> None:
    (tmp_path / ".hidden").mkdir()
    short = windows.program(
        "import ctypes\nname = ctypes.create_unicode_buffer(99)\n"
        "ctypes.windll.kernel32.GetShortPathNameW('.hidden', name, 99)\nprint(name.value)"
    )
    ran = windows.taskd("run", "--fetch", "*", "--shell", f"mkdir '{short}'; touch '{short}/hook'")
    assert b"short name" in ran.stderr
    assert not any((tmp_path / ".hidden").iterdir())


def test_ctrl_c_cancels_the_task(windows: WindowsPython) -> None:
    with windows.start("-m", "taskd", "run", "-n", "--shell", "echo started; sleep 1000") as process:
        try:
            assert process.stdout.readline() == b"started\n"
            process.send_signal(signal.SIGINT)  # Wine turns it into Ctrl-C.
            assert process.wait(TIMEOUT_S) == 130
        finally:
            process.kill()
    assert json.loads(windows.taskd("show", "last", "--json").stdout)["state"] == "cancelled"


def test_ctrl_c_ends_a_wait_for_a_result(windows: WindowsPython) -> None:
    source = (
        "import taskd\nhandle = taskd.Client().submit_command('sleep 1000')\n"
        "try:\n  print('waits', flush=True); handle.result()\nexcept KeyboardInterrupt:\n  handle.cancel()"
    )
    with windows.start("-c", source) as process:
        try:
            assert process.stdout.readline() == b"waits\r\n"
            windows.taskd("list")  # Give the program time to start waiting.
            process.send_signal(signal.SIGINT)
            assert process.wait(TIMEOUT_S) == 0
        finally:
            process.kill()


def test_a_console_gets_unicode_but_no_control_sequences(windows: WindowsPython) -> None:
    source = (
        "import click\nfrom taskd.util.system import standard_streams\nstandard_streams.prepare_standard_streams()\n"
        "click.echo('gr\\u00f6\\u00dfe\\u2192\\x1b]0;title\\x07')"
    )
    ours, theirs = pty.openpty()
    shown = b""
    with windows.start("-c", source, streams=theirs):
        os.close(theirs)
        with suppress(OSError):  # Linux reports EOF on a pty as an error.
            while part := os.read(ours, 4096):
                shown += part
    os.close(ours)
    assert "größe→\\x1b]0;title\\x07" in shown.decode()


@pytest.mark.parametrize(
    "line",
    [
        "status",
        "doctor",
        "node",
        "queue",
        "cluster",
        "explain last",
        "logs last --to logs",
        "backup state.tar",
        "submit --array 1-3 --wait -- echo {}",
    ],
)
def test_other_commands_work(windows: WindowsPython, line: str) -> None:
    if "last" in line:
        windows.taskd("run", "--", "true")
    ran = windows.taskd(*line.split())
    assert ran.returncode == 0, ran


def test_a_schedule_follows_the_local_clock(windows: WindowsPython) -> None:
    windows.env["TZ"] = "JST-9"  # Sets the UTC offset, but is not a zone name.
    added = windows.taskd("schedule", "add", "nightly", "--cron", "30 4 * * *", "--", "true")
    assert b"T04:30:00+09:00" in added.stdout, added


def test_what_needs_linux_says_so(windows: WindowsPython) -> None:
    assert b"runs on Linux only" in windows.taskd("start").stderr
    del windows.env["TASKD_ACCESS"]
    ran = windows.taskd("list")
    assert (ran.returncode, b"taskd token create" in ran.stderr) == (3, True)


def test_both_clients_work(windows: WindowsPython, tmp_path: Path) -> None:
    (tmp_path / "in.txt").write_text("5")
    source = r"""
import asyncio, os, pathlib, taskd
access = os.environ.pop("TASKD_ACCESS")
files = {"send": [pathlib.Path("in.txt").absolute()], "fetch": [r"out\*"]}
line = "mkdir out; cp in.txt out"

with taskd.Client(access=access) as client:
    handle = client.submit_command(line, **files)
    handle.result()
    print(*handle.fetch("first"), end=" ")

async def main():
    async with taskd.AsyncClient(access=access) as client:
        handle = await client.submit_command(line, **files)
        await handle.result()
        print(*await handle.fetch("second"))

asyncio.run(main())
"""
    assert windows.program(source) == r"first\out\in.txt second\out\in.txt"
    assert (tmp_path / "second/out/in.txt").read_text() == "5"


@pytest.mark.skipif(sys.version_info[:2] != (3, 11), reason="the worker needs the same Python version as Windows")
def test_the_executor_sends_own_modules(windows: WindowsPython, tmp_path: Path) -> None:
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine/__init__.py").write_text("")
    (tmp_path / "mine/sums.py").write_text("def double(number):\n    return 2 * number\n")
    source = """
import sys, taskd
from mine.sums import double

def work(number):
    return sys.platform, double(number)

with taskd.Executor() as executor:
    print(list(executor.map(work, range(2))))
"""
    assert windows.program(source) == "[('linux', 0), ('linux', 2)]"
