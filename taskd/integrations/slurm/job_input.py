"""The job description that sbatch passes to the job wrapper on the task's standard input."""

import json
import zlib
from typing import NamedTuple

# Task variables that hold the file name patterns. They are not part of JobInput, so that scontrol can see them.
INPUT_VARIABLE = "SLURM_JOB_STDIN"
OUTPUT_VARIABLE = "SLURM_JOB_STDOUT"
ERROR_VARIABLE = "SLURM_JOB_STDERR"


class JobInput(NamedTuple):
    """One job.

    Attributes:
        environment: The submitter's variables.
        needs_login: Whether to add them to a login shell's environment.
        limits: The submitter's soft limits, by names such as NOFILE. -1 means no limit.
        time_limit_s: 0 for no limit.
        signal: The signal that is sent `signal_before_s` before the time limit, or 0.
    """

    script: str
    arguments: list[str]
    environment: dict[str, str]
    needs_login: bool
    limits: dict[str, int]
    appends: bool
    time_limit_s: int
    signal: int
    signal_before_s: int
    signals_script: bool

    def encode(self) -> bytes:
        return zlib.compress(json.dumps(self._asdict()).encode())

    @classmethod
    def decode(cls, data: bytes) -> JobInput:
        return cls(**json.loads(zlib.decompress(data)))
