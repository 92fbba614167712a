"""Chooses a submission's Python version, and the other systems that can use the same package list."""

import platform
from collections.abc import Iterable
from typing import NamedTuple

from packaging.specifiers import InvalidSpecifier, SpecifierSet
from packaging.version import Version

from taskd.client.project import uv_commands
from taskd.client.project.choice import WorkerSystems
from taskd.client.project.discovery import Project
from taskd.client.project.local_environment import LocalEnvironment
from taskd.client.project.package_list import PackageResolver
from taskd.client.project.requirements import Pin
from taskd.client.project.uv_commands import Target, UvFailed
from taskd.errors import InvalidRequest


class PortablePins(NamedTuple):
    """A package list, and the Python versions and architectures on which it can be installed."""

    pins: list[Pin]
    pythons: list[str]  # minor versions, the chosen one first
    architectures: list[str]
    may_download_python: bool = False


def preferred_python(project: Project, local: LocalEnvironment) -> str:
    """Return the minor version that the user works with, or "" if unknown. Raises InvalidRequest."""
    if local.python and (local.provides_packages or _compatible_pythons(project, [local.python])):
        return local.python
    return project.pinned_python


class PythonChooser:
    """Chooses the Python and the packages for a project with a manifest. Methods raise InvalidRequest, OSError."""

    def __init__(
        self,
        project: Project,
        local: LocalEnvironment,
        resolver: PackageResolver,
        workers: WorkerSystems,
        wheelhouse: str,
    ) -> None:
        self._project = project
        self._local = local
        self._resolver = resolver
        self._workers = workers
        self._wheelhouse = wheelhouse
        self._worker_pythons = _compatible_pythons(project, workers.pythons)
        preferred = platform.machine() if local.provides_packages else "x86_64"
        self._architecture = (
            preferred if preferred in workers.architectures else min(workers.architectures, default=preferred)
        )

    def choose(self, required: str) -> PortablePins:
        """Choose the Python version, and resolve the packages for it.

        `required` is a minor version that the task must have. If it is empty, use the user's version if workers have it
        or can download it, and otherwise the nearest one that they have.
        """
        desired = preferred_python(self._project, self._local)
        if self._local.includes_python:
            pins = self._resolver.resolve_as_installed(self._target(desired))
            return PortablePins(pins, [desired], [self._architecture], may_download_python=True)
        if not (desired or required):
            return self._first_that_resolves(self._worker_pythons or self._require_downloadable())
        desired = desired or required
        pins = self._resolver.resolve_as_installed(self._target(desired))
        if required not in ("", desired):
            return self._choose_substitute(desired, pins, [required])
        if not required and desired not in self._workers.pythons:
            if self._worker_pythons and (self._wheelhouse or not uv_commands.can_download(self._project, desired)):
                return self._choose_substitute(desired, pins, self._worker_pythons)
            self._require_downloadable(desired)
        return self._with_compatible_systems(desired, pins)

    def _first_that_resolves(self, pythons: list[str]) -> PortablePins:
        """Choose the first of these Python versions for which the packages can be resolved.

        The packages may need a newer Python than the oldest, or the wheelhouse may be for another one.
        """
        for python in pythons[:-1]:
            try:
                return self._with_compatible_systems(python, self._resolver.resolve_as_installed(self._target(python)))
            except UvFailed as error:
                if not (self._wheelhouse or error.is_about_python):
                    raise
        return self._with_compatible_systems(
            pythons[-1], self._resolver.resolve_as_installed(self._target(pythons[-1]))
        )

    def _choose_substitute(self, desired: str, pins: list[Pin], pythons: list[str]) -> PortablePins:
        """Choose one of `pythons` in place of `desired`, for which `pins` were resolved.

        The nearest version that can use the same pins wins. If none can, the packages are resolved again for the
        nearest. Newer versions come before older ones, because they are more likely to run the user's code.
        """
        desired_minor = Version(desired).minor
        pythons = sorted(
            pythons, key=lambda it: (Version(it).minor < desired_minor, abs(Version(it).minor - desired_minor))
        )
        for python in pythons:
            if self._resolver.are_pins_compatible(pins, self._target(desired), self._target(python)):
                return self._with_compatible_systems(python, pins)
        return self._with_compatible_systems(pythons[0], self._resolver.resolve_nearest(pins, self._target(pythons[0])))

    def _with_compatible_systems(self, python: str, pins: list[Pin]) -> PortablePins:
        """Bundle the `pins` resolved for `python` with all worker Python versions and architectures they work on."""
        first = self._target(python)
        pythons = [python]
        if self._project.pinned_python != python:
            for other in self._worker_pythons:
                if other != python and self._resolver.are_pins_compatible(pins, first, self._target(other)):
                    pythons.append(other)
        architectures = [self._architecture]
        for architecture in sorted(set(self._workers.architectures) - {self._architecture}):
            targets = (self._target(it)._replace(architecture=architecture) for it in pythons)
            if self._local.conda is None and all(self._resolver.are_pins_compatible(pins, first, it) for it in targets):
                architectures.append(architecture)
        return PortablePins(pins, pythons, architectures, may_download_python=python not in self._workers.pythons)

    def _target(self, python: str) -> Target:
        """Describe the worker system to resolve packages for, given a minor Python version such as "3.12".

        If the user's own interpreter has that version, it is used for any builds that resolution needs.
        """
        program = self._local.path / "bin/python" if self._local.path and python == self._local.python else None
        return Target(
            python, self._architecture, self._wheelhouse, str(program) if program and program.exists() else ""
        )

    def _require_downloadable(self, desired: str = "") -> list[str]:
        """Return the versions that suit the project and that uv can download; only `desired`, if that is given.

        Raises InvalidRequest if there are none, or if a wheelhouse prevents the workers from downloading.
        """
        known = uv_commands.downloadable_pythons(self._project)
        candidates = [desired] if desired else _compatible_pythons(self._project, known)
        pythons = [python for python in candidates if python in known]
        if pythons and not (self._wheelhouse and self._workers.pythons):
            return pythons
        available = ", ".join(sorted(self._workers.pythons, key=Version)) or "none"
        reason = "with a wheelhouse they download nothing" if pythons else "uv cannot download such a version"
        raise InvalidRequest(
            f"the project needs Python {desired or self._project.requires_python}. The workers have {available}, "
            f"and {reason}: "
            "install it on a worker, use a conda environment, or change what the project requires"
        )


def _compatible_pythons(project: Project, pythons: Iterable[str]) -> list[str]:
    """Return the minor versions that the project accepts, oldest first, because old packages lack wheels for new ones.

    The workers' patch versions are not known.
    """
    try:
        accepted = [SpecifierSet(alternative) for alternative in project.requires_python.split("||")]
    except InvalidSpecifier:
        raise InvalidRequest(f"requires-python is not valid: {project.requires_python!r}") from None

    def is_accepted(python: str) -> bool:
        return any(f"{python}.{patch}" in specifiers for specifiers in accepted for patch in range(40))

    return sorted(filter(is_accepted, pythons), key=Version)
