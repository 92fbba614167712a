"""Commands as real processes, run as the current user and as another: their environment and reported outcome."""

from __future__ import annotations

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
from taskd.worker.supervisor.users import TaskIdentity
from tests.support.stage import Stage, let_go, new_key, open_directory, until
from tests.worker.programs import PYTHON

pytestmark = pytest.mark.asyncio(loop_scope="package")
FOREIGN_PROGRAM = Path("/bin/true").read_bytes().replace(b"/ld-", b"/no-")  # Its dynamic loader is missing.
# Signals 32 and 33 belong to the C library.
LIBC_SIGNALS = 1 << 31 | 1 << 32


@pytest.fixture
def place() -> Iterator[Path]:
    """A world-writable directory."""
    with open_directory() as directory:
        directory.chmod(0o777)
        yield directory


async def test_an_end_is_reported_with_its_times_and_output(stage: Stage) -> None:
    end = await stage.run("sh", "-c", "echo out; echo error >&2")
    assert (end.outcome, end.report.exit_code, end.report.signal, end.report.error) == (Outcome.OK, 0, None, None)
    assert (end.report.stdout_tail, end.report.stdout_bytes) == (b"out\n", 4)
    assert (end.report.stderr_tail, end.report.stderr_bytes) == (b"error\n", 6)
    assert 0 < end.told.started_utc <= end.told.ended_utc
    failed = await stage.run(shell="printf 'b\\na\\n' | sort; exit 7")
    assert (failed.outcome, failed.report.exit_code, failed.stdout) == (Outcome.EXIT_NONZERO, 7, "a\nb\n")
    killed = await stage.run(shell="kill -SEGV $$")
    assert (killed.outcome, killed.report.exit_code, killed.report.signal) == (Outcome.SIGNAL, None, signal.SIGSEGV)
    long = await stage.run("seq", "100000", "119999")
    assert (long.report.stdout_bytes, len(long.report.stdout_tail)) == (140_000, OUTPUT_TAIL_BYTES)
    assert long.stdout.endswith("119998\n119999\n")


async def test_a_program_that_asks_its_parent_to_trace_it_gets_its_signals(stage: Stage) -> None:
    trace_me = "import ctypes, os; ctypes.CDLL(None).ptrace(0, 0, 0, 0)"
    killed = await stage.run(PYTHON, "-c", f"{trace_me}; os.kill(os.getpid(), {signal.SIGUSR1})")
    assert (killed.outcome, killed.report.signal) == (Outcome.SIGNAL, signal.SIGUSR1)
    replaced = await stage.run(PYTHON, "-c", f"{trace_me}; os.execlp('true', 'true')")
    assert replaced.outcome is Outcome.OK


async def test_input_is_empty_or_as_given(stage: Stage) -> None:
    assert (await stage.run("cat")).stdout == ""
    assert (await stage.run("cat", input=b"5\n")).stdout == "5\n"
    assert (await stage.run(shell="cat < /dev/stdin")).stdout == "", "stdin must not leak from another task"


async def test_a_task_has_only_the_rights_of_its_user(stage: Stage) -> None:
    script = "id -u; id -g; id -G; umask; ulimit -c; cat /proc/self/oom_score_adj; echo $HOME $USER"
    script += "; grep -E '^(Cap...|NoNewPrivs|Sig(Blk|Ign)):' /proc/self/status; ls /proc/self/fd"
    end = await stage.run(shell=script)
    who = TaskIdentity.from_name(stage.user) if stage.user else TaskIdentity.current()
    uid, gid, groups, umask, core, score, names, *rest = end.stdout.splitlines()
    assert (int(uid), int(gid), {int(it) for it in groups.split()} - {who.gid}) == (
        who.uid, who.gid, {*who.groups} - {who.gid},
    )  # fmt: skip
    assert (umask, core, score, names) == ("0022", "0", "1000", f"{who.home} {who.name}")
    assert rest[-4:] == ["0", "1", "2", "3"], "3 is the directory that ls is reading"
    facts = {name: int(value, 16) for name, value in (line.split(":\t") for line in rest[:-4])}
    assert (facts["SigBlk"], facts["SigIgn"] & ~LIBC_SIGNALS) == (0, 0)
    if stage.user:
        assert facts["NoNewPrivs"] == 1
        assert {facts[name] for name in ("CapInh", "CapPrm", "CapEff", "CapAmb")} == {0}


