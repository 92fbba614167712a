"""CLI tests for arrays and task dependencies."""

import io
import json
import signal
import subprocess
import sys
import zlib
from base64 import b64decode
from collections.abc import Callable
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

from taskd.client.files.task_files import TaskFiles
from taskd.client.transport import Transport
from tests.cli.conftest import Taskd
from tests.cli.terminal import run_in_terminal
from tests.support.fake_daemon import FakeDaemon

Start = Callable[..., "subprocess.Popen[bytes]"]


@pytest.fixture
def stdin(monkeypatch: pytest.MonkeyPatch) -> Callable[[bytes], None]:
    return lambda data: monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(data)))


def items(body: dict[str, Any]) -> list[Any]:
    """Decode the array items packed into a submission."""
    return [item for block in body["array"]["packed"] for item in json.loads(zlib.decompress(b64decode(block)))]


# -- Submitting --------------------------------------------------------------------------------------------------------


def test_array_option_submits_index_ranges_and_limits(taskd: Taskd, daemon: FakeDaemon) -> None:
    result = taskd("submit", "--array", "1-3,7", "--max-concurrent", "2", "--max-failures", "0", "--", "exit", "{}")
    assert (result.code, len(result.out.split()), result.err) == (0, 1, "")
    assert daemon.bodies[0]["array"] == {"numbers": "1-3,7", "max_concurrent": 2, "max_failures": 0}
    assert daemon.bodies[0]["argv"] == ["exit", "{}"]


@pytest.mark.parametrize("text", [b"a b\nc\n", b"a b\r\nc\r\n\r\n", b"\xef\xbb\xbfa b\nc", b"a b\nc\n\n\n"])
def test_each_line_option_submits_one_array_item_per_line(
    taskd: Taskd, daemon: FakeDaemon, stdin: Callable[[bytes], None], text: bytes
) -> None:
    stdin(text)
    assert taskd("submit", "--each-line", "-", "--", "print", "{}").code == 0
    assert items(daemon.bodies[0]) == ["a b", "c"]


@pytest.mark.parametrize(
    ("options", "text", "expected"),
    [
        ((), b" a \n\tb\rc\n\x0cd\xe2\x80\xa8e", [" a ", "\tb\rc", "\x0cd\u2028e"]),
        (("-0",), b"two\nlines\r\n\0b\0", ["two\nlines\r\n", "b"]),
    ],
)
def test_each_line_option_preserves_whitespace_in_items(
    taskd: Taskd, daemon: FakeDaemon, tmp_path: Path, options: tuple[str, ...], text: bytes, expected: list[str]
) -> None:
    (tmp_path / "items").write_bytes(text)
    assert taskd("submit", *options, "--each-line", str(tmp_path / "items"), "--", "x", "{}").code == 0
    assert items(daemon.bodies[0]) == expected


def test_each_line_option_sends_large_input_in_compressed_blocks(
    taskd: Taskd, daemon: FakeDaemon, tmp_path: Path
) -> None:
    (tmp_path / "lines").write_text("".join(f'{{"value": {n}}}\n' for n in range(2500)))
    assert taskd("submit", "--each-line", str(tmp_path / "lines"), "--type", "echo").code == 0
    assert len(daemon.bodies[0]["array"]["packed"]) == 3
    assert items(daemon.bodies[0])[2001] == {"value": 2001}


