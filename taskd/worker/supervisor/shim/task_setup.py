"""Sets up what a task needs from the worker's cache: unpacked data and its project's Python environment.

Runs in the shim, as the task's user, before the command starts.
"""

import contextlib
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import PurePath

from msgspec.structs import replace

from taskd.core.tasks.spec import ProjectSpec
from taskd.errors import FilesCorrupt, InvalidRequest
from taskd.files import environment_archive
from taskd.files.snapshots.index import DataVersion
from taskd.files.staging import FileTransfer, Staging, StoredFiles
from taskd.util.system.programs import find_pythons
from taskd.worker.supervisor.messages import CacheKey
from taskd.worker.supervisor.shim import cached_directory, checked_copy, data_copy
from taskd.worker.supervisor.shim.installer import Installer, SetupHost, UvPaths, environment_error
from taskd.worker.supervisor.shim.python_environment import PythonEnvironment
from taskd.worker.supervisor.shim.resumed_directory import ResumedDirectory
from taskd.worker.supervisor.shim.task_files import AttemptDirectory
from taskd.worker.supervisor.shim_messages import Assign, SetupStep

DOWNLOADS = CacheKey("downloads")  # uv's own cache. With it, a new environment downloads only the changed packages.
# These variables hide packages installed in the home directory on the worker from a project.
WITHOUT_USER_PACKAGES = {
    "PYTHONNOUSERSITE": "1",
    "R_LIBS_USER": "NULL",
    # R's startup files in the home directory often add libraries. Relative names restrict it to the project's files.
    "R_ENVIRON_USER": ".Renviron",
    "R_PROFILE_USER": ".Rprofile",
}


def cache_keys(transfer: FileTransfer, input_fds: Sequence[int]) -> dict[CacheKey, dict[str, int]]:
    """Map the key of each worker cache directory that a task needs to the archives to unpack there (name -> size).

    Each `--data` path gets one directory, and may be split into several archives (`parts`). The archive that defines
    the project's environment is cached likewise. The built environment and the package downloads map to {}, because
    nothing is unpacked there.

    The result is the value of `StartProcess.cached`. `input_fds` are the task's open archives. Raises OSError.
    """
    files = StoredFiles.from_descriptors(transfer, input_fds)
    data = list(files.data.values())
    environment_keys: dict[CacheKey, dict[str, int]] = {}
    if transfer.project is not None and files.environment is not None:
        data.append({transfer.project.environment: files.environment})
        environment_keys = {_environment_key(transfer.data, transfer.project): {}, DOWNLOADS: {}}
    return environment_keys | {_data_key(parts): _archive_sizes(parts) for parts in data}


def needed_keys(data: Mapping[str, tuple[str, ...]], project: ProjectSpec | None) -> tuple[CacheKey, ...]:
    """Return the keys of the cached data and environments that a task will use, to protect them from eviction.

    Unlike `cache_keys`, this works before the task's files are open. `data` is `FilesSpec.data_parts`.
    """
    keys = [_data_key(dict.fromkeys(parts)) for parts in data.values()]
    if project is not None and project.environment:
        keys += [_data_key([project.environment]), _environment_key(data, project), DOWNLOADS]
    return tuple(keys)


def _archive_sizes(parts: Mapping[str, int]) -> dict[str, int]:
    return {name: os.fstat(descriptor).st_size for name, descriptor in parts.items()}


def _data_key(parts: Iterable[str]) -> CacheKey:
    return CacheKey("data", " ".join(parts))


def _environment_key(data: Mapping[str, tuple[str, ...]], project: ProjectSpec) -> CacheKey:
    """Return the cache key of a project's environments, derived from everything that determines their packages.

    The versions of local packages are excluded, because they can change with each commit.
    """
    wheelhouse = data.get(project.wheelhouse, ())
    paths = [package.path for package in project.local_packages]
    return CacheKey("environment", ascii((project.environment, wheelhouse, project.pythons, paths)))


