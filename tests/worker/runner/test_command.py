"""Commands as real processes, run as the current user and as another: their environment and reported outcome."""

import asyncio
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from uuid import UUID

import pytest

from taskd.core.effects import LaunchRequest
from taskd.core.tasks.spec import OUTPUT_TAIL_BYTES, RESULT_BYTES_MAX, ArrayTask, Outcome, TaskSpec
from taskd.files.directory_query import DirectoryId, StateQuery
from taskd.protocol.messages import AttemptKey
from taskd.util.system.programs import container_shell_argv
from taskd.worker.supervisor.users import TaskIdentity
from tests.support.runner_harness import CommandHarness, new_key, traversable_directory, unblock, until
from tests.worker.programs import PYTHON

pytestmark = pytest.mark.asyncio(loop_scope="package")
PROGRAM_WITHOUT_LOADER = Path("/bin/true").read_bytes().replace(b"/ld-", b"/no-")  # Its dynamic loader is missing.
# Signals 32 and 33 belong to the C library.
LIBC_SIGNALS = 1 << 31 | 1 << 32


@pytest.fixture
def shared_dir() -> Iterator[Path]:
    """A world-writable directory."""
    with traversable_directory() as directory:
        directory.chmod(0o777)
        yield directory


async def test_command_exit_status_is_reported_with_timestamps_and_output(stage: CommandHarness) -> None:
    finished = await stage.run("sh", "-c", "echo out; echo error >&2")
    assert (finished.outcome, finished.report.exit_code, finished.report.signal, finished.report.error) == (
        Outcome.OK,
        0,
        None,
        None,
    )
    assert (finished.report.stdout_tail, finished.report.stdout_bytes) == (b"out\n", 4)
    assert (finished.report.stderr_tail, finished.report.stderr_bytes) == (b"error\n", 6)
    assert 0 < finished.event.started_utc <= finished.event.ended_utc
    failed = await stage.run(shell="printf 'b\\na\\n' | sort; exit 7")
    assert (failed.outcome, failed.report.exit_code, failed.stdout) == (Outcome.EXIT_NONZERO, 7, "a\nb\n")
    killed = await stage.run(shell="kill -SEGV $$")
    assert (killed.outcome, killed.report.exit_code, killed.report.signal) == (Outcome.SIGNAL, None, signal.SIGSEGV)
    long = await stage.run("seq", "100000", "119999")
    assert (long.report.stdout_bytes, len(long.report.stdout_tail)) == (140_000, OUTPUT_TAIL_BYTES)
    assert long.stdout.endswith("119998\n119999\n")


@pytest.mark.parametrize(
    "line",
    [
        "for fold in {1..3}; do echo $fold; done",
        "if [[ -d / ]]; then echo yes; else echo no; fi",
        "sh -c 'sleep 0.2; echo trained' &>log; cat log",
        r"echo 'a\nb'; echo -e 'a\nb'",
        "set -o pipefail; false | true",
        "diff <(echo a) <(echo a) && words=(a b) && echo ${#words[@]}",
    ],
)
async def test_shell_line_and_script_without_shebang_behave_as_in_bash(
    stage: CommandHarness, tmp_path: Path, shared_dir: Path, line: str
) -> None:
    bash = await asyncio.create_subprocess_exec("bash", "-c", line, cwd=tmp_path, stdout=asyncio.subprocess.PIPE)
    stdout, _ = await bash.communicate()
    script = shared_dir / "no-shebang"
    script.write_text(line)
    script.chmod(0o755)
    in_container = await stage.run(*container_shell_argv(line))
    for finished in (await stage.run(shell=line), await stage.run(str(script)), in_container):
        assert (finished.report.exit_code, finished.stdout) == (bash.returncode, stdout.decode())


async def test_ptrace_traceme_program_still_receives_signals(stage: CommandHarness) -> None:
    trace_me = "import ctypes, os; ctypes.CDLL(None).ptrace(0, 0, 0, 0)"
    killed = await stage.run(PYTHON, "-c", f"{trace_me}; os.kill(os.getpid(), {signal.SIGUSR1})")
    assert (killed.outcome, killed.report.signal) == (Outcome.SIGNAL, signal.SIGUSR1)
    replaced = await stage.run(PYTHON, "-c", f"{trace_me}; os.execlp('true', 'true')")
    assert replaced.outcome is Outcome.OK


