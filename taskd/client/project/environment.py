"""Describes a project's Python environment, so that each worker can build it (supervisor/task_setup.py)."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from packaging.utils import canonicalize_name

from taskd.client.project.discovery import PYPROJECT, REQUIREMENTS, Project, read_metadata
from taskd.client.project.metadata_wheel import metadata_wheel
from taskd.client.project.requirements import Pin, index_options, with_includes
from taskd.client.project.resolution import LocalEnvironment, own_indexes, resolution_of
from taskd.errors import InvalidRequest
from taskd.formats.urls import without_password


class ProjectEnvironment(NamedTuple):
    """The environment of one project. Paths are relative to the project's root, with forward slashes."""

    listed_in: str  # the name of the file that the versions come from, for messages
    contents: dict[str, bytes]  # the files of its archive: see ProjectSpec.environment
    packages: int
    pythons: list[str]
    may_download_python: bool
    python_path: list[str]
    own_wheels: list[str]  # files of the project that are installed, and so have to be sent

    def fields(self, archive: str, wheelhouse: str) -> dict[str, Any]:
        """The fields of `project` in the API, given the name of the archive and the link to a wheelhouse."""
        return {
            "environment": archive,
            "packages": self.packages,
            "pythons": self.pythons,
            "may_download_python": self.may_download_python,
            "python_path": self.python_path,
            "wheelhouse": wheelhouse,
        }


def environment_of(
    project: Project, wheelhouse: str, worker_pythons: Callable[[], set[str]]
) -> ProjectEnvironment | None:
    """The environment of a project; None if the project lists no packages.

    Args:
        project: The project.
        wheelhouse: The directory from which all packages have to come. Empty: they come from indexes.
        worker_pythons: Returns the minor versions of Python that the workers have.

    Raises:
        InvalidRequest: Workers could not build the environment, as far as this machine can know.
        OSError: A file cannot be read, or uv cannot be started.
    """
    if project.manifest is None:
        return None
    root = Path(project.root)
    local = LocalEnvironment.of(project)
    lines = [] if wheelhouse else list(_index_lines(project))
    resolution = resolution_of(project, wheelhouse, worker_pythons(), local)
    pins = resolution.pins(project)
    packages = [root] if project.is_script else [project.manifest.parent, root]  # directories with own code
    own_wheels = []
    for pin in pins:
        if pin.path is None:
            lines.append(pin.line)
        elif pin.path.is_dir():
            packages.append(root / _in_project(pin.path, root))
        else:
            own_wheels.append(_in_project(pin.path, root))
            lines.append(_line_for_file(pin, own_wheels[-1]))
    packages = list(dict.fromkeys(packages))
    contents = {REQUIREMENTS: "".join(f"{line}\n" for line in lines).encode()}
    if not project.is_script:
        contents.update(_metadata_wheels(packages, {pin.name for pin in pins if pin.version}, local))
    directories = [path for package in packages for path in _import_roots(package)]
    needed = [pin for pin in pins if pin.applies(resolution.pythons[0]) and not (pin.path and pin.path.is_dir())]
    return ProjectEnvironment(
        listed_in=(project.lock or project.manifest).name,
        contents=contents,
        packages=len(needed),
        pythons=resolution.pythons,
        may_download_python=resolution.may_download_python,
        python_path=[_in_project(directory, root) for directory in directories],
        own_wheels=own_wheels,
    )


def _import_roots(package: Path) -> list[Path]:
    """The directories from which the modules of one of the project's own packages are imported."""
    metadata = read_metadata(package / PYPROJECT)
    setuptools = metadata.get("tool", {}).get("setuptools", {})
    packages = setuptools.get("packages")
    found_in = packages.get("find", {}).get("where", []) if isinstance(packages, dict) else []
    # Unless a build backend installs its contents, a directory `src` with this file is imported as `src`.
    is_src_a_package = (package / "src" / "__init__.py").exists() and "build-system" not in metadata
    names = ["", "" if is_src_a_package else "src", setuptools.get("package-dir", {}).get("", ""), *found_in]
    return list(filter(Path.is_dir, dict.fromkeys(package / name for name in names)))


def _index_lines(project: Project) -> Iterator[str]:
    """The indexes that the project itself names. They are used in addition to the worker's index."""
    assert project.manifest is not None
    sources = [(True, url) for url in own_indexes(project)]
    if project.manifest.name == REQUIREMENTS:
        sources += [source for file in with_includes(project.manifest) for source in index_options(file)]
    for is_index, location in sources:
        if not location.startswith(("http://", "https://")):
            text = f"the project takes packages from {without_password(location)}, which the workers do not have"
            raise InvalidRequest(f"{text}: put all its wheels into the directory wheelhouse/ of the project")
        yield f"{'--extra-index-url' if is_index else '--find-links'} {location}"


def _in_project(path: Path, root: Path) -> str:
    """The path relative to the root. Raises InvalidRequest if it is outside."""
    for candidate, base in ((Path(os.path.normpath(path)), root), (path.resolve(), root.resolve())):
        if candidate.is_relative_to(base):
            return "/".join(candidate.relative_to(base).parts)
    raise InvalidRequest(
        f"the project depends on {os.path.normpath(path)}, which is outside of {root} and is not sent: move it into "
        "the project, or build a wheel of it there and depend on that"
    )


def _line_for_file(pin: Pin, name: str) -> str:
    """The requirement for a wheel in the project. It has the hash, so that a new file means a new environment."""
    assert pin.path is not None
    with pin.path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    marker = f" ; {pin.marker}" if pin.marker else ""
    return f"file://${{TASKD_TASK_DIR}}/{quote(name)}{marker} --hash=sha256:{digest}"


def _metadata_wheels(packages: list[Path], installed: set[str], local: LocalEnvironment) -> Iterator[tuple[str, bytes]]:
    for package in packages:
        table = read_metadata(package / PYPROJECT).get("project", {})
        name = canonicalize_name(table.get("name", ""))
        if name and name not in installed:
            installed.add(name)
            yield metadata_wheel(table, table.get("version") or local.versions.get(name, ""))
