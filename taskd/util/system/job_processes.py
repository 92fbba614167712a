"""The pid files of a Slurm job, by which a signal finds the job's script or its steps.

The first process of the job and `srun` write the files. The shim reads them for `scancel --signal`, and the first
process for `sbatch --signal`. Both run as the user of the job. This module needs only the standard library.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from typing import Literal

Target = Literal["script", "steps"]

PID_FILE_BYTES_MAX = 1 << 20


def state_directory(task_directory: str) -> str:
    """The directory with the files that the processes of one job share. `task_directory` is TASKD_TASK_DIR."""
    return f"{task_directory}/.slurm"


def write_pid_file(task_directory: str, target: Target, pids: Iterable[int]) -> str:
    """Record processes of a target, and return the path of the file. The caller removes it when they have ended.

    As for kill(2), a negative number stands for a process group.
    """
    directory = f"{state_directory(task_directory)}/{target}"
    os.makedirs(directory, exist_ok=True)
    path = f"{directory}/{os.getpid()}"
    with open(path, "w") as file:
        file.write(" ".join(map(str, pids)))
    return path


def has_started(task_directory: str) -> bool:
    """Whether the script of the job runs."""
    return os.path.isdir(f"{state_directory(task_directory)}/script")


def termination_marker(task_directory: str) -> str:
    """The file that exists after the job has got its TERM."""
    return f"{state_directory(task_directory)}/terminated"


def send_signal(task_directory: str, target: Target, number: int) -> None:
    """Send a signal to the processes of a target. Processes that have ended are skipped."""
    directory = f"{state_directory(task_directory)}/{target}"
    with suppress(OSError):
        for name in os.listdir(directory):
            for pid in _read_pids(f"{directory}/{name}"):
                with suppress(OSError, OverflowError):
                    # The file of an srun that was killed stays, and its numbers may be in use again.
                    if abs(pid) > 1 and os.getsid(abs(pid)) == os.getsid(0):
                        os.kill(pid, number)


def _read_pids(path: str) -> list[int]:
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as file:
            return [int(word) for word in (file.read(PID_FILE_BYTES_MAX) or b"").split()]
    except (OSError, ValueError):
        return []
