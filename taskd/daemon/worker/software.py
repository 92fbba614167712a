"""Software that this worker has under a name ([worker.software]): virtual and conda environments, and programs that run
a command, such as those for containers."""

from __future__ import annotations

import os
import shutil

from msgspec.structs import replace

from taskd import subprograms
from taskd.config.settings import WorkerSection
from taskd.core.effects import Begin
from taskd.core.tasks.constraints import SOFTWARE_LABEL
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.spec import ErrorInfo, TaskSpec, error_info
from taskd.daemon.logs import log
from taskd.programs import SHELL
from taskd.protocol.messages import Problem
from taskd.runner.base import base_environment


class Software:
    """The software of one worker."""

    def __init__(self, settings: WorkerSection) -> None:
        self.change(settings)

    def change(self, settings: WorkerSection) -> None:
        """The settings were read again. Software that does not exist is not offered."""
        self._path = base_environment(settings.environment)["PATH"]
        self._known = {**settings.software}
        self.problems: list[Problem] = []
        for name, given in settings.software.items():
            program = "".join(given[:1])
            needed = f"{given}/bin" if isinstance(given, str) else shutil.which(program, path=self._path) or program
            if _is_missing(needed):
                log("warning", "software is not offered", name=name, reason=f"there is no {needed!r}")
                del self._known[name]
                text = f"the software {name!r} is not offered, because {needed!r} does not exist"
                advice = "install it or correct [worker.software], then: taskd reload"
                self.problems.append(Problem("software", text, advice, subject=name))
        self._known[SLURM_JOB] = tuple(subprograms.command("slurm-job"))  # Every worker offers this software.
        self.labels = {SOFTWARE_LABEL + name: "yes" for name in self._known}

    def into(self, begin: Begin) -> Begin | ErrorInfo:
        """The same attempt, to be run with the software that it names, or why it cannot be."""
        spec = begin.spec
        if not spec.software:
            return begin
        given = self._known.get(spec.software)
        if given is None:
            return error_info("NoSoftware", f"this worker does not have the software {spec.software!r} any more")
        if isinstance(given, str):
            kind = "VIRTUAL_ENV" if os.path.exists(f"{given}/pyvenv.cfg") else "CONDA_PREFIX"
            path = f"{given}/bin:{spec.env.get('PATH', self._path)}"
            spec = replace(spec, env={**spec.env, "PATH": path, kind: given})
        elif spec.type == "python":
            problem = f"{spec.software!r} is a command on this worker: functions need a directory with bin/python3"
            return error_info("NoSoftware", problem)
        else:
            env = _job_environment(spec) if spec.software == SLURM_JOB else spec.env
            spec = replace(spec, argv=(*given, *(spec.argv or (SHELL, "-c", spec.shell))), shell="", env=env)
        return Begin(begin.key, replace(spec, software=""))


def _job_environment(spec: TaskSpec) -> dict[str, str]:
    """The variables for the first process of a Slurm job, with its numbers and with the CPUs that it has got."""
    cpus = max(1, spec.resources.get("cpus", 0) // 1000)
    numbers = {"SLURM_JOB_ID": str(spec.job_number), "SLURM_CPUS_ON_NODE": str(cpus)}
    if spec.entry is not None:
        numbers["SLURM_ARRAY_JOB_ID"] = str(spec.entry.array_job_number)
    return subprograms.environment(spec.env) | numbers


def _is_missing(path: str) -> bool:
    """Whether a path certainly does not exist. Tasks may see more than the service, such as home directories."""
    try:
        os.stat(path)
    except PermissionError:
        return False
    except OSError:
        return True
    return False