@pytest.mark.parametrize(
    ("args", "text", "answer"),
    [
        (("--array=1-300%50", "--", "x", "{}"), b"", "use --array 1-300 --max-concurrent 50"),
        (("--array", "1-3", "--each-line", "-", "--", "x", "{}"), b"a", "cannot be combined"),
        (("--max-concurrent", "3", "--", "x"), b"", "require --each, --array or --each-line"),
        (("--each-line", "-", "--", "x", "{}"), b"", "the sweep has no items"),
        (
            ("--each-line", "-", "--", "x", "{}"),
            b"a\n\nb\n",
            "line 2 is empty; to skip it: grep '\\S' FILE | taskd submit --each-line -",
        ),
        (("--each-line", "-", "--", "x", "{}"), b"a\xff\n", "not UTF-8 text"),
        (("--each-line", "-", "--", "x", "{}"), b"a\0b\0", "for the output of find -print0, add -0"),
        (("-0", "--", "x"), b"", "--null requires --each-line"),
        (("--depend", "afterok:7", "--", "x"), b"", "--after ID"),
        (("nightly.toml",), b"", "taskd submit --from-toml nightly.toml"),
        (("--each-line", "-", "--type", "echo"), b"7\n", "line 1 is not an object such as"),
        (("--each-line", "-", "--type", "echo"), b"\n\n7\n", "line 3 is not an object such as"),
        (("--after", "afterok:7", "--", "x"), b"", "use --after 7, --after any:7 or"),
    ],
)
def test_invalid_array_options_exit_2_with_explanatory_error(
    taskd: Taskd, daemon: FakeDaemon, stdin: Callable[[bytes], None], args: tuple[str, ...], text: bytes, answer: str
) -> None:
    stdin(text)
    result = taskd("submit", *args)
    assert result.code == 2
    assert answer in result.err
    assert not daemon.tasks


def test_after_option_expands_short_references_to_full_task_ids(taskd: Taskd, daemon: FakeDaemon) -> None:
    sweep = taskd("submit", "--array", "1-3", "--", "exit", "{}").out.strip()
    first = daemon.bodies[0]["id"]
    assert taskd("submit", "--after", "last", "--after", f"any:{sweep[-8:]}.2", "--", "true").code == 0
    array_task_id = next(task.id for task in daemon.tasks.values() if task.index == 2)
    assert daemon.bodies[-2]["after"] == [sweep, f"any:{array_task_id}"]
    assert first != sweep, "the leader assigns array IDs"
    taskd("run", "--after", sweep, "--", "true")
    assert [body["after"] for body in daemon.bodies if body and body.get("argv") == ["true"]][1:] == [[sweep]]


# -- Waiting -----------------------------------------------------------------------------------------------------------


def test_wait_summarizes_failures_and_suggests_commands(taskd: Taskd, daemon: FakeDaemon) -> None:
    lines = daemon.path.with_name("lines")
    lines.write_text("0\n" * 3 + "7\n" * 30 + "3\n")
    result = taskd("submit", "--each-line", str(lines), "--wait", "--", "exit", "{}", "oh")
    array, *rest = result.out.split()
    assert (result.code, rest) == (1, [])
    progress, *failures = result.err.splitlines()
    assert progress.startswith("34 of 34  3 succeeded  31 failed")
    assert failures == [
        "  item=7, item=7, item=7 and 27 more failed: oh (exit code 7)",
        "  item=3 failed: oh (exit code 3)",
    ]
    assert taskd("submit", "--array", "1-2", "--wait", "--", "print", "{}").code == 0
    lines.write_text("7\n")
    output = run_in_terminal("submit", "--each-line", str(lines), "--wait", "--", "exit", "{}")
    array = next(task.id for task in reversed(daemon.tasks.values()) if not task.array)[-8:]
    assert f"see the output: taskd logs {array}.1" in output
    assert f"run the failed tasks again: taskd retry {array} --wait" in output


def test_ctrl_c_leaves_array_running(start: Start, daemon: FakeDaemon) -> None:
    process = start("submit", "--array", "1-3", "--wait", "--", "hold", "{}")
    daemon.wait_for(lambda: "POST /v1/tasks/wait" in daemon.requests)
    process.send_signal(signal.SIGINT)
    out, err = process.communicate(timeout=10)
    assert process.returncode == 130
    name = out.decode().strip()[-8:]
    assert err.decode().splitlines()[0] == (
        f"taskd: it continues; wait again: taskd wait {name}; or: taskd cancel {name}"
    )
    assert {task.state for task in daemon.tasks.values()} == {"running"}


# -- Inspecting --------------------------------------------------------------------------------------------------------


