"""Tests messages that suggest a command or option: following the advice must fix the problem."""

import os
import socket
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from taskd.integrations.slurm.installation import write_commands
from tests.support.advice import Bash, Case, bash_at, follow_advice
from tests.support.cluster import Cluster, cluster

SCRIPT = "echo 'echo ran' >job.sh; "
TWO_MODELS = "taskd submit --each n=1,2 --fetch m --wait --shell 'echo $n >m'"
IGNORED = "mkdir -p data; echo 7 >data/x; echo data >.taskdignore; "
CASES = {
    "a quoted command line": Case(
        "taskd run 'echo a | wc -l'", "shell line, use: (.*)", "test $(taskd run ADVICE) = 1"
    ),
    "no command": Case("taskd run", r"Example: (.*?)\. Other", "ADVICE"),
    "script missing from --send": Case(
        SCRIPT + "mkdir d; taskd run --data d -- sh job.sh",
        r"add (--send \S+)",
        "taskd run --data d ADVICE -- sh job.sh | grep ran",
    ),
    "sent script that is not executable": Case(
        "printf '#!/bin/sh\\necho ran' >job.sh; taskd run --send job.sh job.sh",
        "To run it: (.*); then use ./job.sh",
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
    "Slurm option": Case("taskd run --mem 100M true", r"use (--\w+)", "taskd run ADVICE 100M true"),
    "a size without a unit": Case("taskd run --memory 100 true", r"use (100M\w*)", "taskd run --memory ADVICE true"),
    "selecting a machine by name": Case(
        "taskd run --on worker1 true", r"(--constraint node=)NAME", "taskd run ADVICEworker1 true"
    ),
    "stdin redirected to submit": Case(
        SCRIPT + "taskd submit --wait -- bash <job.sh",
        "add (--input -)",
        "taskd submit ADVICE --wait -- bash <job.sh | grep ran",
    ),
    "Slurm array syntax": Case(
        "taskd submit --array 1-4%2 -- echo {}", "use (--array .*)", "taskd submit ADVICE --wait -- echo {}"
    ),
    "--array with a single index": Case(
        "taskd submit --array 3 --wait -- echo {}",
        "tasks: (--array .*)",
        "taskd submit ADVICE --wait -- echo {} 2>&1 | grep '3 succeeded'",
    ),
    "unused sweep parameter": Case(
        "taskd submit --each n=1,2 -- true", "use (.*)", "taskd submit --each n=1,2 --wait -- test ADVICE -gt 0"
    ),
    "--after condition from another scheduler": Case(
        "taskd run true; taskd submit --after ok:last true", r"use (--after last),", "taskd submit ADVICE --wait true"
    ),
    "TOML task file passed as a command": Case(
        "printf '[task.a]\\nargv = [\"true\"]' >t.toml; taskd submit t.toml", "Use: (.*)", "ADVICE --wait"
    ),
    "--to without --wait": Case(
        "taskd submit --fetch m --to out --shell 'echo 1 >m'",
        "later: taskd fetch ID (.*)",
        "taskd wait $(taskd submit --fetch m --shell 'echo 1 >m') && taskd fetch last ADVICE && test -e out/m",
    ),
    "array tasks return the same file name": Case(TWO_MODELS, r"same name: \S+ (\S+)", "test $(cat ADVICE) = 2"),
    "directory at the fetch destination": Case(
        "taskd wait $(taskd submit --fetch m --shell 'echo 1 >m'); mkdir m; taskd fetch last",
        "in the way: (.*)",
        "test -f ADVICE",
    ),
    "result file of a failed task": Case(
        "echo mine >m; taskd run --fetch m --shell 'echo theirs >m; false'",
        "them in place: (.*)",
        "ADVICE; grep theirs m",
    ),
    "fetch of an unfinished task": Case(
        "taskd fetch $(taskd submit --delay 3s --fetch m --shell 'echo 1 >m')",
        "not finished: (.*)",
        "ADVICE && taskd fetch last && test -e m",
    ),
    "failed tasks of a sweep": Case(
        "echo 'exit $1' >job.sh; taskd submit --each n=0,1 --send job.sh --wait -- sh job.sh {n}",
        "tasks again: (.*)",
        "echo true >job.sh; ADVICE 2>&1 | grep '2 of 2  2 succeeded'",
    ),
    "timed-out sweep tasks": Case(
        "taskd submit --array 1-2 --timeout 0.1s --wait -- sleep 0.5{}", "tasks again: (.*)", "ADVICE"
    ),
    "sweep results table": Case(TWO_MODELS, "table of results: (.*)", "test $(ADVICE | grep -c succeeded) = 2"),
    "retry of a succeeded sweep": Case(
        "taskd submit --array 1-2 --wait -- true {}; taskd retry last", "as in: (.*)", "ADVICE --wait"
    ),
    "retry of an unfinished task": Case(
        "taskd retry $(taskd submit --delay 3s true)", "wait for completion: (.*)", "ADVICE && taskd retry last --wait"
    ),
    "result symlink into --data": Case(
        "mkdir d; echo 7 >d/a; taskd run --data d --fetch s -- ln -s d/a s",
        "link into --data.*(copy the file)",
        "taskd run --data d --fetch s -- cp d/a s && grep 7 s",
    ),
    "a header with two values": Case(
        "taskd submit --http http://127.0.0.1:1 --http-header A=1 --http-header A=2",
        "(A) has two different values",
        "taskd submit --dry-run --http http://127.0.0.1:1 --http-header ADVICE=1,2",
    ),
    "unreadable stdin": Case("taskd run true 0>file", "add (< .*)", "taskd run true 0>file ADVICE"),
    "retry with deleted input files": Case(
        SCRIPT + "taskd run --send job.sh sh job.sh; rm job.sh; taskd retry last",
        "add (--same-files)",
        "taskd retry last ADVICE --wait | grep ran",
    ),
    "paused machine in taskd doctor": Case(
        'taskd pause --socket "$WORKER"; taskd doctor',
        "run on that machine: (.*)",
        'ADVICE --socket "$WORKER" && ! taskd doctor | grep paused',
    ),
    "a drained machine": Case(
        "taskd node drain worker1", "use it again: (.*)", "ADVICE && taskd run --constraint node=worker1 true"
    ),
    "cancelling one task of a delayed array": Case(
        "taskd submit --delay 1h --array 1-3 -- echo {}; taskd cancel last.2",
        "others again: (.*)",
        "ADVICE && taskd show last.2 | grep cancelled",
    ),
    "cancelling unmaterialized array tasks": Case(
        "taskd submit --max-concurrent 1 --array 1-3 -- sleep 60{}; taskd cancel --in last --state queued",
        "whole sweep: (.*)",
        "ADVICE && ! taskd wait last",
    ),
    "--send with an absolute path": Case(
        'echo 7 >in; taskd run --send "$PWD/in" cat "$PWD/in"',
        r"arrives as (\S+):",
        'taskd run --send "$PWD/in" cat ADVICE | grep 7',
    ),
    "--send with --cwd": Case(
        "echo 7 >in; taskd run --cwd / --send in cat in",
        r"but in (\S+)",
        "taskd run --cwd / --send in --shell 'cat ADVICE/in' | grep 7",
    ),
    "logs -f with --to": Case(
        "taskd run echo 7; taskd logs last -f --to out", "Wait first: (.*)", "ADVICE && taskd logs last --to out"
    ),
    "a guessed command": Case("taskd machines", "machines: (taskd .*)", "ADVICE | grep worker1"),
    "following a submitted task": Case("taskd submit echo 7", "follow it: (.*)", "test $(ADVICE) = 7"),
    "a sweep to wait for": Case("taskd submit --array 1-2 true {}", "wait for all: (.*)", "ADVICE"),
    "returned files": Case(
        "taskd wait $(taskd submit --fetch m touch m)", "returned files: (.*)", "ADVICE && test -e m"
    ),
    "output of a failed array task": Case(
        "taskd submit --array 5-6 --wait --shell 'echo x{}; test {} = 5'", "see the output: (.*)", "ADVICE | grep x6"
    ),
    "a failed step": Case(
        'printf \'[task.a]\\nshell = "test -e %s/go"\\n[task.b]\\nshell = "true"\' $PWD >t.toml; '
        "taskd submit --from-toml t.toml --wait",
        "did not succeed: (.*)",
        "touch go; ADVICE --wait && taskd show a | grep succeeded",
    ),
    "waiting task in show": Case(
        "taskd show $(taskd submit --delay 1h true)", "why it is waiting: (.*)", "ADVICE | grep BeginTime"
    ),
    "leftover files in show": Case(
        "taskd run --send . --shell 'echo 1 >m'; taskd show last",
        "to download files: (.*) PATTERN",
        "ADVICE m && test -e m",
    ),
    "a task that no machine can run": Case(
        "taskd submit --gpus 9 true", "see `(.*)`", "ADVICE | grep 'could ever' && taskd cancel last"
    ),
    "array task in explain": Case(
        "taskd submit --name v1.x --gpus 9 --array 1-2 true {}; taskd explain v1.x",
        r"(taskd explain \S+)N shows",
        "ADVICE2 && taskd cancel last",
    ),
    "a timeout in the status": Case(
        "taskd run --name slowpoke --timeout 0.1s sleep 9; taskd status", "failures: (.*?);", "ADVICE | grep slowpoke"
    ),
    "a long list": Case(
        "taskd submit --name older true; taskd submit true; taskd list -n 1",
        r"--count N or (\S+)",
        "taskd list -n 1 ADVICE | grep older",
    ),
    "a long list as JSON": Case(
        "taskd submit --name elder true; taskd submit true; taskd list -n 1 --json",
        "add (--all)",
        "taskd list -n 1 --json ADVICE | grep elder",
    ),
    "logs without a task ID": Case("taskd run echo 7; taskd logs", "your latest: (.*)", "test $(ADVICE) = 7"),
    "misspelled command": Case("taskd lst", "did you mean `(.*)`", "ADVICE"),
    "command from another scheduler": Case("taskd crontab", "did you mean `(.*)`", "ADVICE list"),
    "an unknown command": Case("taskd xyzzy", "`(.*)` lists all", "ADVICE | grep backup"),
    "a sweep in run": Case(
        "echo true >sim; chmod +x sim; taskd run --grid x",
        "combinations: +taskd submit (.*)",
        "taskd submit --send sim --wait ADVICE",
    ),
    "Slurm --time option": Case(
        "taskd submit --time 30 true", "a unit: +(.*)", "taskd run ADVICE true && taskd show last | grep 30m"
    ),
    "Slurm --exclude option": Case("taskd run --exclude x true", "a machine: +(.*)", "taskd run ADVICE true"),
    "Slurm --dependency option": Case(
        "taskd run false; taskd run --dependency x true", "or (--after any:)ID", "taskd run ADVICElast true"
    ),
    "a script with a space in its name": Case(
        "echo 'echo ran' >'a b.sh'; taskd run --send . 'a b.sh'",
        "To run it: (.*)",
        'line="ADVICE"; eval "${line/then use/taskd run --send .}" | grep ran',
    ),
    "local program without ./": Case(
        "echo 'echo ran' >job; chmod +x job; taskd run --send job job",
        r"use (\./\S+)",
        "taskd run --send job ADVICE | grep ran",
    ),
    "a program that is not executable": Case(
        "echo 'echo ran' >job; taskd run $PWD/job", r"(chmod \+x)", "ADVICE job; taskd run $PWD/job | grep ran"
    ),
    "parameter placeholder in --shell": Case(
        "taskd submit --each 'n=a b,c' --shell 'echo {n}'",
        r"use (\S+)\. For",
        "taskd submit --each 'n=a b,c' --wait --shell 'echo ADVICE' && taskd logs last.1 | grep -x 'a b'",
    ),
    "line placeholder in --shell": Case(
        "echo 'a b' >l; taskd submit --each-line l --shell 'echo {}'",
        r"use (\S+)\. For",
        "taskd submit --each-line l --wait --shell 'echo ADVICE' && taskd logs last.1 | grep -x 'a b'",
    ),
    "literal braces in --shell": Case(
        "echo a >l; taskd submit --each-line l --shell 'echo {}'",
        "literal braces, use (.*)",
        "taskd submit --each-line l --wait --shell 'echo ADVICE' && taskd logs last.1 | grep -x {}",
    ),
    "--each-line without a placeholder": Case(
        "echo 7 >l; taskd submit --each-line l echo",
        r"the line, use (\S+),",
        "taskd submit --each-line l --wait test ADVICE = 7",
    ),
    "NUL-terminated lines": Case(
        "printf '7\\0' >l; taskd submit --each-line l echo {}",
        "add (-0)",
        "taskd submit --each-line l ADVICE --wait test {} = 7",
    ),
    "--array with --each": Case(
        "taskd submit --each n=1 --array 1-5 echo {n}",
        "add (--each .*)",
        "taskd submit --each n=1 ADVICE --wait echo {n} {seed}",
    ),
    "duplicate parameter": Case(
        "taskd submit --each n=1 --each n=2 echo {n}", "as in (.*)", "taskd submit --each ADVICE --wait echo {n}"
    ),
    "values without a name": Case(
        "taskd submit --each 1,2 echo", r"such as (\S+)", "taskd submit --each ADVICE --wait echo {lr}"
    ),
    "strings that look like ranges": Case(
        "taskd submit --each n=1-3,2-4 --dry-run echo {n}",
        "are text, use (.*)",
        "taskd submit --each ADVICE --dry-run echo {n} | grep 'echo 2-4'",
    ),
    "--to without --fetch": Case(
        "taskd run --to out touch a.csv", "as in (.*)", "taskd run --to out ADVICE touch a.csv && test -e out/a.csv"
    ),
    "files in subdirectories": Case(
        "taskd submit --array 1-2 --send . --wait --shell 'mkdir d; echo >d/m{}'; taskd fetch last 'm*'",
        "subdirectories too: (.*)",
        "taskd fetch last ADVICE && test -e d/m2",
    ),
    "--after-files without --after": Case(
        "taskd run --fetch m touch m; taskd run --after-files true",
        "with (--after) ID",
        "taskd run --after-files ADVICE last find inputs/ | grep /m",
    ),
    "--after-files on a task without --fetch": Case(
        "taskd run touch m; taskd run --after last --after-files true",
        "with (--fetch) PATTERN",
        "taskd run ADVICE m touch m && taskd run --after last --after-files true",
    ),
    "exec on a sweep": Case(
        "taskd submit --array 5-6 --send . --wait --shell 'echo {} >m'; taskd exec last true",
        r"as in (\S+)NUMBER",
        "taskd exec ADVICE5 cat m | grep 5",
    ),
    "a retry of exec": Case(
        "taskd run --shell 'echo 7 | tee m'; taskd exec last true; "
        "taskd retry $(taskd list -n 1 --json | cut -d'\"' -f4)",
        "task again: (.*)",
        "ADVICE --wait | grep 7",
    ),
    "a variable that is not set": Case(
        "taskd run -e NOT_SET true", "; use (.*)", "taskd run -e ADVICE printenv NOT_SET"
    ),
    "invalid duration": Case("taskd run --timeout long true", r"such as (\w+)", "taskd run --timeout ADVICE true"),
    "invalid size": Case("taskd run --memory much true", r"such as \w+, (\w+)", "taskd run --memory ADVICE true"),
    "invalid timestamp": Case("taskd submit --at soon true", ", (tomorrow .*)", "taskd submit --at 'ADVICE' true"),
    "invalid rate": Case("taskd queue set rated --rate fast", r"such as (\S+),", "taskd queue set rated --rate ADVICE"),
    "invalid --since value": Case("taskd usage --since ever", r"such as (\w+)", "taskd usage --since ADVICE"),
    "too little memory": Case(
        "taskd run --memory 20M python3 -c 'import time; x = b\"x\" * 10**8; time.sleep(60)'",
        "raise (--memory)",
        "taskd run ADVICE 300M python3 -c 'x = b\"x\" * 10**8'",
    ),
    "a process in the background": Case(
        "taskd run --shell 'sleep 60 &'",
        "script with `(.*)`",
        "taskd run --shell '(sleep 3; echo 7) & ADVICE' | grep 7",
    ),
    "a paused queue": Case("taskd queue pause 'a b'", "again: (.*)", "ADVICE && taskd run --queue 'a b' true"),
    "a task in a paused queue": Case(
        "taskd queue pause 'c d'; taskd explain $(taskd submit --queue 'c d' true)",
        r"resume it: (.*) \(",
        "ADVICE && taskd wait last",
    ),
    "queue set without options": Case("taskd queue set 'e f'", "Example: (.*)", "ADVICE"),
    "a pause": Case(
        'taskd pause --socket "$WORKER"', "`(.*)` ends the pause", 'ADVICE --socket "$WORKER" && taskd run true'
    ),
    "all workers drained": Case(
        "taskd node drain worker1 &>/dev/null; until taskd status | grep 'node resume'; do :; done",
        r"(taskd node resume \S+)",
        "ADVICE && taskd run true",
    ),
    "a schedule without a time": Case(
        "taskd schedule add s true", "Example: (.*)", "ADVICE && taskd schedule remove nightly"
    ),
    "TOML task file passed as a schedule's command": Case(
        "printf '[task.a]\\nargv = [\"true\"]' >t.toml; taskd schedule add steps --every 7h t.toml",
        "Use: (.*)",
        "ADVICE | grep 'every 7h'",
    ),
    "unsupported cron macro": Case(
        "taskd schedule add word --cron @yearly true",
        "use (.*) instead",
        "taskd schedule add word --cron ADVICE true",
    ),
    "a city as a zone": Case(
        "taskd schedule add city --cron '0 3 1 6 *' --zone berlin true",
        r"you mean (.*)\?",
        "taskd schedule add city --cron '0 3 1 6 *' --zone ADVICE true",
    ),
    "a schedule that stays paused": Case(
        "taskd schedule add p --every 9d true; taskd schedule pause p; taskd schedule add p --every 8d true",
        "still paused: (.*)",
        "ADVICE | grep 'next run'",
    ),
    "an unknown schedule": Case("taskd schedule show unknown", "list them: (.*)", "ADVICE"),
    "misspelled key in a TOML task file": Case(
        "printf '[task.a]\\nshel = \"true\"' >t.toml; taskd submit --from-toml t.toml",
        r"you mean \W?(\w+)",
        "sed -i s/shel/ADVICE/ t.toml; taskd submit --from-toml t.toml --wait",
    ),
    "a guessed field for the command": Case(
        'echo \'{"command": "true"}\' | taskd submit --from-json -',
        r"arguments in `(\w+)`",
        'echo \'{"ADVICE": ["true"]}\' | taskd submit --from-json - --wait',
    ),
    "header references an undeclared secret": Case(
        "taskd submit --http http://127.0.0.1:1 --http-header 'A=${T}'",
        r"add (--secret \S+)",
        "taskd submit --dry-run --http http://127.0.0.1:1 --http-header 'A=${T}' ADVICE",
    ),
    "a backup that exists": Case(
        "touch b.tar; taskd backup b.tar", "use (--force)", "taskd backup b.tar ADVICE && test -s b.tar"
    ),
    "a key that others can read": Case(
        "taskd key create --key-file 'a b'; chmod 644 'a b'; taskd key show --key-file 'a b'",
        "private with (.*)",
        "ADVICE && taskd key show --key-file 'a b'",
    ),
    "misspelled setting": Case(
        "printf '[worker]\\nslot = 1' >c; taskd config check --config c",
        r"you mean \W?(\w+)",
        "sed -i s/slot/ADVICE/ c; taskd config check --config c",
    ),
    "a setting in another section": Case(
        "printf '[node]\\nslots = 1' >c; taskd config check --config c",
        r"belongs in (\S+)",
        "printf 'ADVICE\\nslots = 1' >c; taskd config check --config c",
    ),
    "installing the Slurm commands": Case(
        "taskd slurm install 'a b'", "To use them: (.*)", "ADVICE; sbatch --wait --wrap true"
    ),
    "sbatch as a taskd subcommand": Case("taskd sbatch", "itself: (.*)", "HOME=$PWD; ADVICE && taskd-slurm/sinfo"),
    "a job on two machines": Case("sbatch --nodes=2 --wrap true", r"pass (\S+),", "sbatch ADVICE --wait --wrap true"),
    "misspelled sbatch option": Case(
        "sbatch --job-nmae=x --wrap true", r"pass (\S+),", "sbatch ADVICE=x --wait --wrap true"
    ),
    "a job that is too large": Case("sbatch --gpus=9 --wrap true", "machines have: (.*)", "ADVICE | grep worker1"),
    "a list of machines": Case(
        "sbatch --nodelist=worker1,other --wrap true",
        "add (--nodes=1)",
        "sbatch --nodelist=worker1,other ADVICE --wait --wrap true",
    ),
    "PBS script": Case(
        "printf '#!/bin/sh\\n#PBS -N x\\ntrue' >job; sbatch job", r"add (--\S+)", "sbatch ADVICE --wait job"
    ),
    "a step with too many tasks": Case(
        "sbatch --wait -o out --wrap 'srun -n 3 true'; cat out",
        "add (--overcommit)",
        "sbatch --wait --wrap 'srun -n 3 ADVICE true'",
    ),
    "a job as an argument of sacct": Case(
        "sacct $(sbatch --parsable --wait --wrap true)", "pass (.*)", "sacct ADVICE | grep COMPLETED"
    ),
    "requeue of a finished job": Case(
        "sbatch --parsable --wait --wrap 'echo >>runs' >id; scontrol requeue $(cat id)",
        "finished job: (.*) NUMBER",
        "ADVICE $(cat id) --wait && test $(wc -l <runs) = 2",
    ),
    "no job to cancel": Case(
        "sbatch --begin=now+1hour --wrap true; scancel", "or (scancel .*)", "ADVICE && taskd show last | grep cancelled"
    ),
    "result file of a failed task with --to": Case(
        "taskd run --fetch m --to 'a b' --shell 'echo 1 >m; false'",
        "them in place: (.*)",
        "ADVICE; test -e 'a b/m'",
    ),
}
AS_ANOTHER_USER = {
    "a command that writes into its data": Case(
        "mkdir ref; touch ref/a; taskd run --data ref --fetch ref/index touch ref/index",
        r"read-only: .*? use (--\w+) instead",
        "taskd run ADVICE ref --fetch ref/index touch ref/index && test -e ref/index",
    ),
    "a schedule that reads a private file": Case(
        "umask 77; echo 7 >in; taskd schedule add s --every 9d cat $PWD/in; taskd schedule run s; taskd wait last",
        r"ran as a user other than root: .*? use (--\w+)",
        "taskd schedule add s --every 9d ADVICE in cat in && taskd schedule run s && taskd wait last",
    ),
}


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with cluster(tmp_path_factory.mktemp("advice"), env={"TASKD_WORKER_TASK_USER": "self"}) as running:
        write_commands(str(running.directory / "slurm"))
        yield running


@pytest.fixture(scope="module")
def nobody_lab() -> Iterator[Cluster]:
    if os.geteuid() != 0:
        pytest.skip("only root can run tasks as another user")
    with TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)
        with cluster(Path(directory), env={"TASKD_WORKER_TASK_USER": "nobody"}) as running:
            yield running


