"""Slurm job numbers: ten times a counter, plus the index of the leader that accepted the job.

The counter increases with each job. The leader's index is its position among the known schedulers, so partitioned
leaders use the same counter values but different indexes. See docs/decisions/0056-slurm-compatibility-layer.md.
"""

SLURM_JOB = "slurm-job"  # The software that sbatch requests. Each task with this software gets a job number.
JOB_LABEL = ("slurm", "job")  # The label that identifies sbatch jobs in listings.
JOB_COUNTER_NAME = "job numbers"  # The watermark that holds the next counter value. It has no owner.
LEADER_INDEXES = 10
# Nine digits, so that a job number is never mistaken for an eight-character short ID.
FIRST_JOB_NUMBER = 100_000_000
# Job numbers wrap around after this many jobs, because programs store them in 32 bits.
COUNTER_PERIOD = ((1 << 31) - FIRST_JOB_NUMBER) // LEADER_INDEXES


def job_number(count: int, leader_index: int) -> int:
    """Return the job number for a counter value and the leader's index among the known schedulers (both 0-based)."""
    return FIRST_JOB_NUMBER + count % COUNTER_PERIOD * LEADER_INDEXES + leader_index % LEADER_INDEXES


def later_job_number(number: int, steps: int) -> int:
    """Return the job number that the same leader assigns `steps` jobs after `number`."""
    count, leader_index = divmod(number - FIRST_JOB_NUMBER, LEADER_INDEXES)
    return job_number(count + steps, leader_index)
