"""Tests that a command has the same output, exit code and files under `taskd run` as in bash.

Intentional differences are listed in docs/reference/task-environment.md, under "Differences from a shell".
"""

import json
import os
import re
import shlex
import shutil
import stat
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.cluster import Cluster, cluster
from tests.support.notes import without_wait_notes

PYTHON = sys.executable
UMASK = 0o027
STREAM_BYTES_MAX = 8 << 20
INPUT = b"pear\napple\n\x00\xff\nfig\n"
# The initial contents of each command's directory.
FILES = {
    "words": "pear\napple\nfig\napple\n",
    "Makefile": "all: a b c d\n\tcat $^ > $@\na b c d:\n\t@echo $@ > $@\nbroken:\n\tfalse\n",
    "hello.c": '#include <stdio.h>\nint main(void) { puts("hello"); return 3; }\n',
    "bin/script": '#!/bin/sh\necho "$0" "$#" "$@"\n',
    "bin/no-first-line": 'echo "run by the shell with $1"\n',
    "bin/not-executable": "#!/bin/sh\n",
    "pool.py": """
import multiprocessing, sys
def square(number):
    return number * number
if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    with context.Pool(2) as pool, context.Manager() as manager:
        print(pool.map(square, range(10)), list(manager.list("ab")))
""",
}

# Each is run by `bash -c`.
SCRIPTS = {
    # Redirections
    "both streams": "echo out; echo err >&2",
    "stderr by name": "echo one > /dev/stderr; echo two > /dev/stderr",
    "stdout by name": "echo aaaaaaaa; echo 0123456789abcdef > /dev/stdout; echo end",
    "append by name": "echo one; echo two >> /dev/stdout; echo three >> /dev/fd/1",
    "through /proc": "echo one; echo two > /proc/self/fd/1; echo three >&2; echo four > /proc/$$/fd/2",
    "tee to stderr": "echo warning >&2; echo x | tee /dev/stderr > /dev/null",
    "sort to stdout": "echo header; sort -o /dev/stdout words; echo end",
    "dd to stdout": "echo header; dd if=words of=/dev/stdout status=none",
    "cp to stdout": "echo header; cp words /dev/stdout",
    "awk to stderr": 'awk \'{ print > "/dev/stderr"; close("/dev/stderr") }\' words',
    "streams joined": "exec 2>&1; echo one; echo two >&2; echo three",
    "streams swapped": "exec 3>&1 1>&2 2>&3; echo err; echo out >&2",
    "streams closed early": "echo before; exec >&- 2>&-; sleep 0.1; echo after > file",
    "extra file descriptors": "exec 3> three 4> four 9> nine; echo 3 >&3; echo 4 >&4; echo 9 >&9",
    "no other descriptors": "ls /proc/self/fd",
    "here documents": "cat <<END\none $((1 + 1))\nEND\ncat <<< three",
    "noclobber": "set -C; echo one > /dev/stdout; echo two > words",
    "not a terminal": "test -t 0 || test -t 1 || test -t 2 || echo none",
    # Standard input
    "input": "od -c",
    "input by name": "wc -c /dev/stdin | awk '{ print $1 }'",
    "stdin shared by two readers": "read -r first; echo $first; cat",
    "input not read": "echo done",
    # Process substitution
    "all output through tee": "exec > >(tee job.log) 2>&1; echo done; echo warning >&2",
    "slow consumer": "seq 1000 | tee >(sleep 0.2; gzip -n > out.gz) > /dev/null",
    "two inputs": "diff <(sort words) <(sort -u words)",
    "stderr through a filter": "exec 2> >(sed 's/^/E: /' >&2); echo problem >&2; exit 4",
    "coprocess": 'coproc cat; echo there >&"${COPROC[1]}"; read -r back <&"${COPROC[0]}"; echo $back',
    "named pipe": "mkfifo pipe; seq 3 > pipe & cat pipe; rm pipe",
    # Exit codes, signals and traps
    "exit code": "exit 7",
    "highest exit code": "exit 255",
    "errexit": "set -e; echo one; false; echo two",
    "trap on exit": "trap 'echo cleaned | tee cleaned' EXIT; exit 3",
    "trap on error": "trap 'echo failed in $LINENO' ERR; false; true",
    "trap on self-sent TERM": "trap 'echo caught; exit 0' TERM; kill $$; sleep 5",
    "trap on INT": "trap 'echo caught' INT; kill -INT $$; echo after",
    "dies of TERM": "echo before; kill $$",
    "dies of KILL": "echo before > file; kill -9 $$",
    "dies of HUP": "kill -HUP $$",
    "signal to its group": "trap 'echo parent' USR1; kill -USR1 0; echo after",
    "no signal is ignored": "trap -p; grep SigBlk /proc/self/status",
    "timeout": "timeout 0.1 sleep 5; echo $?",
    "stop and continue": "sleep 0.1 & kill -STOP $!; kill -CONT $!; wait $!; echo $?",
    "file size limit": "ulimit -f 1; { head -c 5000 /dev/zero > big; } 2> /dev/null; echo $?",
    # Background jobs
    "wait for all": "for n in 1 2 3; do echo $n > part$n & done; wait; cat part*",
    "exit code of a job": "(exit 5) & wait $!; echo $?",
    "job that is not awaited": "(sleep 0.2; echo late; echo late > file) & echo early",
    "job in a new session": "setsid sh -c 'sleep 0.2; echo late' & echo early",
    "nohup": "nohup sh -c 'sleep 0.1; echo late > file' & echo early",
    "job control": "set -m; sleep 5 & kill %1; wait %1 2> /dev/null; echo $?",
    "orphans are reaped": "pid=$(sh -c 'true & echo $!'); while kill -0 $pid 2> /dev/null; do sleep 0.01; done",
    "xargs in parallel": "seq 20 | xargs -P4 -I@ sh -c 'echo @ > part@'; cat part* | sort -n",
    "flock": "for n in 1 2 3; do flock lock sh -c 'echo x >> count' & done; wait",
    # Pipes that close early, and large output
    "endless output into head": "yes | head -n 2; echo ${PIPESTATUS[@]}",
    "pipefail": "set -o pipefail; seq 1000000 | head -n 1",
    "binary output": "head -c 70000 /bin/sh; printf '\\0\\377\\r\\n\\033[2J' >&2",
    "no trailing newline": "printf abc; printf def >&2",
    "zeros": "head -c 300000 /dev/zero",
    "large output on both streams": "seq 400000 & seq 300000 >&2; wait",
    "many small writes": "for n in {1..5000}; do echo $n; done",
    # Files and environment
    "umask": "umask; touch file; mkdir folder; echo > folder/inner; stat -c %a file folder",
    "temporary files": 'file=$(mktemp); echo x > "$file"; ls -A; rm "$file"',
    "changed file": "sed -i s/apple/plum/ words",
    "odd names": "touch 'a b' $'line\\nbreak' -- -dash é; ln -s words link; mkdir -p d/e; echo > d/e/f",
    "generated script": "printf '#!/bin/sh\\necho made' > made; chmod +x made; ./made",
    "changes that keep size and time": "cp -p words old; tr a-z A-Z < old > words; touch -r old words",
    "missing program in a script": "no-such-program",
    "tar": "tar c words bin | tar t | sort",
    "make in parallel": "make -j4",
    "make fails": "make broken",
    "compiler": "cc -o hello hello.c && ./hello; code=$?; rm hello; exit $code",
    "git": "git init -q . && git add -A && git -c user.name=a -c user.email=a@b commit -qm one && git ls-files"
    " && git status --short && rm -rf .git",
    "perl": "perl -e 'fork or do { print qq(child\\n); exit }; wait; die qq(parent\\n)'",
}

