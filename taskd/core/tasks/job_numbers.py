"""The numbers of Slurm jobs: ten times a count, plus the place of the leader that accepted the job.

Leaders that cannot reach each other use the same counts, but different places. See
docs/decisions/0056-numbers-of-slurm-jobs.md.
"""

from __future__ import annotations

SLURM_JOB = "slurm-job"  # The software that sbatch asks for. Each task with this software gets a number.
PLACES = 10
FIRST = 100_000_000  # Nine digits, so that a number is never taken for the eight characters of a short id.
COUNTS = ((1 << 31) - FIRST) // PLACES  # Then the numbers begin again, because programs store them in 32 bits.


def job_number(count: int, place: int) -> int:
    """The number for a count from 0 on. `place`: of the leader among the known schedulers, from 0 on."""
    return FIRST + count % COUNTS * PLACES + place % PLACES


def later_number(number: int, counts: int) -> int:
    """The number that the same leader gives `counts` counts after `number`."""
    count, place = divmod(number - FIRST, PLACES)
    return job_number(count + counts, place)
