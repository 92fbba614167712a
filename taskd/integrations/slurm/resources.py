"""Computes a job's or step's resource request from its task, CPU, GPU and memory options."""

from math import ceil
from typing import NamedTuple

from taskd.errors import InvalidRequest
from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm.gres import GPU, GenericResource
from taskd.integrations.slurm.parser import Option, OptionValues

GPU_OPTIONS = (opt.GRES, opt.GPUS, opt.GPUS_PER_NODE, opt.GPUS_PER_TASK)


class ResourceRequest(NamedTuple):
    """The resources that a job or step requests.

    Attributes:
        tasks: None if no option implies a number of tasks.
        memory_bytes: 0 for no limit.
        others: The amounts of generic resources other than GPUs, by name.
        models: The labels for the types of GPUs and other resources.
    """

    tasks: int | None
    cpus: int
    gpus: int
    memory_bytes: int
    others: dict[str, int]
    models: list[str]


def requested_resources(options: OptionValues) -> ResourceRequest:
    """Return the tasks, CPUs, GPUs and memory that the options request.

    With --gpus-per-task or --ntasks-per-gpu, a missing task or GPU count is derived from the other. Raises
    InvalidRequest if the options conflict or require several machines.
    """
    tasks = options.get(opt.NTASKS) or options.get(opt.NTASKS_PER_NODE)
    gpus = _gpus_for_job(options)
    if gpus_per_task := gpu_count(options, opt.GPUS_PER_TASK):
        tasks = tasks or gpus // gpus_per_task or 1
        gpus = max(gpus, gpus_per_task * tasks)
    if tasks_per_gpu := options.get(opt.NTASKS_PER_GPU):
        if not (gpus or tasks):
            raise InvalidRequest("--ntasks-per-gpu needs a number of GPUs or tasks: add --gpus=N")
        tasks = tasks or gpus * tasks_per_gpu
        gpus = gpus or ceil(tasks / tasks_per_gpu)
    cpus = _required_cpus(options, tasks or 1, gpus)
    generic_resources = []
    for option in GPU_OPTIONS:
        listed = options.get(option) or ()
        generic_resources += [resource for resource in listed if resource.amount]
    return ResourceRequest(
        tasks=tasks,
        cpus=cpus,
        gpus=gpus,
        memory_bytes=_required_memory_bytes(options, cpus, gpus),
        others={resource.name: resource.amount for resource in generic_resources if resource.name != GPU},
        models=list(dict.fromkeys(resource.model for resource in generic_resources if resource.model)),
    )


def _gpus_for_job(options: OptionValues) -> int:
    """Return the GPU count from --gpus-per-node or --gres, or else from --gpus. Raises InvalidRequest."""
    per_node = max(gpu_count(options, opt.GPUS_PER_NODE), gpu_count(options, opt.GRES))
    total = gpu_count(options, opt.GPUS)
    if per_node and total > per_node:
        raise InvalidRequest(
            "--gpus exceeds the GPUs per node (--gpus-per-node or --gres), but a job runs on a single node: "
            "pass only --gpus"
        )
    return per_node or total


def gpu_count(options: OptionValues, option: Option[list[GenericResource]]) -> int:
    return sum(resource.amount for resource in options.get(option) or () if resource.name == GPU)


def _required_cpus(options: OptionValues, tasks: int, gpus: int) -> int:
    """Return the fewest CPUs that satisfy --cpus-per-task, --cpus-per-gpu and --mincpus. --overcommit shares CPUs."""
    tasks_with_cpus = 1 if options.get(opt.OVERCOMMIT) else tasks
    return max(
        tasks_with_cpus * (options.get(opt.CPUS_PER_TASK) or 1),
        gpus * (options.get(opt.CPUS_PER_GPU) or 0),
        options.get(opt.MINCPUS) or 0,
    )


def _required_memory_bytes(options: OptionValues, cpus: int, gpus: int) -> int:
    """Return the total memory from --mem, --mem-per-cpu or --mem-per-gpu, or 0 (no limit) if none is set."""
    factors = {opt.MEM: 1, opt.MEM_PER_CPU: cpus, opt.MEM_PER_GPU: gpus}
    specified = [option for option in factors if option in options]
    if len(specified) > 1:
        raise InvalidRequest("--mem, --mem-per-cpu and --mem-per-gpu are mutually exclusive: keep only one of them")
    if not specified:
        return 0
    size_bytes = options.get(specified[0]) or 0
    return factors[specified[0]] * size_bytes
