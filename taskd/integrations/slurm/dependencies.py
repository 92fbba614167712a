"""Parses the --dependency option."""

from typing import NamedTuple

from taskd.integrations.slurm.job_ids import parse_job_id

# Maps each Slurm dependency type to its prefix in a task's `after` field.
PREFIXES = {"afterok": "", "afterany": "any:", "afternotok": "failed:"}
_ADVICE = {
    "after": "use afterany to wait for that job to finish, or --begin for a start time",
    "aftercorr": "use afterok to wait for the whole array, or afterok:JOB_INDEX for one array task",
}
_SYNTAX_ADVICE = "use afterok:JOB, afterany:JOB, afternotok:JOB or singleton"


class JobDependencies(NamedTuple):
    """A parsed --dependency.

    `after` is the value of the task's field. With `is_singleton`, the job waits for the user's earlier jobs of the same
    name.
    """

    after: list[str]
    is_singleton: bool


def parse_dependencies(text: str) -> JobDependencies:
    """Parse a --dependency value such as `afterok:12:13,singleton`. Raises ValueError."""
    if "?" in text:
        raise ValueError("OR dependencies (?) are not supported: separate them with commas to wait for all of them")
    after: list[str] = []
    is_singleton = False
    prefix = PREFIXES["afterany"]  # A bare job number uses the preceding dependency type, or this default.
    for part in filter(None, text.split(",")):
        kind, *jobs = part.split(":")
        if kind.lower() == "singleton":
            is_singleton = True
            continue
        if kind[:1].isdecimal():
            jobs.insert(0, kind)
        elif kind.lower() in PREFIXES and any(jobs):
            prefix = PREFIXES[kind.lower()]
        else:
            raise ValueError(f"{kind} is not supported: {_ADVICE[kind]}" if kind in _ADVICE else _SYNTAX_ADVICE)
        after += [prefix + reference for job in filter(None, jobs) for reference in parse_job_id(job).references()]
    return JobDependencies(after, is_singleton)
