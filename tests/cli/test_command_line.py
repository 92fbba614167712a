"""General CLI behavior: help, errors, exit codes, terminal output and import cost."""

import re
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import click
import pytest

from taskd.cli import main
from taskd.cli.commands import start
from taskd.core.tasks.spec import Outcome, Report, TaskState
from taskd.schema.tasks import ProgressView
from tests.cli.conftest import ROOT, Taskd
from tests.cli.terminal import run_in_terminal
from tests.support.fake_daemon import FakeDaemon
from tests.support.fake_service import raw_id
from tests.support.scripted_service import ARM

Start = Callable[..., "subprocess.Popen[bytes]"]


def all_commands() -> list[tuple[str, ...]]:
    commands: list[tuple[str, ...]] = []
    for name in main.COMMANDS:
        command = main.cli.get_command(click.Context(main.cli), name)
        commands.append((name,))
        if isinstance(command, click.Group):
            commands += [(name, sub) for sub in command.commands]
    return commands


def test_no_arguments_lists_commands_by_group(taskd: Taskd) -> None:
    result = taskd()
    assert result.code == 0
    for text in ("Run tasks:", "Inspect:", "Manage the cluster:", "submit ", "--help-all"):
        assert text in result.out
    assert taskd("--help").out == result.out


def test_help_lists_common_commands_and_help_all_lists_all(taskd: Taskd) -> None:
    def listed(option: str) -> list[str]:
        return re.findall(r"^  ([a-z]+)  ", taskd(option).out, re.MULTILINE)

    assert listed("--help") == list(main.COMMON_COMMANDS)
    assert set(re.findall(r"[$`] ?taskd ([a-z]+)", (ROOT / "README.md").read_text())) <= set(main.COMMON_COMMANDS)
    assert listed("--help-all") == list(main.COMMANDS)


# Commands without --json, grouped by reason.
WITHOUT_JSON = {
    "prints a task's raw output": ("run", "logs", "exec"),
    "prints text that another program reads verbatim": ("key show", "token create", "completion"),
    "runs until it is stopped": ("start", "dashboard"),
    "only confirms a change": (
        "key create",
        "key end-grace",
        "key import",
        "key rotate",
        "node add",
        "node remove",
        "node upgrade",
        "pause",
        "reload",
        "resume",
        "schedule add",
        "schedule pause",
        "schedule remove",
        "schedule resume",
        "node free-user",
        "install",
        "uninstall",
        "slurm install",
        "store move",
        "token revoke",
    ),
}


def test_every_command_that_prints_data_has_json_option() -> None:
    groups = {args[0] for args in all_commands() if len(args) > 1}
    commands = [" ".join(args) for args in all_commands() if " ".join(args) not in groups]
    without = {name for name in commands if not has_option(name, "--json")}
    assert without == {name for names in WITHOUT_JSON.values() for name in names}


def has_option(name: str, option: str) -> bool:
    command: click.Command | None = main.cli
    for word in name.split():
        assert isinstance(command, click.Group)
        command = command.get_command(click.Context(command), word)
    assert command is not None
    return any(option in parameter.opts for parameter in command.params)


@pytest.mark.parametrize("command", all_commands())
def test_every_command_has_help(taskd: Taskd, command: tuple[str, ...]) -> None:
    result = taskd(*command, "-h")
    assert (result.code, result.err) == (0, "")
    assert result.out.startswith("Usage: taskd " + " ".join(command))
    assert "  -h, --help" in result.out
    assert [line for line in result.out.splitlines() if len(line) > 80] == [], (
        "these lines would wrap in an 80-column terminal"
    )


def test_version_option(taskd: Taskd) -> None:
    assert taskd("--version").out == f"taskd {main.VERSION}\n"


def test_mistyped_command_gets_suggestion(taskd: Taskd) -> None:
    result = taskd("sumbit", "--", "true")
    assert result.code == 2
    assert "did you mean `taskd submit`?" in result.err
    assert taskd("xyzzy").code == 2


