"""Commands as real processes, of our own user and of another one: what a task is given, and how its end is told."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path
from uuid import UUID

import pytest

from taskd.core.effects import Begin
from taskd.core.tasks.spec import OUTPUT_TAIL_BYTES, RESULT_BYTES_MAX, Entry, Outcome, TaskSpec
from taskd.supervisor.users import TaskIdentity
from tests.runner.stage import Stage, new_key, open_directory, until

pytestmark = pytest.mark.asyncio(loop_scope="package")
PYTHON = "/usr/bin/python3" if os.path.exists("/usr/bin/python3") else sys.executable
# With so much in its environment a command is not sent to a starter: the process that becomes it is forked.
FORKED = {"PADDING": "x" * 100_000}
ways = pytest.mark.parametrize("way", [{}, FORKED], ids=["started", "forked"])
# Signals 32 and 33 belong to the C library.
LIBC_SIGNALS = 1 << 31 | 1 << 32


@pytest.fixture
def place() -> Iterator[Path]:
    """A directory where every user may do everything."""
    with open_directory() as directory:
        directory.chmod(0o777)
        yield directory


async def test_an_end_is_told_with_its_times_and_output(stage: Stage) -> None:
    end = await stage.run("sh", "-c", "echo out; echo error >&2")
    assert (end.outcome, end.report.exit_code, end.report.signal, end.report.error) == (Outcome.OK, 0, None, None)
    assert (end.report.stdout_tail, end.report.stdout_bytes) == (b"out\n", 4)
    assert (end.report.stderr_tail, end.report.stderr_bytes) == (b"error\n", 6)
    assert 0 < end.told.started_s <= end.told.ended_s
    failed = await stage.run(shell="printf 'b\\na\\n' | sort; exit 7")
    assert (failed.outcome, failed.report.exit_code, failed.stdout) == (Outcome.EXIT_NONZERO, 7, "a\nb\n")
    killed = await stage.run(shell="kill -SEGV $$")
    assert (killed.outcome, killed.report.exit_code, killed.report.signal) == (Outcome.SIGNAL, None, signal.SIGSEGV)
    long = await stage.run("seq", "100000", "119999")
    assert (long.report.stdout_bytes, len(long.report.stdout_tail)) == (140_000, OUTPUT_TAIL_BYTES)
    assert long.stdout.endswith("119998\n119999\n")


@ways
async def test_input_is_empty_or_as_given(stage: Stage, way: dict[str, str]) -> None:
    assert (await stage.run("cat", env=way)).stdout == ""
    assert (await stage.run("cat", env=way, input=b"5\n")).stdout == "5\n"
    assert (await stage.run(shell="cat < /dev/stdin", env=way)).stdout == "", "not that of another task"


@ways
async def test_a_task_is_its_user_and_nothing_more(stage: Stage, way: dict[str, str]) -> None:
    script = "id -u; id -g; id -G; umask; ulimit -c; cat /proc/self/oom_score_adj; echo $HOME $USER"
    script += "; grep -E '^(Cap...|NoNewPrivs|Sig(Blk|Ign)):' /proc/self/status; ls /proc/self/fd"
    end = await stage.run(shell=script, env=way)
    who = TaskIdentity.named(stage.user) if stage.user else TaskIdentity.own()
    uid, gid, groups, umask, core, score, names, *rest = end.stdout.splitlines()
    assert (int(uid), int(gid), {int(it) for it in groups.split()} - {who.gid}) == (
        who.uid, who.gid, {*who.groups} - {who.gid},
    )  # fmt: skip
    assert (umask, core, score, names) == ("0022", "0", "500", f"{who.home} {who.name}")
    assert rest[-4:] == ["0", "1", "2", "3"], "3 is what ls reads"
    facts = {name: int(value, 16) for name, value in (line.split(":\t") for line in rest[:-4])}
    assert (facts["SigBlk"], facts["SigIgn"] & ~LIBC_SIGNALS) == (0, 0)
    if stage.user:
        assert facts["NoNewPrivs"] == 1
        assert {facts[name] for name in ("CapInh", "CapPrm", "CapEff", "CapAmb")} == {0}


@ways
async def test_environment_is_small_and_names_the_attempt(stage: Stage, way: dict[str, str]) -> None:
    key = stage.start("env", "-0", env={"COLOR": "blue", "TASKD_ATTEMPT": "forged", **way})
    found = {}
    output = stage.follow(key)
    for line in (await output.rest()).decode().split("\0")[:-1]:
        name, _, found[name] = line.partition("=")
    directory = found["TASKD_TASK_DIR"]
    assert {name: value for name, value in found.items() if name.startswith("TASKD_")} == {
        "TASKD_TASK_ID": key.task_text,
        "TASKD_ATTEMPT": "1",
        "TASKD_FENCE": key.fence,
        "TASKD_SOCKET": "/run/taskd/taskd.sock",
        "TASKD_TASK_DIR": directory,
        "TASKD_ERROR_FILE": f"{directory}/.taskd-error",
        "TASKD_RESULT_FILE": f"{directory}/.taskd-result",
        "TASKD_PROGRESS_FILE": f"{directory}/.taskd-progress",
        "TASKD_WORKER": stage.place.worker,
    }
    assert (found["COLOR"], found["PATH"], found["LC_TIME"]) == ("blue", os.environ["PATH"], "C")
    assert "DATABASE_PASSWORD" not in found


async def test_an_entry_of_an_array_knows_its_number_and_item(stage: Stage) -> None:
    entry = Entry(UUID("01900000-0000-8000-8000-000000000000").bytes, 17, "a b.jpg")
    end = await stage.run(shell='echo "$TASKD_ARRAY_ID $TASKD_INDEX $TASKD_ITEM"', entry=entry)
    assert end.stdout == "01900000-0000-8000-8000-000000000000 17 a b.jpg\n"


# -- Directories and programs ------------------------------------------------------------------------------------------


async def test_each_task_has_an_empty_directory_of_its_own_that_goes_with_it(stage: Stage) -> None:
    look = "pwd; stat -c '%a %U' .; test $PWD = $TMPDIR -a $PWD = $TASKD_TASK_DIR; echo $? $(ls -A)"
    for leave in ("mkdir -p a/b; touch a/b/c; chmod 0 a", "echo bad > planted; touch -d @0 .", "mktemp > /dev/null"):
        end = await stage.run(shell=f"{look}; {leave}")
        directory, *found = end.stdout.split()
        assert found == ["700", stage.user or TaskIdentity.own().name, "0"]
        await until(lambda directory=directory: not os.path.exists(directory))
    await stage.run(shell="rmdir $PWD")  # Only our own user can.
    clean = [(await stage.run("stat", "-c", "%i", ".")).stdout for _ in range(3)]
    assert clean == clean[:1] * 3, "one that nobody has used serves again"
    assert (await stage.run(shell="echo $TMPDIR", env={"TMPDIR": "/elsewhere"})).stdout == "/elsewhere\n"


def _install(directory: Path, words: str) -> None:
    directory.mkdir(exist_ok=True)
    (directory / "greet").write_text(f"#!/bin/sh\nsleep 0.05; echo {words}\n")
    (directory / "greet").chmod(0o755)


@ways
async def test_programs_are_found_by_the_tasks_own_path_and_directory(
    stage: Stage, place: Path, way: dict[str, str]
) -> None:
    first, second = place / "first", place / "second"
    _install(first, "first")
    _install(second, "second")
    path = {"PATH": f"{first}:{second}:/usr/bin:/bin", **way}
    assert (await stage.run("greet", env=path)).stdout == "first\n"
    (first / "greet").unlink()
    assert (await stage.run("greet", env=path)).stdout == "second\n", "it has moved"
    _install(first, "first")
    while (await stage.run("greet", env=path)).stdout != "first\n":
        pass  # A program that was installed further ahead is found after a second.
    assert (await stage.run("./greet", cwd=str(second), env=way)).stdout == "second\n"
    relative = {**path, "PATH": f"second:{first}:/usr/bin:/bin"}
    assert (await stage.run("greet", env=relative, cwd=str(place))).stdout == "second\n"


@ways
async def test_what_cannot_be_started_says_why(stage: Stage, place: Path, way: dict[str, str]) -> None:
    (place / "plain").write_text("no program\n")
    (place / "script").write_text("#!/no/such/interpreter\n")
    (place / "script").chmod(0o755)
    plain, script = str(place / "plain"), str(place / "script")
    cases: list[tuple[dict[str, object], str, str]] = [
        ({"argv": ("no-such-program",)}, "FileNotFoundError", "no program 'no-such-program' on this worker (PATH"),
        ({"argv": ("/no/such/program",)}, "FileNotFoundError", "no program '/no/such/program'"),
        ({"argv": (plain,)}, "PermissionError", "Permission denied"),
        ({"argv": ("/",)}, "PermissionError", "Permission denied"),
        ({"argv": (script,)}, "FileNotFoundError", "the interpreter that its first line names"),
        ({"argv": ("true",), "cwd": "/no/such"}, "FileNotFoundError", "enter the working directory '/no/such'"),
        ({"argv": ("true",), "cwd": plain}, "NotADirectoryError", "cannot enter the working"),
        ({"argv": ("echo", "a\0b")}, "ValueError", "null byte"),
        ({"argv": ("true",), "env": {"A=B": "c"}}, "ValueError", "illegal environment variable name"),
        ({"argv": ("echo", "x" * (4 << 20))}, "OSError", "are too long"),
        ({}, "ValueError", "nothing to run"),
        ({"argv": ("",)}, "ValueError", "nothing to run"),
    ]
    if stage.user:
        cases.append(({"argv": ("true",), "cwd": "/root"}, "PermissionError", "cannot enter the working directory"))
    for spec, error_type, words in cases:
        # One with a directory that may not be searched says so instead.
        env = {"PATH": "/usr/bin:/bin", **way, **spec.pop("env", {})}  # type: ignore[dict-item]
        end = await stage.run(*spec.pop("argv", ()), env=env, **spec)  # type: ignore[misc]
        assert (end.outcome, end.told.started_s, end.error.type) == (Outcome.SPAWN_FAILED, 0, error_type), end.error
        assert words in end.error.message
    assert stage.processes() == []


# -- Small files for taskd ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("written", "error_type", "message"),
    [
        ('{"type": "BadInput", "message": "no such image"}', "BadInput", "no such image"),
        ("it broke", "TaskError", "it broke"),
        ("[1, 2]", "TaskError", "[1, 2]"),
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


async def test_files_that_are_not_the_tasks_own_are_not_read(stage: Stage, place: Path) -> None:
    """Links, pipes, and files that only the supervisor may read."""
    for script in ("mkfifo $FILE", "ln -s /etc/passwd $FILE", ": > $FILE"):
        for name, code in (("ERROR", 1), ("RESULT", 0)):
            end = await stage.run(shell=f"FILE=$TASKD_{name}_FILE; {script}; exit {code}")
            assert (end.report.exit_code, end.report.error, end.report.result) == (code, None, b"")
    if stage.user:
        (place / "secret").write_text("root's own")
        (place / "secret").chmod(0o600)
        # As where the kernel lets anybody link anything: root does it for the task.
        key = stage.start(shell="echo $TASKD_ERROR_FILE; until [ -e $TASKD_ERROR_FILE ]; do sleep 0.01; done; exit 1")
        (place / "secret").rename(await stage.follow(key).line())
        assert (await stage.end_of(key)).report.error is None


async def test_a_running_command_reports_progress(stage: Stage) -> None:
    """While others have a progress file that is none."""
    wrong = [stage.start(shell=f"{it} $TASKD_PROGRESS_FILE; sleep 99") for it in ("mkfifo", "ln -s /etc/passwd", ": >")]
    key = stage.start(shell="echo 3/10 files > $TASKD_PROGRESS_FILE; sleep 99")
    assert await stage.progress_of(key) == "30% files"
    assert not stage.progress.keys() & {*wrong}
    for each in (key, *wrong):
        stage.kind.kill(each)
        await stage.end_of(each)


# -- What it uses, and many at once ------------------------------------------------------------------------------------


async def test_usage_is_the_tasks_own_and_memory_is_bounded(stage: Stage) -> None:
    grow = "import sys; x = b'x' * int(sys.argv[1])"
    big = await stage.run(PYTHON, "-c", grow, str(99 << 20), resources={"memory": 1000 << 30})
    assert (big.outcome, big.report.memory_peak_bytes > 99 << 20, big.report.cpu_s > 0) == (Outcome.OK, True, True)
    # A process starts with the peak of the one that started it, which would be told of every small one.
    assert (await stage.run("true")).report.memory_peak_bytes == 0
    bounded = await stage.run(PYTHON, "-c", grow, str(99 << 20), resources={"memory": 64_000 << 20})
    assert (bounded.outcome, b"MemoryError" in bounded.report.stderr_tail) == (Outcome.EXIT_NONZERO, True)


async def test_a_hundred_at_once(stage: Stage) -> None:
    for _ in range(2):
        opened = [os.listdir(f"/proc/{pid}/fd") for pid in (os.getpid(), stage.supervisor.pid)]
        keys = [new_key() for _ in range(100)]
        stage.kind.start([Begin(key, TaskSpec("command", argv=("true",))) for key in keys])
        assert stage.ended.keys().isdisjoint(keys), "nothing is told from inside start"
        await stage.until(lambda keys=keys: stage.ended.keys() >= {*keys})
        assert {stage.ended[key].outcome for key in keys} == {Outcome.OK}
    assert stage.processes() == []
    assert [len(os.listdir(f"/proc/{pid}/fd")) for pid in (os.getpid(), stage.supervisor.pid)] == [*map(len, opened)]