async def test_environment_is_small_and_names_the_attempt(stage: Stage) -> None:
    key = stage.start("env", "-0", env={"COLOR": "blue", "TASKD_ATTEMPT": "forged"})
    found = {}
    output = stage.follow(key)
    for line in (await output.rest()).decode().split("\0")[:-1]:
        name, _, found[name] = line.partition("=")
    directory = found["TASKD_TASK_DIR"]
    of_shim = os.path.dirname(found["TMPDIR"])
    assert {name: value for name, value in found.items() if name.startswith("TASKD_")} == {
        "TASKD_TASK_ID": key.task_text,
        "TASKD_ATTEMPT": "1",
        "TASKD_FENCE": key.fence,
        "TASKD_SOCKET": "/run/taskd/taskd.sock",
        "TASKD_TASK_DIR": directory,
        "TASKD_ERROR_FILE": f"{of_shim}/error",
        "TASKD_RESULT_FILE": f"{of_shim}/result",
        "TASKD_PROGRESS_FILE": f"{of_shim}/progress",
        "TASKD_WORKER": stage.place.worker,
    }
    assert (found["COLOR"], found["PATH"], found["LC_TIME"]) == ("blue", os.environ["PATH"], "C")
    assert "DATABASE_PASSWORD" not in found
    assert (found["PWD"], found["PYTHONUNBUFFERED"]) == (directory, "1")


async def test_a_task_overrides_the_variables_that_it_gets_by_default(stage: Stage) -> None:
    own = {"TMPDIR": "/elsewhere", "PYTHONUNBUFFERED": ""}
    assert (await stage.run(shell="echo $TMPDIR,$PYTHONUNBUFFERED", env=own)).stdout == "/elsewhere,\n"


async def test_a_task_has_the_umask_of_its_submitter_and_the_next_one_does_not(stage: Stage) -> None:
    script = "umask; touch made; stat -c %a made"
    assert (await stage.run(shell=script, umask=0o002)).stdout == "0002\n664\n"
    assert (await stage.run(shell="umask; pwd >/dev/null", umask=0o777)).stdout == "0777\n"
    assert (await stage.run(shell=script)).stdout == "0022\n644\n"


async def test_an_entry_of_an_array_knows_its_number_and_item(stage: Stage) -> None:
    entry = ArrayTask(UUID("01900000-0000-8000-8000-000000000000").bytes, 17, "a b.jpg")
    end = await stage.run(shell='echo "$TASKD_ARRAY_ID $TASKD_INDEX $TASKD_ITEM"', array_task=entry)
    assert end.stdout == "01900000-0000-8000-8000-000000000000 17 a b.jpg\n"


# -- Directories and programs ------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "leave",
    [
        "mkdir -p a/b; touch a/b/c; chmod 0 a/b a .. .",
        "echo bad > planted; touch -d @0 .; mktemp; echo 1 > $TASKD_RESULT_FILE",
        "cd ..; rm -r work $TMPDIR; ln -s /etc work",
        f'{PYTHON} -c \'import os\nfor _ in range(3000): os.mkdir("deep"); os.chdir("deep")\'',
    ],
    ids=["closed", "planted", "replaced", "deep"],
)
async def test_each_task_has_empty_directories_of_its_own_that_can_be_removed(stage: Stage, leave: str) -> None:
    names = "pwd; echo $TMPDIR $TASKD_FENCE"
    look = "stat -c '%a %U' . $TMPDIR; test $PWD != $TMPDIR -a $PWD = $TASKD_TASK_DIR; echo $?"
    for script in (leave, "true"):
        end = await stage.run(shell=f"{names}; {look}; find . $TMPDIR -mindepth 1; ({script}) > /dev/null", owner="ann")
        directory, temporary, fence, *found = end.stdout.split()
        assert found == [*["700", stage.user or TaskIdentity.current().name] * 2, "0"]
        assert end.outcome is Outcome.OK
        await until(lambda temporary=temporary: is_empty(os.path.dirname(temporary)))
        query = StateQuery([DirectoryId("ann", "scheduler", fence)], should_remove=True)
        assert await stage.supervisor.directory_states(query) == ["kept" if script == leave else "gone"]
        await until(lambda directory=directory: not os.path.exists(os.path.dirname(directory)))
    assert end.report.result == b""