@pytest.mark.parametrize(
    ("words", "answer"),
    [
        (("stop",), "systemctl stop"),
        (("shell",), "taskd run -t -- bash"),
        (("report",), "`taskd usage` who has used how much"),
        (("report",), "`taskd results ID`"),
        (("config", "set", "slots", "4"), "edit the settings file"),
        (("purge",), "`taskd --help-all` lists all commands"),
        (("run", "--on", "lab2", "--", "x"), "--constraint node=NAME"),
        (("start",), "First machine: taskd start --role scheduler,worker"),
        (("run", "--array", "1-9", "--", "x"), "taskd submit --array 1-300 --wait"),
        (("submit", "--dependency", "afterok:7", "--", "x"), "--after ID"),
        (("run", "--cron", "@daily", "--", "x"), "taskd schedule add nightly"),
        (("submit", "--cpus-per-task=2", "--", "x"), "has no --cpus-per-task; use --cpus"),
        (("submit", "-J", "fit", "--", "x"), "has no -J; use --name"),
        (("submit", "-n", "4", "--", "x"), "for several tasks:  taskd submit --array 1-4"),
        (("logs",), "For your latest: taskd logs last"),
        (("crontab", "-e"), "did you mean `taskd schedule`?"),
        (("schedule", "rm", "x"), "did you mean `taskd schedule remove`?"),
        (("queue", "edit", "x"), "`taskd queue --help` lists all commands"),
        (("schedule", "add", "x", "--every", "0", "--", "x"), "one second"),
    ],
)
def test_command_or_option_from_other_schedulers_suggests_taskd_equivalent(
    taskd: Taskd, words: tuple[str, ...], answer: str
) -> None:
    result = taskd(*words)
    assert result.code == 2
    assert answer in result.err


