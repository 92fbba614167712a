"""Names what counts when the user runs the project by hand, but does not reach the worker.

Each note is one line, and says what to do instead.
"""

from __future__ import annotations

import configparser
import contextlib
import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

from packaging.utils import canonicalize_name

from taskd.client.project.discovery import PYPROJECT, REQUIREMENTS, UV_SETTINGS, Project, read_metadata, uv_settings
from taskd.client.project.indexes import INDEX_OPTIONS, plain_url
from taskd.client.project.local_environment import LocalEnvironment
from taskd.client.project.notes import ProjectNote
from taskd.client.project.requirements import VARIABLE, Pin, options_in
from taskd.errors import short_list

NAMED_MAX = 3
PYPI = "https://pypi.org/simple"
_UNREAD_LISTS = {
    "environment.yml": "list the packages from PyPI in requirements.txt, or see docs/how-to/conda-and-containers.md",
    "environment.yaml": "list the packages from PyPI in requirements.txt, or see docs/how-to/conda-and-containers.md",
    "Pipfile": "type `pipenv requirements > requirements.txt`",
    "setup.py": "write the line `-e .` into requirements.txt",
}
_UNREAD_TABLES = {  # of a pyproject.toml, by tool
    "poetry": ("group", "dev-dependencies", "source"),
    "pdm": ("dev-dependencies", "source"),
    "rye": ("dev-dependencies", "sources"),
    "pixi": ("dependencies", "pypi-dependencies"),
}
_UNUSED_VARIABLES = {
    "PIP_CONSTRAINT": "set UV_CONSTRAINT instead",
    "UV_ENV_FILE": "give the task these variables with --env or --secret",
}
_IN_EACH_ENVIRONMENT = {"pip", "setuptools", "wheel"}
_IGNORED_BY_UV = ("--pre", "--prefer-binary", "--trusted-host", "--use-feature")  # options of a requirements.txt
# The settings of uv that change what is built, by the start of their names.
_BUILD_SETTINGS = ("config-settings", "extra-build-", "no-binary", "no-build", "build-constraint")
# The parts of an environment.yml: its list of packages, and the words in it that add nothing to a requirements.txt.
_CONDA_PACKAGES = re.compile(r"^dependencies:(.*?)(?=^\w|\Z)", re.MULTILINE | re.DOTALL)
_NO_CONDA_PACKAGE = re.compile(
    r"#.*|(-r|--requirement)[ =]*(file:)?(\./)?requirements\.txt"
    r"|([\w-]+::)?\b(python|pip|setuptools|wheel)\b( *[=<>~!0-9][\w.*=<>~!,]*)?"
)


def notes_on(
    project: Project, local: LocalEnvironment, variables: Collection[str], *, uses_index: bool
) -> list[ProjectNote]:
    """The notes that need no resolution. `variables` are the names of those that the task gets."""
    notes = [*_unread_lists(project), *_python_path(project, variables)]
    notes += [
        ProjectNote(f"{name} is not used: {advice}")
        for name, advice in _UNUSED_VARIABLES.items()
        if os.environ.get(name)
    ]
    if project.manifest is not None:
        notes += map(ProjectNote, [*_requirement_options(project.manifest), *_build_settings(project)])
        if uses_index and project.lock is None and not project.is_script:
            notes += map(ProjectNote, _pip_indexes(project, local))
    return notes


def missing_variables(package_list: str, variables: Collection[str]) -> Iterator[ProjectNote]:
    """Notes on variables in URLs, which uv expands on the worker."""
    for name in dict.fromkeys(VARIABLE.findall(package_list)):
        if name not in variables:
            text = f"a URL in the project's requirements uses ${{{name}}}, which the task lacks: add --secret {name}"
            yield ProjectNote(text, is_repeated=True)