def _install(directory: Path, words: str) -> None:
    directory.mkdir(exist_ok=True)
    (directory / "greet").write_text(f"#!/bin/sh\nsleep 0.05; echo {words}\n")
    (directory / "greet").chmod(0o755)


async def test_programs_are_found_by_the_tasks_own_path_and_directory(stage: Stage, place: Path) -> None:
    first, second = place / "first", place / "second"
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
    assert (await stage.run("greet", env=relative, cwd=str(place))).stdout == "second\n"


async def test_a_failed_start_says_why_and_has_the_exit_code_of_a_shell(stage: Stage, place: Path) -> None:
    contents = {
        "plain": b"no program\n",
        "broken": b"#!/no/such/interpreter -x\n",
        "windows": b"#!/bin/sh\r\necho hello\r\n",
        "binary": b"\x7fELF\0\0\0\0",
        "foreign": FOREIGN_PROGRAM,
        "nested": f"#!{place}/plain\n".encode(),
    }
    for name, content in contents.items():
        (place / name).write_bytes(content)
        (place / name).chmod(0o644 if name == "plain" else 0o755)
    (place / "link").symlink_to("/no/such/target")
    os.mkfifo(place / "pipe", 0o755)
    cases: list[tuple[dict[str, Any], int, str]] = [
        ({"argv": ("no-such-program",)}, 127, "no program 'no-such-program' on this worker (PATH is /root/bin:"),
        ({"argv": ("broken",)}, 127, "write ./broken"),
        ({"argv": ("ls -l",)}, 127, "use --shell"),
        ({"argv": ("/no/such/program",)}, 127, "no program '/no/such/program'"),
        ({"argv": ("./missing",)}, 127, "send it with --send"),
        ({"argv": ("./link",)}, 127, "a link to '/no/such/target'"),
        ({"argv": ("./broken",)}, 127, "the interpreter '/no/such/interpreter', which does not exist"),
        ({"argv": ("./windows",)}, 127, "CR LF"),
        ({"argv": ("./foreign",)}, 127, "dynamic loader"),
        ({"argv": ("./plain",)}, 126, "chmod +x"),
        ({"argv": ("plain",), "env": {"PATH": str(place)}}, 126, "chmod +x"),
        ({"argv": ("./nested",)}, 126, "may not run its interpreter"),
        ({"argv": ("./pipe",)}, 126, "may not run it"),
        ({"argv": ("./binary",)}, 126, "not a program for this kind of machine"),
        ({"argv": ("/",)}, 126, "it is a directory"),
        ({"argv": ("true",), "cwd": "/no/such"}, 1, "cannot enter the working directory '/no/such'"),
        ({"argv": ("true",), "cwd": f"{place}/plain"}, 1, "Not a directory"),
        ({"argv": ("echo", "a\0b")}, 126, "embedded null"),
        ({"argv": ("true",), "env": {"A=B": "c"}}, 126, "illegal environment variable name"),
        ({"argv": ("echo", "x" * (4 << 20))}, 126, "are too long"),
        ({"argv": ("",)}, 127, "nothing to run"),
        ({"argv": ("missing",), "secrets": {"PATH": "/hidden"}}, 127, "(PATH is a secret)"),
    ]
    if stage.user:
        cases.append(({"argv": ("true",), "cwd": "/root"}, 1, "Permission denied"))
        cases.append(({"argv": ("/root/program",)}, 126, "may not enter one of the directories"))
    for spec, exit_code, words in cases:
        # A directory in PATH that the user may not search is not the cause.
        env = {"PATH": "/root/bin:/usr/bin:/bin", **spec.pop("env", {})}
        end = await stage.run(*spec.pop("argv"), env=env, **{"cwd": str(place), **spec})
        assert (end.outcome, end.told.started_utc, end.report.exit_code) == (Outcome.SPAWN_FAILED, 0, exit_code), words
        assert words in end.error.message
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
async def test_failing_task_may_say_why(stage: Stage, written: str, error_type: str, message: str) -> None:
    end = await stage.run(shell=f"echo '{written}' > $TASKD_ERROR_FILE; exit 1")
    assert (end.error.type, end.error.message) == (error_type, message)