def test_aliases_match_full_commands(taskd: Taskd, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    taskd("submit", "--", "true")
    now_utc = time.time()
    monkeypatch.setattr(time, "time", lambda: now_utc)  # The list shows the age of the task.
    for short, full in (("ls", "list"), ("nodes", "node list"), ("node", "node list"), ("cluster", "cluster status")):
        assert taskd(short) == taskd(*full.split())


@pytest.mark.parametrize("command", [("submit", "x"), ("run", "x"), ("list",), ("node", "list"), ("wait", "x")])
def test_missing_daemon_error_explains_how_to_start_one(
    start: Start, command: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TASKD_SOCKET", "/nowhere/taskd.sock")
    process = start(*command)
    _, err = process.communicate(timeout=20)
    assert process.returncode == 3
    assert b"taskd start --role" in err
    assert b"Traceback" not in err


def test_socket_option_overrides_environment(taskd: Taskd, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TASKD_SOCKET", "/nowhere/taskd.sock")
    assert taskd("list", "--socket", str(daemon.path)).code == 0
    result = taskd("list", "--socket", "/" + "x" * 200)
    assert (result.code, "at most 107" in result.err) == (1, True)


def test_socket_that_does_not_speak_http_gets_clear_error(taskd: Taskd, tmp_path: Path) -> None:
    import socket
    import threading

    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(tmp_path / "other"))
        server.listen()

        def serve_smtp_banner() -> None:
            for _ in range(2):  # The first connection is a liveness probe.
                with server.accept()[0] as connection:
                    if connection.recv(65536):
                        connection.sendall(b"220 mail ready\r\n\r\n")

        thread = threading.Thread(target=serve_smtp_banner)
        thread.start()
        result = taskd("list", "--socket", str(tmp_path / "other"))
        thread.join()
    assert result.code == 1
    assert (
        result.err
        == "taskd: the server at that address does not speak HTTP: its response began with '220 mail ready'\n"
    )


def test_daemon_errors_have_consistent_format_and_exit_codes(taskd: Taskd, daemon: FakeDaemon) -> None:
    for status, code in ((400, 2), (403, 1), (404, 1), (429, 1), (500, 1), (503, 1)):
        daemon.stub_error("/v1/tasks", status, "x", "it says why")
        assert taskd("list") == (code, "", "taskd: it says why\n")


def test_internal_error_is_reported_without_traceback(taskd: Taskd, monkeypatch: pytest.MonkeyPatch) -> None:
    def broken(*args: object, **options: object) -> None:
        raise RuntimeError("oh")

    monkeypatch.setattr(main.cli, "main", broken)
    result = taskd("list")
    assert result.code == 1
    assert "this is a bug in taskd: RuntimeError: oh" in result.err
    assert "TASKD_DEBUG=1" in result.err
    monkeypatch.setenv("TASKD_DEBUG", "1")
    with pytest.raises(RuntimeError):
        main.run(["list"])


@pytest.mark.parametrize("number", ["NaN", "-Infinity", "1e999"])
def test_nan_and_infinity_in_params_are_rejected(taskd: Taskd, daemon: FakeDaemon, tmp_path: Path, number: str) -> None:
    params = f'{{"limit": {number}}}'
    (tmp_path / "lines").write_text(params)
    (tmp_path / "json").write_text(f'{{"type": "echo", "params": {params}}}')
    (tmp_path / "toml").write_text(f'[task.one]\ntype = "echo"\nparams.limit = {float(number)}')
    one = ("--type", "echo", "--params", params)
    for arguments in (
        ("submit", *one),
        ("submit", *one, "--dry-run"),
        ("submit", "--type", "echo", "--each-line", str(tmp_path / "lines")),
        ("submit", "--from-json", str(tmp_path / "json")),
        ("submit", "--from-toml", str(tmp_path / "toml")),
        ("schedule", "add", "nightly", "--every", "1h", *one),
    ):
        result = taskd(*arguments)
        assert result.code == 2
        assert f"params.limit is {float(number)}, and JSON has no such number" in result.err


@pytest.mark.parametrize("arguments", [("--", "echo", "a\udcff"), ("-e", "A=a\udcff", "--", "true")])
def test_invalid_utf_8_is_not_reported_as_a_bug(taskd: Taskd, daemon: FakeDaemon, arguments: tuple[str, ...]) -> None:
    """Arguments are bytes on Linux, and JSON is UTF-8."""
    result = taskd("submit", *arguments)
    assert result.code == 2
    assert result.err.startswith("taskd: this is not UTF-8 text: ")
    assert "a\\xff" in result.err


def test_broken_pipe_is_silent(start: Start, daemon: FakeDaemon, taskd: Taskd) -> None:
    file = daemon.path.with_name("tasks.json")
    file.write_text("[" + ",".join(['{"argv": ["true"]}'] * 2000) + "]")
    taskd("submit", "--from-json", str(file), "-q")
    process = start("list", "--all", "--json")
    assert process.stdout is not None
    process.stdout.readline()
    process.stdout.close()
    assert process.wait(20) == 141
    assert process.stderr is not None
    assert process.stderr.read() == b""


def test_stdout_write_to_full_disk_exits_with_error_message(start: Start, daemon: FakeDaemon) -> None:
    with open("/dev/full", "wb") as full:
        process = start("submit", "--", "true", stdout=full)
        _, err = process.communicate(timeout=20)
    assert process.returncode == 1
    assert b"No space left on device" in err


# -- Starting a daemon -------------------------------------------------------------------------------------------------


def test_start_passes_roles_and_settings_to_daemon(taskd: Taskd, monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[tuple[object, ...]] = []

    def run(*args: object) -> int:
        calls.append(args)
        return 5

    from taskd.daemon import main as daemon_main

    monkeypatch.setattr(daemon_main, "run", run)
    result = taskd(
        "start", "--role", "worker,scheduler", "--node-id", "3", "--name", "n", "--cluster", "c", "--config", "f.toml",
        "--state-dir", "/s", "--socket", "/x.sock", "--listen", "0.0.0.0:1", "--join", "a:1", "--join", "b",
        "--key-file", "k", "--log-level", "debug",
    )  # fmt: skip
    assert result.code == 5
    assert taskd("start", "--role", "worker").code == 5
    assert calls == [
        (("scheduler", "worker"), Path("f.toml"), {
            "node.id": 3, "node.name": "n", "node.cluster": "c", "node.state_dir": "/s", "node.socket": "/x.sock",
            "network.listen": ("0.0.0.0:1",), "network.join": ("a:1", "b"), "node.key_file": "k",
            "node.log_level": "debug",
        }),
        (("worker",), None, {}),
    ]  # fmt: skip


@pytest.mark.parametrize("role", ["", "boss", "worker,boss", "worker;scheduler"])
def test_start_rejects_invalid_role(taskd: Taskd, role: str) -> None:
    result = taskd("start", "--role", role)
    assert result.code == 2
    assert "is not scheduler, worker, or scheduler,worker" in result.err
    assert start.ROLES == ("scheduler", "worker")


# -- Terminals ---------------------------------------------------------------------------------------------------------


def test_terminal_output_is_colored_and_fits_width(daemon: FakeDaemon, taskd: Taskd) -> None:
    taskd("submit", "--name", "long " * 30, "--", "exit", "7")
    output = run_in_terminal("list")
    assert "\x1b[31mfailed" in output
    assert "…" in output
    assert all(len(click.unstyle(line)) <= 80 for line in output.splitlines())
    assert "exit 7" in output
    plain = run_in_terminal("list", NO_COLOR="1")
    assert "\x1b[3" not in plain
    assert "\x1b" not in run_in_terminal("show", "last", NO_COLOR="1")
    assert "\x1b[31m" in run_in_terminal("show", "last")


def test_running_task_shows_progress(daemon: FakeDaemon, taskd: Taskd) -> None:
    output = r"40% epoch 3\x1b]0;owned\x07"

    def wait(run: Callable[..., str]) -> str:
        task_id = taskd("submit", "--", "hold").out.strip()
        daemon.service.reports[raw_id(task_id)] = ProgressView(0.4, "epoch 3\x1b]0;owned\x07")
        assert f"progress   {output}" in taskd("show", task_id).out
        assert output in taskd("list").out
        daemon.service.has_waiter.clear()
        with ThreadPoolExecutor(1) as threads:
            printed = threads.submit(run, "wait", task_id)
            daemon.run(daemon.service.has_waiter.wait())  # The API sends the progress before it waits.
            daemon.release()
            return printed.result()

    assert f"[########------------] {output}\r\x1b[K" in wait(run_in_terminal)
    assert "epoch" not in wait(lambda *words: taskd(*words).err)


def test_task_state_and_failure_reason_stay_visible_at_80_columns(daemon: FakeDaemon, taskd: Taskd) -> None:
    daemon.service.change_node(
        ARM, name="workstation-in-room-17", state="lost", seen=1_767_225_600.0,
        capacity={"cpus": 64.0, "memory": float(500 << 30), "gpus": 8.0, "licences": 12.0},
    )  # fmt: skip
    taskd("submit", "--name", "long " * 30, "--", "exit", "7")
    for args, texts in {
        ("node", "list"): ["lost", "last seen"],
        ("status",): ["healthy", "lost", "failed", "exit 7"],
        ("list",): ["failed", "exit 7"],
        ("cluster", "status"): ["leading", "durability"],
    }.items():
        output = click.unstyle(run_in_terminal(*args))
        assert all(len(line) <= 80 for line in output.splitlines()), output
        assert all(text in " ".join(output.split()) for text in texts), output


def test_piped_table_aligns_wide_characters(daemon: FakeDaemon, taskd: Taskd) -> None:
    taskd("submit", "--name", "計算🎲", "--", "true")
    header, row = taskd("list").out.splitlines()
    assert header.index("MACHINE") == row.index("arm") + 3, "three characters take two cells each"


def test_terminal_shows_next_step_suggestions_and_missing_input_file_warning(
    daemon: FakeDaemon, taskd: Taskd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("sim.py").touch()
    Path("tasks.json").write_text('[{"argv": ["true"]}, {"argv": ["true"]}]')
    daemon.service.runs_as_owner = False
    for verb in ("submit", "run"):
        assert "sim.py is not sent. If the command reads it, add --send sim.py" in run_in_terminal(
            verb, "--", "exit", "7", "sim.py"
        )
        assert "is not sent" not in run_in_terminal(verb, "--cwd", ".", "--", "exit", "7", "sim.py")
    assert "taskd wait --owner me" in run_in_terminal("submit", "--from-json", "tasks.json")
    assert "follow it: taskd logs -f" in run_in_terminal("submit", "--", "true")
    assert "follow it" not in run_in_terminal("submit", "-q", "--", "true")
    assert "these are the newest" not in run_in_terminal("list")
    silent, loud = (taskd("submit", "--", *words).out.strip() for words in (("fit",), ("print", "hi")))
    reason = "there is no program 'fit' on this worker"
    daemon.service.finish(silent, Report(), Outcome.SPAWN_FAILED, TaskState.FAILED, reason, worker=ARM)
    for options in ((), ("-f",)):
        assert f"no output; it has finished: failed ({reason})" in run_in_terminal("logs", *options, silent)
        assert run_in_terminal("logs", *options, loud) == "hi\r\n"


def test_extra_option_values_and_script_without_send_option_are_rejected(
    daemon: FakeDaemon, taskd: Taskd, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("sim.py", "1.csv", "2.csv"):
        Path(name).touch()
    array = ("submit", "--array", "1-3")
    result = taskd(*array, "--fetch", "1.csv", "2.csv", "--wait", "--", "python3", "sim.py")
    assert "unexpected argument '2.csv': --fetch takes one value" in result.err
    for args, hint in (
        (("--send", "1.csv", "2.csv", "--", "true"), "--send takes one value"),
        (("--port", "9000", "--", "true"), "--port takes no value"),
        (("--fetch", "a.csv", "b.csv", "--", "true"), "--fetch takes one value"),
        (("--send", "*.csv", "--", "true"), "--send takes one file or directory"),
        (("sim.py",), "To run it: chmod +x sim.py; then use ./sim.py"),
        (("--send", "sim.py", "--", "./sim.py"), "To run it: chmod +x sim.py; then use ./sim.py"),
    ):
        assert hint in taskd("run", *args).err
    daemon.service.runs_as_owner = False
    assert "sim.py is not sent: add --send sim.py" in taskd(*array, "--", "python3", "sim.py", "{}").err
    assert "--cwd ." in taskd("run", "-n", "--", "python3", "sim.py").err
    assert not daemon.tasks
    daemon.service.runs_as_owner = True  # This machine may export its directory to the workers.
    assert taskd("submit", "--", "python3", "sim.py").code == 0
    assert "share this directory: add --send" in run_in_terminal("submit", "--", "python3", "sim.py")
    # The only worker belongs to this user and starts tasks on this machine.
    daemon.service.change_cluster(roles=["scheduler", "worker"])
    assert "is not sent" not in taskd("submit", "--", "python3", "sim.py").err
    result = taskd(*array, "--send", "sim.py", "--fetch", "1.csv", "--", "true")
    assert (result.code, result.err) == (0, "")
    assert taskd("submit", "--cpus", "1", "true", "--", "file").code == 0, "this -- belongs to the command"


@pytest.mark.parametrize(
    ("array", "word"),
    [
        (("--each", "video=*.avi"), "{video}"),
        (("--each-line", "names"), "{}"),
        (("--array", "1-2"), "{}.avi"),
    ],
)
def test_sweep_suggests_send_option_for_local_file_named_by_placeholder(
    daemon: FakeDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, array: tuple[str, str], word: str
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("1.avi", "2.avi", "names"):
        Path(name).write_text("1.avi\n2.avi\n")
    daemon.service.runs_as_owner = False
    assert f"1.avi is not sent. If the command reads it, add --send '{word}'" in run_in_terminal(
        "submit", *array, "--", "wc", word
    )
    assert "is not sent" not in run_in_terminal("submit", *array, "--", "echo", f"{word}.mp4")


def test_wait_for_multiple_tasks_shows_progress(daemon: FakeDaemon, taskd: Taskd) -> None:
    for program in ("true", "true", "true"):
        taskd("submit", "--", program)
    output = run_in_terminal("wait", "--state", "finished")
    assert "3 of 3  3 succeeded" in output


# -- Completion --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("shell", "mark"), [("bash", "complete -o nosort"), ("zsh", "#compdef taskd"), ("fish", "complete --no-files")]
)
def test_completion_command_prints_script_for_each_shell(taskd: Taskd, shell: str, mark: str) -> None:
    result = taskd("completion", shell)
    assert result.code == 0
    assert mark in result.out
    assert "_TASKD_COMPLETE" in result.out


def completions(start: Start, monkeypatch: pytest.MonkeyPatch, command_line: str) -> list[str]:
    monkeypatch.setenv("_TASKD_COMPLETE", "bash_complete")
    monkeypatch.setenv("COMP_WORDS", command_line)
    monkeypatch.setenv("COMP_CWORD", str(command_line.count(" ")))
    out, _ = start().communicate(timeout=20)
    return [line.partition(",")[2] for line in out.decode().split()]


def test_shell_completion_suggests_commands_task_ids_nodes_and_states(
    start: Start, daemon: FakeDaemon, taskd: Taskd, monkeypatch: pytest.MonkeyPatch
) -> None:
    task_id = taskd("submit", "--", "true").out.strip()
    assert completions(start, monkeypatch, "taskd su") == ["submit"]
    assert completions(start, monkeypatch, "taskd show ") == ["last", task_id[-8:]]
    assert completions(start, monkeypatch, "taskd node drain a") == ["arm"]
    assert completions(start, monkeypatch, "taskd list --state fa") == ["failed"]
    monkeypatch.setenv("TASKD_SOCKET", "/nowhere")
    assert completions(start, monkeypatch, "taskd show ") == []


# -- Startup time ------------------------------------------------------------------------------------------------------


def test_submit_avoids_heavy_imports(daemon: FakeDaemon) -> None:
    code = (
        # Ignore modules that an editable install imports at interpreter startup.
        "import sys; before = set(sys.modules)\n"
        "from taskd.cli.main import run; assert run(['submit', '--', 'true']) == 0\n"
        "heavy = {'asyncio', 'aiohttp', 'http.client', 'ssl', 'msgspec', 'rich', 'pathlib', 'subprocess',\n"
        "         'urllib.parse', 'tempfile', 'logging', 'taskd.util.formats.values', 'taskd.config',\n"
        "         'taskd.core', 'taskd.api', 'taskd.schema'}\n"
        "sys.exit(', '.join(sorted(heavy & (set(sys.modules) - before))) or 0)"
    )
    subprocess.run([sys.executable, "-c", code], check=True, cwd=ROOT)


@pytest.mark.parametrize("pattern", ["*.toml", "tasks.tom?", "a,empty/*", "day-??.csv"])
def test_schedule_add_rejects_file_glob_in_each_option(
    taskd: Taskd, daemon: FakeDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pattern: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("tasks.toml").write_text(f'task.one = {{ each = "f={pattern}", argv = ["cat", "{{f}}"] }}')
    add = ("schedule", "add", "nightly", "--every", "1h")
    for submission in (("--each", f"f={pattern}", "cat", "{f}"), ("--from-toml", "tasks.toml")):
        result = taskd(*add, *submission)
        assert (result.code, "crontab" in result.err) == (2, True)
    assert "crontab" not in taskd(*add, "--each", f"f='{pattern}',1-3,[1,2],why?", "cat", "{f}").err