async def test_stdin_is_empty_unless_input_is_given(stage: CommandHarness) -> None:
    assert (await stage.run("cat")).stdout == ""
    assert (await stage.run("cat", input=b"5\n")).stdout == "5\n"
    assert (await stage.run(shell="cat < /dev/stdin")).stdout == "", "stdin must not leak from another task"


async def test_task_process_has_no_privileges_beyond_those_of_task_user(stage: CommandHarness) -> None:
    script = "id -u; id -g; id -G; umask; ulimit -c; cat /proc/self/oom_score_adj; echo $HOME $USER"
    script += "; grep -E '^(Cap...|NoNewPrivs|Sig(Blk|Ign)):' /proc/self/status; ls /proc/self/fd"
    finished = await stage.run(shell=script)
    identity = TaskIdentity.from_name(stage.user) if stage.user else TaskIdentity.current()
    uid, gid, groups, umask, core, score, names, *rest = finished.stdout.splitlines()
    assert (int(uid), int(gid), {int(it) for it in groups.split()} - {identity.gid}) == (
        identity.uid, identity.gid, {*identity.groups} - {identity.gid},
    )  # fmt: skip
    assert (umask, core, score, names) == ("0022", "0", "1000", f"{identity.home} {identity.name}")
    assert rest[-4:] == ["0", "1", "2", "3"], "3 is the directory that ls is reading"
    status = {name: int(value, 16) for name, value in (line.split(":\t") for line in rest[:-4])}
    assert (status["SigBlk"], status["SigIgn"] & ~LIBC_SIGNALS) == (0, 0)
    if stage.user:
        assert status["NoNewPrivs"] == 1
        assert {status[name] for name in ("CapInh", "CapPrm", "CapEff", "CapAmb")} == {0}


async def test_environment_is_minimal_and_identifies_attempt(stage: CommandHarness) -> None:
    key = stage.start("env", "-0", env={"COLOR": "blue", "TASKD_ATTEMPT": "forged"})
    found = {}
    output = stage.follow(key)
    for line in (await output.rest()).decode().split("\0")[:-1]:
        name, _, found[name] = line.partition("=")
    directory = found["TASKD_TASK_DIR"]
    shim_directory = os.path.dirname(found["TMPDIR"])
    assert {name: value for name, value in found.items() if name.startswith("TASKD_")} == {
        "TASKD_TASK_ID": key.task_text,
        "TASKD_ATTEMPT": "1",
        "TASKD_FENCE": key.fence,
        "TASKD_SOCKET": "/run/taskd/taskd.sock",
        "TASKD_TASK_DIR": directory,
        "TASKD_ERROR_FILE": f"{shim_directory}/error",
        "TASKD_RESULT_FILE": f"{shim_directory}/result",
        "TASKD_PROGRESS_FILE": f"{shim_directory}/progress",
        "TASKD_WORKER": stage.context.worker,
    }
    assert (found["COLOR"], found["PATH"], found["LC_TIME"]) == ("blue", os.environ["PATH"], "C")
    assert "DATABASE_PASSWORD" not in found
    assert (found["PWD"], found["PYTHONUNBUFFERED"]) == (directory, "1")


async def test_task_env_overrides_default_variables(stage: CommandHarness) -> None:
    overrides = {"TMPDIR": "/elsewhere", "PYTHONUNBUFFERED": ""}
    assert (await stage.run(shell="echo $TMPDIR,$PYTHONUNBUFFERED", env=overrides)).stdout == "/elsewhere,\n"


async def test_submitter_umask_applies_only_to_its_task(stage: CommandHarness) -> None:
    script = "umask; touch made; stat -c %a made"
    assert (await stage.run(shell=script, umask=0o002)).stdout == "0002\n664\n"
    assert (await stage.run(shell="umask; pwd >/dev/null", umask=0o777)).stdout == "0777\n"
    assert (await stage.run(shell=script)).stdout == "0022\n644\n"


async def test_array_task_gets_taskd_index_and_taskd_item_environment_variables(stage: CommandHarness) -> None:
    array_task = ArrayTask(UUID("01900000-0000-8000-8000-000000000000").bytes, 17, "a b.jpg")
    finished = await stage.run(shell='echo "$TASKD_ARRAY_ID $TASKD_INDEX $TASKD_ITEM"', array_task=array_task)
    assert finished.stdout == "01900000-0000-8000-8000-000000000000 17 a b.jpg\n"


