"""A worker's named software ([worker.software]): virtual and conda environments, and wrapper commands.

A wrapper command can run the task in a container, for example. Software is often on a network disk that can hang or
disappear, so its paths are accessed only in threads and shims, and are rechecked periodically.
"""

import asyncio
import contextlib
import os
import shutil
from collections.abc import Callable
from functools import partial
from time import monotonic

from msgspec import Struct
from msgspec.structs import replace

from taskd.config.settings import WorkerSection
from taskd.core.effects import LaunchRequest
from taskd.core.tasks.constraints import SOFTWARE_LABEL
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.spec import MILLI_PER_UNIT, ErrorInfo, TaskSpec, error_info
from taskd.daemon.logs import log
from taskd.util.formats.problem import Problem
from taskd.util.system import subprograms
from taskd.util.system.dedicated_thread import run_in_new_thread
from taskd.util.system.programs import container_shell_argv
from taskd.worker.runner.base import base_environment
from taskd.worker.supervisor.machine_check import MACHINE_ERROR

CHECK_S = 3.0
CHECK_WAIT_S = 1.0  # A slower check keeps running, and its previous result is used meanwhile.
HANGS_S = 15.0

SoftwareDefinition = str | tuple[str, ...]  # an environment directory, or an argv prefix for the command


class _CheckResult(Struct, frozen=True):
    unusable_reason: str = ""
    is_venv: bool = False


class _Installation:
    """One item of [worker.software]. At most one check of it runs at a time."""

    def __init__(self, definition: SoftwareDefinition) -> None:
        self.definition = definition
        self.result: _CheckResult | None = None  # None until the first check finishes
        self._check: asyncio.Future[_CheckResult] | None = None
        self._started_at = 0.0

    async def check(self, path: str) -> None:
        """Check in a thread that this software's files exist, and update `result`. `path` is the tasks' PATH.

        The files may be on a hung network disk. A check that takes longer than CHECK_WAIT_S keeps running, and a later
        call collects its result or reports the hang.
        """
        if self._check is None:
            self._check = asyncio.wrap_future(run_in_new_thread(partial(_inspect, self.definition, path)))
            self._started_at = monotonic()
        check = self._check
        await asyncio.wait([check], timeout=CHECK_WAIT_S)
        if check.done():
            self._check = None
            with contextlib.suppress(OSError):  # No thread could be started.
                self.result = check.result()
        elif monotonic() - self._started_at > HANGS_S:
            self.result = _CheckResult("its disk is not responding")


