"""Tests advice about keys, settings, state and daemons. Each case gets its own, so it may corrupt them."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.advice import Bash, Case, assert_advice_fixes, bash_in
from tests.support.cluster import LOOPBACK, free_port, stop_supervisor

FUNCTIONS = """
is_alive() { grep -qsa . /proc/$1/cmdline; }
# Start a daemon with the settings in the file c. If it ends before it is ready, print its log and fail.
serve() {
    "$@" --config c &>log &
    echo $! >>pids
    until curl -sfo /dev/null --unix-socket $TASKD_SOCKET http://taskd/readyz; do
        kill -0 $! 2>/dev/null || { cat log; return 1; }
        sleep 0.05
    done
}
scheduler() { serve taskd start --role scheduler "$@"; }
both() { serve taskd start --role scheduler,worker "$@"; }
stop() { for pid in $(<pids); do kill $pid; while is_alive $pid; do sleep 0.05; done; done; : >pids; }
reported() { until taskd status | grep -A 3 "$1"; do sleep 0.3; done; }
cured() { while taskd status | grep -q "$1"; do sleep 0.3; done; }
touch c pids
"""
KEY = "taskd key create; "
OTHER_KEY = "taskd key create --key-file other; "
KEYS = {
    "a key that is shown": Case(
        OTHER_KEY + "taskd key show --key-file other >text",
        "other machine: (.*)",
        "ADVICE <text && taskd key fingerprint | grep worker",
    ),
    "a second key": Case(
        KEY + "cp key old; taskd key create", "of a cluster: (.*)", "ADVICE --only-here && ! cmp key old"
    ),
    "a key as an argument": Case(
        OTHER_KEY + "taskd key import $(<other)", "run `(.*)` without arguments", "ADVICE <other && cmp key other"
    ),
    "a worker key for a scheduler": Case(
        OTHER_KEY + "taskd key show --key-file other | taskd key import --role scheduler",
        "run `(.*)`",
        "ADVICE --key-file other | taskd key import --role scheduler",
    ),
    "a second rotation": Case(
        KEY + "taskd key rotate --only-here; taskd key rotate --only-here",
        "first with `(.*)`",
        "ADVICE && taskd key rotate --only-here",
    ),
    "a rotated key": Case(
        "scheduler; cp key other; taskd key rotate --only-here --grace 0",
        "reload the key: (.*); then on each other machine: taskd key import",
        "ADVICE && grep $(taskd key fingerprint | cut -d' ' -f5) log && taskd key import --key-file other <key",
    ),
    "no key yet": Case("taskd key show", "the first `(.*)`", "serve ADVICE && taskd key show"),
    "a worker key over a scheduler key": Case(
        KEY + OTHER_KEY + "taskd key show --key-file other | taskd key import",
        r"use (\S+) to replace",
        "taskd key show --key-file other | taskd key import ADVICE",
    ),
    "the key of another cluster": Case(
        KEY + OTHER_KEY + "taskd key import <other",
        r"use (\S+) to replace",
        "taskd key import ADVICE <other && cmp key other",
    ),
    "truncated key": Case(
        OTHER_KEY + "head -c 40 other | taskd key import", "copy the whole key", "taskd key import <other"
    ),
    "a key as a setting": Case(
        OTHER_KEY + "TASKD_NODE_KEY_FILE=$(<other) taskd key show",
        r"file with mode (\d+)",
        "install -m ADVICE other f; TASKD_NODE_KEY_FILE=f taskd key show",
    ),
    "corrupt key": Case(
        KEY + "cp key good; echo x >key; taskd doctor", "key again: (.*)", "ADVICE <good && taskd key show"
    ),
    "doctor without key": Case(OTHER_KEY + "taskd doctor", "worker needs: (.*)", "ADVICE <other && taskd key show"),
}
HTTPS = """echo "api.listen = ['127.0.0.1:$PORT']" >c; scheduler; """
TOKEN = HTTPS + "taskd token create t --role admin --config c --output a; "
TOKENS = {
    "a token that may only read": Case(
        HTTPS + "taskd token create t --role read-only --config c --output a; taskd queue pause q --access a",
        "`(.*)` creates a token",
        "ADVICE --config c --output b && taskd queue pause q --access b",
    ),
    "no token": Case(
        TOKEN + "curl -sk https://127.0.0.1:$PORT/v1/me",
        r"header `(.*) \.\.\.`",
        """curl -skf -H "ADVICE $(grep ^token a | cut -d'"' -f2)" https://127.0.0.1:$PORT/v1/me""",
    ),
    "duplicate token name": Case(
        "taskd token create t; taskd token create t",
        r"already exists: (\w+) it first",
        "taskd token ADVICE t && taskd token create t",
    ),
    "token with zero lifetime": Case(
        "taskd token create t --expires 0",
        "omit --expires",
        "taskd token create t && taskd token list | grep never",
    ),
    "an access file that exists": Case(
        "touch a; taskd token create t --output a", "another name", "taskd token create t --output b"
    ),
    "a printed token": Case(
        HTTPS + "taskd token create t --config c >F",
        "use it with (.*) or TASKD_ACCESS=F",
        "chmod 600 F; unset TASKD_SOCKET; taskd list ADVICE && TASKD_ACCESS=F taskd list",
    ),
    "a token without HTTPS": Case(
        "taskd token create t --url https://127.0.0.1:$PORT --output a",
        r"under \[api\], set (.*), and restart",
        r"printf '[api]\nADVICE' | sed s/7711/$PORT/ >c; scheduler && taskd list --access a",
    ),
    "a token for another key": Case(
        HTTPS + "mkdir d; TASKD_NODE_KEY_FILE=d/key taskd token create t --config c",
        r"set (\w+) to that file",
        "ADVICE=key taskd token create t --config c --output a && taskd list --access a",
    ),
    "no fingerprint": Case(
        TOKEN + "cp a whole; sed -i /fingerprint/d a; taskd list --access a",
        r"add its (\w+)",
        "grep ADVICE whole >>a; taskd list --access a",
    ),
    "no access file": Case(
        HTTPS + "taskd list --access a", "`(.*)` writes one", "ADVICE t --config c --output a && taskd list --access a"
    ),
    "an empty access file": Case(
        HTTPS + "install -m 600 /dev/null a; taskd list --access a",
        "`(.*)` writes such",
        "ADVICE t --config c >a && taskd list --access a",
    ),
    "remote pause": Case(
        TOKEN + "taskd pause --access a",
        "another one: (.*) NAME",
        "stop; both --name w && taskd run true && ADVICE w --access a",
    ),
    "the schedule of another user": Case(
        TOKEN + "taskd schedule add s --every 9d --access a true; taskd schedule show s",
        "add (--.*)",
        "taskd schedule show s ADVICE",
    ),
    "the sweep of another user": Case(
        TOKEN + "taskd submit --access a --array 1-2 true {} >id; taskd cancel --in $(<id)",
        r"add (--owner \w+)",
        "taskd cancel --in $(<id) ADVICE && taskd show $(<id).1 | grep cancelled",
    ),
    "the task of another user": Case(
        TOKEN + "taskd token create u --config c --output b; "
        "taskd submit --access a true >id; taskd cancel --access b $(<id)",
        "ask them",
        "taskd cancel --access a $(<id)",
    ),
}
BACKUP = "scheduler; taskd submit --name kept true; taskd backup b; "
IS_KEPT = " && scheduler && taskd show kept"
STATE = {
    "restore over existing state": Case(
        BACKUP + "stop; taskd restore b", r"pass (\S+) to move it", "taskd restore b ADVICE" + IS_KEPT
    ),
    "the backup of another node": Case(
        BACKUP + "stop; rm -r state; scheduler --node-id 5; stop; rm state/*/taskd.db*; taskd restore b",
        r"or pass (\S+),",
        "taskd restore b ADVICE" + IS_KEPT,
    ),
    "a restore without the key": Case(
        BACKUP + "stop; mv key saved; rm -r state; taskd restore b",
        "Run `(.*)` first",
        "ADVICE <saved && taskd restore b" + IS_KEPT,
    ),
    "key not included in backup": Case(
        BACKUP,
        "separately. See `(.*)`",
        "ADVICE >saved; stop; rm -r key state; taskd key import <saved && taskd restore b" + IS_KEPT,
    ),
    "the backup of another cluster": Case(
        "scheduler --cluster lab; taskd backup b; stop; taskd restore b --force",
        r"the cluster (\S+), .* change the setting",
        'echo "node.cluster = ADVICE" >c; scheduler',
    ),
    "a backup in a pipe": Case(
        BACKUP + "stop; taskd restore <(cat b) --force", "to a file first", "taskd restore b --force"
    ),
    "a compressed backup": Case(
        BACKUP + "stop; gzip b; taskd restore b.gz --force", "undo that first", "gunzip b.gz && taskd restore b --force"
    ),
    "a lost database": Case(
        BACKUP + "stop; rm state/*/taskd.db*; scheduler; reported 'found empty'",
        r"that machine:\s+(rm\s+\S+)",
        "ADVICE && cured 'found empty'",
    ),
    "a backup of a lost database": Case(
        BACKUP + "stop; rm state/*/taskd.db*; scheduler; taskd backup new",
        "a good one: .* restore a backup",
        "stop; taskd restore b --force && scheduler && taskd backup new",
    ),
    "corrupt first-commit marker": Case(
        BACKUP + "stop; echo x >state/scheduler/first-commit.json; scheduler",
        r"(\S+) cannot be read .* remove this file",
        "rm ADVICE" + IS_KEPT,
    ),
    "a database that is removed in use": Case(
        BACKUP + "rm state/*/taskd.db*; reported 'only copy'",
        "`taskd backup FILE`. Then stop it, run `(.*?)`",
        "taskd backup FILE && stop && ADVICE" + IS_KEPT,
    ),
    "corrupt database": Case(
        BACKUP + "stop; seq 9999 >state/scheduler/taskd.db; scheduler",
        "restore a backup, or move",
        "taskd restore b --force" + IS_KEPT,
    ),
    "the database of another program": Case(
        "mkdir -p state/scheduler; python -m apsw state/scheduler/taskd.db 'create table t(a)'; scheduler",
        "its own directory",
        "scheduler --state-dir own",
    ),
    "empty cluster name file": Case(
        BACKUP + "stop; : >state/scheduler/cluster-name; scheduler",
        r"(\S+) is empty .* remove the file",
        "rm ADVICE" + IS_KEPT,
    ),
    "world-writable state directory": Case(
        "mkdir -p 'a b/scheduler'; chmod 777 'a b/scheduler'; scheduler --state-dir 'a b'",
        "private with (.*)",
        "ADVICE && scheduler --state-dir 'a b'",
    ),
    "state directory in use": Case(
        "scheduler; taskd start --role scheduler", "uses .*: stop it first", "stop; scheduler"
    ),
    "another node id": Case(
        "scheduler; stop; scheduler --node-id 5", r"its own directory with (\S+)", "scheduler --node-id 5 ADVICE own"
    ),
    "corrupt node identity": Case(
        "scheduler --node-id 5; stop; echo x >state/scheduler/node.json; scheduler",
        r"(\S+) is corrupt .* start once with --node-id",
        "rm ADVICE; scheduler --node-id 5",
    ),
}
WORKER_WITH_OTHER_KEY = (
    "taskd start --role worker --key-file other --socket w --join 127.0.0.1:$PORT &>w.log & echo $! >>pids; "
)
RESTART = "kill $(tail -1 pids); while is_alive $(tail -1 pids); do sleep 0.05; done; " + WORKER_WITH_OTHER_KEY
IMPORT_AND_RESTART = (
    "script -qc 'ADVICE | taskd key import --force --key-file other' | grep 'restart it' || exit; " + RESTART
)
DAEMONS = {
    "a setting that needs a reload": Case(
        "scheduler; echo 'scheduler.queued_max = 9' >c; reported queued_max",
        "that machine: (.*)",
        "ADVICE && cured queued_max",
    ),
    "no daemon": Case("taskd status", "start one: (.*?), or", "serve ADVICE && taskd run true"),
    "no role": Case("taskd start", r"First machine: (.*)\. Others", "serve ADVICE && taskd run true"),
    "handlers for a scheduler": Case(
        "touch h.py; scheduler --handlers h", "pass (.*) or", "serve taskd start ADVICE --handlers h"
    ),
    "a socket in use": Case(
        "scheduler; taskd start --role scheduler --state-dir own",
        r"another path with (\S+)",
        "TASKD_SOCKET=s scheduler --state-dir own ADVICE s",
    ),
    "socket path too long": Case(
        "scheduler --socket $(seq -s x 50)", r"shorter one with (\S+)", "scheduler ADVICE sock"
    ),
    "no tasks yet": Case("scheduler; taskd list", "submit one: (.*)", "ADVICE && taskd list | grep hostname"),
    "no schedules yet": Case(
        "scheduler; taskd schedule list", "Example: (.*)", "ADVICE && taskd schedule list | grep nightly"
    ),
    "no worker": Case(
        "scheduler --listen 127.0.0.1:$PORT; taskd submit true; reported 'start one'",
        "start one: (.*)",
        "TASKD_SOCKET=w serve ADVICE --socket w --join 127.0.0.1:$PORT && taskd wait last",
    ),
    "world-writable handler path": Case(
        """mkdir -m 777 'a b'; echo "worker.handler_path = ['$PWD/a b']" >c; taskd config check --config c""",
        "run it: (.*)",
        "ADVICE && taskd config check --config c",
    ),
    "doctor with invalid config": Case(
        "echo x >c; taskd doctor --config c", "variable, then: (?:sudo )?(.*)", ": >c; ADVICE | grep -w c"
    ),
    "world-readable secrets": Case(
        "mkdir -m 755 'a b'; TASKD_WORKER_SECRETS_DIR='a b' taskd doctor",
        "(chmod .*)",
        "ADVICE && ! TASKD_WORKER_SECRETS_DIR='a b' taskd doctor | grep 'other users'",
    ),
    "config invalid after start": Case(
        "scheduler; echo x >c; reported 'correct it'", "there, then: (.*)", ": >c; ADVICE && cured 'correct it'"
    ),
    "a setting that needs a restart": Case(
        "scheduler; echo 'scheduler.crash_limit = 9' >c; reported crash_limit",
        "restart taskd there",
        "stop; scheduler && cured crash_limit",
    ),
    "min_replicas without standby": Case(
        "scheduler; echo 'scheduler.min_replicas = 1' >c; taskd reload; reported min_replicas",
        "or set (.*)",
        "echo 'scheduler.ADVICE' >c; taskd reload && taskd submit true",
    ),
    "too many tasks": Case(
        "echo 'scheduler.queued_max = 4' >c; scheduler; while taskd submit true; do :; done",
        "(cancel) some",
        "taskd ADVICE last && taskd submit true",
    ),
    "GPUs that were not found": Case(
        "echo 'worker.gpus = []' >c; both; taskd run true; taskd explain $(taskd submit --gpus 1 true)",
        r"set \[worker\] (\w+) there",
        "echo 'worker.ADVICE = 1' >c; taskd reload && taskd wait last",
    ),
    "a worker that forbids exec": Case(
        """echo 'worker.allow_exec = false' >c; both; mkfifo up; taskd submit --shell "echo >$PWD/up; sleep 60"; """
        "cat up; taskd exec last true",
        r"see \[worker\] (\w+)",
        "echo 'worker.ADVICE = true' >c; taskd reload && taskd exec last true && taskd cancel last",
    ),
    "handler import error": Case(
        "echo 1/0 >h.py; both --handlers h; reported 'correct it'",
        "that machine: (.*)",
        ": >h.py; ADVICE && cured 'correct it'",
    ),
    "software that is missing": Case(
        """echo 'worker.software.s = "/none"' >c; both; reported 'not offered'""",
        r"software\], then: (.*)",
        "sed -i s,none,usr, c; ADVICE && taskd run --software s true",
    ),
    "files above the limit": Case(
        """echo 'node.files_max = "1MiB"' >c; scheduler; head -c 3M /dev/urandom >f; taskd submit --send f true""",
        "(files_max).*: raise it",
        """echo 'node.ADVICE = "1GiB"' >c; taskd reload && taskd submit --send f true""",
    ),
    "a connected node to forget": Case(
        "scheduler --listen 127.0.0.1:$PORT; "
        "TASKD_SOCKET=w serve taskd start --role worker --name w --socket w --join 127.0.0.1:$PORT; "
        "taskd node forget w",
        "stop taskd there first",
        "kill $(tail -1 pids); while is_alive $(tail -1 pids); do sleep 0.05; done; taskd node forget w",
    ),
    "a list of tasks at a terminal": Case(
        r"""both; printf '{"shell": "true"}\n%.0s' 1 2 | taskd submit --from-json - >&2""",
        "all your tasks: (.*);",
        "ADVICE && test $(taskd list | grep -c succeeded) = 2",
    ),
    "a worker with another key": Case(
        OTHER_KEY + "scheduler --listen 127.0.0.1:$PORT; " + WORKER_WITH_OTHER_KEY + "reported 'key show'",
        "run `(.*?)` on a scheduler, and `taskd key import --force`",
        IMPORT_AND_RESTART + "taskd run true",
    ),
    "a scheduler with another key": Case(
        OTHER_KEY
        + "scheduler --listen 127.0.0.1:$PORT; "
        + WORKER_WITH_OTHER_KEY
        + "TASKD_SOCKET=w reported 'key show'",
        "your scheduler: `(.*?)` there",
        IMPORT_AND_RESTART + "taskd run true",
    ),
}
AS_ROOT = {
    "world-writable config": Case(
        "install -m 666 c 'a b'; taskd config check --config 'a b'",
        "its settings: (.*)",
        "ADVICE && taskd config check --config 'a b'",
    ),
    "a secret of another user": Case(
        "mkdir -m 700 'a b'; install -m 600 -o nobody c 'a b'; TASKD_WORKER_SECRETS_DIR='a b' taskd doctor",
        "sudo (chown .*)",
        "ADVICE && ! TASKD_WORKER_SECRETS_DIR='a b' taskd doctor | grep 'not belong'",
    ),
    "a key of another user": Case(
        "taskd key create --key-file 'a b'; chown nobody 'a b'; taskd key show --key-file 'a b'",
        "(chown .*)",
        "ADVICE && taskd key show --key-file 'a b'",
    ),
    "state behind symlink of another user": Case(
        "mkdir state d; ln -s ../d state/scheduler; chown -h nobody state/scheduler; scheduler",
        r"(\S+) is a symlink .* with a real directory",
        "rm ADVICE; mv d ADVICE; scheduler",
    ),
}
CASES = KEYS | TOKENS | STATE | DAEMONS | AS_ROOT


@pytest.fixture
def bash(tmp_path: Path) -> Iterator[Bash]:
    run = bash_in(
        tmp_path,
        **LOOPBACK,
        PORT=str(free_port()),
        COLUMNS="999",
        TASKD_SOCKET=str(tmp_path / "sock"),
        TASKD_NODE_SOCKET=str(tmp_path / "sock"),
        TASKD_NODE_KEY_FILE=str(tmp_path / "key"),
        TASKD_NODE_STATE_DIR=str(tmp_path / "state"),
        TASKD_NETWORK_MDNS="false",
        TASKD_SCHEDULER_EMPTY_WAIT_S="0",
        TASKD_WORKER_TASK_USER="self",
    )
    yield lambda line: run(FUNCTIONS + line)
    run(FUNCTIONS + "stop")
    stop_supervisor(tmp_path / "state")


@pytest.mark.parametrize("name", CASES)
def test_fix_suggested_in_key_token_state_or_daemon_error_message_works(bash: Bash, name: str) -> None:
    if name in AS_ROOT and os.geteuid() != 0:
        pytest.skip("only root gets this message, or can chown files")
    assert_advice_fixes(CASES[name], bash)