def other_versions(pins: Iterable[Pin], local: LocalEnvironment, listed_in: str) -> Iterator[ProjectNote]:
    """A note if the task gets other versions or commits than the user has."""
    changes = []
    for pin in pins:
        wanted, own = (
            (pin.commit[:8], local.commits.get(pin.name, "")[:8])
            if pin.commit
            else (pin.version, local.versions.get(pin.name))
        )
        if wanted and own and wanted != own:
            changes.append(f"{pin.name} {wanted} instead of {own}")
    if changes:
        yield ProjectNote(
            f"the task gets other versions than {local.path} has: {short_list(changes, NAMED_MAX)}. "
            f"To get the same, update that environment, or name the versions and their index in {listed_in}",
            cause=ascii(changes).encode(),
        )


def other_versions_than_locked(pins: Iterable[Pin], locked: Mapping[str, str]) -> Iterator[ProjectNote]:
    """A note if uv has not kept the versions in `locked`, which are by the name of the package."""
    chosen = [pin for pin in pins if pin.version and pin.name in locked]
    kept = {pin.name for pin in chosen if pin.version == locked[pin.name]}
    if changes := [f"{pin.name} {pin.version} instead of {locked[pin.name]}" for pin in chosen if pin.name not in kept]:
        yield ProjectNote(
            f"the task gets other versions than your lock file or {REQUIREMENTS} has: "
            f"{short_list(changes, NAMED_MAX)}. To insist on a version, write it into {PYPROJECT}",
            cause=ascii(changes).encode(),
        )


def missing_packages(pins: Iterable[Pin], local: LocalEnvironment, listed_in: str) -> Iterator[ProjectNote]:
    """A note if the project's own virtual environment has packages that the task does not get."""
    known = {canonicalize_name(pin.name or (pin.path.name.partition("-")[0] if pin.path else "")) for pin in pins}
    if names := sorted(local.others.keys() - known - _IN_EACH_ENVIRONMENT):
        yield ProjectNote(
            f"the task does not get {short_list(names, NAMED_MAX)} from {local.path}. "
            f"If it needs one of these, list it in {listed_in}",
            cause=ascii(names).encode(),
        )


def _unread_lists(project: Project) -> Iterator[ProjectNote]:
    has_other_list = project.manifest is not None and project.manifest.exists()
    for name, advice in _UNREAD_LISTS.items():
        # A setup.py beside a list is often not meant to be installed. Users of uv.lock use neither conda nor pipenv.
        is_superseded = project.lock or project.is_script or (has_other_list and name == "setup.py")
        if Path(project.root, name).is_file() and not is_superseded:
            content = Path(project.root, name).read_bytes() if os.access(Path(project.root, name), os.R_OK) else b""
            if not _adds_no_packages(content.decode(errors="replace")):
                yield ProjectNote(f"{name} is not read: {advice}", is_repeated=project.manifest is None, cause=content)
    if project.manifest is not None and project.manifest.name == PYPROJECT and project.lock is None:
        tools = read_metadata(project.manifest).get("tool", {})
        for tool, names in _UNREAD_TABLES.items():
            if tables := [name for name in names if tools.get(tool, {}).get(name)]:
                yield ProjectNote(
                    f"[tool.{tool}.{tables[0]}] is not read: list such packages in [dependency-groups] under `dev`, "
                    "and indexes in [[tool.uv.index]]"
                )


def _adds_no_packages(text: str) -> bool:
    """Whether this is an environment.yml with nothing but Python, pip and a pointer to requirements.txt."""
    packages = _CONDA_PACKAGES.search(text)
    return packages is not None and not re.search(r"\w", _NO_CONDA_PACKAGE.sub("", packages[1]))


def _python_path(project: Project, variables: Collection[str]) -> Iterator[ProjectNote]:
    entries = [Path(entry).absolute() for entry in os.environ.get("PYTHONPATH", "").split(os.pathsep) if entry]
    own = [os.path.relpath(entry) for entry in entries if entry.is_relative_to(project.sent_root)]
    if own and "PYTHONPATH" not in variables:
        text = f"your PYTHONPATH does not reach the task: add --env PYTHONPATH={':'.join(own)}"
        yield ProjectNote(text, is_repeated=True)


