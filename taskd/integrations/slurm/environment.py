"""Builds the environment variables of jobs and steps."""

import os
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from taskd.errors import InvalidRequest
from taskd.integrations.slurm import options as opt
from taskd.integrations.slurm.allocation import GPU_VARIABLES
from taskd.integrations.slurm.parser import Option, OptionValues
from taskd.integrations.slurm.resources import ResourceRequest

# A job gets these variables from its worker, even if the submitter inherited them from another job or task.
_WORKER_VARIABLES = re.compile(r"TASKD_.*|PMI_(FD|RANK|SIZE)|GPU_DEVICE_ORDINAL|" + "|".join(GPU_VARIABLES))
# These describe the submitting job, its resources and its step. A job submitted from within a job gets its own values,
# and stale ones would mislead it. As in Slurm, it does inherit SLURM_ARRAY_* and user-defined variables.
_PARENT_JOB_VARIABLES = re.compile(
    r"SRUN_.*|SLURM_(JOB|STEP|MEM|CPUS|GPUS?|NTASKS|THREADS)_.*|SLURM_(STEPID|GPUS|NPROCS)|"
    + "|".join(opt.STEP_VARIABLES.values())
)

# Variables that hold an option's value verbatim.
_OPTION_VARIABLES: dict[Option[Any], str] = {
    opt.ACCOUNT: "SLURM_JOB_ACCOUNT",
    opt.QOS: "SLURM_JOB_QOS",
    opt.COMMENT: "SLURM_JOB_COMMENT",
    opt.DEPENDENCY: "SLURM_JOB_DEPENDENCY",
    opt.EXPORT: "SLURM_EXPORT_ENV",
    opt.OPEN_MODE: "SLURM_OPEN_MODE",
    opt.CPUS_PER_TASK: "SLURM_CPUS_PER_TASK",
    opt.CPUS_PER_GPU: "SLURM_CPUS_PER_GPU",
    opt.NTASKS_PER_NODE: "SLURM_NTASKS_PER_NODE",
    opt.NTASKS_PER_GPU: "SLURM_NTASKS_PER_GPU",
    opt.NTASKS_PER_CORE: "SLURM_NTASKS_PER_CORE",
    opt.NTASKS_PER_SOCKET: "SLURM_NTASKS_PER_SOCKET",
    opt.THREADS_PER_CORE: "SLURM_THREADS_PER_CORE",
    opt.GPUS: "SLURM_GPUS",
    opt.GPUS_PER_NODE: "SLURM_GPUS_PER_NODE",
    opt.GPUS_PER_TASK: "SLURM_GPUS_PER_TASK",
    opt.GPU_BIND: "SLURM_GPU_BIND",
}
_MEBIBYTE_VARIABLES = {
    opt.MEM: "SLURM_MEM_PER_NODE",
    opt.MEM_PER_CPU: "SLURM_MEM_PER_CPU",
    opt.MEM_PER_GPU: "SLURM_MEM_PER_GPU",
}


class Export(NamedTuple):
    """A parsed --export: whether to export all variables, and the variables that it lists or sets."""

    is_all: bool
    variables: dict[str, str]


def parse_export(text: str, environ: Mapping[str, str]) -> Export:
    """Parse an --export value. Quoted commas are part of a variable's value."""
    items = re.findall(r"""(?:"[^"]*"|'[^']*'|[^,])+""", text)
    variables = {}
    for name, equals, value in (item.partition("=") for item in items):
        if equals:
            variables[name] = _unquote(value)
        elif name in environ:
            variables[name] = environ[name]
    return Export(not items or "ALL" in map(str.upper, items), variables)


def _unquote(value: str) -> str:
    for quote in ('"', "'"):
        if len(value) > 1 and value.startswith(quote) and value.endswith(quote):
            return value[1:-1]
    return value


def inheritable_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the submitter's environment, without the variables that would be stale in the new job."""
    inherited = {name: value for name, value in environ.items() if not _WORKER_VARIABLES.fullmatch(name)}
    if "TASKD_TASK_DIR" in environ:
        inherited.pop("TMPDIR", None)  # That directory is removed when the submitting task finishes.
        # These refer to directories on the submitting task's worker.
        for name in ("APPTAINER_MOUNT", "APPTAINER_HOME"):
            inherited.pop(name, None)
    if "SLURM_JOB_ID" in environ:
        return {name: value for name, value in inherited.items() if not _PARENT_JOB_VARIABLES.fullmatch(name)}
    return inherited


def variables_from_options(options: OptionValues, resources: ResourceRequest) -> dict[str, str]:
    """Return the SLURM_* variables that are known at submission, except the job name and partition."""
    variables = {name: options.text(option) for option, name in _OPTION_VARIABLES.items() if options.text(option)}
    for option, name in _MEBIBYTE_VARIABLES.items():
        if size := options.get(option):
            variables[name] = str(size >> 20)
    if resources.tasks:
        variables["SLURM_NTASKS"] = str(resources.tasks)
        variables["SLURM_NPROCS"] = str(resources.tasks)
    if options.get(opt.OVERCOMMIT):
        variables["SLURM_OVERCOMMIT"] = "1"
    if array := options.get(opt.ARRAY):
        variables["SLURM_ARRAY_TASK_COUNT"] = str(len(array.indexes))
        variables["SLURM_ARRAY_TASK_MIN"] = str(array.indexes[0])
        variables["SLURM_ARRAY_TASK_MAX"] = str(array.indexes[-1])
        variables["SLURM_ARRAY_TASK_STEP"] = str(array.step)
    try:
        variables["SLURM_SUBMIT_DIR"] = os.getcwd()
    except FileNotFoundError:
        raise InvalidRequest("the current directory was removed: change to another directory") from None
    variables["SLURM_SUBMIT_HOST"] = os.uname().nodename
    return variables
