"""The first process of a job. It opens the output files, runs the script, and signals it before the time limit.

It gets the job from its standard input, and stays as the parent of the script. It needs only the standard library.
"""

from __future__ import annotations

import json
import os
import re
import resource
import signal
import sys
import zlib
from contextlib import suppress
from functools import cache
from io import FileIO
from typing import NoReturn

from taskd.exec_wrapper import end_like, spawn
from taskd.programs import status_of, why_not_started

STEPS = ".slurm_steps"  # The processes srun, in the task's directory.
COPIED_BYTES_MAX = 1 << 20  # The end of each output file, for `taskd logs`.


def main(_: list[str]) -> NoReturn:
    """Run the job that sbatch has put together."""
    job, private = json.loads(zlib.decompress(sys.stdin.buffer.read())), os.environ["TASKD_TASK_DIR"]
    os.environ.update(job["environment"] | _identity())
    _set_open_files(job.get("open_files"))
    steps = open(f"{private}/{STEPS}", "x+")  # noqa: SIM115  # as long as this process
    with open(f"{private}/slurm_script", "x", encoding="utf-8", errors="surrogateescape", newline="") as script:
        os.fchmod(script.fileno(), 0o700)
        script.write(job["script"])
    files = streams(job["output"], job["error"], appends=job["appends"])
    actions = [(os.POSIX_SPAWN_DUP2, file.fileno(), number) for number, file in files.items()]
    source = filled(job["input"]) or os.devnull
    try:
        pid = spawn([script.name, *job["arguments"]], [(os.POSIX_SPAWN_OPEN, 0, source, os.O_RDONLY, 0), *actions])
    except OSError as error:
        text = f"taskd: {why_not_started(error, script.name)}"
        if 2 in files:
            os.write(files[2].fileno(), f"{text}\n".encode())
        print(text, file=sys.stderr)
        sys.exit(status_of(error))
    if job["signal"] and signal.sigtimedwait({signal.SIGCHLD}, job["signal_after_s"]) is None:
        for process in [pid] if job["signals_script"] else map(int, steps.read().split()):
            with suppress(ProcessLookupError):
                os.kill(process, job["signal"])
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    for file in {*files.values()}:
        file.seek(max(0, file.seek(0, os.SEEK_END) - COPIED_BYTES_MAX))
        # If there is one file for both streams, the reason of a failure is in it.
        os.write(2 if file is files.get(2) and (job["error"] or status) else 1, file.read())
    end_like(status)


def _set_open_files(wanted: int | None) -> None:
    """Take the submitter's `ulimit -n`, as far as this machine allows."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    if wanted is not None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(wanted, hard_limit), hard_limit))


def _identity() -> dict[str, str]:
    """The variables SLURM_* that depend on where the job runs. The worker has set the numbers of job and array."""
    host = os.uname().nodename
    found = {
        "SLURMD_NODENAME": host,
        "SLURM_JOBID": os.environ["SLURM_JOB_ID"],
        "SLURM_JOB_NODELIST": host,
        "SLURM_NODELIST": host,
        "SLURM_JOB_NUM_NODES": "1",
        "SLURM_NNODES": "1",
        "SLURM_NODEID": "0",
        "SLURM_PROCID": "0",
        "SLURM_LOCALID": "0",
    }
    if "TASKD_INDEX" in os.environ:
        found["SLURM_ARRAY_TASK_ID"] = os.environ["TASKD_INDEX"]
    return found


def filled(pattern: str, task: int = 0) -> str:
    """The name of a file from a pattern such as `%x-%4a.out`. `task`: which of those that srun starts."""
    environ, job = os.environ, os.environ["SLURM_JOB_ID"]
    values = {
        "%": "%", "j": job, "J": job, "A": environ.get("SLURM_ARRAY_JOB_ID", job), "N": os.uname().nodename, "n": "0",
        "a": environ.get("SLURM_ARRAY_TASK_ID", "4294967294"), "s": "batch", "t": str(task),
        "x": environ.get("SLURM_JOB_NAME", ""), "u": environ.get("USER", ""),
    }  # fmt: skip
    return re.sub(r"%(\d*)([%AajJNnstux])", lambda found: values[found[2]].zfill(int(found[1] or 0)), pattern)


def streams(output: str, error: str, *, appends: bool, task: int = 0) -> dict[int, FileIO]:
    """The files for standard output and standard error, by their numbers."""
    first = _open(filled(output, task), appends) if output else None
    second = _open(filled(error, task), appends) if error else first
    return {number: file for number, file in ((1, first), (2, second)) if file is not None}


@cache  # Tasks of srun, and both streams, may have one file.
def _open(path: str, appends: bool) -> FileIO | None:
    """None: it cannot be written here, so the output stays where `taskd logs` finds it."""
    if not os.path.isabs(path) and os.path.samefile(".", os.environ["TASKD_TASK_DIR"]):
        return None  # This directory is removed at the end.
    flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | (0 if appends else os.O_TRUNC)
    with suppress(OSError):
        os.mkdir(os.path.dirname(path))  # Such as logs/: Slurm would lose the output.
    try:
        return FileIO(os.open(path, flags, 0o666), "r+")
    except OSError as error:
        print(f"taskd: {path}: {error.strerror}; so the output is here", file=sys.stderr)
        return None