# -- Directories and programs ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "leave",
    [
        "mkdir -p a/b; touch a/b/c; chmod 0 a/b a .. .",
        "echo bad > planted; touch -d @0 .; mktemp; echo 1 > $TASKD_RESULT_FILE",
        "cd ..; rm -r work $TMPDIR; ln -s /etc work",
        f'{PYTHON} -c \'import os\nfor _ in range(3000): os.mkdir("deep"); os.chdir("deep")\'',
    ],
    ids=["no permissions", "leftover files", "replaced by symlink", "deeply nested"],
)
async def test_each_task_gets_empty_private_work_and_temp_directories_that_are_cleaned_up(
    stage: CommandHarness, leave: str
) -> None:
    names = "pwd; echo $TMPDIR $TASKD_FENCE"
    inspect_script = "stat -c '%a %U' . $TMPDIR; test $PWD != $TMPDIR -a $PWD = $TASKD_TASK_DIR; echo $?"
    for script in (leave, "true"):
        finished = await stage.run(
            shell=f"{names}; {inspect_script}; find . $TMPDIR -mindepth 1; ({script}) > /dev/null", owner="ann"
        )
        directory, temporary, fence, *found = finished.stdout.split()
        assert found == [*["700", stage.user or TaskIdentity.current().name] * 2, "0"]
        assert finished.outcome is Outcome.OK
        await until(lambda temporary=temporary: is_empty(os.path.dirname(temporary)))
        query = StateQuery([DirectoryId("ann", "scheduler", fence)], should_remove=True)
        assert await stage.supervisor.directory_states(query) == ["kept" if script == leave else "gone"]
        await until(lambda directory=directory: not os.path.exists(os.path.dirname(directory)))
    assert finished.report.result == b""


def _install(directory: Path, greeting: str) -> None:
    directory.mkdir(exist_ok=True)
    (directory / "greet").write_text(f"#!/bin/sh\nsleep 0.05; echo {greeting}\n")
    (directory / "greet").chmod(0o755)


async def test_program_lookup_uses_task_path_and_cwd(stage: CommandHarness, shared_dir: Path) -> None:
    first, second = shared_dir / "first", shared_dir / "second"
    _install(first, "first")
    _install(second, "second")
    path = {"PATH": f"{first}:{second}:/usr/bin:/bin"}
    assert (await stage.run("greet", env=path)).stdout == "first\n"
    (first / "greet").unlink()
    assert (await stage.run("greet", env=path)).stdout == "second\n", "the earlier lookup must not be cached"
    _install(first, "first")
    assert (await stage.run("greet", env=path)).stdout == "first\n"
    (first / "greet").chmod(0o644)
    assert (await stage.run("greet", env=path)).stdout == "second\n", "a shell skips files that are not executable"
    assert (await stage.run("./greet", cwd=str(second))).stdout == "second\n"
    relative = {**path, "PATH": f"second:{first}:/usr/bin:/bin"}
    assert (await stage.run("greet", env=relative, cwd=str(shared_dir))).stdout == "second\n"


