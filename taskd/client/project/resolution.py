"""Resolves and caches a project's exact package versions, and the Python versions that they are for.

uv needs the network to resolve versions, so its result is cached until the project's files or the user's environment
change. All of a project's tasks thus get the same packages. Only a branch or a URL is resolved again on each
submission.
"""

import hashlib
import math
import os
import re
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from packaging.utils import canonicalize_name

from taskd.client.project.choice import WorkerSystems
from taskd.client.project.discovery import (
    PYPROJECT,
    REQUIREMENTS,
    UV_SETTINGS,
    Project,
    read_metadata,
)
from taskd.client.project.local_environment import InstalledPackage, LocalEnvironment
from taskd.client.project.package_list import PackageResolver
from taskd.client.project.pythons import PythonChooser
from taskd.client.project.requirements import Pin, read_pins, with_includes, write_pins
from taskd.client.user_cache import RecordCache
from taskd.version import VERSION

_LOCKED_PACKAGE = r'^name = "([\w.-]+)"\nversion = "([\w.!]+)"'
_OTHER_LISTS = {
    REQUIREMENTS: r"^([\w.-]+)==([\w.!]+)(?:\s|;|$)",
    "poetry.lock": _LOCKED_PACKAGE,
    "pdm.lock": _LOCKED_PACKAGE,
}
# Patterns of the files that can list the dependencies of a package.
_PACKAGE_FILES = (PYPROJECT, UV_SETTINGS, "setup.py", "setup.cfg", "*requirements*", "requirements/*", *_OTHER_LISTS)
_CODE_AND_TEXT = (".py", ".pyx", ".c", ".cpp", ".cu", ".h", ".md", ".rst")
_COMMIT_OR_HASH = re.compile(r"(?:@|sha256[:=])([0-9a-f]{40,})")
_SHORT_COMMIT_CHARS = 7  # as git abbreviates

SUSPECT_TTL_S = 60.0  # How long to cache a result that may have been caused by a network failure.

_RESOLUTIONS = RecordCache("resolutions")  # by manifest: a Resolution, and the digest of its inputs


class Resolution(NamedTuple):
    """uv's resolution of one project."""

    requirements: str = ""  # as uv wrote them, with local paths
    pythons: Sequence[str] = ()  # minor versions, the chosen one first
    architectures: Sequence[str] = ()
    may_download_python: bool = False
    has_unlisted: bool = False  # see PackageResolver
    resolution_error: str = ""
    modules: dict[str, list[str]] = {}  # noqa: RUF012  # see MODULES in environment_archive.py
    expires_utc: float = math.inf

    def pins(self, project: Project) -> list[Pin]:
        """Parse the pins. Paths are relative to the lock file if there is one, and otherwise to the manifest."""
        listed_in = project.lock or project.manifest
        assert listed_in is not None
        return read_pins(self.requirements, listed_in.parent)


def resolve_project(
    project: Project, wheelhouse: str, workers: WorkerSystems, local: LocalEnvironment, python: str
) -> Resolution:
    """Pin the exact package versions of a project that has a manifest, using uv or the cached result.

    When the cache is stale, its versions are still preferred. `python` is the minor version that the task must have;
    empty if any will do. Raises InvalidRequest and OSError.
    """
    # Another version of taskd may share the cache, and have other fields.
    key = hashlib.sha256(ascii((project.manifest, Resolution._fields)).encode()).hexdigest()
    wheels = sorted(os.listdir(wheelhouse)) if wheelhouse else None
    uv_variables = sorted(item for item in os.environ.items() if item[0].startswith("UV_"))
    conditions = (
        VERSION,
        project,
        list(map(sorted, workers)),
        local._replace(conda=None),
        wheels,
        uv_variables,
    )
    preferred = versions_in_other_lists(project)
    if stored := _RESOLUTIONS.get(key):
        digest, was_python_given, *fields = stored
        cached = Resolution(*fields)
        is_same_choice = python == cached.pythons[0] if python else not was_python_given
        if is_same_choice and time.time() < cached.expires_utc and digest == _digest(project, cached, conditions):
            return cached
        preferred = {pin.name: pin.version for pin in reversed(cached.pins(project)) if pin.version} | preferred
    resolution = _resolve(project, wheelhouse, workers, local, python, preferred)
    _RESOLUTIONS.put({key: [_digest(project, resolution, conditions), bool(python), *resolution]})
    return resolution


