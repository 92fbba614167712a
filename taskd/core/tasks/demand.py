"""Measures how much of each shared limit new tasks would use."""

from collections.abc import Sequence

from msgspec import Struct

from taskd.core.tasks.arrays import array_size
from taskd.core.tasks.counts import count_items_bytes
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.scheduling_class import SchedulingClassKey, class_key
from taskd.core.tasks.spec import TaskSpec


class Demand(Struct, frozen=True):
    """How much of each shared limit one owner's new tasks would use.

    Only an administrator's retry can submit tasks of several owners together. All are then charged to the first task's
    owner.
    """

    owner: str
    tasks: int = 0
    scheduling_classes: frozenset[SchedulingClassKey] = frozenset()
    arrays: int = 0
    items_bytes: int = 0
    job_array_tasks: int = 0  # tasks in Slurm job arrays; each takes a job number

    def __add__(self, other: Demand) -> Demand:
        return Demand(
            self.owner,
            self.tasks + other.tasks,
            self.scheduling_classes | other.scheduling_classes,
            self.arrays + other.arrays,
            self.items_bytes + other.items_bytes,
            self.job_array_tasks + other.job_array_tasks,
        )

    def without(self, part: Demand) -> Demand:
        """Return the quota usage that a submission still needs after `part` of its tasks was accepted.

        Scheduling classes are not subtracted, because the remaining tasks may also use them.
        """
        return Demand(
            self.owner,
            self.tasks - part.tasks,
            self.scheduling_classes,
            self.arrays - part.arrays,
            self.items_bytes - part.items_bytes,
            self.job_array_tasks - part.job_array_tasks,
        )


def measure_demand(owner: str, specs: Sequence[TaskSpec]) -> Demand:
    """Sum up how much of each limit these new tasks would use."""
    scheduling_classes = frozenset(map(class_key, specs))
    arrays = [spec for spec in specs if spec.array is not None]
    if not arrays:
        return Demand(owner, len(specs), scheduling_classes)
    job_arrays = [spec.array for spec in arrays if spec.software == SLURM_JOB]
    job_array_tasks = sum(array_size(array) for array in job_arrays if array is not None)
    return Demand(
        owner, len(specs), scheduling_classes, len(arrays), sum(map(count_items_bytes, arrays)), job_array_tasks
    )