async def test_spawn_failure_reports_reason_and_shell_exit_code(stage: CommandHarness, shared_dir: Path) -> None:
    contents = {
        "plain": b"no program\n",
        "broken": b"#!/no/such/interpreter -x\n",
        "windows": b"#!/bin/sh\r\necho hello\r\n",
        "binary": b"\x7fELF\0\0\0\0",
        "foreign": PROGRAM_WITHOUT_LOADER,
        "nested": f"#!{shared_dir}/plain\n".encode(),
    }
    for name, content in contents.items():
        (shared_dir / name).write_bytes(content)
        (shared_dir / name).chmod(0o644 if name == "plain" else 0o755)
    (shared_dir / "link").symlink_to("/no/such/target")
    os.mkfifo(shared_dir / "pipe", 0o755)
    cases: list[tuple[dict[str, Any], int, str]] = [
        ({"argv": ("no-such-program",)}, 127, "no program 'no-such-program' on this worker (PATH is /root/bin:"),
        ({"argv": ("broken",)}, 127, "use ./broken"),
        ({"argv": ("ls -l",)}, 127, "use --shell"),
        ({"argv": ("/no/such/program",)}, 127, "no program '/no/such/program'"),
        ({"argv": ("./missing",)}, 127, "send it with --send"),
        ({"argv": ("./link",)}, 127, "a link to '/no/such/target'"),
        ({"argv": ("./broken",)}, 127, "the interpreter '/no/such/interpreter', which does not exist"),
        ({"argv": ("./windows",)}, 127, "CR LF"),
        ({"argv": ("./foreign",)}, 127, "dynamic loader"),
        ({"argv": ("./plain",)}, 126, "chmod +x"),
        ({"argv": ("plain",), "env": {"PATH": str(shared_dir)}}, 126, "chmod +x"),
        ({"argv": ("./nested",)}, 126, "may not run its interpreter"),
        ({"argv": ("./pipe",)}, 126, "may not run it"),
        ({"argv": ("./binary",)}, 126, "not a program for this kind of machine"),
        ({"argv": ("/",)}, 126, "it is a directory"),
        ({"argv": ("true",), "cwd": "/no/such"}, 1, "cannot enter the working directory '/no/such'"),
        ({"argv": ("true",), "cwd": f"{shared_dir}/plain"}, 1, "Not a directory"),
        ({"argv": ("echo", "a\0b")}, 126, "embedded null"),
        ({"argv": ("true",), "env": {"A=B": "c"}}, 126, "illegal environment variable name"),
        ({"argv": ("echo", "x" * (4 << 20))}, 126, "are too long"),
        ({"argv": ("",)}, 127, "nothing to run"),
        ({"argv": ("missing",), "secrets": {"PATH": "/hidden"}}, 127, "(PATH is a secret)"),
    ]
    if stage.user:
        cases.append(({"argv": ("true",), "cwd": "/root"}, 1, "Permission denied"))
        cases.append(({"argv": ("/root/program",)}, 126, "may not enter one of the directories"))
    for spec, exit_code, message in cases:
        # A directory in PATH that the user may not search is not the cause.
        env = {"PATH": "/root/bin:/usr/bin:/bin", **spec.pop("env", {})}
        finished = await stage.run(*spec.pop("argv"), env=env, **{"cwd": str(shared_dir), **spec})
        assert (finished.outcome, finished.event.started_utc, finished.report.exit_code) == (
            Outcome.SPAWN_FAILED,
            0,
            exit_code,
        ), message
        assert message in finished.error.message
    assert stage.processes() == []


# -- Result, error and progress files ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("written", "error_type", "message"),
    [
        ('{"type": "BadInput", "message": "no such image"}', "BadInput", "no such image"),
        ("it broke", "TaskError", "it broke"),
        ("[1, 2]", "TaskError", "[1, 2]"),
        ('{"message":"caf\\0351"}', "TaskError", '{"message":"caf\ufffd"}'),
    ],
)
async def test_writing_taskd_error_file_sets_task_error_type_and_message(
    stage: CommandHarness, written: str, error_type: str, message: str
) -> None:
    finished = await stage.run(shell=f"echo -e '{written}' > $TASKD_ERROR_FILE; exit 1")
    assert (finished.error.type, finished.error.message) == (error_type, message)


async def test_json_written_to_taskd_result_file_becomes_task_result(stage: CommandHarness) -> None:
    finished = await stage.run(
        shell="""echo '{"rows":\n [1, 2]}' > $TASKD_RESULT_FILE; echo almost > $TASKD_ERROR_FILE""", cwd="/"
    )
    assert (finished.outcome, finished.report.result, finished.report.error) == (Outcome.OK, b'{"rows":[1,2]}', None)
    finished = await stage.run(shell="echo 3 > $TASKD_RESULT_FILE; echo partly > $TASKD_ERROR_FILE; exit 1")
    assert (finished.outcome, finished.report.result, finished.error.message) == (Outcome.EXIT_NONZERO, b"3", "partly")


async def test_nan_and_infinity_in_result_file_become_strings(stage: CommandHarness) -> None:
    finished = await stage.run(shell="""echo '{"loss": NaN, "best": -Infinity, "acc": 0.9}' > $TASKD_RESULT_FILE""")
    assert (finished.outcome, finished.report.result) == (Outcome.OK, b'{"loss":"NaN","best":"-Infinity","acc":0.9}')


