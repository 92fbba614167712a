"""The command line and the Python clients on Windows, with a daemon on Linux."""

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


def test_list_command_prints_task_names_as_utf8(windows: WindowsPython) -> None:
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
    completed = windows.taskd("run", *files, "--", "in/job")
    assert (completed.returncode, completed.stdout) == (0, b"755\n644\n"), completed.stderr
    assert (tmp_path / "out/b.bin").read_bytes() == data
    for _ in range(2):  # The second time, the file is replaced.
        fetched = windows.taskd("fetch", "last", "--to", windows_path(tmp_path / "again"))
        assert fetched.stdout.decode() == windows_path(tmp_path / "again/out/b.bin") + "\n", fetched.stderr
    assert (tmp_path / "again/out/b.bin").read_bytes() == data


def test_run_with_project_option_starts_task_in_callers_subdirectory(windows: WindowsPython, tmp_path: Path) -> None:
    for name in (".git", "runs/deep", "data"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / ".gitignore").write_bytes(b"*.log\r\n")
    for name in ("runs/deep/kept.txt", "runs/deep/old.log", "data/in.csv"):
        (tmp_path / name).touch()
    windows.directory = tmp_path / "runs/deep"
    completed = windows.taskd("run", "--project", "--data", r"..\..\data", "--shell", "ls; ls ../../data/")
    assert completed.stdout == b"kept.txt\nin.csv\n", completed.stderr


def test_stdin_and_stdout_are_binary_safe(windows: WindowsPython) -> None:
    assert windows.taskd("run", "--", "cat", input=ALL_BYTES).stdout == ALL_BYTES


def test_closed_stdout_exits_quietly(windows: WindowsPython) -> None:
    with windows.start("-m", "taskd", "run", "-n", "--", "yes") as process:
        assert process.stdout.readline() == b"y\n"
        process.stdout.close()
        assert (process.wait(TIMEOUT_S), process.stderr.read()) == (141, b"")


def test_cwd_must_be_a_linux_path(windows: WindowsPython) -> None:
    assert windows.taskd("run", "--cwd", "/usr/share", "--", "pwd").stdout == b"/usr/share\n"
    rejected = windows.taskd("run", "--cwd", r"C:\work", "--", "pwd")
    assert (rejected.returncode, b"workers run Linux" in rejected.stderr) == (2, True)


def test_backslash_path_crlf_script_and_missing_send_option_get_suggested_fixes(
    windows: WindowsPython, tmp_path: Path
) -> None:
    (tmp_path / "job").write_bytes(b"#!/usr/bin/env sh\r\ntrue\r\n")
    assert b"use ./job" in windows.taskd("run", "--send", "job", "--", r".\job").stderr
    assert b"CR LF" in windows.taskd("run", "--send", "job", "--", "./job").stderr
    assert b"add --send job" in windows.taskd("run", "--", "sh", "job").stderr


def test_fetch_skips_names_unsafe_on_windows(windows: WindowsPython, tmp_path: Path) -> None:
    (tmp_path / "here").mkdir()
    windows.directory = tmp_path / "here"
    line = r"echo first >A; for name in a '..\up' C:drive ok:stream NUL aux.txt dot. ok; do echo x >$name; done"
    completed = windows.taskd("run", "--fetch", "*", "--fetch", "..*", "--shell", line)
    assert (completed.returncode, b"was not written" in completed.stderr) == (125, True), completed.stderr
    (conflict_directory,) = tmp_path.glob("here/task-*")
    assert set(tmp_path.rglob("*")) == {
        conflict_directory.parent,
        tmp_path / "here/A",
        tmp_path / "here/ok",
        conflict_directory,
        conflict_directory / "a",
    }
    assert (tmp_path / "here/A").read_text() == "first\n"


def test_fetch_cannot_write_into_hidden_directory_via_dos_short_name(windows: WindowsPython, tmp_path: Path) -> None:
    (tmp_path / ".hidden").mkdir()
    short = windows.program(
        "import ctypes\nname = ctypes.create_unicode_buffer(99)\n"
        "ctypes.windll.kernel32.GetShortPathNameW('.hidden', name, 99)\nprint(name.value)"
    )
    completed = windows.taskd("run", "--fetch", "*", "--shell", f"mkdir '{short}'; touch '{short}/hook'")
    assert b"short name" in completed.stderr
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


def test_ctrl_c_interrupts_waiting_for_result(windows: WindowsPython) -> None:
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


def test_console_output_keeps_unicode_and_escapes_control_sequences(windows: WindowsPython) -> None:
    source = (
        "import click\nfrom taskd.util.system import standard_streams\nstandard_streams.prepare_standard_streams()\n"
        "click.echo('gr\\u00f6\\u00dfe\\u2192\\x1b]0;title\\x07')"
    )
    master, slave = pty.openpty()
    shown = b""
    with windows.start("-c", source, streams=slave):
        os.close(slave)
        with suppress(OSError):  # Linux reports EOF on a pty as an error.
            while part := os.read(master, 4096):
                shown += part
    os.close(master)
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
def test_common_cli_commands_exit_successfully_on_windows(windows: WindowsPython, line: str) -> None:
    if "last" in line:
        windows.taskd("run", "--", "true")
    completed = windows.taskd(*line.split())
    assert completed.returncode == 0, completed


def test_schedule_uses_local_utc_offset(windows: WindowsPython) -> None:
    windows.env["TZ"] = "JST-9"  # Sets the UTC offset, but is not a zone name.
    added = windows.taskd("schedule", "add", "nightly", "--cron", "30 4 * * *", "--", "true")
    assert b"T04:30:00+09:00" in added.stdout, added


def test_linux_only_features_fail_with_explanation(windows: WindowsPython) -> None:
    assert b"runs on Linux only" in windows.taskd("start").stderr
    del windows.env["TASKD_ACCESS"]
    completed = windows.taskd("list")
    assert (completed.returncode, b"taskd token create" in completed.stderr) == (3, True)


def test_sync_and_async_clients_send_and_fetch_files(windows: WindowsPython, tmp_path: Path) -> None:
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


@pytest.mark.skipif(sys.version_info[:2] != (3, 14), reason="the worker needs the same Python version as Windows")
def test_executor_uploads_local_python_modules_to_linux_worker(windows: WindowsPython, tmp_path: Path) -> None:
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
