"""Tests the advice from the Slurm-compatible commands by following it in a shell."""

import pytest

from tests.support.advice import Bash, Case, assert_advice_fixes

FINISHED = "sbatch --parsable -W --wrap true >id; "
PENDING = "sbatch --parsable -J later -b now+1hour --wrap true >id; "
RUNNING = "mkfifo up; sbatch --parsable --wrap 'echo $$ >up; exec sleep 60' >id; cat up >pid; "
IS_CANCELLED = " && sacct -j $(<id) | grep CANCELLED"
ADDRESS = """umask 077; mkdir -p settings/taskd; echo 'notify = "json://127.0.0.1:1"' >settings/taskd/client.toml; """
CASES = {
    "sacct as JSON": Case(
        FINISHED + "sacct --json",
        "run (.*), or use --parsable2",
        "ADVICE | grep succeeded && sacct --parsable2 | grep '|COMPLETED'",
    ),
    "the script in sacct": Case(
        r"printf '#!/bin/sh\necho 7' >job; sbatch --parsable job >id; sacct --batch-script",
        "file listed by (.*)",
        "grep 'echo 7' \"$(ADVICE $(<id) | sed -n 's/.*Command=//p')\"",
    ),
    "a step in sacct": Case(FINISHED + "sacct -j $(<id).0", "specify only the job", "sacct -j $(<id) | grep COMPLETED"),
    "a line without quotes": Case(
        "sbatch --wrap echo 7", "quote the whole command line", "sbatch -W -o out --wrap 'echo 7' && grep 7 out"
    ),
    "a large script": Case(
        r"seq 900000 >data; printf '#!/bin/sh\nwc -l <<END\n' | cat - data | sbatch",
        "data into a separate file",
        r"printf '#!/bin/sh\nwc -l <data' | sbatch -W -o out && grep 900000 out",
    ),
    "interactive scancel": Case(
        PENDING + "scancel -i --me", r"jobs with (\w+) first", "scancel $(ADVICE -h -o %i)" + IS_CANCELLED
    ),
    "scancel --wckey": Case(PENDING + "scancel --wckey=k", "jobs by (.*)", "scancel ADVICE later" + IS_CANCELLED),
    "scancel of a step": Case(PENDING + "scancel $(<id).0", "specify the whole job", "scancel $(<id)" + IS_CANCELLED),
    "scancel of a name": Case(PENDING + "scancel later", "number that sbatch printed", "scancel $(<id)" + IS_CANCELLED),
    "an update": Case(
        PENDING + "scontrol update job=$(<id) StartTime=now",
        "submit it again. For machines, see (.*)",
        "scancel $(<id) && sbatch -W --wrap true && ADVICE | grep drain",
    ),
    "a hold": Case(
        "scontrol hold 1",
        "with: (.*) NAME",
        "ADVICE held && taskd explain $(sbatch --parsable -p held --wrap true) | grep paused",
    ),
    "a release": Case(
        "taskd queue pause q; scontrol release $(sbatch --parsable -p q --wrap true)",
        "with: (.*) NAME",
        "ADVICE q && taskd wait last",
    ),
    "a suspension": Case(
        RUNNING + "scontrol suspend $(<id)",
        "run (.*) JOB",
        "ADVICE $(<id) && until grep stopped /proc/$(<pid)/status; do sleep 0.1; done && kill -KILL $(<pid)",
    ),
    "scontrol resume": Case(
        RUNNING + "kill -STOP $(<pid); scontrol resume $(<id)",
        "run (.*) JOB",
        "ADVICE $(<id) && until grep sleeping /proc/$(<pid)/status; do sleep 0.1; done && scancel $(<id)",
    ),
    "a copy of the script": Case(
        "scontrol write batch_script", "with: (.*)", "sbatch -W --wrap 'ADVICE' && grep ^cp FILE"
    ),
    "a ping": Case("scontrol ping", "run (.*)", "ADVICE | grep worker1"),
    "an unknown action": Case("scontrol top", r"run (scontrol show) job\|node", "ADVICE node | grep worker1"),
    "an unknown thing to show": Case(
        "scontrol show x", r"run scontrol show (\w+)\|(\w+)\|(\w+)\|", "scontrol show ADVICE"
    ),
    "no hosts": Case("scontrol show hostnames", "such as (.*)", "scontrol show hostnames ADVICE | grep -x lab4"),
    "too many hosts": Case(
        "scontrol show hostnames n[1-999999]",
        r"at most (\S+) hosts",
        "scontrol show hostnames n[1-$(tr -d , <<<ADVICE)] >hosts",
    ),
    "sinfo repeatedly": Case(
        "sinfo -i 1", "run (.*)", "ADVICE >screen & until grep PARTITION screen; do sleep 0.1; done; kill $!"
    ),
    "sinfo as JSON": Case("sinfo --json", "run (.*)", """ADVICE | grep '"worker1"'"""),
    "an argument of sinfo": Case("sinfo gpu", "option: see (.*)", "ADVICE | grep -e --partition"),
    "squeue repeatedly": Case(
        "squeue -i 1", "run (.*)", "ADVICE >screen & until grep JOBID screen; do sleep 0.1; done; kill $!"
    ),
    "steps in squeue": Case("squeue --steps", "remove the option", "squeue"),
    "squeue as JSON": Case(
        PENDING + "squeue --json",
        "run (.*), or choose columns with --Format",
        """ADVICE | grep '"later"' && squeue --Format name | grep later""",
    ),
    "licenses in squeue": Case("squeue --licenses=a", "remove the option", "squeue"),
    "an unknown state": Case("squeue -t x", r"such as (\w+), (\w+) and (\w+), or (\w+)", "squeue -t ADVICE"),
    "srun alone": Case("srun", "Example: (.*)", "test $(ADVICE | wc -l) = 4"),
    "heterogeneous step": Case("srun true : true", "one srun per program", "sbatch -W --wrap 'srun true && srun true'"),
    "srun without a terminal": Case("srun --pty echo 7", "remove the option", "srun echo 7 | grep 7"),
    "a step from outside": Case(
        "srun --jobid=1 true", "put srun in the script", "sbatch -W --wrap 'srun --jobid=$SLURM_JOB_ID true'"
    ),
    "a removed directory": Case(
        "mkdir d; cd d; rmdir ../d; sbatch --wrap true", "change to another directory", "sbatch -W --wrap true"
    ),
    "stdin never closes": Case("mkfifo pipe; srun cat <>pipe", "use a file", "echo 7 >in; srun cat <in | grep 7"),
    "a large input of srun": Case(
        "truncate -s 17000000 FILE; srun wc -c <FILE", "pass (.*)", "srun ADVICE wc -c | grep 17000000"
    ),
    "a partition for GPUs": Case(
        "sbatch -p gpu --wrap true", "add (.*)", "sbatch -W -p gpu ADVICE --wrap 'test $CUDA_VISIBLE_DEVICES -ge 0'"
    ),
    "mail at the start": Case(
        ADDRESS + "sbatch --mail-type=BEGIN --wrap true",
        r"Use (\w+) or (\w+)",
        'test -z "$(sbatch -Q -b now+1hour --mail-type=ADVICE --wrap true 2>&1)"',
    ),
    "an unknown kind of mail": Case(
        ADDRESS + "sbatch --mail-type=x --wrap true",
        r"use (\w+), (\w+), (\w+) or (\w+)",
        'test -z "$(sbatch -Q -b now+1hour --mail-type=ADVICE --wrap true 2>&1)"',
    ),
    "an unknown limit": Case(
        "sbatch --propagate=x",
        r"use (\w+), NONE, or some of (.*)",
        "ulimit -Sn 321; sbatch -W --propagate=ADVICE --wrap 'test $(ulimit -n) = 321'",
    ),
    "a burst buffer": Case(
        "touch in; sbatch --bb=in", "copy the files in the script", "sbatch -W --wrap 'cp in $TMPDIR'"
    ),
    "a file for burst buffers": Case(
        "touch in; sbatch --bbf=f", "copy the files in the script", "sbatch -W --wrap 'cp in $TMPDIR'"
    ),
    "a held job": Case(
        "sbatch --hold",
        r"pass (\S+)TIME",
        "squeue -j $(sbatch --parsable ADVICEtomorrow --wrap true) | grep BeginTime",
    ),
    "invalid begin time": Case(
        "sbatch -b soon", r"such as (\S+), (\S+), (\S+) or (\S+)", "sbatch --test-only -b ADVICE --wrap true"
    ),
    "a license": Case(
        "sbatch -L a",
        r"pass --partition=NAME, after: (.*) N\b",
        "ADVICE 1 && sbatch -W -a 1-2 --partition=NAME --wrap 'mkdir lock && sleep 0.2 && rmdir lock'",
    ),
    "another user": Case(
        "sbatch --uid=$UID", "remove the option and submit as that user", r'sbatch -W --wrap "test \$(id -u) = $UID"'
    ),
    "another group": Case(
        "srun --gid=$(id -gn) echo 7",
        "the command as (.*)",
        'eval "srun $(sed "s/GROUP/$(id -gn)/; s/COMMAND/echo 7/" <<<"ADVICE")" | grep 7',
    ),
    "a prolog": Case("srun --prolog=p true", "in the script, before srun", "sbatch -W --wrap 'touch m; srun rm m'"),
    "an epilog": Case("srun --epilog=p true", "in the script, after srun", "sbatch -W --wrap 'srun touch m; rm m'"),
    "a prolog of each task": Case(
        "srun --task-prolog=p true",
        "runs that program and then the command",
        """echo 'echo a; "$@"' >s; test $(srun -n2 sh s echo b | wc -l) = 4""",
    ),
    "an epilog of each task": Case(
        "srun --task-epilog=p true",
        "runs the command and then that program",
        """echo '"$@"; echo b' >s; test $(srun -n2 sh s echo a | wc -l) = 4""",
    ),
    "several programs": Case(
        "srun --multi-prog f", "program by (.*)", "echo 'touch mADVICE' >s; srun -n2 sh s && ls m0 m1"
    ),
    "srun --het-group": Case("srun --het-group=0 true", "remove the option", "srun true"),
    "srun --test-only": Case(
        "srun --test-only echo 7", "run (.*)", """eval "$(sed 's/COMMAND/echo 7/' <<<"ADVICE")" | grep accepted"""
    ),
    "a program outside of PATH": Case("mkdir d; cp /bin/true d/own; srun own", "specify a path", "srun d/own"),
    "fewer tasks in a step": Case(
        "sbatch -W -n2 -o out --wrap 'srun --ntasks-per-node=1 echo'; cat out",
        "pass (.*)",
        "sbatch -W -n2 -o out --wrap 'srun ADVICE echo' && test $(wc -l <out) = 1",
    ),
    "a step with more GPUs": Case(
        "sbatch -W -o out --wrap 'srun -G1 true'; cat out", r"raise (\S+)", "sbatch -W ADVICE=1 --wrap 'srun -G1 true'"
    ),
    "a step with more memory": Case(
        "sbatch -W --mem=100 -o out --wrap 'srun --mem=200 true'; cat out",
        r"raise (\S+)",
        "sbatch -W ADVICE=200 --wrap 'srun --mem=200 true'",
    ),
    "a GPU outside of the step": Case(
        "srun -G2 --gpu-bind=map_gpu:2 true", r"from (\d) to (\d)", "srun -G2 --gpu-bind=map_gpu:ADVICE true"
    ),
    "a step on another machine": Case(
        "sbatch -W -o out --wrap 'srun -w other true'; cat out", "remove --nodelist", "sbatch -W --wrap 'srun true'"
    ),
    "step that cannot start immediately": Case(
        r"""mkfifo up; printf '#!/bin/sh\nsrun sh -c "echo >up; """
        r"""cat up" & cat up\nsrun -I $1 touch m\necho >up' >job; sbatch -W -o out job; cat out""",
        "or add (.*)",
        "sbatch -W job ADVICE && test -e m",
    ),
    "a huge array": Case(
        "sbatch -a 1-2000000 --wrap true",
        r"at most (\S+) tasks: split it",
        "n=$(tr -d , <<<ADVICE); sbatch --test-only -a $((n + 1))-$((2 * n)) --wrap true",
    ),
    "the commands of another Slurm": Case(
        "echo other >sbatch; taskd slurm install .", "a separate directory", "taskd slurm install own && own/sinfo"
    ),
}


@pytest.mark.parametrize("name", CASES)
def test_fix_suggested_in_slurm_command_error_message_works(bash: Bash, name: str) -> None:
    assert_advice_fixes(CASES[name], bash)
