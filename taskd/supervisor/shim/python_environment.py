"""Gives an attempt the virtual environment of its project. This runs in the shim, as the user of the task.

An environment serves one attempt at a time, because the project's own packages are installed from that attempt's
directory. The next attempt with the same owner and versions uses it again, unless its files have changed. See
docs/decisions/0071-projects.md.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import shlex
from collections.abc import Sequence
from pathlib import Path

import msgspec

from taskd.core.tasks.spec import LocalPackage, ProjectSpec
from taskd.files import environment_archive
from taskd.supervisor.shim import cache_entry, installed_files
from taskd.supervisor.shim.installer import Installer, SetupHost
from taskd.supervisor.shim.task_files import read_if_possible
from taskd.supervisor.shim_messages import SetupStep
from taskd.supervisor.workdirs import remove_contents

SLOW_BUILD_CPU_S = 10.0  # A project that takes longer to build gets a warning. One without extensions takes 1 to 3 s.
# The variables by which build plugins take the version that they would otherwise ask git for.
VERSION_VARIABLES = (
    "SETUPTOOLS_SCM_PRETEND_VERSION",  # also for hatch-vcs and flit-scm
    "PDM_BUILD_SCM_VERSION",
    "POETRY_DYNAMIC_VERSIONING_BYPASS",
    "UV_DYNAMIC_VERSIONING_BYPASS",
    "PBR_VERSION",
)
_RECORD_BYTES_MAX = 1000


class PythonEnvironment:
    """The environment of one attempt. `provide` raises OSError, NotStarted, and what the host raises.

    Args:
        installer: Runs uv in the attempt's copy of the project.
        python: The path of the Python to use, or a minor version that uv has to download.
        package_list: The directory with the files of environment_archive.py.
    """

    def __init__(
        self, host: SetupHost, installer: Installer, project: ProjectSpec, python: str, package_list: str
    ) -> None:
        self._host = host
        self._installer = installer
        self._project = project
        self._python = python
        self._package_list = package_list

    def provide(self) -> str:
        """The path of an environment that has the listed packages, and the project's own. It is ours until the end."""
        packages = "1 package" if self._project.packages == 1 else f"{self._project.packages} packages"
        checking = SetupStep("installing", "checks its Python environment")
        installing = SetupStep("installing", f"installs {packages}") if self._project.packages else checking
        self._host.report_step(checking)
        place, lock = self._take_free_place()
        venv = f"{place}/venv"
        record = Path(place, "record")  # It exists only while uv is not at work.
        description = read_if_possible(str(record), _RECORD_BYTES_MAX)
        is_intact = self._matches(venv, description)
        if is_intact and not self._project.local_packages:
            return venv
        record.unlink(missing_ok=True)
        with self._installer.session(lock):
            if not is_intact:
                description = self._make(place, installing)
            if self._project.local_packages:
                self._add_local_packages(venv)
        record.write_bytes(description)
        return venv

    def _describe(self, venv: str) -> bytes:
        """The project's own packages do not count, because each attempt replaces them."""
        return msgspec.json.encode(installed_files.describe(venv, without_local=bool(self._project.local_packages)))

    def _matches(self, venv: str, description: bytes) -> bool:
        with contextlib.suppress(OSError):
            return bool(description) and description == self._describe(venv)
        return False

    def _take_free_place(self) -> tuple[str, int]:
        """The first directory of the entry that no other attempt has locked, and its lock."""
        for number in itertools.count():
            place = f"{self._installer.entry}/{number}"
            os.makedirs(place, 0o700, exist_ok=True)
            if (lock := cache_entry.try_lock(place)) is not None:
                self._host.close_at_end(lock)
                return place, lock
        raise AssertionError

    def _make(self, place: str, step: SetupStep) -> bytes:
        """Make an environment with the listed packages. Returns its description."""
        venv = f"{place}/venv"
        remove_contents(place)
        try:
            self._installer.make_venv(step, ["venv", "--no-project", "--python", self._python, venv])
            self._installer.install(step, self._sync_arguments(venv))
            description = self._describe(venv)  # A task can change shared files at any time, so the check comes second.
            if damaged := installed_files.damaged_packages(venv):  # uv does not notice damage in its own cache.
                self._installer.forget(step, damaged)
                self._installer.install(step, [*self._sync_arguments(venv), *_again(damaged)])
                description = self._describe(venv)
        except Exception:
            remove_contents(place)  # Otherwise a disk that these files have filled would stay full.
            raise
        self._installer.record_sizes(step, place)
        return description

    def _add_local_packages(self, venv: str) -> None:
        """Build the project's own packages. Those with a version from git need a run of uv for each version."""
        step = SetupStep("installing", "builds the project")
        # uv leaves this bytecode, and Python would take it for that of a new module of the same size and second.
        for bytecode in Path(venv).glob("lib/*/site-packages/__pycache__"):
            remove_contents(str(bytecode))
        installed: list[LocalPackage] = []
        cpu_s = 0.0
        earlier = installed_files.local_packages(venv)
        for version in sorted({package.version for package in self._project.local_packages}):
            group = [package for package in self._project.local_packages if package.version == version]
            installed += group
            # uv would keep an earlier build from a directory of the same path, unless its `cache-keys` have changed.
            again = _again([*(package.name for package in group if package.name), *earlier])
            earlier = []
            arguments = [*self._sync_arguments(venv), self._requirements_for(installed), *again]
            cpu_s += self._installer.build(
                step, arguments, dict.fromkeys(VERSION_VARIABLES, version) if version else {}
            )
        if cpu_s > SLOW_BUILD_CPU_S:
            paths = shlex.join(package.path or "." for package in installed)
            self._host.warn(
                f"each attempt builds {paths} again, which took {cpu_s:.0f} s of CPU time. To build it once, "
                "make a wheel with `uv build --wheel`, and depend on that file"
            )

    def _requirements_for(self, packages: Sequence[LocalPackage]) -> str:
        """The path of a new requirements file with these packages."""
        path = Path(self._installer.scratch, "local-packages.txt")
        with path.open("w", encoding="ascii") as file:
            for package in packages:
                url = Path(self._installer.root, package.path).as_uri()
                named = f"{package.name} @ {url}" if package.name else url  # Settings for a build go by the name.
                print(f"-e {named}" if package.is_editable else named, file=file)
        return str(path)

    def _sync_arguments(self, venv: str) -> list[str]:
        """`uv pip sync` resolves nothing, so the overrides of a lock file hold."""
        names = (environment_archive.PACKAGES, environment_archive.INDEX_PINS)
        files = filter(os.path.exists, (f"{self._package_list}/{name}" for name in names))
        arguments = ["pip", "sync", "--python", venv, "--allow-empty-requirements", *files]
        arguments += ["--verify-hashes", "--no-require-hashes"]  # A directory has no hash.
        if self._project.wheelhouse:
            wheelhouse = os.path.realpath(f"{self._installer.root}/{self._project.wheelhouse}")
            return [*arguments, "--no-index", "--find-links", wheelhouse]
        if os.path.exists(f"{self._package_list}/{environment_archive.EQUAL_INDEXES}"):
            return [*arguments, "--index-strategy", "unsafe-best-match"]
        return arguments


def _again(names: Sequence[str]) -> list[str]:
    return [f"--reinstall-package={name}" for name in names]