@pytest.mark.parametrize(
    ("script", "error_type"),
    [
        ("echo nothing", "InvalidJson"),
        ("printf '[\\042\\377\\042]'", "InvalidJson"),
        ("head -c 100000 /dev/zero | tr '\\0' '['", "InvalidJson"),
        (f"head -c {RESULT_BYTES_MAX + 1} /dev/zero | tr '\\0' 1", "ResultTooLarge"),
    ],
)
async def test_invalid_or_oversized_result_fails_task(stage: CommandHarness, script: str, error_type: str) -> None:
    finished = await stage.run(shell=f"({script}) > $TASKD_RESULT_FILE")
    assert (finished.outcome, finished.error.type, finished.report.exit_code) == (Outcome.EXCEPTION, error_type, 0)
    finished = await stage.run(shell=f"({script}) > $TASKD_RESULT_FILE; exit 4")
    assert (finished.outcome, finished.report.error, finished.report.exit_code) == (Outcome.EXIT_NONZERO, None, 4)


@pytest.mark.parametrize(
    ("script", "error_type"),
    [
        ("mkfifo $FILE", "UnreadableResult"),
        ("echo 1 > one; ln -s $PWD/one $FILE", "UnreadableResult"),
        ("(echo 1; head -c 2000000 /dev/zero | tr '\\0' ' '; echo 2) > $FILE", "ResultTooLarge"),
    ],
)
async def test_unreadable_or_truncated_result_fails_task(stage: CommandHarness, script: str, error_type: str) -> None:
    finished = await stage.run(shell=f"FILE=$TASKD_RESULT_FILE; {script}")
    assert (finished.outcome, finished.error.type) == (Outcome.EXCEPTION, error_type)


async def test_output_is_complete_when_task_switches_stdout_pipe_to_o_direct(stage: CommandHarness) -> None:
    program = (
        "import fcntl, os, signal; fcntl.fcntl(1, fcntl.F_SETPIPE_SZ, 1 << 20); "
        "fcntl.fcntl(1, fcntl.F_SETFL, os.O_DIRECT); [os.write(1, b'x' * 100) for _ in range(200)]; os._exit(0)"
    )
    assert len((await stage.run(PYTHON, "-Sc", program)).stdout) == 20_000


async def test_result_and_error_files_are_ignored_if_fifo_symlink_empty_or_root_owned(
    stage: CommandHarness, shared_dir: Path
) -> None:
    """Covers symlinks, FIFOs, and files that only the supervisor may read."""
    for script in ("mkfifo $FILE", "ln -s /etc/passwd $FILE", ": > $FILE"):
        finished = await stage.run(shell=f"for FILE in $TASKD_ERROR_FILE $TASKD_RESULT_FILE; do {script}; done; exit 1")
        assert (finished.report.exit_code, finished.report.error, finished.report.result) == (1, None, b"")
    if stage.user:
        (shared_dir / "secret").write_text("root's own")
        (shared_dir / "secret").chmod(0o600)
        # Simulate a kernel that allows hard links to any file: root moves the file on the task's behalf.
        key = stage.start(shell="echo $TASKD_ERROR_FILE; until [ -e $TASKD_ERROR_FILE ]; do sleep 0.01; done; exit 1")
        (shared_dir / "secret").rename(await stage.follow(key).line())
        assert (await stage.wait_finished(key)).report.error is None


async def test_progress_file_changes_are_reported_even_when_worker_is_otherwise_idle(stage: CommandHarness) -> None:
    key = stage.start(shell="mkfifo go; exec <> go; echo $$; while read n; do echo $n/10 > $TASKD_PROGRESS_FILE; done")
    pid = await stage.follow(key).line()
    for step in (1, 2):
        unblock(pid, step)
        await stage.until(lambda step=step: stage.progress.get(key) == f"{step}0%")
    stage.runner.kill(key)
    await stage.wait_finished(key)


async def test_running_command_reports_progress(stage: CommandHarness) -> None:
    """Other tasks have invalid progress files at the same time."""
    invalid = [
        stage.start(shell=f"{it} $TASKD_PROGRESS_FILE; sleep 99") for it in ("mkfifo", "ln -s /etc/passwd", ": >")
    ]
    key = stage.start(shell="echo 3/10 files > $TASKD_PROGRESS_FILE; sleep 99")
    assert await stage.wait_progress(key) == "30% files"
    assert not stage.progress.keys() & {*invalid}
    for started_key in (key, *invalid):
        stage.runner.kill(started_key)
        await stage.wait_finished(started_key)