class TaskSetup:
    """The setup of one attempt. Methods raise OSError, TaskdError, NotStarted, and anything the host raises.

    Args:
        directory: The attempt's directory, which already has the task's files.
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
        directory: AttemptDirectory,
        worker_variables: Mapping[str, str],
        task_variables: Mapping[str, str],
    ) -> None:
        self._host = host
        self._assignment = assignment
        self._transfer = transfer
        self._staging = staging
        self._directory = directory
        self._worker_path = worker_variables.get("PATH", os.defpath)
        self._variables = {**worker_variables, **task_variables}
        self._task_variable_names = task_variables.keys() - {"PATH", "VIRTUAL_ENV", "CONDA_PREFIX"}

    def run(self, stored: StoredFiles, resumed: ResumedDirectory | None) -> dict[str, str]:
        """Link the task's cached `--data` into its directory, and prepare its project's Python environment.

        Returns the variables that activate the environment, or {} if the task has none.
        """
        self._link_data(stored, resumed)
        project = self._transfer.project
        if project is None or stored.environment is None:
            return {}
        with self._staging.treat_changes_as_inputs() if project.local_packages else contextlib.nullcontext():
            activation = self._provide_environment(project, stored.environment)
        # As after a manual `conda activate`, the command's variables take precedence.
        return {name: value for name, value in activation.items() if name not in self._task_variable_names}

    def _link_data(self, stored: StoredFiles, resumed: ResumedDirectory | None) -> None:
        """Unpack each `--data` data set into the cache if necessary, and symlink it into the task's directory.

        Programs store resolved paths in their checkpoints, but cache paths can change. For a `resume` task, the
        symlinks therefore point into a directory of hard links (`data_view`) whose path is the same in every attempt.
        """
        plan = self._transfer.resume
        may_have_old_links = self._assignment.start.reuses_directory or (plan is not None and plan.kind == "copy")
        project = self._transfer.project
        wheelhouse = project.wheelhouse if project is not None else ""
        stable_root = f"{self._assignment.data_view}/files"
        stable_links = stored.data.keys() - {wheelhouse} if self._assignment.data_view else set()
        for link, parts in stored.data.items():
            name = os.path.basename(link)
            path = f"{self._ensure_unpacked(link, parts)}/{name}"
            if not os.path.lexists(path):
                raise InvalidRequest(f"the archive uploaded for the --data path {link!r} does not contain {name!r}")
            version = resumed.data_version(link, list(parts), path) if resumed is not None else None
            if link in stable_links:
                path = self._link_at_stable_path(stable_root, link, path, version)
            self._staging.link_data(
                link, path, version.installed_ns if version else None, is_resumed=may_have_old_links
            )
        for parent in {parent for link in stable_links for parent in PurePath(link).parents}:
            os.chmod(f"{stable_root}/{parent}", 0o500)  # Anything that a program wrote there would be lost.

    def _link_at_stable_path(self, stable_root: str, link: str, unpacked: str, version: DataVersion | None) -> str:
        """Hard-link a cached data set to `stable_root`/`link`, and return that path.

        Unlike the cache path `unpacked`, this path is the same in every attempt of a `resume` task, so checkpoints can
        refer to it. `version`, if given, supplies the files' timestamps.
        """
        self._host.report_step(SetupStep("unpacking", f"links the files of {link}"))
        path = f"{stable_root}/{link}"
        os.makedirs(os.path.dirname(path), exist_ok=True)
        if version is None:
            self._staging.link_tree(unpacked, path, None, {})
        else:
            touched = {f"{unpacked}/{os.fsdecode(name)}".rstrip("/"): ns for name, ns in version.touched.items()}
            self._staging.link_tree(unpacked, path, version.installed_ns, touched)
        return path

    def _ensure_unpacked(self, label: str, parts: dict[str, int]) -> str:
        """Unpack these archives into the cache if necessary, and return the directory containing their files.

        The directory is locked until the attempt finishes. `label` identifies the data in messages.
        """
        cached_path = self._assignment.cached[_data_key(parts)]
        try:
            locked_copy = checked_copy.open_if_recent(cached_path) or self._check_or_unpack(cached_path, label, parts)
        except FileNotFoundError:
            raise FilesCorrupt(f"the data {label!r} was removed from the cache while it was being unpacked") from None
        self._host.close_at_end(locked_copy.lock)
        return locked_copy.path

    def _check_or_unpack(self, cached_path: str, label: str, parts: dict[str, int]) -> checked_copy.LockedCopy:
        """Verify the cached copy of these archives, unpack them if it is missing or changed, and return it locked.

        Only one task does this at a time. Waiting for the lock does not count as progress.
        """
        step = SetupStep("unpacking", f"unpacks {label}")
        other_versions = {part: other for part, other in self._assignment.unpacked_parts.items() if part in parts}

        def populate(path: str) -> checked_copy.TreeFingerprint:
            self._host.report_step(step)
            fingerprint = data_copy.DataCopyBuilder(cached_path, parts, self._staging).build(path, other_versions)
            self._host.report_step(replace(step, text=f"{step.text}: writes to the disk", activity="disk"))
            return fingerprint

        self._host.report_step(replace(step, text=f"{step.text} for another task first", activity="none"))
        with cached_directory.locked(cached_path, self._host.pause):
            self._host.report_step(replace(step, text="checks its files in the cache"))
            return checked_copy.open_or_create(cached_path, populate)

    def _provide_environment(self, project: ProjectSpec, archive: int) -> dict[str, str]:
        """Build or reuse the project's environment, and return the variables that activate it."""
        unpacked = self._ensure_unpacked("its list of packages", {project.environment: archive})
        package_list = f"{unpacked}/{environment_archive.ROOT_DIRECTORY}"
        if not os.path.exists(f"{package_list}/{environment_archive.PACKAGES}"):
            raise environment_error(
                "the archive of the task's environment is missing "
                f"{environment_archive.ROOT_DIRECTORY}/{environment_archive.PACKAGES}"
            )
        cached = self._assignment.cached
        cached_path = cached[_environment_key(self._transfer.data, project)]
        paths = UvPaths(self._assignment.uv, cached_path, cached[DOWNLOADS], self._directory, project.list_directory)
        variables = {**self._variables, environment_archive.ROOT_VARIABLE: package_list}
        installer = Installer(self._host, paths, variables, is_offline=bool(project.wheelhouse))
        environment = PythonEnvironment(self._host, installer, project, find_pythons(self._worker_path), package_list)
        return environment.provide(self._variables.get("PATH", os.defpath))