def _requirement_options(manifest: Path) -> Iterator[str]:
    options = dict(options_in(manifest)) if manifest.name == REQUIREMENTS else {}
    for option in filter(options.__contains__, _IGNORED_BY_UV):
        yield f"uv ignores {option} in {REQUIREMENTS}: remove it, or write uv's own setting into {UV_SETTINGS}"


def _build_settings(project: Project) -> Iterator[str]:
    """Workers read only the settings that are sent."""
    assert project.manifest is not None
    header = [project.manifest] if project.is_script else []
    for file in (*header, *_uv_files_outside(project)):
        if names := [name for name in uv_settings(file) if name.startswith(_BUILD_SETTINGS)]:
            yield f"workers do not read {names[0]} in {file}: move it to {project.settings_directory / UV_SETTINGS}"


def _uv_files_outside(project: Project) -> list[Path]:
    above = [directory / UV_SETTINGS for directory in project.settings_directory.parents]
    named = filter(None, [os.environ.get("UV_CONFIG_FILE")])
    return [*above, _user_settings() / "uv" / UV_SETTINGS, Path("/etc/uv", UV_SETTINGS), *map(Path, named)]


def _user_settings() -> Path:
    variable = "APPDATA" if sys.platform == "win32" else "XDG_CONFIG_HOME"
    return Path(os.environ.get(variable) or os.path.expanduser("~/.config"))


def _pip_indexes(project: Project, local: LocalEnvironment) -> list[str]:
    """Without pip's index, uv could take a stranger's package of the same name from PyPI."""
    assert project.manifest is not None
    files = (project.manifest, project.settings_directory / UV_SETTINGS, *_uv_files_outside(project))
    known = [PYPI, *(value for name, value in os.environ.items() if name.startswith("UV_"))]
    known += [str(uv_settings(file)) for file in files]
    known += [value for _, value in options_in(project.manifest)] if project.manifest.name == REQUIREMENTS else []
    for source, option, url in _pip_options(local):
        if not any(plain_url(url) in plain_url(text) for text in known):
            if not url.startswith(("http://", "https://")):
                advice = "put the project's wheels into its directory wheelhouse/"
            elif project.manifest.name == REQUIREMENTS:
                advice = f"write `{option} {plain_url(url)}` into {REQUIREMENTS}"
            else:
                advice = f"name it in [[tool.uv.index]] of {PYPROJECT}"
            return [
                f"{plain_url(url)} from {source} is not used, because only pip reads that. If you need it, {advice}"
            ]
    return []


def _pip_options(local: LocalEnvironment) -> Iterator[tuple[str, str, str]]:
    """Each index of pip's configuration: where it is named, the option, and the URL."""
    settings = {str(file): _read_pip_file(file) for file in _pip_files(local)}
    for option in INDEX_OPTIONS:
        variable = f"PIP_{option[2:].replace('-', '_').upper()}"
        values = {variable: os.environ.get(variable, "")}
        values |= {file: found.get(option[2:], "") for file, found in settings.items()}
        yield from ((source, option, url) for source, value in values.items() for url in value.split())


def _pip_files(local: LocalEnvironment) -> list[Path]:
    """See "Configuration" in pip's manual."""
    named = os.environ.get("PIP_CONFIG_FILE", "")
    if named == os.devnull:
        return []
    home = Path(os.path.expanduser("~"))
    directories = [local.path, _user_settings() / "pip", home / ".pip", home / "pip"]
    directories += [home / "Library/Application Support/pip", Path("/etc/xdg/pip"), Path("/etc")]
    directories += [Path(shared, "pip")] if (shared := os.environ.get("PROGRAMDATA")) else []
    name = "pip.ini" if sys.platform == "win32" else "pip.conf"
    return [*map(Path, filter(None, [named])), *(directory / name for directory in directories if directory)]


def _read_pip_file(file: Path) -> dict[str, str]:
    parser = configparser.RawConfigParser()
    with contextlib.suppress(configparser.Error, ValueError):  # pip cannot use this file either.
        parser.read(file, "utf-8")
    sections = filter(parser.has_section, ("global", "install"))
    return {name.replace("_", "-"): value for section in sections for name, value in parser.items(section)}