def test_list_logs_show_explain_and_wait_accept_arrays_and_array_tasks(
    taskd: Taskd, daemon: FakeDaemon, tmp_path: Path
) -> None:
    array = taskd("submit", "--array", "1-3", "--name", "sweep", "--", "print", "{}", "oh").out.strip()
    name = array[-8:]
    assert len(taskd("list").out.splitlines()) == 2
    assert [line.split()[0] for line in taskd("list", "--in", "last").out.splitlines()] == [
        "ID", f"{name}.3", f"{name}.2", f"{name}.1"
    ]  # fmt: skip
    assert taskd("logs", "last").out == "1\t1\n2\t2\n3\t3\n"
    assert taskd("logs", "last.2-3").out == "2\t2\n3\t3\n"
    assert taskd("logs", "last.2") == (0, "2\n", "oh\n")
    assert taskd("logs", "last", "--to", str(tmp_path / "out")).out == ""
    assert {file.name: file.read_text() for file in (tmp_path / "out").iterdir()} == {
        f"{number}.{stream}": text
        for number in (1, 2, 3)
        for stream, text in (("stdout", f"{number}\n"), ("stderr", "oh\n"))
    }
    assert "3 of 3  3 succeeded" in taskd("show", "last").out
    lines = daemon.path.with_name("lines")
    lines.write_text("unfinished\nwhole\n")
    taskd("submit", "--each-line", str(lines), "--", "print", "{}")
    assert taskd("logs", "last").out == "1\tunfinished\n2\twhole\n"
    array = taskd("submit", "--array", "1-3", "--name", "sweep", "--", "print", "{}", "oh").out.strip()
    assert [line for line in taskd("show", "last.1-2").out.splitlines() if line.startswith("index")] == [
        f"index      {number} of {array}" for number in (1, 2)
    ]
    assert "task last.2: it has finished: succeeded" in taskd("explain", "last.2").out
    assert taskd("wait", "last.3").code == 0
    assert len(taskd("wait", "last.2-3", "--json").out.splitlines()) == 2


def test_last_keyword_resolves_to_newest_array_even_if_newer_single_task_exists(
    taskd: Taskd, daemon: FakeDaemon
) -> None:
    name = taskd("submit", "--array", "1-3", "--", "hold", "{}").out.strip()[-8:]
    taskd("submit", "--after", "last", "--", "true")
    assert len(taskd("list", "--in", "last").out.splitlines()) == 4
    assert taskd("wait", "last.2", "--timeout", "1ms").code == 124
    assert taskd("logs", name).err == "taskd: 3 tasks had not finished, so output is missing\n"


def test_logs_of_array_continues_when_output_of_one_task_is_unavailable(
    taskd: Taskd, daemon: FakeDaemon, tmp_path: Path
) -> None:
    taskd("submit", "--array", "1-3", "--", "print", "{}")
    second = next(task_id for task_id, task in daemon.tasks.items() if task.index == 2)
    for options in ((), ("--to", str(tmp_path))):
        daemon.stub_error(f"/v1/tasks/{second}/output", 503, "unavailable", "arm is away")
        result = taskd("logs", "last", "--stdout", *options)
        assert result[::2] == (
            125,
            f"taskd: {tmp_path}/2.stdout: arm is away\n" if options else "taskd: 2: arm is away\n",
        )
        assert result.out == ("" if options else "1\t1\n3\t3\n")
    assert (tmp_path / "3.stdout").read_text() == "3\n"


# -- TOML task files with dependencies ---------------------------------------------------------------------------------

NIGHTLY = """
name = "nightly"
[defaults]
retries = 2
env = { DAY = "monday", A = "b" }
[task.report]
after = ["any:scan", "fetch"]
name = "daily report"
argv = ["print", "x"]
[task.scan]
after = "fetch"
at = 2026-12-17T03:00:00
array = "1-4"
argv = ["exit", "{}"]
retries = 0
[task.fetch]
argv = ["true"]
"""


