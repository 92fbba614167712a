"""The exact versions of a project's packages, and the versions of Python that they are for.

uv needs the network to resolve versions. So its answer is kept until one of the project's files changes, and all tasks
of the project get the same packages.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import sys
from collections import defaultdict
from collections.abc import Collection, Iterable
from pathlib import Path
from typing import NamedTuple

from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.utils import canonicalize_name
from packaging.version import Version

from taskd.client.project import uv_commands
from taskd.client.project.discovery import (
    PYPROJECT,
    REQUIREMENTS,
    UV_SETTINGS,
    Project,
    is_only_for_uv,
    read_metadata,
    uv_settings,
)
from taskd.client.project.local_environment import LocalEnvironment
from taskd.client.project.requirements import Pin, read_pins, with_includes
from taskd.client.user_cache import Records
from taskd.errors import InvalidRequest

_LOCKED_PACKAGE = r'^name = "([\w.-]+)"\nversion = "([\w.!]+)"'
_OTHER_LISTS = {
    REQUIREMENTS: r"^([\w.-]+)==([\w.!]+)(?:\s|;|$)",
    "poetry.lock": _LOCKED_PACKAGE,
    "pdm.lock": _LOCKED_PACKAGE,
}
# Patterns of the files that can list the dependencies of a package.
_PACKAGE_FILES = (PYPROJECT, UV_SETTINGS, "setup.py", "setup.cfg", "*requirements*", "requirements/*", *_OTHER_LISTS)
_CODE_AND_TEXT = (".py", ".pyx", ".c", ".cpp", ".cu", ".h", ".md", ".rst")
_IN_UV_LOCK = re.compile(r'^name = "(.+)"\nversion = "(.+)"\nsource = \{ registry = "(.+)" \}', re.MULTILINE)

_RESOLUTIONS = Records("resolutions")  # by manifest: a Resolution, and the digest of what it was made from


class Resolution(NamedTuple):
    """uv's answer for one project."""

    requirements: str  # as uv has written them, with paths on this machine
    pythons: list[str]  # minor versions, the preferred one first
    may_download_python: bool
    has_unlisted: bool = False  # True: some packages are only there because the user's environment has them.

    def pins(self, project: Project) -> list[Pin]:
        """The packages. Paths in a lock file start at its directory, and other paths at that of the manifest."""
        listed_in = project.lock or project.manifest
        assert listed_in is not None
        pins = read_pins(self.requirements, listed_in.parent)
        if project.lock is None:
            return pins
        indexes = defaultdict(list)  # `uv export` does not name them.
        for name, version, url in _IN_UV_LOCK.findall(project.lock.read_text("utf-8", "replace")):
            indexes[name, version].append(url)
        return [pin._replace(indexes=tuple(indexes[pin.name, pin.version])) for pin in pins]


def resolution_of(
    project: Project, wheelhouse: str, worker_pythons: Collection[str], local: LocalEnvironment
) -> Resolution:
    """Resolve a project that has a manifest, or recall the last answer. Raises InvalidRequest, OSError."""
    # Another version of taskd may share the cache, and have other fields.
    key = hashlib.sha256(ascii((project.manifest, Resolution._fields)).encode()).hexdigest()
    wheels = sorted(os.listdir(wheelhouse)) if wheelhouse else None
    uv_variables = sorted(item for item in os.environ.items() if item[0].startswith("UV_"))
    conditions = (project, sorted(worker_pythons), local, wheels, uv_variables)
    # A package keeps its version from the user's environment, or else from the last answer, as long as that fits.
    # A version such as 2.5.1+cpu is only on a special index. Elsewhere, 2.5.1 is the nearest.
    preferred = {name: version.partition("+")[0] for name, version in local.versions.items()}
    preferred |= versions_in_other_lists(project)
    if remembered := _RESOLUTIONS.recall(key):
        digest, *fields = remembered
        last = Resolution(*fields)
        if digest == _digest(project, last, conditions):
            return last
        preferred = {pin.name: pin.version for pin in reversed(last.pins(project)) if pin.version} | preferred
    resolution = _resolve(project, wheelhouse, worker_pythons, local, preferred)
    _RESOLUTIONS.remember({key: [_digest(project, resolution, conditions), *resolution]})
    return resolution


def versions_in_other_lists(project: Project) -> dict[str, str]:
    """The versions in a poetry.lock, a pdm.lock or a requirements.txt beside the project's pyproject.toml."""
    assert project.manifest is not None
    versions: dict[str, str] = {}
    for name, pattern in _OTHER_LISTS.items():
        if project.manifest.name == PYPROJECT and (path := project.manifest.with_name(name)).is_file():
            found = re.findall(pattern, path.read_text("utf-8", "replace"), re.MULTILINE)
            versions |= {canonicalize_name(package): version for package, version in found}
    return versions


def _digest(project: Project, resolution: Resolution, conditions: object) -> str:
    """A value that changes with everything that a resolution depends on, except the index."""
    assert project.manifest is not None
    packages = [project.manifest.parent, *(pin.path for pin in resolution.pins(project) if pin.path is not None)]
    files = [file for package in (Path(project.root), *packages) for file in _dependency_files(package)]
    files += with_includes(project.manifest) if project.manifest.name == REQUIREMENTS else []
    files += [project.lock] if project.lock is not None else []
    digest = hashlib.sha256(ascii((conditions, read_metadata(project.manifest))).encode())
    for file in filter(Path.is_file, files):
        digest.update(hashlib.sha256(file.read_bytes()).digest())
    for archive in filter(Path.is_file, packages):  # a wheel, which may be large
        digest.update(ascii((archive.stat().st_size, archive.stat().st_mtime_ns)).encode())
    return digest.hexdigest()


