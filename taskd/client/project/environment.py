"""Describes a project's environment, so that each worker can build it (shim/python_environment.py)."""

import hashlib
import json
import os
import platform
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from taskd.client.project import differences, indexes, uv_commands
from taskd.client.project.choice import NO_CHOICE, EnvironmentChoice, WorkerSystems
from taskd.client.project.discovery import PYPROJECT, REQUIREMENTS, UV_SETTINGS, Project, uv_settings
from taskd.client.project.local_environment import BASE_PACKAGES, LocalEnvironment, activated_path, find_environment
from taskd.client.project.local_packages import LocalDirectory, local_directories
from taskd.client.project.notes import ProjectNote
from taskd.client.project.package_list import pytorch_indexes
from taskd.client.project.pythons import preferred_python
from taskd.client.project.requirements import Pin, options_in, with_declared_hashes
from taskd.client.project.resolution import Resolution, resolve_project, versions_in_other_lists
from taskd.errors import InvalidRequest, short_list
from taskd.files import environment_archive

WHEELHOUSE = "wheelhouse"
_OTHER_TARGETS = {"target", "prefix", "python-platform", "python-version"}  # settings of `uv pip`
_BUILD_OPTIONS = ("--no-binary", "--only-binary")  # of a requirements.txt


class ProjectEnvironment(NamedTuple):
    """The environment of one project."""

    listed_in: str  # names of the file and environment that the packages come from, for messages
    contents: dict[str, bytes | Path]  # the files of its archive: see environment_archive.py
    packages: int
    pythons: Sequence[str]
    architectures: Sequence[str]
    glibc: str
    may_download_python: bool
    local_packages: list[dict[str, Any]]  # in API format
    list_directory: str  # where uv runs, relative to the directory that is sent
    choice: EnvironmentChoice

    def fields(self, archive: str, data: Collection[str]) -> dict[str, Any]:
        """Return the `project` API fields, given the archive's name and the task's data symlinks."""
        wheelhouse = f"{self.list_directory}/{WHEELHOUSE}".lstrip("/")
        return {
            "environment": archive,
            "packages": self.packages,
            "pythons": self.pythons,
            "processors": self.architectures,
            "glibc": self.glibc,
            "may_download_python": self.may_download_python,
            "local_packages": self.local_packages,
            "wheelhouse": wheelhouse if wheelhouse in data else "",
            "list_directory": self.list_directory,
        }


def describe_environment(
    project: Project,
    wheelhouse: str,
    workers: WorkerSystems,
    variables: Collection[str] = (),
    *,
    sends_git: bool = False,
    environment_choice: EnvironmentChoice = NO_CHOICE,
) -> tuple[ProjectEnvironment | None, list[ProjectNote]]:
    """Work out the Python environment that workers must build for a project, with its exact packages.

    Args:
        project: The project.
        wheelhouse: The directory from which all packages must come. If empty, they come from indexes.
        workers: The workers' Python versions and architectures.
        variables: The names of the task's environment variables, including its secrets.
        sends_git: The task gets the project's .git directory.
        environment_choice: The Python version and local environment to use, if already chosen.

    Returns:
        The environment (None if the project has none), and notes for the user on what does not reach the workers.

    Raises:
        InvalidRequest: Workers would be unable to build the environment, as far as can be determined locally.
        OSError: A file cannot be read, or uv cannot be started.
    """
    if environment_choice.activated and not os.path.isdir(environment_choice.activated):
        raise InvalidRequest(f"the project's environment {environment_choice.activated} no longer exists")
    activated = activated_path() if environment_choice.activated is None else environment_choice.activated
    local = find_environment(project, activated, workers.architectures)
    # A conda environment may have no Python at all, or Python 2, for which uv installs nothing.
    needs_uv = bool(local.python) or (project.manifest is not None and not local.includes_python)
    if project.manifest is None and local.path is not None:
        project = project._replace(manifest=Path(project.root, REQUIREMENTS))
    notes = differences.initial_notes(project, local, variables)
    if project.manifest is None:
        return None, notes

    _reject_pip_target_settings(project)
    options = _option_lines(project, has_wheelhouse=bool(wheelhouse))
    index_notes = differences.pip_index_notes(project, local) if needs_uv and not wheelhouse else []
    try:
        resolution = (
            resolve_project(project, wheelhouse, workers, local, environment_choice.python)
            if needs_uv
            else Resolution()
        )
    except uv_commands.UvFailed as error:
        # An unresolvable list is as good as none, so use all packages of an environment outside the project.
        full_environment = find_environment(project, activated, workers.architectures, is_list_usable=False)
        if full_environment.provides_packages == local.provides_packages:
            raise with_notes(error, notes + index_notes) from None
        local = full_environment
        resolution = resolve_project(project, wheelhouse, workers, local, environment_choice.python)

    python = next(iter(resolution.pythons), "")
    all_pins = resolution.pins(project)
    pins = [pin for pin in all_pins if not pin.is_directory]
    if project.manifest.name == REQUIREMENTS and not resolution.resolution_error:
        pins = with_declared_hashes(project.manifest, pins, python)
    needed = [pin for pin in pins if pin.applies(python)]
    _reject_replaced_eggs(needed, local)
    directories = local_directories(project, all_pins, python, local) if needs_uv else []
    if wheelhouse:
        _require_build_tools(project, directories, resolution, python, wheelhouse)

    sources = _package_sources(project, local, resolution)
    contents = _archive_contents(
        project, options, pins, [] if wheelhouse else _project_indexes(project, directories, pins)
    )
    contents |= _local_environment_contents(project, local, resolution)
    if not wheelhouse and (urls := indexes.searched_urls(project, [directory.path for directory in directories])):
        contents[environment_archive.INDEXES] = "".join(f"{url}\n" for url in urls).encode()
    environment = ProjectEnvironment(
        listed_in=" and ".join(sources),
        contents={f"{environment_archive.ROOT_DIRECTORY}/{name}": content for name, content in contents.items()},
        packages=len(needed) + len(directories) + (len(local.conda.records) if local.conda else 0),
        pythons=resolution.pythons,
        architectures=resolution.architectures or [platform.machine()],
        glibc=local.conda.glibc if local.conda else "",
        may_download_python=resolution.may_download_python,
        local_packages=[_local_package(project, directory, local) for directory in directories],
        list_directory=_relative_to_root(Path(project.root), Path(project.sent_root)),
        choice=EnvironmentChoice(python, str(local.path or "")),
    )

    downloads = [pin.line for pin in needed if pin.path is None]
    notes += differences.missing_variable_notes("\n".join([*options, *downloads]), variables)
    notes += _notes_on_differences(project, local, resolution, needed, directories)
    provided = {pin.name for pin in needed} | {directory.name for directory in directories}
    # Without a local copy, no digest would reveal an unrelated package of the same name on PyPI.
    is_unverified = any(pin.version and pin.name not in {*local.packages, *local.from_conda} for pin in needed)
    if is_unverified or resolution.resolution_error or differences.has_unavailable_package(local, provided):
        notes += index_notes
    if not sends_git and any(directory.needs_repository for directory in directories):
        notes.append(_note_on_missing_git(project))
    return environment, notes


