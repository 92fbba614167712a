"""Tests the advice from the commands that submit and inspect tasks by following it in a shell."""

import pytest

from tests.support.advice import Bash, Case, assert_advice_fixes
from tests.support.cluster import free_port

SIM = "echo 'echo ran $1' >sim; chmod +x sim; "
SWEEP = "taskd submit --array 1-2 --fetch 'm{}' --wait touch 'm{}'; "
# Sends Ctrl-C once the client has printed the ID and is waiting for the daemon.
INTERRUPT = """interrupt() {
    taskd queue pause held
    { until test -s id && grep -q sleeping /proc/$$/status; do sleep 0.3; done; kill -INT $$; } &
    exec taskd submit --queue held --wait "$@" touch m >id
}; interrupt """
USAGE = {
    "a short id": Case("taskd run true; taskd wait 7", r"or `(\w+)` for your newest", "taskd wait ADVICE"),
    "reused idempotency key": Case(
        "taskd submit --idempotency-key a true; taskd submit --idempotency-key a echo",
        "a new Idempotency-Key",
        "taskd submit --idempotency-key b --wait echo",
    ),
    "exec into several tasks": Case(SWEEP + "taskd exec last.1-2 true", "specify one", "taskd exec last.1 true"),
    "an argument that is not UTF-8": Case(
        r"taskd run --send . touch m; taskd exec last echo $'\xff'",
        "inside the task, with (.*)",
        r"""test $(taskd exec last -- ADVICE 'printf "\377"') = $'\xff'""",
    ),
    "port forward to finished task": Case(
        f"taskd run --send . touch m; taskd exec last --port {free_port()}",
        "taskd exec ID (.*) CMD",
        "taskd exec last ADVICE ls m",
    ),
    "unschedulable task": Case(
        "taskd explain $(taskd submit --gpus 9 true); taskd cancel last", "change the task", "taskd run --gpus 2 true"
    ),
    "misspelled queue": Case(
        "taskd submit --queue night --delay 1h true; taskd queue pause nigth",
        r"you mean (\w+)",
        "taskd queue pause ADVICE | grep '1 task waiting'",
    ),
    "results with two output formats": Case(
        SWEEP + "taskd results last --csv --json",
        r"(--\w+) and (--\w+) cannot be combined: pass only one",
        "taskd results last ADVICE | grep succeeded",
    ),
    "usage with two output formats": Case(
        "taskd usage --csv --json", r"(--\w+) and (--\w+) cannot be combined: pass only one", "taskd usage ADVICE"
    ),
    "a shell without a terminal": Case(
        "script -qec 'taskd run bash'",
        r"Add (\S+) after `taskd run`",
        "script -qec 'taskd run ADVICE bash -c tty' | grep /dev/pts",
    ),
    "a terminal in the background": Case(
        "script -qec 'timeout 20 taskd run -t tty; true'",
        r"and (timeout \S+) instead",
        "script -qec 'ADVICE 20 taskd run -t tty; true' | grep /dev/pts",
    ),
    "--input with -t": Case(
        "echo >in; script -qec 'taskd run -t --input in tty'", "omit --input", "script -qec 'taskd run -t tty'"
    ),
    "unknown command shell": Case(
        "taskd shell", r"on a worker: (.*)\. For", "script -qec 'ADVICE -c tty' | grep /dev/pts"
    ),
    "a long result": Case(
        "taskd run --shell 'echo [$(seq -s, 3000)] >$TASKD_RESULT_FILE'; taskd show last",
        r"characters; see (--\w+)",
        "taskd show last ADVICE | grep 2999",
    ),
    "two things to run": Case(
        "taskd submit --shell true --type double", "(--shell) .*pass only one", "taskd submit --wait ADVICE true"
    ),
    "an option after the command": Case(
        "taskd submit echo ran --wait",
        r"(\S+) was passed .* before the command",
        "taskd submit ADVICE echo ran | grep ran",
    ),
    "dry run of several tasks": Case(
        r"""printf '{"shell": "true", "retries": 7}\n%.0s' 1 2 >t; taskd submit --from-json t --dry-run""",
        r"(\S+) shows all options",
        """taskd submit --from-json t --dry-run ADVICE | grep '"retries": *7'""",
    ),
    "several tasks at a terminal": Case(
        r"""printf '[task.%s]\nshell = "true"\n' a b >t; taskd submit --from-toml t >&2""",
        "for them: (.*); check their progress: (.*)",
        "ADVICE 2>&1 | grep succeeded",
    ),
    "Ctrl-C in a wait": Case(INTERRUPT, "wait again: (.*);", "taskd queue resume held; ADVICE"),
    "Ctrl-C in a wait for files": Case(
        INTERRUPT + "--fetch m --to 'a b'",
        "later: (.*);",
        "taskd queue resume held; taskd wait last && ADVICE && test -e 'a b/m'",
    ),
    "Ctrl-C in a wait, then cancel": Case(INTERRUPT, "; or: (.*)", "ADVICE && ! taskd wait last"),
    "stdin never closes": Case(
        "mkfifo pipe; taskd run true <pipe 2>&1 | grep -m 1 waiting 3>pipe", "add (<.*)", "taskd run true <>pipe ADVICE"
    ),
    "two values after an option": Case(
        "taskd run --name a b -- true", r"(\S+) takes one value", "taskd run ADVICE 'a b' -- true"
    ),
    "memory that is not used": Case(
        """taskd submit --array 1-2 --memory 2G --wait python3 -c 'x = b"{}" * 10**8'; taskd results last""",
        r"with less (\S+),",
        """taskd submit --array 1-2 ADVICE 200M --wait python3 -c 'x = b"{}" * 10**8' && taskd results last""",
    ),
    "a wide table": Case(
        """taskd submit --array 1 --wait echo "{$(seq -s, -f '"column%g": 1' 40)}"; """
        "COLUMNS=80 taskd results last >&2",
        "to see all, add (.*)",
        "COLUMNS=80 taskd results last ADVICE | grep column40",
    ),
    "unknown command report": Case(
        SWEEP + "taskd report", "`(.*) ID` shows .* `taskd usage`", "ADVICE last | grep succeeded && taskd usage"
    ),
    "unknown command config set": Case("taskd config set", "`(.*)` prints its path", "ADVICE 2>&1 | grep taskd.toml"),
    "the short help": Case(
        "taskd --help", "`(.*)` lists the other commands", "test $(ADVICE | grep -cE '^ +(wait|show|schedule) ') = 3"
    ),
    "an option twice": Case(
        "taskd run --name a --name b true", r"(\S+) takes one value: pass it only once", "taskd run ADVICE b true"
    ),
    "an empty filter": Case(
        "taskd list --name ''", "pass a value, or omit the option", "taskd list --name a && taskd list"
    ),
    "two tasks to show": Case("taskd submit --name one true; taskd show one two", "specify one task", "taskd show one"),
    "an id and a filter": Case(
        "taskd submit --delay 1h true; taskd cancel last --state scheduled",
        r"filters such as (\S+), not both",
        "taskd cancel ADVICE scheduled && taskd show last | grep cancelled",
    ),
    "nothing to wait for": Case("taskd run true; taskd wait", r"ID suffixes, `(\w+)`, or filters", "taskd wait ADVICE"),
    "a socket and an access file": Case(
        "touch a; taskd list --socket $TASKD_SOCKET --access a",
        r"(\S+) specifies a local daemon .* pass only one",
        "taskd list ADVICE $TASKD_SOCKET",
    ),
    "socket and access file in environment": Case(
        "TASKD_ACCESS=a taskd list",
        r"make it empty, or choose with (\S+)",
        "TASKD_ACCESS= taskd list && TASKD_ACCESS=a taskd list ADVICE $TASKD_SOCKET",
    ),
    "missing socket": Case(
        "TASKD_SOCKET=none taskd list", "another socket .*(--socket)", "TASKD_SOCKET=none taskd list ADVICE $WORKER"
    ),
    "a file without a task": Case(
        "echo 'task = 1' >t; taskd submit --from-toml t",
        "such as (.*)",
        r"""printf 'ADVICE\nshell = "true"' >t; taskd submit --from-toml t --wait""",
    ),
    "a line that is not a task": Case(
        "echo 1 | taskd submit --from-json -", "such as (.*)", "echo 'ADVICE' | taskd submit --from-json - --wait"
    ),
    "no address for notifications": Case(
        "taskd submit --notify --dry-run true",
        r"(?s)like this into (.*chmod 600 \S+)",
        "{ read path; read line; read last; } < <(grep . <<<'ADVICE'); mkdir -p ${path%/*}; echo $line >${path%:}; "
        "${last#*: } && taskd submit --notify --dry-run true",
    ),
    "misspelled task type": Case(
        "taskd explain $(taskd submit --type duoble); taskd cancel last",
        r"you mean (\S+)\?",
        """taskd submit --type ADVICE --params '{"n": 21}' --wait | grep 42""",
    ),
    "a pause of a scheduler": Case("taskd pause", "or `(.*) NAME` here", "ADVICE worker1 && taskd node resume worker1"),
    "tasks on a drained machine": Case(
        'mkfifo up; taskd submit --shell "mkdir $PWD/once || exit 0; echo >$PWD/up; sleep 60"; cat up; '
        "taskd node drain worker1",
        "run `(.*)` on worker1",
        "ADVICE --socket $WORKER && taskd resume --socket $WORKER && taskd node resume worker1 && taskd wait last",
    ),
    "result printed as Python repr": Case(
        "taskd submit --each n=1 --wait python3 -c 'print(dict(loss={n}))'; taskd results last; taskd show last.1",
        r"print it with (\S+),",
        "taskd submit --each n=1 --wait python3 -c 'import json; print(ADVICE(dict(loss={n})))' && "
        "taskd results last --csv | grep loss",
    ),
    "shell line as argv": Case(
        """echo '{"argv": ["echo 7"]}' | taskd submit --from-json - --wait""",
        r"command line, use (--\w+)",
        "taskd run ADVICE 'echo 7' | grep 7",
    ),
    "handler leaves child process": Case(
        "taskd submit --type spawn --wait; taskd show last",
        "Wait for them in the handler",
        """taskd submit --type spawn --params '{"waits": true}' --wait && taskd show last""",
    ),
    "a progress that is not a number": Case(
        """taskd submit --type progress --params '{"code": "1e999"}' --wait""",
        r"use (\w+) if",
        """taskd submit --type progress --params '{"code": "ADVICE"}' --wait""",
    ),
}
SECRET = """cd $SECRETS; rm -f t t.access; umask 077; printf abc >t; echo 'users = ["*"]' >t.access; """
SECRETS = {
    "a password in a variable": Case(
        SECRET + "taskd run -e DB_PASSWORD=abc true",
        "passwords use (.*)",
        "taskd run ADVICE DB_PASSWORD=t --shell 'test $DB_PASSWORD = abc'",
    ),
    "undeclared secret in handler": Case(
        SECRET + "taskd submit --type secret --wait",
        r"add it to its `(\w+)`",
        """echo '{"type": "secret", "ADVICE": {"T": "t"}}' | taskd submit --from-json - --wait && """
        """taskd show last --json | grep '"result": 3,'""",
    ),
    "a binary secret": Case(
        SECRET + r"printf '\377' >t; taskd run --secret T=t true",
        r"store it in (\w+)",
        r"printf '\377' | ADVICE >$SECRETS/t; taskd run --secret T=t true",
    ),
    "secret without access list": Case(
        SECRET + "rm t.*; taskd run --secret T=t true",
        "add (.*) to t.access and set its mode to 600",
        "cd $SECRETS; sed s/NAME/$(id -un)/ <<<'ADVICE' >t.access; chmod 600 t.access; taskd run --secret T=t true",
    ),
    "a secret that others can read": Case(
        SECRET + "chmod 644 t; taskd run --secret T=t true",
        r"its mode to (\d+)",
        "chmod ADVICE $SECRETS/t; taskd run --secret T=t true",
    ),
}
SWEEPS = {
    "a retry of a waiting sweep": Case(
        "taskd queue pause q; taskd retry $(taskd submit --queue q --array 1-2 false {})",
        r"(taskd wait \w+)",
        "taskd queue resume q; ADVICE; taskd retry last 2>/dev/null",
    ),
    "a long command in a sweep": Case(
        'seq 20000 >n; taskd submit --array 1-2 echo {} "$(<n)"',
        "the rest into a file",
        "taskd submit --array 1-2 --send n --wait grep -x {} n",
    ),
    "placeholder in shell line": Case(
        "taskd submit --each n=1 --shell 'echo $n {n}'",
        "literal braces, use (.*)",
        "taskd submit --each n=1 --wait --shell 'echo $n ADVICE' && taskd logs last.1 | grep -x '1 {n}'",
    ),
    "many numbers with a step": Case(
        "taskd submit --array 1-70000:2 --dry-run echo {}",
        "step: use (.*)",
        "taskd submit ADVICE n=1-70000:2 --dry-run echo {n} 2>&1 | grep 35,000",
    ),
    "a grid for a handler": Case(
        "taskd submit --type double --each n=21",
        "params with (.*)",
        """echo '{"n": 21}' | taskd submit --type double ADVICE - --wait && taskd results last | grep -w 42""",
    ),
    "braces in JSON": Case(
        """taskd submit --array 1-2 echo '"a": {}'""",
        "literal braces, use (.*)",
        """taskd submit --array 1-2 --wait echo '"a": ADVICE' && taskd logs last.1 | grep ': {}'""",
    ),
    "lines from a terminal": Case(
        "script -qec 'taskd submit --each-line - echo {}'",
        "one line per task, then Ctrl-D",
        r"printf 'a\nb\n\4' | script -qec 'taskd submit --each-line - --wait echo {}' | grep -o '2 succeeded'",
    ),
    "an empty line": Case(
        r"printf '7\n\n7' >FILE; taskd submit --each-line FILE echo {}",
        r"skip it: (.*) \.\.\.",
        "ADVICE --wait test {} = 7",
    ),
    "stdin used twice": Case(
        "echo 7 | taskd submit --each-line - --input - grep {}",
        "a file for (.*)",
        "echo 7 >in; echo 7 | taskd submit --each-line - ADVICE in --wait grep {}",
    ),
    "an array in run": Case(
        SIM + "taskd run --array 1-3 ./sim",
        "the output: +(.*)",
        """line='ADVICE'; eval "${line/300/3}" | grep 'ran 3'""",
    ),
    "GNU parallel --jobs": Case(
        SIM + "echo a >FILE; taskd submit --jobs 8 ./sim", "concurrently: +(.*)", "ADVICE && taskd wait last"
    ),
    "Slurm --ntasks": Case(
        SIM + "taskd run --ntasks 4 ./sim",
        "--cpus 4; for several tasks: +(.*)",
        "ADVICE && taskd wait last && taskd run --cpus 4 ./sim",
    ),
    "values with spaces between": Case(
        "taskd submit --each n=1 2 -- echo {n}", "with commas", "taskd submit --each n=1,2 --wait -- echo {n}"
    ),
    "descending range": Case(
        "touch f{1..400}; taskd submit --array 4-1 --send f{} cat f{}",
        r"such as (\S+)",
        "taskd submit --array ADVICE --send f{} --dry-run cat f{}",
    ),
    "parameter unused in shell line": Case(
        "taskd submit --each n=7 --shell true",
        r"has no (\S+),",
        "taskd submit --each n=7 --wait --shell 'test ADVICE = 7'",
    ),
    "a name that is not UTF-8": Case(
        r"touch $'\xff.in'; taskd submit --each 'f=*.in' cat {f}",
        "rename it",
        "mv *.in a.in; taskd submit --each 'f=*.in' --wait cat {f}",
    ),
    "bash-style range": Case(
        "taskd submit --each n=1..5 --dry-run echo {n}",
        r"as in (\S+) or (\S+)",
        "taskd submit --each n=ADVICE --dry-run echo {n} 2>&1 | grep -E '(5|11) tasks'",
    ),
}
SCHEDULES = {
    "a large schedule": Case(
        'seq 20000 >n; taskd schedule add large --every 9d echo "$(<n)"{1..3}',
        "the rest into a file",
        "taskd schedule add large --every 9d --send n cat n",
    ),
    "a schedule without a name": Case(
        "taskd schedule add --every 9d", "needs a name. Example: (.*)", "ADVICE && taskd schedule remove nightly"
    ),
    "cron in submit": Case(
        "taskd submit --cron x true", "a schedule: +(.*)", "ADVICE && taskd schedule remove nightly"
    ),
    "a pattern without quotes": Case(
        "taskd schedule add bare --cron 0 3 1 6 1 true",
        "whole pattern in quotes",
        "taskd schedule add bare --cron '0 3 1 6 1' true",
    ),
    "cron step too large": Case(
        "taskd schedule add step --cron '*/90 * * * *' true",
        "support: use (.*)",
        "taskd schedule add step ADVICE 90m true && taskd schedule remove step",
    ),
    "an unknown zone": Case(
        "TZ=XYZ-1:23 taskd schedule add odd --cron '0 3 1 6 *' true",
        r"such as (\S+)",
        "TZ=XYZ-1:23 taskd schedule add odd --cron '0 3 1 6 *' --zone ADVICE true",
    ),
}
RETURNS_M = "taskd run --fetch m touch m; "
FILES = {
    "deleted files of an earlier task": Case(
        "taskd run --fetch m --shell 'head -c 99999 /dev/urandom >m'; taskd clean last; "
        "taskd run --after last --after-files true",
        "again first: (.*)",
        "ADVICE --wait && taskd run --after last --after-files find inputs/ | grep /m",
    ),
    "dependencies with same name": Case(
        "made() { taskd submit --name same --fetch m touch m; }; taskd run --after $(made),$(made) --after-files true",
        "names with (.*)",
        "for name in x y; do taskd submit ADVICE $name --fetch m touch m; done; "
        "taskd run --after x,y --after-files ls inputs/{x,y}/m",
    ),
    "earlier files in another directory": Case(
        RETURNS_M + "taskd run --after last --after-files --cwd / true",
        "omit `cwd`",
        "taskd run --after last --after-files ls inputs",
    ),
    "data that is called inputs": Case(
        RETURNS_M + "mkdir inputs; taskd run --after last --after-files --data inputs true",
        "rename it",
        "mv inputs d; taskd run --after last --after-files --data d ls d inputs",
    ),
    "input file collides with dependency files": Case(
        "taskd run --name first --fetch m touch m; mkdir -p inputs/first; touch inputs/first/a; "
        "taskd run --after first --after-files --send inputs true",
        "rename one",
        "mv inputs/{first,own}; taskd run --after first --after-files --send inputs ls inputs/{own/a,first/m}",
    ),
    "an ignored directory for output": Case(
        "mkdir out; touch out/old; echo out >.taskdignore; taskd run --send . cp -t out .taskdignore",
        r"or (--fetch \S+) if it writes",
        "taskd run --send . ADVICE cp -t out .taskdignore && ls out/.taskdignore",
    ),
    "parameter creates hidden directory": Case(
        "taskd submit --each v=. --fetch m --wait --shell 'echo $v >m'; taskd fetch last --to 'o/{v}x'",
        r"would become .*: use (\S+)",
        "taskd fetch last --to 'o/ADVICEx' && ls o/1x/m",
    ),
    "output that cannot be written": Case(
        "taskd run echo 7 >/dev/full", "`(.*)` has its output", "ADVICE last | grep 7"
    ),
    "CRLF line endings": Case(
        r"printf 'true\r\n' >s; taskd run --send s sh s",
        "with LF line endings",
        "echo true >s; taskd run --send s sh s",
    ),
    "a pattern that the shell has expanded": Case(
        "touch a.x b.x; taskd run --fetch *.x -- touch c.x",
        "pattern in quotes",
        "taskd run --fetch '*.x' -- touch c.x && ls c.x",
    ),
    "a pattern to send": Case(
        "mkdir d; touch d/{a,b}; taskd run --send 'd/*' true",
        "repeat it, or send the directory",
        "taskd run --send d/a --send d/b ls d/a d/b && taskd run --send d ls d/a d/b",
    ),
    "files above a sweep": Case(
        "mkdir d; touch f1; cd d; taskd submit --array 1 --send ../f{} cat ../f{}",
        "a directory above the files",
        "taskd submit --array 1 --send f{} --wait cat f{}",
    ),
    "the whole directory for one task": Case(
        "touch m; taskd submit --each d=. --send {d} ls {d}/m",
        "pass (.*)",
        "taskd submit --each d=. ADVICE --wait ls {d}/m",
    ),
    "a file of a task that is also data": Case(
        "mkdir d; touch d/1; taskd submit --array 1 --data d --send d/{} cat d/{}",
        "only once",
        "taskd submit --array 1 --data d --wait cat d/{}",
    ),
    "per-task file collides with shared file": Case(
        "mkdir d; touch f1 d/f1; cd d; taskd submit --array 1 --send ../f1 --send f{} cat f{}",
        "rename one",
        "mv f1 g; cd d; taskd submit --array 1 --send ../g --send f{} --wait cat g f{}",
    ),
    "parameter escapes destination": Case(
        "taskd submit --each v=../a.x --fetch m --wait --shell 'echo $v >m'; taskd fetch last --to 'o/{v}'",
        r"in --to: use (\S+)",
        "taskd fetch last --to 'o/ADVICE' && ls o/1/m",
    ),
    "symlink escapes data directory": Case(
        "mkdir -p top/d; touch top/t; ln -s ../t top/d/l; taskd run --data top/d cat d/l",
        r"pass (\S+) a directory that also contains the target",
        "taskd run ADVICE top cat top/d/l",
    ),
    "symlink escapes input directory": Case(
        "mkdir here d; touch t; ln -s ../t d/l; cd here; taskd run --send ../d true",
        r"with a copy, or exclude it in (\S+)",
        "echo l >d/ADVICE; cd here; taskd run --send ../d true",
    ),
    "input files with same name": Case(
        "mkdir here a b; touch {a,b}/f; cd here; taskd run --send ../a/f --send ../b/f true",
        "send their directories",
        "cd here; taskd run --send ../a --send ../b cat a/f b/f",
    ),
    "a retry on another machine": Case(
        "echo false >s; XDG_CACHE_HOME=$PWD/c XDG_STATE_HOME=$PWD/c taskd run --send s sh s; echo true >s; "
        "taskd retry last",
        "have changed, submit again",
        "taskd run --send s sh s",
    ),
    "an attempt without patterns": Case(
        "taskd run --send . --shell 'echo >m'; taskd fetch last --attempt 1",
        "the patterns of its files",
        "taskd fetch last --attempt 1 m && ls m",
    ),
    "one checkpoint for a sweep": Case(
        "touch m; taskd submit --array 1-2 --send . --resume --fetch m true {}",
        r"list it in (\S+)",
        "echo m >ADVICE; taskd submit --array 1-2 --send . --resume --fetch m --wait --shell 'test ! -e m && touch m'",
    ),
    "data directories with same name": Case(
        "mkdir -p here {a,b}/d; cd here; taskd run --data ../a/d --data ../b/d true",
        "rename one",
        "mv b/d b/e; cd here; taskd run --data ../a/d --data ../b/e ls d e",
    ),
    "data that is also sent": Case(
        "mkdir d; taskd run --data d --send d true",
        r"in both (\S+) and (\S+): specify it only once",
        "taskd run ADVICE d ls d",
    ),
    "many braces": Case(
        "taskd run --fetch 'm{1..99999}' touch m1",
        r"wildcard such as (\S)",
        "taskd run --fetch 'mADVICE' touch m1 && ls m1",
    ),
    "program missing on worker": Case(
        SIM + "taskd run --cwd / ./sim",
        r"full path, or send it with (--\w+)",
        "taskd run --cwd / $PWD/sim && taskd run ADVICE sim ./sim",
    ),
    "a result that cannot be written": Case(
        "export XDG_CACHE_HOME=$PWD/cache; ulimit -f 9; taskd run --fetch m --to 'a b' --shell 'seq 9999 >m'",
        "try again: (.*)",
        "XDG_CACHE_HOME=$PWD/cache ADVICE && grep 9999 'a b/m'",
    ),
    "a backup into a directory": Case("taskd backup d/", "such as (.*)", "taskd backup ADVICE && test -s ADVICE"),
    "a backup of a worker": Case("taskd backup b --socket $WORKER", "where a scheduler runs", "taskd backup b"),
}
CASES = USAGE | SECRETS | SWEEPS | SCHEDULES | FILES


@pytest.mark.parametrize("name", CASES)
def test_fix_suggested_in_cli_error_message_works(bash: Bash, name: str) -> None:
    assert_advice_fixes(CASES[name], bash)
