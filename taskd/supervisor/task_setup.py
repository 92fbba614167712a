"""Sets up what a task shares with other tasks of its owner: unpacked data, and the Python environment of its project.

This runs in the shim, as the user of the task, before the command starts. The results stay in the worker's cache.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import os
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Protocol

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from taskd.core.tasks.spec import ProjectSpec
from taskd.errors import FilesDamaged, InvalidRequest
from taskd.files.staging import FileTransfer, Staging, StoredFiles
from taskd.supervisor import cache_entry, checked_copy, data_copy, installed_files
from taskd.supervisor.checked_copy import Describe, Description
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


def cache_keys(transfer: FileTransfer, stored: Sequence[int]) -> dict[CacheKey, dict[str, int]]:
    """The value of `StartProcess.cached` for a task. `stored` are its open files. Raises OSError."""
    data = StoredFiles.of(transfer, stored).data.values()
    wanted = {_data_key(parts): _sizes_of(parts) for parts in data}
    if transfer.project is not None and transfer.project.environment:
        wanted |= {_environment_key(transfer, transfer.project): {}, DOWNLOADS: {}}
    return wanted


def _sizes_of(parts: Mapping[str, int]) -> dict[str, int]:
    return {name: os.fstat(descriptor).st_size for name, descriptor in parts.items()}


def _data_key(parts: Iterable[str]) -> CacheKey:
    return CacheKey("data", " ".join(parts))


def _environment_key(transfer: FileTransfer, project: ProjectSpec) -> CacheKey:
    wheelhouse = transfer.data.get(project.wheelhouse, ())
    return CacheKey("environment", " ".join((project.environment, *wheelhouse, *project.pythons, *project.python_path)))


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
        self._unpacked_parts = assignment.unpacked_parts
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
        for link, parts in stored.data.items():
            self._staging.link_data(link, self._unpacked(link, parts))
        project = self._transfer.project
        if project is None or stored.environment is None:
            return {}
        environment = self._environment(project, stored.environment)
        variables = {**self._worker_variables, **self._task_variables}
        path = f"{environment}/bin:{variables.get('PATH', os.defpath)}"
        return {"VIRTUAL_ENV": environment, "PATH": path, PROJECT_VARIABLE: self._root}

    def _copy_in(self, entry: str, step: SetupStep, describe: Describe, make: Callable[[str, int], Description]) -> str:
        """The path of an entry's checked content, which stays until the attempt has ended.

        The first task that needs the content calls `make`, with an empty directory and the lock of the entry. Waiting
        for that lock does not count as progress.
        """
        copy = checked_copy.open_if_recent(entry, describe)
        if copy is None:
            self._step = step
            self._host.report_step(replace(step, text=f"{step.text} for another task first", activity="none"))
            with cache_entry.locked(entry, self._host.pause) as lock:
                self._host.report_step(replace(step, text="checks its files in the cache"))

                def make_reported(path: str) -> Description:
                    self._host.report_step(step)
                    return make(path, lock)

                copy = checked_copy.open_or_make(entry, describe, make_reported, lambda: self._mark_complete(entry))
        self._host.close_at_end(copy.lock)
        return copy.path

    def _mark_complete(self, entry: str) -> None:
        """The supervisor knows the size of data from its parts."""
        size_bytes = 0 if self._step.phase == "unpacking" else cache_entry.used_bytes(entry)
        self._host.report_step(replace(self._step, text=f"{self._step.text}: writes to the disk", activity="disk"))
        cache_entry.mark_complete(entry, size_bytes)
        self._host.report_step(self._step)

    # -- Data ----------------------------------------------------------------------------------------------------------

    def _unpacked(self, link: str, parts: dict[str, int]) -> str:
        """The path of the data for a link."""
        entry = self._cached[_data_key(parts)]
        maker = data_copy.CopyMaker(entry, parts, self._staging)
        others = {part: other for part, other in self._unpacked_parts.items() if part in parts}
        step = SetupStep("unpacking", f"unpacks {link}")
        try:
            copy = self._copy_in(entry, step, data_copy.describe, lambda path, _: maker.make(path, others))
        except FileNotFoundError:
            raise FilesDamaged(f"the data {link!r} was removed from the cache while it was unpacked") from None
        name = os.path.basename(link)
        if not os.path.lexists(f"{copy}/{name}"):
            raise InvalidRequest(f"the archive of the data {link!r} does not contain {name!r}")
        return f"{copy}/{name}"

    # -- The environment -----------------------------------------------------------------------------------------------

    def _environment(self, project: ProjectSpec, archive: int) -> str:
        """The path of the virtual environment."""
        entry = self._cached[_environment_key(self._transfer, project)]
        packages = "1 package" if project.packages == 1 else f"{project.packages} packages"
        step = SetupStep("installing", f"installs {packages}")
        return f"{self._copy_in(entry, step, _describe_environment, partial(self._build, project, archive))}/venv"

    def _build(self, project: ProjectSpec, archive: int, copy: str, lock: int) -> Description:
        entry = os.path.dirname(copy)
        self._raise_recent_failure(entry)
        try:
            refuse_foreign_files(Path(entry), Path(entry).parent.stat().st_uid)
        except InvalidRequest as error:
            raise _not_built(
                f"this worker cannot install packages below its state directory: {error.message}"
            ) from None
        os.mkdir(f"{copy}/source")
        with self._staging.new_tree(f"{copy}/source") as tree, self._staging.open_stored(archive) as file:
            tree.unpack(file)
        os.chdir(copy)  # In the project's directory, uv would prefer the project's settings to the worker's.
        create, install = self._uv_commands(project)
        self._run_uv(create, copy, lock)
        self._run_uv(install, copy, lock)
        if damaged := installed_files.damaged_packages("venv"):  # uv does not notice damage in its own cache.
            self._run_uv([*install, "--no-cache", *(f"--reinstall-package={name}" for name in damaged)], copy, lock)
        _add_own_code(project.python_path)
        self._mark_complete(self._cached[DOWNLOADS])
        return _describe_environment(copy)

    def _run_uv(self, arguments: list[str], copy: str, lock: int) -> None:
        self._host.report_step(replace(self._step, activity="tool"))
        with open("uv.log", "w+", encoding="utf-8", errors="replace") as log:
            # uv inherits the lock. If the shim is killed, the next build then waits until this one has stopped.
            status = self._host.run_tool(
                [self._uv, *arguments], self._uv_variables(copy), [0, *[log.fileno()] * 2, lock]
            )
            if status < 0:  # This says nothing about the project.
                message = f"its packages cannot be installed: uv was killed by the signal {-status}"
                raise NotStarted(MACHINE_ERROR, message, SETUP_FAILED_STATUS)
            if status:
                log.seek(0)
                raise self._failure(os.path.dirname(copy), log.read().strip() or f"uv ended with the status {status}")
        self._host.report_step(self._step)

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

    def _uv_variables(self, copy: str) -> dict[str, str]:
        credentials = {
            name: value for name, value in self._task_variables.items() if name.startswith(CREDENTIALS_PREFIX)
        }
        return {
            **uv_variables(),
            **self._worker_variables,
            **credentials,
            "UV_CACHE_DIR": f"{self._cached[DOWNLOADS]}/uv",
            "UV_PYTHON_INSTALL_DIR": f"{copy}/python",
            "TASKD_TASK_DIR": self._root,  # The requirements name the project's own wheels with this variable.
        }

    def _failure(self, entry: str, output: str) -> NotStarted:
        """The error for a failed build, which is also recorded for the tasks that wait for this build."""
        self._host.report_step(self._step)
        problem = check_disk(entry, "Python environments", margin=1)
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


def _describe_environment(copy: str) -> Description:
    return installed_files.describe(f"{copy}/venv")
