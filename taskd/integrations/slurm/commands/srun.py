"""srun: runs a step inside a job. Outside a job, submits a job for the step and prints its output."""

import os
from collections.abc import Sequence

from taskd.errors import InvalidRequest
from taskd.integrations.slurm import options as opt

COMMAND = opt.SRUN


def run(arguments: Sequence[str]) -> int:
    """Run the command as a step of the current job, or else as a new job. Return its exit code."""
    options, command = COMMAND.parse(arguments)
    if not command:
        raise InvalidRequest("no command given. Example: srun -n 4 hostname")
    if ":" in command:
        raise InvalidRequest("heterogeneous steps are not supported: use one srun per program, or use mpirun")
    if options.get(opt.PTY):
        from taskd.client.interactive.terminal import has_terminal

        if not has_terminal():
            raise InvalidRequest(
                "--pty needs a terminal: remove the option, or run the command in the foreground of a terminal"
            )
    current_job_id = os.environ.get("SLURM_JOB_ID") if "TASKD_TASK_DIR" in os.environ else None
    if options.get(opt.JOB_ID) not in (None, current_job_id):
        raise InvalidRequest("--jobid: a step can only be started from inside its job, so put srun in the script")
    if current_job_id is None:
        from taskd.integrations.slurm.foreground_job import run_as_job

        return run_as_job(options, arguments, command)
    from taskd.integrations.slurm.step import run_step

    return run_step(options, command)