# Each is a program with its arguments.
PROGRAMS = {
    "arguments": ["bin/script", "", "a b", "$HOME", "*", "é", "'\"\\"],
    "script without a shebang": ["bin/no-first-line", "this"],
    "python opens stdout": [PYTHON, "-c", "print('one', flush=True); open('/dev/stdout', 'w').write('two')"],
    "python raises": [PYTHON, "-c", "print('before'); 1 / 0"],
    "python forks a pool": [PYTHON, "pool.py", "fork"],
    "python spawns a pool": [PYTHON, "pool.py", "spawn"],
    "python with a fork server": [PYTHON, "pool.py", "forkserver"],
    "PWD matches the working directory": [PYTHON, "-c", "import os; print(os.path.samefile(os.environ['PWD'], '.'))"],
}

# The messages differ for these, because taskd reports the cause.
NOT_STARTED = [["no-such-program"], ["./missing"], ["bin"], ["./bin"], ["bin/not-executable"], ["words"]]

THREADS = """
import mmap, threading, time
reserved = mmap.mmap(-1, 2 << 30, flags=mmap.MAP_PRIVATE)
threads = [threading.Thread(target=time.sleep, args=(1.2,)) for _ in range(200)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
print(len(threads))
"""


class Observed(NamedTuple):
    exit_code: int
    stdout: bytes
    stderr: bytes
    files: dict[str, tuple[int, bytes]]  # mode and content


