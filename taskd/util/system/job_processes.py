"""PID files of a Slurm job, used to signal the job's script or steps.

The job's initial process and `srun` write the files. The shim reads them for `scancel --signal`, and the initial
process for `sbatch --signal`. Both run as the job's user. This module depends only on the standard library.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from typing import Literal

Target = Literal["script", "steps"]

PID_FILE_BYTES_MAX = 1 << 20


def state_directory(task_directory: str) -> str:
    """Return the directory for files shared by a job's processes. `task_directory` is TASKD_TASK_DIR."""
    return f"{task_directory}/.slurm"


def write_pid_file(task_directory: str, target: Target, pids: Iterable[int]) -> str:
    """Write a PID file for `target` and return its path. The caller removes it after the processes exit.

    As in kill(2), a negative PID denotes a process group.
    """
    directory = f"{state_directory(task_directory)}/{target}"
    os.makedirs(directory, exist_ok=True)
    path = f"{directory}/{os.getpid()}"
    with open(path, "w") as file:
        file.write(" ".join(map(str, pids)))
    return path


def has_started(task_directory: str) -> bool:
    """Whether the job's script has started."""
    return os.path.isdir(f"{state_directory(task_directory)}/script")


def termination_marker(task_directory: str) -> str:
    """Return the path of the marker file that exists once the job has received SIGTERM."""
    return f"{state_directory(task_directory)}/terminated"


def send_signal(task_directory: str, target: Target, signal_number: int) -> None:
    """Signal a Slurm job's script or its steps, as listed in their PID files. Skips those that have exited."""
    directory = f"{state_directory(task_directory)}/{target}"
    with suppress(OSError):
        for name in os.listdir(directory):
            for pid in _read_pids(f"{directory}/{name}"):
                with suppress(OSError, OverflowError):
                    # A killed srun leaves its file behind, and the PIDs may have been reused.
                    if abs(pid) > 1 and os.getsid(abs(pid)) == os.getsid(0):
                        os.kill(pid, signal_number)


def _read_pids(path: str) -> list[int]:
    """Return the PIDs in a Slurm job's PID file, or [] if it is unreadable or malformed. Never blocks on a FIFO."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb", buffering=0) as file:
            return [int(token) for token in (file.read(PID_FILE_BYTES_MAX) or b"").split()]
    except OSError, ValueError:
        return []
