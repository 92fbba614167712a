"""A job's resource allocation, and the share of it that each step (one `srun` call) uses.

A job's `srun` processes coordinate only through files. Each running step has a share file that its `srun` locks with
flock(2), so the share is released however that `srun` exits.
"""

import fcntl
import json
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

GPU_VARIABLES = ("CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "ZE_AFFINITY_MASK")
POLL_S = 0.05  # How often the first waiting step checks for free resources.


class JobAllocation(NamedTuple):
    """A job's resources. `memory_bytes` is 0 if unlimited. `shim_pid` is the PID of the worker's shim for the job."""

    host: str
    cpus: int
    gpus: list[str]
    memory_bytes: int
    shim_pid: int
    gpu_variables: Sequence[str] = ()  # the GPU_VARIABLES that were set when the job started

    @classmethod
    def from_environment(cls) -> JobAllocation:
        """Read the allocation from the job wrapper's environment."""
        environ = os.environ
        cpus = int(environ["SLURM_CPUS_ON_NODE"])
        gpus = [name for name in environ.get("TASKD_RESOURCE_GPUS", "").split(",") if name]
        factors = {"SLURM_MEM_PER_NODE": 1, "SLURM_MEM_PER_CPU": cpus, "SLURM_MEM_PER_GPU": len(gpus)}
        mebibytes = sum(factor * int(environ.get(name, "0")) for name, factor in factors.items())
        gpu_variables = [name for name in GPU_VARIABLES if name in environ]
        return cls(os.uname().nodename, cpus, gpus, mebibytes << 20, os.getppid(), gpu_variables)

    def save(self, directory: str) -> None:
        """Write the allocation into the job's state directory for `srun`, and create the directory for shares."""
        os.mkdir(f"{directory}/shares")
        with open(f"{directory}/allocation", "x") as file:
            json.dump(self, file)

    @classmethod
    def load(cls, directory: str) -> JobAllocation:
        with open(f"{directory}/allocation") as file:
            return cls(*json.load(file))


class StepDemand(NamedTuple):
    """The resources that a step needs exclusively. A step that needs none starts immediately."""

    cpus: int = 0
    gpus: int = 0
    memory_bytes: int = 0


class StepShare(NamedTuple):
    """The resources granted to a step. Steps are numbered from 0 in start order."""

    number: int
    cpus: int
    gpus: list[str]
    memory_bytes: int


def acquire(directory: str, allocation: JobAllocation, demand: StepDemand, on_wait: Callable[[], None]) -> StepShare:
    """Wait until the resources of `demand` are free, and hold them until this process exits.

    `directory` is the job's state directory. `on_wait` is called once if the step has to wait.
    """
    if (share := _try_to_acquire(directory, allocation, demand)) is not None:
        return share
    on_wait()
    # Only one of possibly hundreds of identical steps polls; the rest block on the lock. Steps with a different demand
    # use a different lock.
    with _locked(f"{directory}/waiting-{demand.cpus}-{demand.gpus}-{demand.memory_bytes}"):
        while (share := _try_to_acquire(directory, allocation, demand)) is None:
            time.sleep(POLL_S)
    return share


def _try_to_acquire(directory: str, allocation: JobAllocation, demand: StepDemand) -> StepShare | None:
    """Acquire resources and the next step number for an `srun` step, or return None if too little is free.

    The share is held until this process exits. The lock on the step counter serializes concurrent `srun` processes.
    """
    with _locked(f"{directory}/step-count") as counter:
        running = list(_running_shares(f"{directory}/shares"))
        used_gpus = {gpu for share in running for gpu in share.gpus}
        free_gpus = [gpu for gpu in allocation.gpus if gpu not in used_gpus]
        free_cpus = allocation.cpus - sum(share.cpus for share in running)
        free_bytes = allocation.memory_bytes - sum(share.memory_bytes for share in running)
        if demand.cpus > free_cpus or demand.gpus > len(free_gpus) or demand.memory_bytes > free_bytes:
            return None
        step_number = int(os.pread(counter, 20, 0) or 0)
        os.pwrite(counter, b"%d" % (step_number + 1), 0)
        share = StepShare(step_number, demand.cpus, free_gpus[: demand.gpus], demand.memory_bytes)
        lock_fd = os.open(f"{directory}/shares/{step_number}", os.O_WRONLY | os.O_CREAT, 0o600)  # Never closed.
        fcntl.flock(lock_fd, fcntl.LOCK_EX)
        os.write(lock_fd, json.dumps(share).encode())
        return share


def _running_shares(directory: str) -> Iterator[StepShare]:
    """Yield the shares of running steps, whose files are locked, and remove the files of finished steps."""
    for name in os.listdir(directory):
        with open(f"{directory}/{name}") as file:
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                yield StepShare(*json.load(file))
            else:
                os.unlink(file.name)


@contextmanager
def _locked(path: str) -> Iterator[int]:
    """Open or create a file, wait for an exclusive lock on it, and yield its descriptor."""
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield descriptor
    finally:
        os.close(descriptor)