def _resolve(
    project: Project,
    wheelhouse: str,
    workers: WorkerSystems,
    local: LocalEnvironment,
    python: str,
    preferred: dict[str, str],
) -> Resolution:
    """Resolve a project's exact package versions with uv, keeping the `preferred` versions if possible.

    The result says how long it may be cached: not at all if a package's content can change, briefly if a network
    failure may have affected it, and otherwise indefinitely.
    """
    resolver = PackageResolver(project, local, preferred)
    chosen = PythonChooser(project, local, resolver, workers, wheelhouse).choose(python)
    pins = {pin.name: pin for pin in chosen.pins}
    installed = local.packages.values() if local.provides_packages else ()
    pinned_as_installed = [it for it in installed if it.name in pins and it.is_pinned_by(pins[it.name])]
    is_special_build_dropped = any(
        _is_special_build(package) for package in installed if package not in pinned_as_installed
    )
    if any(_can_change(pin, project, local) for pin in chosen.pins):
        expires_utc = 0.0  # Expires immediately. The next resolution still prefers these versions.
    elif resolver.resolution_error or is_special_build_dropped:
        expires_utc = time.time() + SUSPECT_TTL_S
    else:
        expires_utc = math.inf
    return Resolution(
        requirements=write_pins(chosen.pins),
        pythons=chosen.pythons,
        architectures=chosen.architectures,
        may_download_python=chosen.may_download_python,
        has_unlisted=resolver.has_unlisted,
        resolution_error=resolver.resolution_error,
        modules=_module_digests(pinned_as_installed),
        expires_utc=expires_utc,
    )


def _is_special_build(package: InstalledPackage) -> bool:
    """Whether a package that workers could get comes from a URL, or has a local version such as 2.5.1+cu121."""
    if not package.exact_requirement:
        return False
    return bool(package.url) or "+" in package.version


def _module_digests(packages: Sequence[InstalledPackage]) -> dict[str, list[str]]:
    """Return the digests of the largest modules of each package that comes from an index, by package name."""
    digests = {package.name: package.largest_modules() for package in packages if not package.url}
    return {name: modules for name, modules in digests.items() if modules}


def versions_in_other_lists(project: Project) -> dict[str, str]:
    """Return the versions in a poetry.lock, pdm.lock or requirements.txt next to the project's pyproject.toml.

    The resolution prefers these versions.
    """
    assert project.manifest is not None
    versions: dict[str, str] = {}
    for name, pattern in _OTHER_LISTS.items():
        if project.manifest.name == PYPROJECT and (path := project.manifest.with_name(name)).is_file():
            matches = re.findall(pattern, path.read_text("utf-8", "replace"), re.MULTILINE)
            versions |= {canonicalize_name(package): version for package, version in matches}
    return versions


def _can_change(pin: Pin, project: Project, local: LocalEnvironment) -> bool:
    """Whether the content of a package may change between submissions, so that its resolution must not be reused.

    That is the case for a branch, a tag or a URL, unless the user has installed it, locked it, or declared its commit
    or hash.
    """
    assert project.manifest is not None
    is_from_url = not pin.version and pin.path is None
    is_installed = pin.name in local.packages and local.packages[pin.name].is_pinned_by(pin)
    if not is_from_url or is_installed or project.lock is not None:
        return False
    files = with_includes(project.manifest) if project.manifest.name == REQUIREMENTS else [project.manifest]
    declaration = "".join(file.read_text("utf-8", "replace") for file in files if file.is_file())
    fixed_by = _COMMIT_OR_HASH.findall(pin.line)
    return not any(digest[:_SHORT_COMMIT_CHARS] in declaration for digest in fixed_by)


def _digest(project: Project, resolution: Resolution, conditions: object) -> str:
    """Hash everything that a resolution depends on, except the package index, to detect a stale cache entry."""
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
    """Return the files that may list a local package's dependencies, so that edits invalidate the resolution.

    The list is a generous guess, and may include paths that do not exist.
    """
    files = [file for pattern in _PACKAGE_FILES for file in sorted(package.glob(pattern))]
    project = read_metadata(package / PYPROJECT).get("project")
    is_dynamic = project is None or any("dependencies" in name for name in project.get("dynamic", ()))
    if not is_dynamic:
        return files
    # A build may read the dependencies from any file that its settings mention. Code and docs change too often.
    settings = filter(Path.is_file, (package / name for name in (PYPROJECT, "setup.py", "setup.cfg")))
    tokens = {
        token for file in settings for token in re.findall(r"\w[\w./-]{0,200}", file.read_text("utf-8", "replace"))
    }
    return files + [package / token for token in sorted(tokens) if not token.endswith(_CODE_AND_TEXT)]