def _reject_replaced_eggs(needed: list[Pin], local: LocalEnvironment) -> None:
    """Raise InvalidRequest if the task would get a package from an index that the user has installed as an egg.

    An egg is often a fork, and has no digests with which a worker could detect that the index has different code.
    """
    eggs = {name for name, package in local.packages.items() if package.is_egg} - BASE_PACKAGES
    if names := [pin.name for pin in needed if pin.version and pin.name in eggs]:
        raise InvalidRequest(
            f"the task would get {short_list(names, differences.LISTED_MAX)} from an index, but yours is from "
            "`python setup.py install` and may be different code: reinstall it with pip, from an index or from a "
            "directory of the project"
        )


def _require_build_tools(
    project: Project, directories: list[LocalDirectory], resolution: Resolution, python: str, wheelhouse: str
) -> None:
    """Raise InvalidRequest unless the wheelhouse has the build requirements of the project's local packages."""
    build_tools = [line for directory in directories for line in directory.build_requirements]
    if build_tools:
        target = uv_commands.Target(python, resolution.architectures[0], wheelhouse)
        uv_commands.require_build_tools(project, build_tools, target)


def _notes_on_differences(
    project: Project,
    local: LocalEnvironment,
    resolution: Resolution,
    needed: list[Pin],
    directories: list[LocalDirectory],
) -> list[ProjectNote]:
    """Return notes on how the task's Python and `needed` packages differ from those installed or locked locally."""
    notes: list[ProjectNote] = []
    notes += differences.python_version_notes(preferred_python(project, local), resolution, local)
    notes += differences.package_difference_notes(
        needed, [it.name for it in directories], local, resolution.resolution_error
    )
    notes += differences.uncertain_origin_notes(needed, project, local)
    if project.lock is None:
        resolved = [pin for pin in needed if pin.name not in local.packages]
        notes += differences.lock_difference_notes(resolved, versions_in_other_lists(project))
    return notes


def _note_on_missing_git(project: Project) -> ProjectNote:
    git = Path(os.path.relpath(Path(project.sent_root, ".git"))).as_posix() if project.repository else ".git"
    text = f"the project's build asks git for its version or its data files. If they matter, add --send {git}"
    return ProjectNote(text)


def _package_sources(project: Project, local: LocalEnvironment, resolution: Resolution) -> list[str]:
    """Return where the package list comes from: the name of the project's file, the user's environment, or both."""
    assert project.manifest is not None
    sources = []
    if project.manifest.exists() and not resolution.resolution_error:
        sources.append((project.lock or project.manifest).name)
    is_environment_used = resolution.has_unlisted or local.conda is not None or not sources
    if local.path and is_environment_used:
        sources.append(local.path.name)
    return sources


def with_notes(error: InvalidRequest, notes: list[ProjectNote]) -> InvalidRequest:
    return InvalidRequest("\n".join([error.message, *(note.text for note in notes)]))


