"""Parses job IDs: `100000420`, `100000420_7` for an array task, or `100000420_[1-3,7]`."""

import re
from typing import NamedTuple

from taskd.integrations.slurm import values

NUMBER_MAX = (1 << 31) - 1


class JobId(NamedTuple):
    """Identifies a job or some tasks of an array. `step` is the text after the dot, or empty."""

    number: int
    indexes: frozenset[int] | None
    step: str

    def references(self) -> list[str]:
        """Return the API references for these jobs."""
        if self.indexes is None:
            return [str(self.number)]
        return [f"{self.number}.{index}" for index in sorted(self.indexes)]


def parse_job_id(text: str) -> JobId:
    """Parse one job ID, with optional array indexes and step. Raises ValueError."""
    found = re.fullmatch(r"([0-9]{1,10})(?:_([0-9]+|\[.+\]|\*))?(?:\.(\w+))?", text.strip())
    if found is None or not 0 < int(found[1]) <= NUMBER_MAX:
        raise ValueError(f"Invalid job id specified: {text}. Use the number that sbatch printed")
    indexes = None if found[2] in (None, "*") else frozenset(values.parse_array_indexes(found[2]).indexes)
    return JobId(int(found[1]), indexes, found[3] or "")


def parse_job_ids(text: str) -> list[JobId]:
    """Parse a comma-separated list of job IDs. Raises ValueError."""
    return [parse_job_id(item) for item in re.findall(r"(?:[^,\[\s]|\[[^\]]*\]?)+", text)]
