"""srun inside a job: runs a command on this machine, once or several times, and passes signals on."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence

from taskd.errors import InvalidRequest
from taskd.exec_wrapper import spawn
from taskd.slurm import syntax
from taskd.slurm.job import STEPS, streams

# Beyond those of sbatch.
SRUN = """accel-bind= cpu-bind= exact immediate,I? jobid= kill-on-bad-exit,K? label,l mpi= multi-prog preserve-env,E pty
overlap relative,r= resv-ports? task-epilog= task-prolog= unbuffered,u whole"""
LABEL = '"$@" 2>&1 | sed -u "s/^/$0: /"'


def srun(args: Sequence[str]) -> int:
    """Run the command; returns the greatest exit code."""
    options, command = syntax.parse(args, f"{syntax.SBATCH} {SRUN}", stops=True)
    environ, running, code = os.environ, dict[int, int](), 0
    if "SLURM_JOB_ID" not in environ or "TASKD_TASK_DIR" not in environ:
        raise InvalidRequest("srun works inside a job. Outside, use: taskd run -- COMMAND")
    if not command or options["multi-prog"] or options["nodes"].partition("-")[0] not in ("", "1"):
        raise InvalidRequest("srun runs one command on one machine: srun -n 4 COMMAND")
    with open(f"{environ['TASKD_TASK_DIR']}/{STEPS}", "a") as steps:
        steps.write(f"{os.getpid()}\n")
    os.chdir(options["chdir"] or ".")
    count = environ["SLURM_NTASKS"] = options["ntasks"] or environ.get("SLURM_NTASKS", "1")
    for task in range(int(count)):
        environ["SLURM_PROCID"] = environ["SLURM_LOCALID"] = str(task)
        files = streams(options["output"], options["error"], appends=options["open-mode"][:1] == "a", task=task)
        actions = [(os.POSIX_SPAWN_DUP2, file.fileno(), number) for number, file in files.items()]
        label = ["bash", "-o", "pipefail", "-c", LABEL, str(task)] if options["label"] else []
        running[spawn([*label, *command], actions, setpgroup=0)] = task  # It gets signals for the job through us alone.
    while running:
        number = signal.sigwait(signal.valid_signals())
        for pid, task in tuple(running.items()):
            if number != signal.SIGCHLD:
                os.killpg(pid, number)
            elif (ended := os.waitpid(pid, os.WNOHANG))[0]:
                del running[pid]
                status = os.waitstatus_to_exitcode(ended[1])
                code = max(code, status, 128 - status if status < 0 else 0)
                if status:
                    how = f"Exited with exit code {status}" if status > 0 else signal.strsignal(-status)
                    print(f"srun: error: {os.uname().nodename}: task {task}: {how}", file=sys.stderr)
    return code
