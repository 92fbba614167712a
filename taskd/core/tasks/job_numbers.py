"""The numbers of Slurm jobs: ten times a count, plus the place of the leader that accepted the job.

The *count* rises with each job. A leader's *place* is its index among the known schedulers. Leaders that cannot reach
each other use the same counts, but different places. See docs/decisions/0056-slurm-compatibility-layer.md.
"""

from __future__ import annotations

SLURM_JOB = "slurm-job"  # The software that sbatch asks for. Each task with this software gets a number.
JOB_LABEL = ("slurm", "job")  # The label by which lists find the jobs of sbatch.
COUNTER = "job numbers"  # The name of the watermark that has the next count. It has no owner.
PLACES = 10
# The first job number. It has nine digits, so that a job number is never mistaken for a short id of eight characters.
FIRST = 100_000_000
# After this many counts the job numbers wrap around, because programs store them in 32 bits.
COUNTS = ((1 << 31) - FIRST) // PLACES


def job_number(count: int, place: int) -> int:
    """The job number for a count. `place` is the leader's index among the known schedulers. Both start at 0."""
    return FIRST + count % COUNTS * PLACES + place % PLACES


def later_number(number: int, counts: int) -> int:
    """The number that the same leader gives `counts` counts after `number`."""
    count, place = divmod(number - FIRST, PLACES)
    return job_number(count + counts, place)