class Comparison:
    """Runs a command in bash and in taskd, in two identical directories."""

    def __init__(self, lab: Cluster, directory: Path) -> None:
        self.environment = {name: os.environ[name] for name in ("PATH", "HOME", "LANG") if name in os.environ}
        self.environment["TASKD_SOCKET"] = str(lab.head.socket)
        self.directory = directory

    def in_bash(self, argv: list[str]) -> Observed:
        """Run a command in bash. Like `taskd run`, this waits for processes that still have the output open."""
        return self._observe("bash", ["bash", "-c", '"$@"', "bash", *argv])

    def in_taskd(self, argv: list[str], *options: str) -> Observed:
        has_results = len(snapshot(self.directory / "bash")) > 0
        files = ["--send", ".", *(["--fetch", "*"] if has_results else [])]
        return self._observe("taskd", [PYTHON, "-m", "taskd", "run", *files, *options, "--", *argv])

    def _observe(self, name: str, argv: list[str]) -> Observed:
        directory = self.directory / name
        for path, text in FILES.items():
            (directory / path).parent.mkdir(parents=True, exist_ok=True)
            (directory / path).write_text(text)
            (directory / path).chmod(0o750 if path in ("bin/script", "bin/no-first-line") else 0o640)
        done = subprocess.run(
            argv,
            input=INPUT,
            cwd=directory,
            env=self.environment,
            umask=UMASK,
            start_new_session=True,
            capture_output=True,
            timeout=60,
            check=False,
        )
        exit_code = done.returncode if done.returncode >= 0 else 128 - done.returncode  # as in $?
        return Observed(exit_code, done.stdout, done.stderr, snapshot(directory))


def snapshot(directory: Path) -> dict[str, tuple[int, bytes]]:
    """Return the files that a command created or changed."""
    found = {}
    for path in directory.rglob("*"):
        if ".taskd-backup" in path.parts:
            continue
        # A symlink is fetched as its target's content.
        name, mode = str(path.relative_to(directory)), path.stat().st_mode
        if stat.S_ISREG(mode) and (name not in FILES or path.read_text() != FILES[name]):
            found[name] = mode, path.read_bytes()
    return found


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    settings = {"TASKD_WORKER_TASK_USER": "self", "TASKD_WORKER_OUTPUT_STREAM_BYTES_MAX": str(STREAM_BYTES_MAX)}
    with cluster(tmp_path_factory.mktemp("bash"), env=settings) as started:
        yield started


@pytest.fixture
def comparison(lab: Cluster, tmp_path: Path) -> Comparison:
    return Comparison(lab, tmp_path)


def assert_same(comparison: Comparison, argv: list[str], *options: str) -> None:
    expected = comparison.in_bash(argv)
    found = comparison.in_taskd(argv, *options)
    if b"killed by signal" in found.stderr:  # An interactive bash prints such a line too.
        found = found._replace(stderr=found.stderr.rpartition(b"taskd: task ")[0])
    # Strip taskd's own notices. Latin-1 preserves all bytes.
    stderr = without_wait_notes(found.stderr.decode("latin-1")).encode("latin-1")
    # The last two can follow output that does not end with a newline.
    stderr = re.sub(rb"taskd: (sending \d+ files|task \w+ is \w+:|replaced \d+ files?:) .*\n", b"", stderr)
    if expected.exit_code:  # A failed task's files are fetched into a separate directory.
        stderr = re.sub(rb"taskd: wrote \d+ files? to a new directory, .*\n", b"", stderr)
        found = found._replace(files={name.partition("/")[2]: file for name, file in found.files.items()})
    assert found._replace(stderr=stderr) == expected


@pytest.mark.parametrize("name", SCRIPTS)
def test_script_behaves_as_in_bash(comparison: Comparison, name: str) -> None:
    program = SCRIPTS[name].split()[0]
    if program in ("cc", "git", "make", "perl") and shutil.which(program) is None:
        pytest.skip(f"needs {program}")
    assert_same(comparison, ["bash", "-c", SCRIPTS[name]])


@pytest.mark.parametrize("name", PROGRAMS)
def test_program_behaves_as_in_bash(comparison: Comparison, name: str) -> None:
    assert_same(comparison, PROGRAMS[name])


def test_memory_limit_allows_many_threads_and_large_address_space(comparison: Comparison) -> None:
    assert_same(comparison, [PYTHON, "-c", THREADS], "--memory", "100MiB")


@pytest.mark.parametrize("argv", NOT_STARTED, ids=shlex.join)
def test_exit_code_of_missing_or_non_executable_program_matches_bash(comparison: Comparison, argv: list[str]) -> None:
    expected = comparison.in_bash(argv)
    found = comparison.in_taskd(argv)
    assert (found.exit_code, found.stdout) == (expected.exit_code, b"")
    assert repr(argv[0]).encode() in found.stderr


