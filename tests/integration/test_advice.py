"""Messages that name a command or an option: each test does what the message says, and the trouble is gone."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.cluster import Cluster, cluster

Bash = Callable[[str], tuple[int, str]]


class Case(NamedTuple):
    """`advice` finds the advice in what `trouble` prints. It replaces ADVICE in `mended`, which has to succeed."""

    trouble: str
    advice: str
    mended: str


SCRIPT = "echo 'echo ran' >job.sh; "
TWO_MODELS = "taskd submit --each n=1,2 --fetch m --wait --shell 'echo $n >m'"
IGNORED = "mkdir -p data; echo 7 >data/x; echo data >.taskdignore; "
CASES = {
    "a quoted command line": Case("taskd run 'echo a | wc -l'", "For a shell line: (.*)", "test $(ADVICE) = 1"),
    "no command": Case("taskd run", r"Example: (.*?)\. Other", "ADVICE"),
    "a script that is not sent": Case(
        SCRIPT + "mkdir d; taskd run --data d -- sh job.sh",
        r"add (--send \S+)",
        "taskd run --data d ADVICE -- sh job.sh | grep ran",
    ),
    "a file that is no program": Case(
        "printf '#!/bin/sh\\necho ran' >job.sh; taskd run --send job.sh job.sh",
        "To run it: (.*); write ./job.sh",
        "ADVICE; taskd run --send job.sh ./job.sh | grep ran",
    ),
    "an ignored directory": Case(
        IGNORED + "taskd run --send . -- cat data/x",
        r"add (--\w+ data\S*)",
        "taskd run --send . ADVICE -- cat data/x | grep 7",
    ),
    "an ignored script": Case(
        "mkdir bin; echo 'echo ran' >bin/job.sh; echo bin >.taskdignore; taskd run --send . sh bin/job.sh",
        r"add (--send \S+)",
        "taskd run --send . ADVICE sh bin/job.sh | grep ran",
    ),
    "a file that is not fetched": Case(
        "touch .taskdignore; git init -q; taskd run --project --shell 'echo 1 >model'",
        r"still on \S+: (.*)",
        "ADVICE && test -e model",
    ),
    "an option of Slurm": Case("taskd run --mem 100M true", r"write (--\w+)", "taskd run ADVICE 100M true"),
    "a size without a unit": Case("taskd run --memory 100 true", r"write (100M\w*)", "taskd run --memory ADVICE true"),
    "a machine by its name": Case(
        "taskd run --on worker1 true", r"(--constraint node=)NAME", "taskd run ADVICEworker1 true"
    ),
    "input for submit": Case(
        SCRIPT + "taskd submit --wait -- bash <job.sh",
        "add (--input -)",
        "taskd submit ADVICE --wait -- bash <job.sh | grep ran",
    ),
    "an array in the form of Slurm": Case(
        "taskd submit --array 1-4%2 -- echo {}", "write (--array .*)", "taskd submit ADVICE --wait -- echo {}"
    ),
    "one number": Case(
        "taskd submit --array 3 --wait -- echo {}",
        "tasks: (--array .*)",
        "taskd submit ADVICE --wait -- echo {} 2>&1 | grep '3 succeeded'",
    ),
    "a parameter that is not used": Case(
        "taskd submit --each n=1,2 -- true", "write (.*)", "taskd submit --each n=1,2 --wait -- test ADVICE -gt 0"
    ),
    "a condition of another system": Case(
        "taskd run true; taskd submit --after ok:last true", r"write (--after last),", "taskd submit ADVICE --wait true"
    ),
    "a file of tasks as a command": Case(
        "printf '[task.a]\\nargv = [\"true\"]' >t.toml; taskd submit t.toml", "Write: (.*)", "ADVICE --wait"
    ),
    "a directory for results without waiting": Case(
        "taskd submit --fetch m --to out --shell 'echo 1 >m'",
        "later: taskd fetch ID (.*)",
        "taskd wait $(taskd submit --fetch m --shell 'echo 1 >m') && taskd fetch last ADVICE && test -e out/m",
    ),
    "one name for all tasks": Case(TWO_MODELS, r"same name: \S+ (\S+)", "test $(cat ADVICE) = 2"),
    "a directory in the way": Case(
        "taskd wait $(taskd submit --fetch m --shell 'echo 1 >m'); mkdir m; taskd fetch last",
        "in the way: (.*)",
        "test -f ADVICE",
    ),
    "a file of a failed task": Case(
        "echo mine >m; taskd run --fetch m --shell 'echo theirs >m; false'",
        "among your files: (.*)",
        "ADVICE; grep theirs m",
    ),
    "files of a task that has not ended": Case(
        "taskd fetch $(taskd submit --delay 3s --fetch m --shell 'echo 1 >m')",
        "not ended: (.*)",
        "ADVICE && taskd fetch last && test -e m",
    ),
    "failed tasks of a sweep": Case(
        "echo 'exit $1' >job.sh; taskd submit --each n=0,1 --send job.sh --wait -- sh job.sh {n}",
        "tasks again: (.*)",
        "echo true >job.sh; ADVICE 2>&1 | grep '2 of 2  2 succeeded'",
    ),
    "tasks of a sweep that have timed out": Case(
        "taskd submit --array 1-2 --timeout 0.1s --wait -- sleep 0.5{}", "tasks again: (.*)", "ADVICE"
    ),
    "the table of a sweep": Case(TWO_MODELS, "table of results: (.*)", "test $(ADVICE | grep -c succeeded) = 2"),
    "a retry of what has succeeded": Case(
        "taskd submit --array 1-2 --wait -- true {}; taskd retry last", "as in: (.*)", "ADVICE --wait"
    ),
    "a retry of what has not ended": Case(
        "taskd retry $(taskd submit --delay 3s true)", "wait for the end: (.*)", "ADVICE && taskd retry last --wait"
    ),
    "a retry at the end of a chain": Case(
        "echo false >job.sh; taskd submit --send job.sh sh job.sh; taskd submit --after last true; "
        "taskd submit --after last --wait true; taskd retry last",
        "To run them again: (.*)",
        "echo true >job.sh; ADVICE --wait",
    ),
    "a result that is a link into data": Case(
        "mkdir d; echo 7 >d/a; taskd run --data d --fetch s -- ln -s d/a s",
        "link into --data.*(make a copy)",
        "taskd run --data d --fetch s -- cp d/a s && grep 7 s",
    ),
    "a header with two values": Case(
        "taskd submit --http http://127.0.0.1:1 --http-header A=1 --http-header A=2",
        "(A) has two different values",
        "taskd submit --dry-run --http http://127.0.0.1:1 --http-header ADVICE=1,2",
    ),
    "a standard input that cannot be read": Case("taskd run true 0>file", "add (< .*)", "taskd run true 0>file ADVICE"),
    "a retry without its files": Case(
        SCRIPT + "taskd run --send job.sh sh job.sh; rm job.sh; taskd retry last",
        "add (--same-files)",
        "taskd retry last ADVICE --wait | grep ran",
    ),
    "a paused machine in the doctor": Case(
        'taskd pause --socket "$WORKER"; taskd doctor',
        "type there: (.*)",
        'ADVICE --socket "$WORKER" && ! taskd doctor | grep paused',
    ),
    "a drained machine": Case(
        "taskd node drain worker1", "use it again: (.*)", "ADVICE && taskd run --constraint node=worker1 true"
    ),
    "one task of an array that waits": Case(
        "taskd submit --delay 1h --array 1-3 -- echo {}; taskd cancel last.2",
        "others again: (.*)",
        "ADVICE && taskd show last.2 | grep cancelled",
    ),
    "the tasks of an array that are not queued yet": Case(
        "taskd submit --at-once 1 --array 1-3 -- sleep 60{}; taskd cancel --in last --state queued",
        "whole sweep: (.*)",
        "ADVICE && ! taskd wait last",
    ),
    "a retry of a task that waits for a failed one": Case(
        "taskd run test -e go; taskd wait $(taskd submit --after last true); touch go; taskd retry last",
        "them again: (.*)",
        "ADVICE --wait",
    ),
    "an absolute path that is sent": Case(
        'echo 7 >in; taskd run --send "$PWD/in" cat "$PWD/in"',
        r"arrives as (\S+):",
        'taskd run --send "$PWD/in" cat ADVICE | grep 7',
    ),
    "sent files beside another directory": Case(
        "echo 7 >in; taskd run --cwd / --send in cat in",
        r"but in (\S+)",
        "taskd run --cwd / --send in --shell 'cat ADVICE/in' | grep 7",
    ),
    "files of output that is followed": Case(
        "taskd run echo 7; taskd logs last -f --to out", "Wait first: (.*)", "ADVICE && taskd logs last --to out"
    ),
    "a guessed command": Case("taskd machines", "machines: (taskd .*)", "ADVICE | grep worker1"),
}


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster(tmp_path_factory.mktemp("advice"), env={"TASKD_WORKER_TASK_USER": "self"}) as made:
        yield made


@pytest.fixture
def bash(lab: Cluster, tmp_path: Path) -> Bash:
    """Runs a line, and returns its exit code and its output. Hints need a terminal as stderr."""
    variables = {
        **os.environ,
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "TASKD_SOCKET": str(lab.head.socket),
        "WORKER": str(lab.daemons[1].socket),
        "NO_COLOR": "1",
    }

    def run(line: str) -> tuple[int, str]:
        ours, theirs = os.openpty()
        with subprocess.Popen(
            ["bash", "-c", line],
            cwd=tmp_path,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=theirs,
        ) as process:
            os.close(theirs)
            said = b""
            with suppress(OSError):  # The terminal has no writer any more.
                while part := os.read(ours, 65536):
                    said += part
            os.close(ours)
            said += process.communicate()[0]
        return process.returncode, said.decode().replace("\r", "\n")

    return run


@pytest.mark.parametrize("name", CASES)
def test_the_advice_works(bash: Bash, name: str) -> None:
    case = CASES[name]
    _, said = bash(case.trouble)
    advice = re.search(case.advice, said)
    assert advice is not None, said
    code, said = bash(case.mended.replace("ADVICE", advice[1]))
    assert code == 0, said


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("taskd cancel --name a --name b", "--name takes one value"),
        ("taskd submit --array 1-2 --array 5-6 -- echo {}", "--array takes one value"),
        ("taskd run -e A=1 -e B=2 -- echo --name a --name b", "--name a --name b"),
        ("taskd submit --array 1-2 -e 'X={}' -- echo {}", "not replaced in --env"),
        ("taskd run -e TASKD_ATTEMPT=9 true", "the worker sets this variable"),
        ("taskd run --backoff 5s true", "without --retries"),
        ("taskd run --at '2020-01-01 10:00' true", "has passed"),
        ("taskd run --name last true", "only by its id"),
        ("taskd run --name 'taskd doctor' true; taskd list --name 'taskd doctor'", "succeeded"),
        ("taskd run --shell 'echo o; echo e >&2' &>/dev/null; taskd logs last --stdout --stderr 2>/dev/null", "o\n"),
        ("taskd schedule add s --every 1d --zone Asia/Tokyo true", "only for --cron"),
        ("taskd schedule add s --cron '*/90 * * * *' true", "--every"),
        ("taskd schedule add s --cron '0 */36 * * *' true", "--every"),
    ],
)
def test_input_is_not_ignored(bash: Bash, line: str, words: str) -> None:
    assert words in bash(line)[1]


def test_a_step_for_the_case_of_a_failure_does_not_fail_a_good_pipeline(bash: Bash, tmp_path: Path) -> None:
    steps = '[task.a]\nshell = "test -e go"\n[task.alarm]\nargv = ["true"]\nafter = ["failed:a"]\n'
    (tmp_path / "steps.toml").write_text(steps.replace("go", f"{tmp_path}/go"))
    line = "taskd submit --from-toml steps.toml --wait"
    assert (bash(line)[0], bash(f"touch go; {line}")[0]) == (1, 0)
