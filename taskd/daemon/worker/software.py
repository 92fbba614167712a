"""A worker's named software ([worker.software]): virtual and conda environments, and wrapper commands.

A wrapper command can run the task in a container, for example. Software is often on a network disk that can hang or
disappear, so its paths are accessed only in threads and shims, and are rechecked periodically.
"""

from __future__ import annotations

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
from taskd.core.effects import Begin
from taskd.core.tasks.constraints import SOFTWARE_LABEL
from taskd.core.tasks.job_numbers import SLURM_JOB
from taskd.core.tasks.spec import THOUSANDTHS_PER_UNIT, ErrorInfo, TaskSpec, error_info
from taskd.daemon.logs import log
from taskd.util.formats.problem import Problem
from taskd.util.system import subprograms
from taskd.util.system.own_thread import in_own_thread
from taskd.util.system.programs import SHELL
from taskd.worker.runner.base import base_environment
from taskd.worker.supervisor.machine_check import MACHINE_ERROR

CHECK_S = 3.0
ANSWER_WAIT_S = 1.0  # A slower check keeps running, and its previous result is used meanwhile.
HANGS_S = 15.0

Given = str | tuple[str, ...]  # an environment directory, or an argv prefix for the command


class _Finding(Struct, frozen=True):
    why_unusable: str = ""
    is_venv: bool = False


class _Installation:
    """One item of [worker.software]. At most one check of it runs at a time."""

    def __init__(self, given: Given) -> None:
        self.given = given
        self.finding: _Finding | None = None  # None until the first check finishes
        self._check: asyncio.Future[_Finding] | None = None
        self._started_at = 0.0

    async def check(self, path: str) -> None:
        """Inspect the installation in a thread and update `result`. `path` is the tasks' PATH.

        A check that takes longer than CHECK_WAIT_S keeps running, and a later call collects its result.
        """
        if self._check is None:
            self._check = asyncio.wrap_future(in_own_thread(partial(_inspect, self.given, path)))
            self._started_at = monotonic()
        check = self._check
        await asyncio.wait([check], timeout=ANSWER_WAIT_S)
        if check.done():
            self._check = None
            with contextlib.suppress(OSError):  # No thread could be started.
                self.finding = check.result()
        elif monotonic() - self._started_at > HANGS_S:
            self.finding = _Finding("its disk is not responding")


class Software:
    """A worker's software. Only software that passed its last check is offered."""

    def __init__(self, settings: WorkerSection, node_name: str) -> None:
        self._node_name = node_name
        self._installations: dict[str, _Installation] = {}
        self._offered: dict[str, Given] = {}
        self.problems: list[Problem] = []
        self.change(settings)

    @property
    def labels(self) -> dict[str, str]:
        return {SOFTWARE_LABEL + name: "yes" for name in self._offered}

    def change(self, settings: WorkerSection) -> None:
        """Apply reloaded settings. New software is offered after the next `check`."""
        self._path = base_environment(settings.environment)["PATH"]
        kept = {
            name: installation
            for name, installation in self._installations.items()
            if settings.software.get(name) == installation.given
        }
        self._installations = {
            name: kept.get(name) or _Installation(given) for name, given in settings.software.items()
        }
        self._update()

    async def check(self) -> None:
        """Recheck all software. Returns within CHECK_WAIT_S."""
        await asyncio.gather(*(installation.check(self._path) for installation in self._installations.values()))
        self._update()

    async def watch(self, on_change: Callable[[], None]) -> None:
        """Recheck periodically until canceled. `on_change` is called whenever `labels` changes."""
        while True:
            await asyncio.sleep(CHECK_S)
            before = self.labels
            await self.check()
            if self.labels != before:
                on_change()

    def _update(self) -> None:
        """Rebuild the offered software and the problems from the latest check results, and log new problems."""
        reported = self.problems
        self.problems = []
        self._offered = {SLURM_JOB: tuple(subprograms.command("slurm-job"))}  # Every worker offers this software.
        for name, installation in self._installations.items():
            if installation.finding is None:
                continue
            if not installation.finding.why_unusable:
                self._offered.setdefault(name, installation.given)
                continue
            text = f"the software {name!r} is not offered, because {installation.finding.why_unusable}"
            advice = "install it or check its disk. Or correct [worker.software], then: taskd reload"
            self.problems.append(Problem("software", text, advice, subject=name))
            if self.problems[-1] not in reported:
                log("warning", "software is not offered", name=name, reason=installation.finding.why_unusable)

    def apply_to(self, begin: Begin) -> Begin | ErrorInfo:
        """Adapt an attempt to run with its requested software, or return why it cannot.

        Afterwards `spec.software` is either an environment directory, which the shim checks, or empty.
        """
        spec = begin.spec
        if not spec.software:
            return begin
        given = self._offered.get(spec.software)
        if given is None:
            return error_info(MACHINE_ERROR, f"this worker no longer has the software {spec.software!r}")
        if isinstance(given, str):
            finding = self._installations[spec.software].finding
            kind = "VIRTUAL_ENV" if finding is not None and finding.is_venv else "CONDA_PREFIX"
            path = f"{given}/bin:{spec.env.get('PATH', self._path)}"
            return Begin(begin.key, replace(spec, env={**spec.env, "PATH": path, kind: given}, software=given))
        if spec.type == "python":
            problem = f"{spec.software!r} is a command on this worker: functions need a directory with bin/python3"
            return error_info("NoSoftware", problem)
        env = _job_environment(spec, self._node_name) if spec.software == SLURM_JOB else spec.env
        argv = (*given, *(spec.argv or (SHELL, "-c", spec.shell)))
        return Begin(begin.key, replace(spec, argv=argv, shell="", env=env, software=""))


def _job_environment(spec: TaskSpec, node_name: str) -> dict[str, str]:
    """Return the environment for a Slurm job's first process, including its job IDs and allocated CPUs."""
    cpus = max(1, spec.resources.get("cpus", 0) // THOUSANDTHS_PER_UNIT)
    numbers = {"SLURM_JOB_ID": str(spec.job_number), "SLURM_CPUS_ON_NODE": str(cpus)}
    if spec.entry is not None:
        numbers["SLURM_ARRAY_JOB_ID"] = str(spec.entry.array_job_number)
    return subprograms.environment(spec.env) | numbers | {"SLURMD_NODENAME": node_name}


def _inspect(given: Given, path: str) -> _Finding:
    """Check that the software's paths exist, and whether it is a virtual environment. Blocks if a disk hangs."""
    for needed in _needed_paths(given, path):
        if _is_missing(needed):
            return _Finding(f"{needed!r} does not exist")
    return _Finding(is_venv=isinstance(given, str) and os.path.exists(f"{given}/pyvenv.cfg"))


def _needed_paths(given: Given, path: str) -> list[str]:
    """Return the paths that must exist: an environment's `bin`, or a command's program and images."""
    if isinstance(given, str):
        return [f"{given}/bin"]
    program = given[0] if given else ""
    # Among the arguments, only images count. Any other path may be inside the container.
    absolute_paths = filter(os.path.isabs, given[1:])
    images = [word for word in absolute_paths if word.endswith(".sif")]
    return [shutil.which(program, path=path) or program, *images]


def _is_missing(path: str) -> bool:
    """Whether a path definitely does not exist. Tasks may see more than the service, such as home directories."""
    try:
        os.stat(path)
    except PermissionError:
        return False
    except OSError:
        return True
    return False
