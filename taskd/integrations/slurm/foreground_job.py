"""srun outside a job: submits a job that runs the same srun, and prints its output until it finishes."""

import json
import os
import select
import shlex
import signal
import stat
import sys
from collections.abc import Sequence
from types import FrameType

from taskd.client import endpoints
from taskd.client.output_stream import follow_output
from taskd.client.request import Json
from taskd.client.result_stream import wait_for_result
from taskd.client.transport import Transport
from taskd.errors import InvalidRequest
from taskd.integrations.slurm import environment, job_submission
from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm.connection import connect
from taskd.integrations.slurm.mail import notification_fields
from taskd.integrations.slurm.parser import OptionValues, read_variables

SILENCE_S = 1.0  # After this long without output, srun checks whether the job is still pending.
INPUT_WAIT_S = 2.0  # A pipe that is idle for this long is not treated as input. ssh and cron leave such pipes open.
INPUT_BYTES_MAX = 16 << 20


def run_as_job(cli_options: OptionValues, arguments: Sequence[str], command: Sequence[str]) -> int:
    """Submit a job that runs srun with the same `arguments`, relay its output or terminal, and return its exit code.

    The job is cancelled if this process is interrupted, or if its output pipe is closed.
    """
    variables = environment.inheritable_variables(os.environ)
    options = read_variables(opt.SRUN_VARIABLES_OUTSIDE_JOB, variables, cli_options)
    options.update(cli_options, opt.ALTERNATIVES)
    has_terminal = bool(options.get(opt.PTY))
    task = _build_task(options, command, has_terminal=has_terminal)
    if has_terminal:
        script = f"#!/bin/bash\nexec {shlex.join(['srun', *arguments])} </dev/tty\n"
    else:
        script = _build_script(arguments, b"" if opt.INPUT in options else _read_input())
    job = job_submission.build_input(options, script, (), variables)

    for signal_number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(signal_number, _interrupt)
    with connect() as transport:
        task = job_submission.add_singleton_dependencies(transport, task, options)
        job_submission.check_schedulable(transport, task, "srun")
        if immediate_s := options.get(opt.IMMEDIATE):
            task["deadline"] = immediate_s
        task_id, job_number = job_submission.submit(transport, task | notification_fields(options, "srun"), job)
        try:
            is_complete = True
            if has_terminal:
                from taskd.client.interactive.task_terminal import use_task_terminal

                use_task_terminal(transport, task_id, lambda text: print(f"srun: {text}", file=sys.stderr, flush=True))
            else:
                is_complete = _print_output(transport, task_id, job_number, is_quiet=bool(options.get(opt.QUIET)))
            result = wait_for_result(transport, task_id)
        except KeyboardInterrupt, BrokenPipeError:
            transport.request(endpoints.cancel_once(task_id))
            print(f"srun: job {job_number} was cancelled", file=sys.stderr, flush=True)
            raise

    has_exited_nonzero = result["state"] == "failed" and result["exit_code"]
    if result["state"] != "succeeded" and not has_exited_nonzero:
        state = result["state"].replace("_", " ")
        print(f"srun: error: job {job_number}: {state}. {result['reason']}".rstrip(". "), file=sys.stderr)
    return job_submission.exit_code(result) or (0 if is_complete else 1)


def _build_task(options: OptionValues, command: Sequence[str], *, has_terminal: bool) -> Json:
    """Build the task for a foreground job: like sbatch's, but never retried if its worker is lost."""
    name = options.text(opt.JOB_NAME) or os.path.basename(command[0])
    task = job_submission.build_task(options, name, command)
    task["on_lost"] = "fail"  # Output must not be printed twice.
    if opt.CPUS_PER_TASK in options:
        task["env"]["SRUN_CPUS_PER_TASK"] = options.text(opt.CPUS_PER_TASK)
    if has_terminal:
        task["terminal"] = True
        if not task["timeout"] and opt.TIME not in options:
            del task["timeout"]  # Use the default for terminal tasks.
    return task


def _interrupt(signal_number: int, frame: FrameType | None) -> None:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that the job is cancelled."""
    raise KeyboardInterrupt


def _read_input() -> bytes:
    """Read all of standard input if it is a file or a pipe with data; otherwise return b""."""
    try:
        mode = os.fstat(0).st_mode
    except OSError:
        return b""
    if stat.S_ISCHR(mode):
        return b""
    if not select.select([0], [], [], INPUT_WAIT_S)[0]:
        job_submission.warn("srun", "nothing arrived on standard input, so the job gets none. To send it, use a file")
        return b""
    data = sys.stdin.buffer.read(INPUT_BYTES_MAX + 1)
    if len(data) > INPUT_BYTES_MAX:
        raise InvalidRequest("the standard input is larger than 16 MiB: save it to a file and pass --input=FILE")
    return data


def _build_script(arguments: Sequence[str], standard_input: bytes) -> str:
    """Return a job script that runs srun with these arguments and this input."""
    from base64 import encodebytes

    step = shlex.join(["srun", *arguments])
    if not standard_input:
        return f"#!/bin/bash\nexec {step}\n"
    return f"#!/bin/bash\nexec {step} < <(base64 -d <<'END.'\n{encodebytes(standard_input).decode()}END.\n)\n"


def _print_output(transport: Transport, task_id: str, job_number: int, *, is_quiet: bool) -> bool:
    """Print the job's output until it finishes, explaining once why it is pending. Return False if output was lost."""
    files = {"stdout": sys.stdout.buffer, "stderr": sys.stderr.buffer}
    should_explain = not is_quiet
    is_complete = True
    for chunk in follow_output(transport, task_id, list(files), silence_s=SILENCE_S):
        if chunk is not None:
            if chunk.missing:
                job_submission.warn("srun", f"{chunk.missing:,} bytes of output are missing: pass --output=FILE")
                is_complete = False
            files[chunk.stream].write(chunk.data)
            files[chunk.stream].flush()
        elif should_explain:
            explanation = json.loads(transport.request(endpoints.explain(task_id)))
            if explanation["state"] in ("queued", "waiting", "scheduled"):
                print(f"srun: job {job_number} queued and waiting: {explanation['text']}", file=sys.stderr, flush=True)
            elif explanation["state"] == "assigned":
                continue  # Its worker may still reject it.
        should_explain = False
    return is_complete
