"""How users name jobs: `100000420`, `100000420_7` for an entry of an array, or `100000420_[1-3,7]`."""

from __future__ import annotations

import re
from typing import NamedTuple

from taskd.integrations.slurm import values

NUMBER_MAX = (1 << 31) - 1


class JobId(NamedTuple):
    """A job, or entries of an array. `step` is the text after a dot, or empty."""

    number: int
    indexes: frozenset[int] | None
    step: str

    def references(self) -> list[str]:
        """The texts by which the API knows these jobs."""
        if self.indexes is None:
            return [str(self.number)]
        return [f"{self.number}.{index}" for index in sorted(self.indexes)]


def job_id(text: str) -> JobId:
    """Parse one job id, with its array indexes and its step if it has any. Raises ValueError."""
    found = re.fullmatch(r"([0-9]{1,10})(?:_([0-9]+|\[.+\]|\*))?(?:\.(\w+))?", text.strip())
    if found is None or not 0 < int(found[1]) <= NUMBER_MAX:
        raise ValueError(f"Invalid job id specified: {text}. Write the number that sbatch has printed")
    indexes = None if found[2] in (None, "*") else frozenset(values.array_indexes(found[2]).indexes)
    return JobId(int(found[1]), indexes, found[3] or "")


def job_ids(text: str) -> list[JobId]:
    """The jobs of a list with commas. Raises ValueError."""
    return [job_id(item) for item in re.findall(r"(?:[^,\[\s]|\[[^\]]*\]?)+", text)]