def _dependency_files(package: Path) -> list[Path]:
    files = [file for pattern in _PACKAGE_FILES for file in sorted(package.glob(pattern))]
    project = read_metadata(package / PYPROJECT).get("project")
    if project is not None and not any("dependencies" in name for name in project.get("dynamic", ())):
        return files
    # A build may read the dependencies from any file that its settings name. Code and texts change too often.
    settings = filter(Path.is_file, (package / name for name in (PYPROJECT, "setup.py", "setup.cfg")))
    words = {word for file in settings for word in re.findall(r"\w[\w./-]{0,200}", file.read_text("utf-8", "replace"))}
    return files + [package / word for word in sorted(words) if not word.endswith(_CODE_AND_TEXT)]


def _resolve(
    project: Project,
    wheelhouse: str,
    worker_pythons: Collection[str],
    local: LocalEnvironment,
    preferred: dict[str, str],
) -> Resolution:
    pythons = _fitting(project, worker_pythons)
    may_download = not pythons
    if may_download:
        pythons = _pythons_to_download(project, worker_pythons, has_wheelhouse=bool(wheelhouse))
    assert project.manifest is not None
    locked = None
    if project.lock is not None:
        locked = uv_commands.export(project, with_hashes=not wheelhouse)
    elif project.is_script and uv_settings(project.manifest) and not wheelhouse:
        locked = uv_commands.resolve_script(project)
    elif project.manifest.name == PYPROJECT and is_only_for_uv(read_metadata(project.manifest)):
        raise InvalidRequest(f"{project.manifest} has no table [project], so it needs a lock file: type `uv lock`")
    if locked is not None and not wheelhouse:
        return Resolution(locked, _by_preference(pythons, local.python), may_download)
    # As by hand, a package of the project is installed if the user has installed it, even if no file lists it.
    unlisted = [package.requirement(path) for path, package in local.directories.items()]
    errors = []
    # The packages may need a newer Python than the oldest that the workers have, or the wheelhouse may be for one.
    for python in _by_preference(pythons, local.python) if wheelhouse else pythons:
        try:
            if wheelhouse:
                return Resolution(_in_wheelhouse(project, locked, unlisted, wheelhouse, python), [python], may_download)
            requirements = uv_commands.resolve(project, unlisted, python, preferred)
        except uv_commands.UvFailed as error:
            errors.append(error)
            if not wheelhouse and "Python" not in error.output:
                raise
        else:
            found = Resolution(requirements, _by_preference(pythons[len(errors) :], local.python), may_download)
            if installed := _only_installed(found.pins(project), local):
                with contextlib.suppress(uv_commands.UvFailed):  # Then a note names them: see not_carried.py.
                    requirements = uv_commands.resolve(project, [*unlisted, *installed], python, preferred)
                    return found._replace(requirements=requirements, has_unlisted=True)
            return found
    raise errors[-1]


def _only_installed(pins: Iterable[Pin], local: LocalEnvironment) -> list[str]:
    """The packages that the user has installed from an index, but not listed. Those of other systems may not fit."""
    listed = {pin.name for pin in pins}
    names = [name for name, is_from_index in local.others.items() if is_from_index and name not in listed]
    return names if sys.platform == "linux" else []


def _in_wheelhouse(project: Project, locked: str | None, unlisted: list[str], wheelhouse: str, python: str) -> str:
    """The requirements for a wheelhouse. Packages from git and other URLs have to be there as wheels."""
    if locked is None:
        return uv_commands.resolve_in_wheelhouse(project, unlisted, wheelhouse, python)
    pins = [pin for pin in read_pins(locked, Path(project.root)) if pin.applies(python)]
    wanted = [pin.line if pin.version else pin.name for pin in pins if pin.path is None]
    own = "".join(f"{pin.line}\n" for pin in pins if pin.path is not None)
    return own + uv_commands.find_in_wheelhouse(project, wanted, wheelhouse, python)


# -- Versions of Python ------------------------------------------------------------------------------------------------


def _fitting(project: Project, pythons: Iterable[str]) -> list[str]:
    """The minor versions that the project accepts, the oldest first. The workers' patch versions are not known."""
    try:
        accepted = SpecifierSet(project.requires_python)
    except InvalidSpecifier:
        raise InvalidRequest(f"requires-python is not valid: {project.requires_python!r}") from None
    pinned = [python for python in pythons if project.pinned_python in ("", python)]
    fitting = [python for python in pinned if any(f"{python}.{patch}" in accepted for patch in range(40))]
    return sorted(fitting, key=Version)


def _pythons_to_download(project: Project, worker_pythons: Collection[str], *, has_wheelhouse: bool) -> list[str]:
    """The fitting versions that uv can download. Raises InvalidRequest if workers cannot get any."""
    pythons = _fitting(project, uv_commands.downloadable_pythons(project))
    if pythons and not (has_wheelhouse and worker_pythons):
        return pythons
    wishes = [f"{project.pinned_python} (.python-version)"] if project.pinned_python else []
    wishes += [f"{project.requires_python} (requires-python)"] if project.requires_python else []
    have = ", ".join(sorted(worker_pythons, key=Version)) or "none"
    why = "with a wheelhouse they download nothing" if pythons else "uv cannot download such a version"
    raise InvalidRequest(
        f"the project needs Python {' and '.join(wishes)}. The workers have {have}, and {why}: "
        "install it on a worker, or change what the project asks for"
    )


def _by_preference(pythons: list[str], local_python: str) -> list[str]:
    """The user's own version first. Then the oldest, because old versions of packages have no wheels for newer ones."""
    return sorted(pythons, key=lambda python: python != local_python)