# -- Resource usage and concurrency ------------------------------------------------------------------------------------


async def test_reported_peak_memory_excludes_peak_inherited_from_parent_process(stage: CommandHarness) -> None:
    grow = "import sys; x = b'x' * int(sys.argv[1])"
    big = await stage.run(PYTHON, "-c", grow, str(99 << 20), resources={"memory": 1000 << 30})
    assert (big.outcome, big.report.memory_peak_bytes > 99 << 20, big.report.cpu_s > 0) == (Outcome.OK, True, True)
    # A child inherits its parent's peak RSS, which must not be reported for small tasks.
    assert (await stage.run("true")).report.memory_peak_bytes == 0


# Programs that use less than 100 MiB, and programs that use more.
WITHIN_LIMIT = {
    "address space": "room = mmap.mmap(-1, 4 << 30, flags=mmap.MAP_PRIVATE); room[0] = 1",
    "threads": "[threading.Thread(target=time.sleep, args=(1,)).start() for _ in range(200)]",
    "shared with forks": "data = b'x' * (50 << 20); os.fork(); os.fork()",
    "shared with forks that are not dumpable": "libc.prctl(4, 0); data = b'x' * (50 << 20); os.fork(); os.fork()",
    "shared via CLONE_VM": (
        "data = b'x' * (60 << 20); stack = ctypes.create_string_buffer(1 << 16); CLONE_VM = 0x100; "
        "libc.clone(libc.sleep, ctypes.byref(stack, 1 << 15), CLONE_VM | signal.SIGCHLD, 2); os.wait()"
    ),
    "a mapped file": "f = open('f', 'w+b'); f.truncate(200 << 20); m = mmap.mmap(f.fileno(), 0); m.find(b'x')",
}
BEYOND_LIMIT = {
    "one process": "data = b'x' * (150 << 20)",
    "three processes combined": "os.fork() and os.fork(); data = b'x' * (40 << 20)",
    "a daemon": "os.fork() and time.sleep(99); os.setsid(); os.fork() and os._exit(0); data = b'x' * (150 << 20)",
    "after main thread exits": (
        "data = b'x' * (20 << 20); threading.Timer(0.1, lambda: (data * 7, time.sleep(99))).start(); "
        "libc.pthread_exit(None)"
    ),
    "shared memory": "room = mmap.mmap(-1, 150 << 20); [room.write(b'x' * (1 << 20)) for _ in range(150)]",
}


async def test_memory_limit_covers_all_processes_without_cgroups(stage: CommandHarness) -> None:
    def start(code: str, sleep_s: float) -> AttemptKey:
        program = (
            f"import ctypes, mmap, os, signal, threading, time; libc = ctypes.CDLL(None); {code}; time.sleep({sleep_s})"
        )
        return stage.start("sh", "-c", '"$0" -c "$1"; true', PYTHON, program, resources={"memory": (100 << 20) * 1000})

    within = {name: start(code, 1.2) for name, code in WITHIN_LIMIT.items()}
    beyond = {name: start(code, 99) for name, code in BEYOND_LIMIT.items()}
    for name, key in within.items():
        finished = await stage.wait_finished(key)
        assert (finished.outcome, finished.report.stderr_tail) == (Outcome.OK, b""), name
    for name, key in beyond.items():
        finished = await stage.wait_finished(key)
        assert (finished.outcome, finished.error.message) == (
            Outcome.OOM,
            "it used more than 100MiB and was killed: raise --memory",
        )
        assert finished.report.memory_peak_bytes > 100 << 20, name


async def test_hundred_concurrent_tasks_succeed_without_leaks(stage: CommandHarness) -> None:
    open_fds = len(os.listdir("/proc/self/fd"))
    keys = [new_key() for _ in range(100)]
    stage.runner.start([LaunchRequest(key, TaskSpec("command", argv=("true",))) for key in keys])
    assert stage.finished.keys().isdisjoint(keys), "start must not report synchronously"
    await stage.until(lambda: stage.finished.keys() >= {*keys})
    assert {stage.finished[key].outcome for key in keys} == {Outcome.OK}
    assert stage.processes() == []
    assert len(os.listdir("/proc/self/fd")) == open_fds


def is_empty(directory: str) -> bool:
    """False also while a task has left the directory unreadable."""
    return os.access(directory, os.R_OK) and not os.listdir(directory)