def test_from_toml_submits_tasks_with_dependencies(taskd: Taskd, daemon: FakeDaemon, tmp_path: Path) -> None:
    (tmp_path / "nightly.toml").write_text(NIGHTLY)
    result = taskd("submit", "--from-toml", str(tmp_path / "nightly.toml"), "--env", "DAY=friday", "--wait")
    fetch, scan, report = daemon.bodies[0]
    run = fetch["labels"]["run"]
    assert run.startswith("nightly-")
    assert {(task["labels"]["run"], task["env"]["DAY"], task["env"]["A"]) for task in daemon.bodies[0]} == {
        (run, "friday", "b")
    }
    assert [(task["name"], task["after"], task["retries"]) for task in (fetch, scan, report)] == [
        ("fetch", [], 2), ("scan", ["@fetch"], 0), ("daily report", ["any:@scan", "@fetch"], 2)
    ]  # fmt: skip
    assert scan["at"] == datetime(2026, 12, 17, 3).astimezone().isoformat()
    assert scan["array"] == {"numbers": "1-4"}
    assert (result.code, len(result.out.split())) == (1, 3)
    for text in ("(fetch): succeeded", "(scan): 4 failed", "6 of 6  2 succeeded  4 failed", ".2 failed"):
        assert text in result.err
    assert "2 succeeded  4 failed" in taskd("wait", "--label", f"run={run}").err
    assert taskd("wait", "--label", f"run={run}").code == 1, "it had failed before the wait began"
    assert taskd("wait", "--label", "run=x") == (1, "", "taskd: no tasks match\n")
    taskd("retry", "--label", f"run={run}")
    assert daemon.bodies[-1]["states"] == ["failed", "timed_out", "expired"]


def test_paths_in_toml_task_file_are_relative_to_that_file(taskd: Taskd, daemon: FakeDaemon, tmp_path: Path) -> None:
    (tmp_path / "sim.py").write_text("print(1)")
    (tmp_path / "sims.toml").write_text("""
        [defaults]
        send = ["sim.py"]
        [task.one]
        argv = ["true"]
        fetch = ["*.csv"]
        [task.other]
        argv = ["true"]
        send = ["sims.toml"]
        input = "sim.py"
    """)
    assert taskd("submit", "--from-toml", str(tmp_path / "sims.toml")).code == 0
    files = TaskFiles(Transport("/nowhere"))
    (sim,), (sims,) = (files.named({"send": [tmp_path / name]})["send"] for name in ("sim.py", "sims.toml"))
    assert [(task["send"], task.get("fetch")) for task in daemon.bodies[0]] == [([sim], ["*.csv"]), ([sims], None)]
    assert [task.get("input") for task in daemon.bodies[0]] == [None, "cHJpbnQoMSk="]
    (tmp_path / "sim.py").unlink()
    result = taskd("submit", "--from-toml", str(tmp_path / "sims.toml"))
    assert (result.code, f"{tmp_path}/sim.py" in result.err) == (1, True)


@pytest.mark.parametrize(
    ("text", "answer"),
    [
        ("[task.a\n", "is not TOML"),
        ("name = 'x'", "begin each task with a line such as [task.fetch]"),
        ("[tasks.a]\nargv = ['x']", "unknown name 'tasks'; did you mean task?"),
        ("[task.a]\nargs = ['x']", "[task.a]: unknown name 'args'; did you mean argv?"),
        ("[task.a]\nmax_concurrent = 8", "did you mean array.max_concurrent?"),
        ("[task.a]\narray = { numbrs = '1-5' }", "did you mean array.numbers?"),
        ("[task.a]\nafter = ['fetsh']\n[task.fetch]", "[task.a] after: unknown name 'fetsh'; did you mean fetch?"),
        ("[task.a]\nafter = ['b']\n[task.b]\nafter = ['any:a']", "dependency cycle: "),
        ("[task.a]\nargv = ['x']\nmemory = 'lots'", "[task.a] memory: 'lots' is not a size"),
    ],
)
def test_invalid_task_file_gets_specific_error(
    taskd: Taskd, daemon: FakeDaemon, tmp_path: Path, text: str, answer: str
) -> None:
    (tmp_path / "tasks.toml").write_text(text)
    result = taskd("submit", "--from-toml", str(tmp_path / "tasks.toml"))
    assert result.code == 2
    assert answer in result.err
    assert not daemon.tasks