class Software:
    """A worker's software. Only software that passed its last check is offered."""

    def __init__(self, settings: WorkerSection, node_name: str) -> None:
        self._node_name = node_name
        self._installations: dict[str, _Installation] = {}
        self._offered: dict[str, SoftwareDefinition] = {}
        self.problems: list[Problem] = []
        self.apply_settings(settings)

    @property
    def labels(self) -> dict[str, str]:
        return {SOFTWARE_LABEL + name: "yes" for name in self._offered}

    def apply_settings(self, settings: WorkerSection) -> None:
        """Apply reloaded settings. New software is offered after the next `check`."""
        self._path = base_environment(settings.environment)["PATH"]
        kept = {
            name: installation
            for name, installation in self._installations.items()
            if settings.software.get(name) == installation.definition
        }
        self._installations = {
            name: kept.get(name) or _Installation(definition) for name, definition in settings.software.items()
        }
        self._update()

    async def check(self) -> None:
        """Recheck all software. Returns within CHECK_WAIT_S."""
        await asyncio.gather(*(installation.check(self._path) for installation in self._installations.values()))
        self._update()

    async def run_once(self, on_change: Callable[[], None]) -> None:
        """Check again, and call `on_change` if `labels` changed."""
        previous_labels = self.labels
        await self.check()
        if self.labels != previous_labels:
            on_change()

    def _update(self) -> None:
        """Rebuild the offered software and the problems from the latest check results, and log new problems."""
        reported = self.problems
        self.problems = []
        self._offered = {SLURM_JOB: tuple(subprograms.command("slurm-job"))}  # Every worker offers this software.
        for name, installation in self._installations.items():
            if installation.result is None:
                continue
            if not installation.result.unusable_reason:
                self._offered.setdefault(name, installation.definition)
                continue
            text = f"the software {name!r} is not offered, because {installation.result.unusable_reason}"
            advice = "install it or check its disk. Or correct [worker.software], then: taskd reload"
            self.problems.append(Problem("software", text, advice, subject=name))
            if self.problems[-1] not in reported:
                log("warning", "software is not offered", name=name, reason=installation.result.unusable_reason)

    def apply_to(self, request: LaunchRequest) -> LaunchRequest | ErrorInfo:
        """Rewrite a launch request to run in its requested software ([worker.software]), or return why it cannot.

        Afterwards `spec.software` is either an environment directory, which the shim checks, or empty.
        """
        spec = request.spec
        if not spec.software:
            return request
        definition = self._offered.get(spec.software)
        if definition is None:
            return error_info(MACHINE_ERROR, f"this worker no longer has the software {spec.software!r}")
        if isinstance(definition, str):
            result = self._installations[spec.software].result
            prefix_variable = "VIRTUAL_ENV" if result is not None and result.is_venv else "CONDA_PREFIX"
            path = f"{definition}/bin:{spec.env.get('PATH', self._path)}"
            return LaunchRequest(
                request.key,
                replace(spec, env={**spec.env, "PATH": path, prefix_variable: definition}, software=definition),
            )
        if spec.type == "python":
            problem = f"{spec.software!r} is a command on this worker: functions need a directory with bin/python3"
            return error_info("NoSoftware", problem)
        env = _job_environment(spec, self._node_name) if spec.software == SLURM_JOB else spec.env
        argv = (*definition, *(spec.argv or container_shell_argv(spec.shell)))
        return LaunchRequest(request.key, replace(spec, argv=argv, shell="", env=env, software=""))


def _job_environment(spec: TaskSpec, node_name: str) -> dict[str, str]:
    """Return the environment for a Slurm job's first process, including its job IDs and allocated CPUs."""
    cpus = max(1, spec.resources.get("cpus", 0) // MILLI_PER_UNIT)
    job_variables = {"SLURM_JOB_ID": str(spec.job_number), "SLURM_CPUS_ON_NODE": str(cpus)}
    if spec.array_task is not None:
        job_variables["SLURM_ARRAY_JOB_ID"] = str(spec.array_task.array_job_number)
    return subprograms.environment(spec.env) | job_variables | {"SLURMD_NODENAME": node_name}


def _inspect(definition: SoftwareDefinition, path: str) -> _CheckResult:
    """Check that the software's paths exist, and whether it is a virtual environment. Blocks if a disk hangs."""
    for needed in _needed_paths(definition, path):
        if _is_missing(needed):
            return _CheckResult(f"{needed!r} does not exist")
    return _CheckResult(is_venv=isinstance(definition, str) and os.path.exists(f"{definition}/pyvenv.cfg"))


def _needed_paths(definition: SoftwareDefinition, path: str) -> list[str]:
    """Return the paths that must exist: an environment's `bin`, or a command's program and container images.

    `path` is the PATH to search.
    """
    if isinstance(definition, str):
        return [f"{definition}/bin"]
    program = definition[0] if definition else ""
    # Among the arguments, only images count. Any other path may be inside the container.
    absolute_paths = filter(os.path.isabs, definition[1:])
    images = [argument for argument in absolute_paths if argument.endswith(".sif")]
    return [shutil.which(program, path=path) or program, *images]


def _is_missing(path: str) -> bool:
    """Whether a path definitely does not exist.

    A permission error does not count: tasks may have access where the daemon has none, such as in home directories.
    """
    try:
        os.stat(path)
    except PermissionError:
        return False
    except OSError:
        return True
    return False