def check_settings(project: Project) -> None:
    """Raise InvalidRequest if workers cannot follow uv's settings for a project that has a manifest."""
    _reject_pip_target_settings(project)
    indexes.project_indexes(project, directories=())  # Raises for an index that is a local directory.


def _reject_pip_target_settings(project: Project) -> None:
    """Raise InvalidRequest if the project's settings make `uv pip` install elsewhere, or for another system.

    The user may not notice such settings, because `uv run` ignores them. But workers run `uv pip`.
    """
    for file in (project.settings_directory / name for name in (PYPROJECT, UV_SETTINGS)):
        if names := sorted(_OTHER_TARGETS & set(uv_settings(file).get("pip", ()))):
            raise InvalidRequest(
                f"`pip.{names[0]}` in {file} would make uv install packages for a Python other than the task's: "
                "remove the setting, and pass it to `uv pip` as an option where you need it"
            )


def _option_lines(project: Project, *, has_wheelhouse: bool) -> list[str]:
    """Return the index and build options of the project's requirements.txt, for the generated package list.

    They have to be repeated there, because workers install from that list and not from the project's file.
    """
    assert project.manifest is not None
    if has_wheelhouse:
        return []
    # Raises for an index that is a local directory, with a clearer message than uv's.
    indexes.project_indexes(project, directories=())
    if project.manifest.name != REQUIREMENTS:
        return []
    builds = [f"{option} {value}" for option, value in options_in(project.manifest) if option in _BUILD_OPTIONS]
    return [*indexes.index_lines(project), *builds]


def _project_indexes(project: Project, directories: list[LocalDirectory], pins: list[Pin]) -> list[indexes.Index]:
    """Return the indexes in the project's uv settings, plus the PyTorch indexes that any of the pins come from."""
    pytorch_entries = ({"url": url} for url in pytorch_indexes(pins))
    return [*indexes.project_indexes(project, [directory.path for directory in directories]), *pytorch_entries]


def _archive_contents(
    project: Project, options: list[str], pins: list[Pin], project_indexes: list[indexes.Index]
) -> dict[str, bytes | Path]:
    """Return the files that tell a worker which packages to install, by name in the environment's archive.

    These are the package list, the local wheels and archives that it references, and the index selection.
    """
    contents: dict[str, bytes | Path] = {}
    # Different settings can mean different builds of the same versions, so they must change the archive's digest.
    settings = ascii([uv_settings(project.settings_directory / name) for name in (PYPROJECT, UV_SETTINGS)])
    lines = [f"# uv's settings: {hashlib.sha256(settings.encode()).hexdigest()}", *options]
    for pin in pins:
        if pin.version and options:  # Another index may have `2.0+cpu`, which `==2.0` matches too.
            lines.append(pin.line.replace("==", "===", 1))
        elif pin.path is None:
            lines.append(pin.line)
        else:
            name = f"files/{len(contents)}/{pin.path.name}"
            contents[name] = pin.path
            marker = f" ; {pin.marker}" if pin.marker else ""
            lines.append(f"file://${{{environment_archive.ROOT_VARIABLE}}}/{quote(name)}{marker}{pin.hash_options}")
    contents[environment_archive.PACKAGES] = "".join(f"{line}\n" for line in lines).encode()
    if options and indexes.has_extra_index(project):
        contents[environment_archive.EQUAL_INDEXES] = b""
    if index_pins := indexes.index_pins(pins, project_indexes):
        contents[environment_archive.INDEX_PINS] = index_pins.encode()
    return contents


def _local_environment_contents(
    project: Project, local: LocalEnvironment, resolution: Resolution
) -> dict[str, bytes | Path]:
    """Return the archive's optional files that describe the user's environment, by name.

    They list its conda packages, module digests, and the local packages built without isolation.
    """
    contents = local.conda.contents() if local.conda else {}
    if resolution.modules:
        contents[environment_archive.MODULES] = json.dumps(resolution.modules).encode()
    not_isolated = filter(local.was_built_without_isolation, local.directories)
    if paths := [_relative_to_root(path, Path(project.sent_root)) for path in not_isolated]:
        contents[environment_archive.NOT_ISOLATED] = json.dumps(paths).encode()
    return contents


def _local_package(project: Project, directory: LocalDirectory, local: LocalEnvironment) -> dict[str, Any]:
    """Return one item of the `local_packages` API field: a package that workers build from a project directory."""
    return {
        "path": _relative_to_root(directory.path, Path(project.sent_root)),
        "is_editable": directory.is_editable,
        "name": directory.name,
        "version": directory.version_from_git(project, local),
    }


def _relative_to_root(path: Path, root: Path) -> str:
    """Return the path relative to the root, with forward slashes. Raises InvalidRequest if it is outside."""
    for candidate, base in ((Path(os.path.normpath(path)), root), (path.resolve(), root.resolve())):
        if candidate.is_relative_to(base):
            return "/".join(candidate.relative_to(base).parts)
    raise InvalidRequest(
        f"the project depends on {os.path.normpath(path)}, which is outside of {root} and is not sent: move it into "
        "the project, or build a wheel of it and depend on that"
    )
