"""Finds the packages whose source is a project directory. Workers rebuild them for each attempt."""

import hashlib
import os
import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from taskd.client.project import uv_commands
from taskd.client.project.discovery import PYPROJECT, REQUIREMENTS, Project, declared_name, read_metadata
from taskd.client.project.local_environment import GIT_TIMEOUT_S, LocalEnvironment
from taskd.client.project.requirements import Pin, named_paths
from taskd.client.user_cache import RecordCache

# Build plugins that get the version from git. Workers pass it to the first kind: see VERSION_VARIABLES there.
_VERSION_FROM_GIT = re.compile(
    r"""setuptools[-_]scm|use_scm_version|flit[-_]scm|hatch[-_]vcs|dynamic[-_]versioning|\bpbr\b|source *= *["']scm"""
)
_NEEDS_REPOSITORY = re.compile(r"versioneer|versioningit|git[-_]versioning")
_LISTS_FILES = re.compile(r"setuptools[-_]scm|use_scm_version|setuptools[-_]git|\bpbr\b")
_DEFAULT_BUILD_SYSTEM = {"requires": ["setuptools>=40.8.0"]}  # from PEP 518, as pip and uv interpret it
# These backends require the `editables` package only for an editable install.
_NEED_EDITABLES = ("hatchling.build", "pdm.backend")
_DIRECTORY_IN_LOCK = re.compile(
    r'^name = "(.+)"\n(?:version = .+\n)?source = \{ (?:directory|editable) = "(.+)" \}', re.MULTILINE
)

_VERSIONS = RecordCache("git-versions")  # by directory and repository state


class LocalDirectory(NamedTuple):
    """A local directory from which a package is built."""

    path: Path
    is_editable: bool
    name: str  # in canonical form; empty if only a build can determine it

    @property
    def build_requirements(self) -> list[str]:
        """The build requirements, as far as they can be determined without building."""
        system = read_metadata(self.path / PYPROJECT).get("build-system", _DEFAULT_BUILD_SYSTEM)
        needs_editables = self.is_editable and system.get("build-backend") in _NEED_EDITABLES
        return [*system.get("requires", ()), *(["editables"] if needs_editables else [])]

    @property
    def needs_repository(self) -> bool:
        """Whether a build needs .git: for a version that no variable can supply, or to list the package's files."""
        text = self._build_files_text()
        return bool(_NEEDS_REPOSITORY.search(text) or (not self.is_editable and _LISTS_FILES.search(text)))

    def version_from_git(self, project: Project, local: LocalEnvironment) -> str:
        """Return the package's local version if its build derives it from git, else "".

        Workers usually get no .git, so this version is passed to them. Finding it may take a build, whose result is
        cached. Raises UvFailed, OSError.
        """
        has_fixed_version = "version" in read_metadata(self.path / PYPROJECT).get("project", {})
        text = self._build_files_text()
        if (has_fixed_version and "poetry" not in text) or not _VERSION_FROM_GIT.search(text):
            return ""
        if (installed := local.directories.get(self.path)) and installed.version:
            return installed.version
        key = hashlib.sha256(ascii((self.path, text, _git_state(self.path))).encode()).hexdigest()
        if (version := _VERSIONS.get(key)) is None:
            version = uv_commands.built_version(project, self.path)
            _VERSIONS.put({key: version})
        return str(version)

    def _build_files_text(self) -> str:
        files = filter(Path.is_file, (self.path / name for name in (PYPROJECT, "setup.py", "setup.cfg")))
        return "\n".join(file.read_text("utf-8", "replace") for file in files)


def local_directories(
    project: Project, pins: Sequence[Pin], python: str, local: LocalEnvironment
) -> list[LocalDirectory]:
    """Return the packages that a worker with this minor Python version builds from project directories.

    They are the directories among `pins`, and the project itself if it is a package or the user has installed it.
    """
    editable_by_path = {}
    for pin in pins:
        if pin.path is not None and pin.is_directory and pin.applies(python):
            editable_by_path[Path(os.path.normpath(pin.path))] = pin.is_editable
    assert project.manifest is not None
    project_directory = project.manifest.parent
    if project_directory in local.directories:
        editable_by_path.setdefault(project_directory, local.directories[project_directory].is_editable)
    if _is_package(project.manifest):
        editable_by_path.setdefault(project_directory, True)
    names = {path: package.name for path, package in local.directories.items()} | _listed_names(project)
    directories = []
    for path, is_editable in editable_by_path.items():
        name = declared_name(path / PYPROJECT, should_read_poetry=True) or names.get(path, "")
        directories.append(LocalDirectory(path, is_editable, name))
    # Skip a package whose release the user has installed instead, for example to run the examples of its repository.
    released = {pin.name for pin in pins if pin.version and pin.name in local.packages}
    return [directory for directory in directories if directory.name not in released]


def _listed_names(project: Project) -> dict[Path, str]:
    """Map local source directories to their package names, according to the lock file or requirements.txt."""
    assert project.manifest is not None
    if project.lock is not None:
        matches = _DIRECTORY_IN_LOCK.findall(project.lock.read_text("utf-8", "replace"))
        return {project.lock.parent / path: name for name, path in matches}
    return named_paths(project.manifest) if project.manifest.name == REQUIREMENTS else {}


def _is_package(manifest: Path) -> bool:
    """Whether `uv run` or `poetry install` installs the project itself: see "Project packaging" in uv's manual."""
    metadata = read_metadata(manifest) if manifest.name == PYPROJECT else {}
    tools = metadata.get("tool", {})
    is_buildable = "build-system" in metadata and tools.get("poetry", {}).get("package-mode", True)
    return bool(tools.get("uv", {}).get("package", is_buildable))


def _git_state(directory: Path) -> bytes:
    """Return the output of `git describe`, which changes whenever a git-derived version would. Empty without git."""
    command = ["git", "describe", "--tags", "--long", "--dirty", "--always"]
    try:
        return subprocess.run(
            command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, timeout=GIT_TIMEOUT_S, check=False
        ).stdout
    except OSError, subprocess.TimeoutExpired:
        return b""
