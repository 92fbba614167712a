"""Provides an attempt with its project's environment. Runs in the shim, as the task's user.

An environment serves one attempt at a time, because the project's local packages are installed from that attempt's
directory. The next attempt with the same owner and versions reuses it, unless its files have changed. See
docs/decisions/0071-project-environments.md.
"""

import contextlib
import functools
import itertools
import os
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec

from taskd.core.tasks.spec import LocalPackage, ProjectSpec
from taskd.files import environment_archive
from taskd.util.system.file_status import path_exists
from taskd.worker.supervisor.shim import cached_directory, installed_files
from taskd.worker.supervisor.shim.command import NotStarted
from taskd.worker.supervisor.shim.conda_environment import CondaPrefix
from taskd.worker.supervisor.shim.installer import Installer, SetupHost, environment_error
from taskd.worker.supervisor.shim.task_files import read_if_possible
from taskd.worker.supervisor.shim_messages import SetupStep
from taskd.worker.supervisor.workdirs import remove_contents

SLOW_BUILD_CPU_S = 10.0  # A project that takes longer to build gets a warning. One without extensions takes 1 to 3 s.
# Variables from which build plugins read the version that they would otherwise get from git.
VERSION_VARIABLES = (
    "SETUPTOOLS_SCM_PRETEND_VERSION",  # also for hatch-vcs and flit-scm
    "PDM_BUILD_SCM_VERSION",
    "POETRY_DYNAMIC_VERSIONING_BYPASS",
    "UV_DYNAMIC_VERSIONING_BYPASS",
    "PBR_VERSION",
)
_RECORD_BYTES_MAX = 1000


