"""sbatch: submits a job script."""

import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from taskd.client.request import Json
from taskd.client.result_stream import wait_for_result
from taskd.client.transport import Transport
from taskd.errors import InvalidRequest
from taskd.integrations.slurm import environment, job_submission
from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm.connection import connect
from taskd.integrations.slurm.header import read_header
from taskd.integrations.slurm.job_ids import JobId
from taskd.integrations.slurm.job_input import ERROR_VARIABLE, INPUT_VARIABLE, OUTPUT_VARIABLE, JobInput
from taskd.integrations.slurm.mail import notification_fields
from taskd.integrations.slurm.parser import OptionValues

COMMAND = opt.SBATCH
SCRIPT_BYTES_MAX = 4 << 20  # same as Slurm's max_script_size


class JobScript(NamedTuple):
    """A job script. `path` is its absolute path, or the default job name if it is not a file."""

    text: str
    path: str
    arguments: Sequence[str]


def run(arguments: Sequence[str]) -> int:
    """Submit a job script and print its number. Return 0, or the job's exit code with --wait."""
    cli_options, positionals = COMMAND.parse(arguments)
    script = _read_script(cli_options, positionals)
    options = merge_options(script.text, cli_options, os.environ)
    task, job = build_job(script, options, os.environ)
    with connect() as transport:
        task = job_submission.add_singleton_dependencies(transport, task, options)
        job_submission.check_schedulable(transport, task, COMMAND.name)
        if options.get(opt.TEST_ONLY):
            print("sbatch: the job would be accepted")
            return 0
        task_id, number = job_submission.submit(transport, task | notification_fields(options, COMMAND.name), job)
        if options.get(opt.PARSABLE):
            print(number, flush=True)
        elif not options.get(opt.QUIET):
            print(f"Submitted batch job {number}", flush=True)
        if options.get(opt.WAIT):
            return _wait_for_exit_code(transport, task_id, number, is_array=opt.ARRAY in options)
    return 0


def _wait_for_exit_code(transport: Transport, task_id: str, number: int, *, is_array: bool) -> int:
    """Wait for the job to finish and return its exit code. For an array, return the highest code of its tasks."""
    code = job_submission.exit_code(wait_for_result(transport, task_id))
    if not (code and is_array):
        return code
    from taskd.integrations.slurm.jobs import JobFilter, find_jobs

    return max(code, *(job.exit_code or 0 for job in find_jobs(transport, JobFilter([JobId(number, None, "")]))), 0)


def _read_script(options: OptionValues, positionals: Sequence[str]) -> JobScript:
    """Read the job script from --wrap, the file given as the first argument, or else standard input."""
    if opt.WRAP in options:
        if positionals:
            raise InvalidRequest("--wrap takes no script and no arguments: quote the whole command line")
        return JobScript(f"#!/bin/sh\n{options.text(opt.WRAP)}\n", "wrap", ())
    with open(positionals[0] if positionals else 0, encoding="utf-8", errors="surrogateescape", newline="") as file:
        text = file.read(SCRIPT_BYTES_MAX + 1)
    if len(text) > SCRIPT_BYTES_MAX:
        raise InvalidRequest("the script is larger than 4 MiB: move its data into a separate file")
    return JobScript(text, os.path.abspath(positionals[0]) if positionals else "sbatch", positionals[1:])


def merge_options(script: str, cli_options: OptionValues, environ: Mapping[str, str]) -> OptionValues:
    """Merge the options from the script, the environment and the command line, in increasing precedence.

    Raises InvalidRequest.
    """
    options, foreign_directive = read_header(script)
    options.update(COMMAND.from_environment(environ, cli_options), opt.ALTERNATIVES)
    options.update(cli_options, opt.ALTERNATIVES)
    if foreign_directive and not options.get(opt.IGNORE_PBS):
        advice = "rewrite them as #SBATCH lines, or add --ignore-pbs"
        if "\n#SBATCH" not in script:
            raise InvalidRequest(f"the script's {foreign_directive} lines are not supported: {advice}")
        job_submission.warn(COMMAND.name, f"the script's {foreign_directive} lines have no effect: {advice}")
    return options


def build_job(script: JobScript, options: OptionValues, environ: Mapping[str, str]) -> tuple[Json, JobInput]:
    """Build the task to submit and the job wrapper's input. Raises InvalidRequest."""
    name = options.text(opt.JOB_NAME) or os.path.basename(script.path)
    program = script.path if os.path.isabs(script.path) else name
    task = job_submission.build_task(options, name, [program, *script.arguments])
    if directory := options.get(opt.CHDIR):
        task["cwd"] = os.path.abspath(directory)
        if not os.path.isdir(directory):
            job_submission.warn(
                COMMAND.name, f"--chdir: {directory} does not exist here. If no worker has it, the job fails"
            )
    output = options.text(opt.OUTPUT) or ("slurm-%A_%a.out" if opt.ARRAY in options else "slurm-%j.out")
    task["env"][OUTPUT_VARIABLE] = output
    task["env"][ERROR_VARIABLE] = options.text(opt.ERROR) or output
    source = options.text(opt.INPUT)
    task["env"][INPUT_VARIABLE] = os.devnull if source.lower() in ("", "none") else source
    export = environment.parse_export(options.text(opt.EXPORT), environ)
    variables = environment.inheritable_variables(environ) if export.is_all else {}
    job = job_submission.build_input(options, script.text, script.arguments, variables | export.variables)
    return task, job._replace(needs_login=not export.is_all or opt.GET_USER_ENV in options)