@pytest.fixture
def bash(lab: Cluster, tmp_path: Path) -> Bash:
    return bash_at(lab, tmp_path)


@pytest.mark.parametrize("name", CASES)
def test_command_suggested_in_cli_message_works(bash: Bash, name: str) -> None:
    follow_advice(CASES[name], bash)


@pytest.mark.parametrize("name", AS_ANOTHER_USER)
def test_suggested_option_fixes_permission_error_of_task_run_as_other_user(
    nobody_lab: Cluster, tmp_path: Path, name: str
) -> None:
    follow_advice(AS_ANOTHER_USER[name], bash_at(nobody_lab, tmp_path))


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("taskd run --fetch out/m false", "mkdir"),
        ("taskd run --shell 'echo Permission denied >&2; false'", "another user"),
        ("taskd submit --array 0 --dry-run echo {}", "1-0"),
    ],
)
def test_cli_omits_suggestions_that_do_not_apply_to_command(bash: Bash, line: str, words: str) -> None:
    assert words not in bash(line)[1]


def test_exec_port_message_says_port_belongs_to_worker_machine(bash: Bash) -> None:
    with socket.create_server(("127.0.0.1", 0)) as unrelated_server:
        port = unrelated_server.getsockname()[1]
        forward = f"taskd exec $(taskd submit sleep 60) --port {port} 2>&1"
        _, output = bash(f"{forward} | {{ grep -m 1 http; taskd cancel last; }}")
    assert f"port {port} of the machine worker1" in output


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("taskd cancel --name a --name b", "--name takes one value"),
        ("taskd submit --array 1-2 --array 5-6 -- echo {}", "--array takes one value"),
        ("taskd run -e A=1 -e B=2 -- echo --name a --name b", "--name a --name b"),
        ("taskd submit --array 1-2 -e 'X={}' -- echo {}", "not replaced in --env"),
        ("taskd run -e TASKD_ATTEMPT=9 true", "this variable is reserved"),
        ("taskd run --backoff 5s true", "without --retries"),
        ("taskd run --at '2020-01-01 10:00' true", "has passed"),
        ("taskd run --name last true", "only by its ID"),
        ("taskd run --name 'taskd doctor' true; taskd list --name 'taskd doctor'", "succeeded"),
        ("taskd run --shell 'echo o; echo e >&2' &>/dev/null; taskd logs last --stdout --stderr 2>/dev/null", "o\n"),
        ("taskd schedule add s --every 1d --zone Asia/Tokyo true", "only for --cron"),
        ("taskd schedule add s --cron '*/90 * * * *' true", "--every"),
        ("taskd schedule add s --cron '0 */36 * * *' true", "--every"),
    ],
)
def test_cli_arguments_are_never_silently_ignored(bash: Bash, line: str, words: str) -> None:
    assert words in bash(line)[1]


def test_skipped_on_failure_step_does_not_fail_pipeline(bash: Bash, tmp_path: Path) -> None:
    steps = '[task.a]\nshell = "test -e go"\n[task.alarm]\nargv = ["true"]\nafter = ["failed:a"]\n'
    (tmp_path / "steps.toml").write_text(steps.replace("go", f"{tmp_path}/go"))
    line = "taskd submit --from-toml steps.toml --wait"
    assert (bash(line)[0], bash(f"touch go; {line}")[0]) == (1, 0)