async def test_a_command_returns_what_it_writes_as_its_result(stage: Stage) -> None:
    end = await stage.run(
        shell="""echo '{"rows":\n [1, 2]}' > $TASKD_RESULT_FILE; echo almost > $TASKD_ERROR_FILE""", cwd="/"
    )
    assert (end.outcome, end.report.result, end.report.error) == (Outcome.OK, b'{"rows":[1,2]}', None)
    end = await stage.run(shell="echo 3 > $TASKD_RESULT_FILE; echo partly > $TASKD_ERROR_FILE; exit 1")
    assert (end.outcome, end.report.result, end.error.message) == (Outcome.EXIT_NONZERO, b"3", "partly")


async def test_nan_in_a_result_file_becomes_text_as_in_a_printed_result(stage: Stage) -> None:
    end = await stage.run(shell="""echo '{"loss": NaN, "best": -Infinity, "acc": 0.9}' > $TASKD_RESULT_FILE""")
    assert (end.outcome, end.report.result) == (Outcome.OK, b'{"loss":"NaN","best":"-Infinity","acc":0.9}')


@pytest.mark.parametrize(
    ("script", "error_type"),
    [
        ("echo nothing", "InvalidJson"),
        ("printf '[\\042\\377\\042]'", "InvalidJson"),
        ("head -c 100000 /dev/zero | tr '\\0' '['", "InvalidJson"),
        (f"head -c {RESULT_BYTES_MAX + 1} /dev/zero | tr '\\0' 1", "ResultTooLarge"),
    ],
)
async def test_a_result_that_cannot_be_used_is_a_failure(stage: Stage, script: str, error_type: str) -> None:
    end = await stage.run(shell=f"({script}) > $TASKD_RESULT_FILE")
    assert (end.outcome, end.error.type, end.report.exit_code) == (Outcome.EXCEPTION, error_type, 0)
    end = await stage.run(shell=f"({script}) > $TASKD_RESULT_FILE; exit 4")
    assert (end.outcome, end.report.error, end.report.exit_code) == (Outcome.EXIT_NONZERO, None, 4)


@pytest.mark.parametrize(
    ("script", "error_type"),
    [
        ("mkfifo $FILE", "UnreadableResult"),
        ("echo 1 > one; ln -s $PWD/one $FILE", "UnreadableResult"),
        ("(echo 1; head -c 2000000 /dev/zero | tr '\\0' ' '; echo 2) > $FILE", "ResultTooLarge"),
    ],
)
async def test_a_result_that_cannot_be_read_whole_is_a_failure(stage: Stage, script: str, error_type: str) -> None:
    end = await stage.run(shell=f"FILE=$TASKD_RESULT_FILE; {script}")
    assert (end.outcome, end.error.type) == (Outcome.EXCEPTION, error_type)


async def test_all_output_arrives_from_a_large_pipe_of_small_packets(stage: Stage) -> None:
    program = (
        "import fcntl, os, signal; fcntl.fcntl(1, fcntl.F_SETPIPE_SZ, 1 << 20); "
        "fcntl.fcntl(1, fcntl.F_SETFL, os.O_DIRECT); [os.write(1, b'x' * 100) for _ in range(200)]; os._exit(0)"
    )
    assert len((await stage.run(PYTHON, "-Sc", program)).stdout) == 20_000


async def test_files_that_are_not_the_tasks_own_are_not_read(stage: Stage, place: Path) -> None:
    """Covers symlinks, FIFOs, and files that only the supervisor may read."""
    for script in ("mkfifo $FILE", "ln -s /etc/passwd $FILE", ": > $FILE"):
        end = await stage.run(shell=f"for FILE in $TASKD_ERROR_FILE $TASKD_RESULT_FILE; do {script}; done; exit 1")
        assert (end.report.exit_code, end.report.error, end.report.result) == (1, None, b"")
    if stage.user:
        (place / "secret").write_text("root's own")
        (place / "secret").chmod(0o600)
        # Simulate a kernel that allows hard links to any file: root moves the file on the task's behalf.
        key = stage.start(shell="echo $TASKD_ERROR_FILE; until [ -e $TASKD_ERROR_FILE ]; do sleep 0.01; done; exit 1")
        (place / "secret").rename(await stage.follow(key).line())
        assert (await stage.end_of(key)).report.error is None


