"""Sets up what a task shares with other tasks of its owner: unpacked data, and the Python environment of its project.

This runs in the shim, as the user of the task, before the command starts. The results stay in the worker's cache.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Protocol

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.spec import ProjectSpec
from taskd.errors import FilesDamaged, InvalidRequest
from taskd.files.staging import FileTransfer, Staging, StoredFiles
from taskd.supervisor import cache_entry, unpacked_data
from taskd.supervisor.command import SETUP_FAILED_STATUS, NotStarted
from taskd.supervisor.machine_check import MACHINE_ERROR, check_disk
from taskd.supervisor.messages import CacheKey
from taskd.supervisor.shim_messages import Assign, SetupStep
from taskd.system.programs import find_pythons
from taskd.system.uv_program import refuse_foreign_files, uv_variables

DOWNLOADS = CacheKey("downloads")  # uv's own cache. With it, a new environment downloads only the changed packages.
FAILURE_KEPT_S = 60.0  # For this time after a failed build, other entries of the same array fail without a new build.
MESSAGE_CHARS_MAX = 3000  # of uv's output, in an error
CREDENTIALS_PREFIX = "UV_INDEX"  # Variables of the task that uv gets: private indexes with their logins.
PROJECT_VARIABLE = "TASKD_PROJECT_DIR"  # The environment imports the code of the project from this directory.


class SetupHost(Protocol):
    """What the setup needs from its shim. `pause` and `run_tool` raise if the attempt has to end."""

    def report_step(self, step: SetupStep) -> None:
        """Tell the user what the worker does now."""

    def pause(self) -> None:
        """Wait for a moment."""

    def close_at_end(self, descriptor: int) -> None:
        """Keep a descriptor open until the attempt has ended."""

    def run_tool(self, argv: Sequence[str], variables: dict[str, str], files: Sequence[int]) -> int:
        """Run a program with these descriptors, from 0 on, and return its exit status."""


class _BuildFailure(Struct, frozen=True):
    message: str
    failed_s: float  # UTC
    array: str  # the id of the array whose entry has failed; empty for other tasks


def cache_keys(transfer: FileTransfer, stored: Sequence[int]) -> tuple[tuple[CacheKey, int], ...]:
    """The value of `StartProcess.cached` for a task. `stored` are its open files. Raises OSError."""
    data = StoredFiles.of(transfer, stored).data
    sizes = {CacheKey("data", transfer.data[link]): os.fstat(descriptor).st_size for link, descriptor in data.items()}
    if transfer.project is not None and transfer.project.environment:
        sizes |= {_environment_key(transfer, transfer.project): 0, DOWNLOADS: 0}
    return tuple(sizes.items())


def _environment_key(transfer: FileTransfer, project: ProjectSpec) -> CacheKey:
    wheelhouse = transfer.data.get(project.wheelhouse, "")
    return CacheKey("environment", " ".join((project.environment, wheelhouse, *project.pythons, *project.python_path)))


class TaskSetup:
    """The setup of one attempt. Methods raise OSError, TaskdError, NotStarted, and what the host raises.

    Args:
        root: The private directory of the attempt, with the task's files.
        worker_variables: The variables that the worker gives to every task.
        task_variables: The variables of this task.
    """

    def __init__(
        self,
        host: SetupHost,
        assignment: Assign,
        transfer: FileTransfer,
        staging: Staging,
        *,
        root: str,
        worker_variables: Mapping[str, str],
        task_variables: Mapping[str, str],
    ) -> None:
        self._host = host
        self._cached = assignment.cached
        self._uv = assignment.uv
        self._transfer = transfer
        self._staging = staging
        self._root = root
        self._worker_variables = worker_variables
        self._task_variables = task_variables
        self._started_s = time.time()
        self._step = SetupStep("unpacking", "")  # the step for which an entry is locked

    def run(self, stored: StoredFiles) -> dict[str, str]:
        """Link the data and provide the environment. Returns the variables that activate the environment."""
        for link, archive in stored.data.items():
            self._staging.link_data(link, self._unpacked(link, archive))
        project = self._transfer.project
        if project is None or stored.environment is None:
            return {}
        environment = self._environment(project, stored.environment)
        variables = {**self._worker_variables, **self._task_variables}
        path = f"{environment}/bin:{variables.get('PATH', os.defpath)}"
        return {"VIRTUAL_ENV": environment, "PATH": path, PROJECT_VARIABLE: self._root}

    @contextlib.contextmanager
    def _locked(self, entry: str, step: SetupStep) -> Iterator[int]:
        """Lock an entry for this step, and yield the descriptor. Waiting for the lock does not count as progress."""
        self._step = step
        self._host.report_step(replace(step, text=f"{step.text} for another task first", activity="none"))
        with cache_entry.locked(entry, self._host.pause) as lock:
            self._host.report_step(step)
            yield lock

    def _mark_complete(self, entry: str) -> None:
        size_bytes = cache_entry.used_bytes(entry)
        self._host.report_step(replace(self._step, text=f"{self._step.text}: writes to the disk", activity="disk"))
        cache_entry.mark_complete(entry, size_bytes)
        self._host.report_step(self._step)

    # -- Data ----------------------------------------------------------------------------------------------------------

    def _unpacked(self, link: str, archive: int) -> str:
        """The path of the data for a link. The first task that needs the data unpacks it."""
        entry = self._cached[CacheKey("data", self._transfer.data[link])]
        name = os.path.basename(link)

        def unpack_into(directory: str) -> None:
            self._host.report_step(SetupStep("unpacking", f"unpacks {link}"))
            self._staging.unpack_into(directory, archive)

        copy = unpacked_data.open_if_recent(entry)
        if copy is None:
            verb = "unpacks" if cache_entry.recorded_bytes(entry) is None else "checks"
            try:
                with self._locked(entry, SetupStep("unpacking", f"{verb} {link}")):
                    copy = unpacked_data.open_or_unpack(entry, unpack_into, self._mark_complete)
            except FileNotFoundError:
                raise FilesDamaged(f"the data {link!r} was removed from the cache while it was unpacked") from None
        self._host.close_at_end(copy.lock)
        if not os.path.lexists(f"{copy.path}/{name}"):
            raise InvalidRequest(f"the archive of the data {link!r} does not contain {name!r}")
        return f"{copy.path}/{name}"

    # -- The environment -----------------------------------------------------------------------------------------------

    def _environment(self, project: ProjectSpec, archive: int) -> str:
        """The path of the virtual environment. The first task that needs the environment builds it."""
        entry = self._cached[_environment_key(self._transfer, project)]
        if not _is_usable(entry):
            packages = "1 package" if project.packages == 1 else f"{project.packages} packages"
            with self._locked(entry, SetupStep("installing", f"installs {packages}")) as lock:
                if not _is_usable(entry):
                    self._raise_recent_failure(entry)
                    self._build(project, archive, entry, lock)
        return f"{entry}/venv"

    def _build(self, project: ProjectSpec, archive: int, entry: str, lock: int) -> None:
        try:
            refuse_foreign_files(Path(entry), Path(entry).parent.stat().st_uid)
        except InvalidRequest as error:
            raise _not_built(
                f"this worker cannot install packages below its state directory: {error.message}"
            ) from None
        cache_entry.clear(entry)
        os.mkdir(f"{entry}/source")
        self._staging.unpack_into(f"{entry}/source", archive)
        os.chdir(entry)  # In the project's directory, uv would prefer the project's settings to the worker's.
        variables = self._uv_variables(entry)
        with open("uv.log", "w+", encoding="utf-8", errors="replace") as log:
            for arguments in self._uv_commands(project):
                self._host.report_step(replace(self._step, activity="tool"))
                # uv inherits the lock. If the shim is killed, the next build then waits until this one has stopped.
                status = self._host.run_tool([self._uv, *arguments], variables, [0, *[log.fileno()] * 2, lock])
                if status < 0:  # This says nothing about the project.
                    message = f"its packages cannot be installed: uv was killed by the signal {-status}"
                    raise NotStarted(MACHINE_ERROR, message, SETUP_FAILED_STATUS)
                if status:
                    log.seek(0)
                    raise self._failure(entry, log.read().strip() or f"uv ended with the status {status}")
        self._host.report_step(self._step)
        _add_own_code(project.python_path)
        self._mark_complete(self._cached[DOWNLOADS])
        self._mark_complete(entry)

    def _uv_commands(self, project: ProjectSpec) -> list[list[str]]:
        found = find_pythons(self._worker_variables.get("PATH", os.defpath))
        python = next((found[version] for version in project.pythons if version in found), project.pythons[0])
        options = ["--quiet", "--offline"] if project.wheelhouse else ["--quiet"]
        create = [*options, "venv", "--no-project", "--python", python, "venv"]
        # The list is complete. Resolving it again would undo the overrides of a lock file.
        install = [*options, "pip", "install", "--python", "venv", "--no-deps", "-r", "source/requirements.txt"]
        install += sorted(glob.glob("source/*.whl"))
        if project.wheelhouse:
            install += ["--no-index", "--find-links", os.path.realpath(f"{self._root}/{project.wheelhouse}")]
        else:
            install += ["--index-strategy", "unsafe-best-match"]  # as pip does; the versions are exact in any case
        return [create, install]

    def _uv_variables(self, entry: str) -> dict[str, str]:
        credentials = {
            name: value for name, value in self._task_variables.items() if name.startswith(CREDENTIALS_PREFIX)
        }
        return {
            **uv_variables(),
            **self._worker_variables,
            **credentials,
            "UV_CACHE_DIR": f"{self._cached[DOWNLOADS]}/uv",
            "UV_PYTHON_INSTALL_DIR": f"{entry}/python",
            "TASKD_TASK_DIR": self._root,  # The requirements name the project's own wheels with this variable.
        }

    def _failure(self, entry: str, output: str) -> NotStarted:
        """The error for a failed build, which is also recorded for the tasks that wait for this build."""
        self._host.report_step(self._step)
        problem = check_disk(entry, "Python environments", margin=1)
        cache_entry.clear(entry)
        if cause := _lack_of_space_in(output) or (problem and problem.text):
            return NotStarted(MACHINE_ERROR, f"its packages cannot be installed: {cause}", SETUP_FAILED_STATUS)
        if len(output) > MESSAGE_CHARS_MAX:  # The beginning names the package, and the end the cause.
            output = f"{output[: MESSAGE_CHARS_MAX // 3]}\n…\n{output[-MESSAGE_CHARS_MAX * 2 // 3 :]}"
        message = f"the project's packages cannot be installed:\n{output}"
        failure = _BuildFailure(message, time.time(), self._task_variables.get("TASKD_ARRAY_ID", ""))
        with open(f"{entry}/failure", "wb") as file:
            file.write(msgspec.json.encode(failure))
        return _not_built(message)

    def _raise_recent_failure(self, entry: str) -> None:
        """Raise the error of a build that this attempt has waited for, or that another entry of its array has made."""
        with contextlib.suppress(OSError, msgspec.DecodeError), open(f"{entry}/failure", "rb") as file:
            failure = msgspec.json.decode(file.read(), type=_BuildFailure)
            is_same_array = failure.array == self._task_variables.get("TASKD_ARRAY_ID")
            is_retry = self._task_variables.get("TASKD_ATTEMPT") != "1"
            kept_s = FAILURE_KEPT_S if is_same_array and not is_retry else 0.0
            if self._started_s < failure.failed_s + kept_s:
                raise _not_built(failure.message)


def _add_own_code(directories: Sequence[str]) -> None:
    """Let the new environment import from these directories of each attempt.

    As after an editable install, they come last. On PYTHONPATH they would hide the standard library and the packages.
    """
    # Python runs each line of a .pth file that begins with `import`.
    line = "import os, sys; top = os.getenv({!a}); top and sys.path.append(os.path.normpath(top + {!a}))\n"
    for site_packages in glob.glob("venv/lib/*/site-packages"):
        with open(f"{site_packages}/taskd-project.pth", "w", encoding="ascii") as file:
            file.writelines(line.format(PROJECT_VARIABLE, f"/{directory}") for directory in directories)


def _lack_of_space_in(output: str) -> str:
    """The error for a full disk in the output of uv; empty if there is none. uv frees its space again when it fails."""
    return next((text for text in map(os.strerror, (errno.ENOSPC, errno.EDQUOT)) if text in output), "")


def _not_built(message: str) -> NotStarted:
    return NotStarted("EnvironmentFailed", message, SETUP_FAILED_STATUS)


def _is_usable(entry: str) -> bool:
    """Whether an environment is complete, and its Python was not removed since."""
    return cache_entry.recorded_bytes(entry) is not None and os.path.exists(f"{entry}/venv/bin/python")