# -- Behavior specific to `taskd run` ----------------------------------------------------------------------------------


def run_line(comparison: Comparison, line: str) -> subprocess.CompletedProcess[str]:
    """Run a bash command line in which `taskd` invokes the code under test."""
    script = f'taskd() {{ {PYTHON} -m taskd "$@"; }}; {line}'
    return subprocess.run(
        ["bash", "-c", script],
        stdin=subprocess.DEVNULL,
        cwd=comparison.directory,
        env=comparison.environment,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )


def test_run_cancels_task_with_endless_output_when_pipe_reader_exits(comparison: Comparison) -> None:
    done = run_line(
        comparison, "taskd run -- yes | head -n 2; echo ${PIPESTATUS[0]}; taskd wait -q last; taskd show last"
    )
    assert done.stdout.startswith("y\ny\n141\n")
    assert "cancelled" in done.stdout


def test_output_missed_by_slow_reader_is_reported_with_nonzero_exit(comparison: Comparison) -> None:
    size = 4 * STREAM_BYTES_MAX
    command = f"head -c {size} /dev/zero; touch {comparison.directory}/written"
    reader = "until [ -e written ]; do sleep 0.01; done; cat"
    for line in (f"taskd run --shell '{command}'", "taskd logs last", "taskd logs -f last --stdout"):
        done = run_line(comparison, f"{line} | ({reader}); exit ${{PIPESTATUS[0]}}")
        missing = sum(int(warning.split()[1].replace(",", "")) for warning in done.stderr.splitlines())
        assert (done.returncode, len(done.stdout) + missing, done.stdout.strip("\0")) == (125, size, "")
        assert "bytes of stdout are missing" in done.stderr


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_run_exits_125_if_its_stdout_is_unwritable(comparison: Comparison, unbuffered: str) -> None:
    command = f"PYTHONUNBUFFERED={unbuffered} taskd run -n -- head -c 30000 /dev/zero"
    for line in (f"trap '' XFSZ; ulimit -f 10; {command} > file", f"{command} >&-"):
        done = run_line(comparison, line)
        assert (done.returncode, "stdout cannot be written" in done.stderr) == (125, True), line


def test_run_streams_output_to_nonblocking_pipe_with_stderr_closed(comparison: Comparison) -> None:
    unblock = f"{PYTHON} -Sc 'import fcntl, os; os.set_blocking(1, False); fcntl.fcntl(1, fcntl.F_SETPIPE_SZ, 4096)'"
    done = run_line(
        comparison, f"({unblock}; PYTHONUNBUFFERED=1 taskd run -n -- head -c 200000 /dev/zero 2>&-) | wc -c"
    )
    assert done.stdout == "200000\n"


def test_command_can_create_process_group(comparison: Comparison) -> None:
    assert run_line(comparison, f"taskd run -n -- {PYTHON} -Sc 'import os; os.setpgrp()'").returncode == 0


def test_sighup_to_taskd_run_cancels_its_task(comparison: Comparison) -> None:
    command = f"{PYTHON} -m taskd run -n --grace 1m --shell 'echo started; sleep 1000'"
    start = f"mkfifo out; {command} > out & exec 3< out; read <&3"
    done = run_line(comparison, f"{start}; kill -HUP $!; wait $!; echo $?; taskd show last --json")
    code, _, task = done.stdout.partition("\n")
    assert (code, json.loads(task)["state"], json.loads(task)["grace"]) == ("129", "cancelled", 60)


def test_python_output_is_not_lost_on_timeout(comparison: Comparison) -> None:
    done = run_line(comparison, f"taskd run --timeout 1s -- {PYTHON} -Sc 'import time; print(1); time.sleep(99)'")
    assert (done.returncode, done.stdout) == (124, "1\n")


def test_run_and_show_list_killed_leftover_processes(comparison: Comparison) -> None:
    done = run_line(comparison, "taskd run --shell 'sleep 1000 &' && taskd show last")
    for text in (done.stderr, " ".join(done.stdout.split())):
        assert "left processes behind, which were killed after 2 s: sleep." in text


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ("", ","),
        ("--cpus 0.5", "1,1"),
        ("--cpus 1 -e MKL_NUM_THREADS=7", "1,7"),
        ("--cpus 1 -e OMP_NUM_THREADS=3", "3,"),
    ],
)
def test_omp_and_mkl_num_threads_default_to_requested_cpus(comparison: Comparison, options: str, expected: str) -> None:
    done = run_line(comparison, f"taskd run {options} --shell 'echo $OMP_NUM_THREADS,$MKL_NUM_THREADS'")
    assert done.stdout == f"{expected}\n"