class PythonEnvironment:
    """One attempt's environment: a virtual environment, a conda environment, or both if conda provides no Python.

    It is locked until the attempt finishes. Methods raise OSError, NotStarted, and anything the host raises.

    Args:
        installer: Runs uv in the attempt's copy of the project.
        pythons: The paths of the worker's Python interpreters, by minor version.
        package_list: The directory containing the files described in environment_archive.py.
    """

    def __init__(
        self, host: SetupHost, installer: Installer, project: ProjectSpec, pythons: Mapping[str, str], package_list: str
    ) -> None:
        """Lock an environment directory that no other attempt is using."""
        self._host = host
        self._installer = installer
        self._project = project
        self._pythons = pythons
        self._package_list = package_list
        self._directory, self._lock = self._lock_unused_directory()
        self._venv = f"{self._directory}/venv"
        self._conda = CondaPrefix(installer, self._directory, package_list) if project.glibc else None

    def provide(self, search_path: str) -> dict[str, str]:
        """Install the listed and local packages, and return the variables that activate the environment.

        `search_path` is the task's PATH so far.
        """
        packages = "1 package" if self._project.packages == 1 else f"{self._project.packages} packages"
        checking = SetupStep("installing", "checks its environment")
        installing = SetupStep("installing", f"installs {packages}") if self._project.packages else checking
        self._host.report_step(checking)
        record = Path(self._directory, "record")  # Exists only while no tool is modifying the environment.
        fingerprint = read_if_possible(str(record), _RECORD_BYTES_MAX)
        is_intact = self._matches_fingerprint(fingerprint)
        if is_intact and self._conda is not None:
            self._installer.activation = self._conda.activate(checking)
        if not is_intact or self._project.local_packages:
            record.unlink(missing_ok=True)
            with self._installer.session(self._lock):
                if fingerprint and not is_intact and self._conda is not None:
                    self._installer.purge_conda_packages(installing)
                if not is_intact:
                    fingerprint = self._create(installing)
                if self._project.local_packages:
                    self._add_local_packages(self._install_target)
            record.write_bytes(fingerprint)
        variables = {"PATH": search_path, **self._installer.activation}
        if self._has_venv:
            variables |= {"VIRTUAL_ENV": self._venv, "PATH": f"{self._venv}/bin:{variables['PATH']}"}
        return variables

    @property
    def _install_target(self) -> str:
        """The environment that uv installs into: the conda one if it has a Python, otherwise the virtual one."""
        conda = self._conda
        return conda.path if conda is not None and os.path.exists(f"{conda.path}/bin/python") else self._venv

    @property
    def _has_venv(self) -> bool:
        """Whether the project uses a virtual environment: it needs Python, and conda provides none."""
        return bool(self._project.pythons) and self._install_target == self._venv

    def _fingerprint(self) -> bytes:
        """Return a fingerprint of the installed files, which a later attempt uses to detect changes.

        Local packages are excluded, because each attempt replaces them.
        """
        has_local_packages = bool(self._project.local_packages)
        parts: list[object] = (
            [installed_files.fingerprint_environment(self._venv, exclude_local=has_local_packages)]
            if self._has_venv
            else []
        )
        if self._conda is not None:
            parts.append(
                self._conda.checksum(installed_files.local_files(self._conda.path) if has_local_packages else ())
            )
        return msgspec.json.encode(parts)

    def _matches_fingerprint(self, fingerprint: bytes) -> bool:
        with contextlib.suppress(OSError):
            return bool(fingerprint) and fingerprint == self._fingerprint()
        return False

    def _lock_unused_directory(self) -> tuple[str, int]:
        """Lock the first environment directory that no other attempt holds, and return its path and lock."""
        for index in itertools.count():
            directory = f"{self._installer.environments}/{index}"
            os.makedirs(directory, 0o700, exist_ok=True)
            if (lock := cached_directory.try_lock(directory)) is not None:
                self._host.close_at_end(lock)
                return directory, lock
        raise AssertionError

    def _create(self, step: SetupStep) -> bytes:
        """Build the environment from scratch with the listed packages, and return its fingerprint.

        Packages that turn out to be corrupt in uv's cache are purged and reinstalled.
        """
        remove_contents(self._directory)
        try:
            if self._conda is not None:
                self._conda.create(step)
                installed_files.record_conda_packages(self._conda.path)
                self._installer.activation = self._conda.activate(step)
            if self._has_venv:
                self._make_venv(step)
            target = self._install_target
            if self._has_venv or self._lists_packages():
                self._installer.install(step, self._sync_arguments(target))
            # Fingerprint before verifying: a task can modify shared files at any time.
            fingerprint = self._fingerprint()
            if corrupt := installed_files.corrupt_packages(target):  # uv does not detect corruption in its cache.
                self._installer.purge_packages(step, corrupt)
                self._installer.install(step, [*self._sync_arguments(target), *_reinstall_options(corrupt)])
                fingerprint = self._fingerprint()
            self._require_same_packages(target)
        except Exception:
            remove_contents(self._directory)  # Otherwise a disk that these files filled would stay full.
            raise
        self._installer.record_sizes(step, self._directory)
        return fingerprint

    def _require_same_packages(self, target: str) -> None:
        """Raise NotStarted if the index supplied an unrelated package with the same name as one of the user's."""
        path = Path(self._package_list, environment_archive.MODULES)
        modules = msgspec.json.decode(path.read_bytes(), type=dict[str, list[str]]) if path_exists(path) else {}
        if names := installed_files.unrelated_packages(target, modules):
            raise environment_error(
                f"the package index and your environment have unrelated packages named {', '.join(names)}: "
                "specify the correct index in the project, or install the package from its wheel file"
            )

    def _lists_packages(self) -> bool:
        """Whether the requirements file lists any package, and not just comments and options."""
        lines = Path(self._package_list, environment_archive.PACKAGES).read_bytes().splitlines()
        return any(not line.startswith((b"#", b"-")) for line in lines)

    def _make_venv(self, step: SetupStep) -> None:
        """Create the virtual environment with the project's preferred Python, if the worker has it or can download it.

        Otherwise use the first of the project's other Python versions that the worker has.
        """
        preferred = self._project.pythons[0]
        available = next((version for version in self._project.pythons if version in self._pythons), None)
        arguments = ["venv", "--no-project", "--clear", self._venv, "--python"]
        if available is None or (available != preferred and self._project.may_download_python):
            try:
                self._installer.make_venv(step, [*arguments, preferred])
                return
            except NotStarted:
                if available is None:
                    raise
                self._host.warn(f"this worker cannot download Python {preferred}, so it uses Python {available}")
        self._installer.make_venv(step, [*arguments, self._pythons[available]])

    def _add_local_packages(self, venv: str) -> None:
        """Build and install the project's local packages. Those that need the same variables share one uv run."""
        step = SetupStep("installing", "builds the project")
        # uv leaves this bytecode behind, and Python would reuse it for a new module with the same size and mtime.
        for bytecode in Path(venv).glob("lib/*/site-packages/__pycache__"):
            remove_contents(str(bytecode))
        installed: list[LocalPackage] = []
        cpu_s = 0.0
        previous_packages = installed_files.local_packages(venv)
        for variables, members in itertools.groupby(self._packages_in_build_order(), self._build_variables):
            group = list(members)
            installed += group
            # uv would reuse an earlier build from the same path, unless its `cache-keys` have changed.
            reinstall_options = _reinstall_options(
                [*(package.name for package in group if package.name), *previous_packages]
            )
            previous_packages = []
            arguments = [*self._sync_arguments(venv, self._write_requirements(installed)), *reinstall_options]
            cpu_s += self._installer.build(step, arguments, variables)
        if cpu_s > SLOW_BUILD_CPU_S:
            paths = shlex.join(package.path or "." for package in installed)
            self._host.warn(
                f"each attempt builds {paths} again. To build it once, "
                "make a wheel with `uv build --wheel`, and depend on that file"
            )

    def _packages_in_build_order(self) -> list[LocalPackage]:
        """Sort the local packages so that non-isolated builds, which may import the others, come last."""
        return sorted(self._project.local_packages, key=lambda it: (it.path in self._non_isolated_paths, it.version))

    def _build_variables(self, package: LocalPackage) -> dict[str, str]:
        """Return a local package's build variables: its version and, without isolation, the installed packages."""
        variables = dict.fromkeys(VERSION_VARIABLES, package.version) if package.version else {}
        if package.path in self._non_isolated_paths:
            # With --no-build-isolation, uv would not add the package `wheel`, which an older setuptools needs.
            variables["PYTHONPATH"] = ":".join(map(str, Path(self._install_target).glob("lib/*/site-packages")))
        return variables

    @functools.cached_property
    def _non_isolated_paths(self) -> list[str]:
        """The paths of the local packages whose builds may import the installed packages."""
        path = Path(self._package_list, environment_archive.NOT_ISOLATED)
        return msgspec.json.decode(path.read_bytes(), type=list[str]) if path_exists(path) else []

    def _write_requirements(self, packages: Sequence[LocalPackage]) -> str:
        """Write a requirements file for these packages and return its path."""
        path = Path(self._installer.scratch, "local-packages.txt")
        with path.open("w", encoding="utf-8") as file:
            for package in packages:
                url = Path(self._installer.root, package.path).as_uri()
                requirement = f"{package.name} @ {url}" if package.name else url  # Build settings are keyed by name.
                print(f"-e {requirement}" if package.is_editable else requirement, file=file)
        return str(path)

    def _sync_arguments(self, venv: str, *extra_files: str) -> list[str]:
        """Return the uv arguments that install the listed packages, plus those in `extra_files`, into `venv`.

        Dependencies are not resolved again, so a lock file's overrides stay in effect.
        """
        names = (environment_archive.PACKAGES, environment_archive.INDEX_PINS)
        files = [*filter(os.path.exists, (f"{self._package_list}/{name}" for name in names)), *extra_files]
        if self._has_venv:
            arguments = ["pip", "sync", "--python", venv, "--allow-empty-requirements", *files]
        else:  # `sync` would remove conda's packages.
            arguments = ["pip", "install", "--python", venv, "--no-deps", *(f"--requirements={file}" for file in files)]
        arguments += ["--verify-hashes", "--no-require-hashes"]  # A directory has no hash.
        if self._project.wheelhouse:
            wheelhouse = os.path.realpath(f"{self._installer.root}/{self._project.wheelhouse}")
            return [*arguments, "--no-index", "--find-links", wheelhouse]
        if os.path.exists(f"{self._package_list}/{environment_archive.EQUAL_INDEXES}"):
            return [*arguments, "--index-strategy", "unsafe-best-match"]
        return arguments


def _reinstall_options(names: Sequence[str]) -> list[str]:
    return [f"--reinstall-package={name}" for name in names]