async def test_progress_continues_on_a_worker_where_nothing_else_happens(stage: Stage) -> None:
    key = stage.start(shell="mkfifo go; exec <> go; echo $$; while read n; do echo $n/10 > $TASKD_PROGRESS_FILE; done")
    pid = await stage.follow(key).line()
    for step in (1, 2):
        let_go(pid, step)
        await stage.until(lambda step=step: stage.progress.get(key) == f"{step}0%")
    stage.kind.kill(key)
    await stage.end_of(key)


async def test_a_running_command_reports_progress(stage: Stage) -> None:
    """Other tasks have invalid progress files at the same time."""
    wrong = [stage.start(shell=f"{it} $TASKD_PROGRESS_FILE; sleep 99") for it in ("mkfifo", "ln -s /etc/passwd", ": >")]
    key = stage.start(shell="echo 3/10 files > $TASKD_PROGRESS_FILE; sleep 99")
    assert await stage.progress_of(key) == "30% files"
    assert not stage.progress.keys() & {*wrong}
    for each in (key, *wrong):
        stage.kind.kill(each)
        await stage.end_of(each)


# -- Resource usage and concurrency ------------------------------------------------------------------------------------


async def test_usage_is_the_tasks_own(stage: Stage) -> None:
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
    "shared as after vfork": (
        "data = b'x' * (60 << 20); stack = ctypes.create_string_buffer(1 << 16); CLONE_VM = 0x100; "
        "libc.clone(libc.sleep, ctypes.byref(stack, 1 << 15), CLONE_VM | signal.SIGCHLD, 2); os.wait()"
    ),
    "a mapped file": "f = open('f', 'w+b'); f.truncate(200 << 20); m = mmap.mmap(f.fileno(), 0); m.find(b'x')",
}
BEYOND_LIMIT = {
    "one process": "data = b'x' * (150 << 20)",
    "the sum of three": "os.fork() and os.fork(); data = b'x' * (40 << 20)",
    "a daemon": "os.fork() and time.sleep(99); os.setsid(); os.fork() and os._exit(0); data = b'x' * (150 << 20)",
    "after the end of the main thread": (
        "data = b'x' * (20 << 20); threading.Timer(0.1, lambda: (data * 7, time.sleep(99))).start(); "
        "libc.pthread_exit(None)"
    ),
    "shared memory": "room = mmap.mmap(-1, 150 << 20); [room.write(b'x' * (1 << 20)) for _ in range(150)]",
}


async def test_without_control_groups_the_memory_that_all_processes_use_is_limited(stage: Stage) -> None:
    def start(code: str, sleep_s: float) -> AttemptKey:
        program = (
            f"import ctypes, mmap, os, signal, threading, time; libc = ctypes.CDLL(None); {code}; time.sleep({sleep_s})"
        )
        return stage.start("sh", "-c", '"$0" -c "$1"; true', PYTHON, program, resources={"memory": (100 << 20) * 1000})

    within = {name: start(code, 1.2) for name, code in WITHIN_LIMIT.items()}
    beyond = {name: start(code, 99) for name, code in BEYOND_LIMIT.items()}
    for name, key in within.items():
        end = await stage.end_of(key)
        assert (end.outcome, end.report.stderr_tail) == (Outcome.OK, b""), name
    for name, key in beyond.items():
        end = await stage.end_of(key)
        assert (end.outcome, end.error.message) == (
            Outcome.OOM,
            "it used more than 100MiB and was killed: raise --memory",
        )
        assert end.report.memory_peak_bytes > 100 << 20, name


async def test_a_hundred_at_once(stage: Stage) -> None:
    opened = len(os.listdir("/proc/self/fd"))
    keys = [new_key() for _ in range(100)]
    stage.kind.start([LaunchRequest(key, TaskSpec("command", argv=("true",))) for key in keys])
    assert stage.ended.keys().isdisjoint(keys), "start must not report synchronously"
    await stage.until(lambda: stage.ended.keys() >= {*keys})
    assert {stage.ended[key].outcome for key in keys} == {Outcome.OK}
    assert stage.processes() == []
    assert len(os.listdir("/proc/self/fd")) == opened


def is_empty(directory: str) -> bool:
    """False also while a task has left the directory unreadable."""
    return os.access(directory, os.R_OK) and not os.listdir(directory)
