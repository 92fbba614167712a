"""Writes notes about packages and settings that apply locally but do not reach the worker.

Each note is one line, and says what to do instead.
"""

import configparser
import contextlib
import os
import re
import shlex
import sys
import textwrap
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from pathlib import Path

from packaging.utils import canonicalize_name

from taskd.client.project.conda import environment_file, is_base
from taskd.client.project.discovery import PYPROJECT, REQUIREMENTS, UV_SETTINGS, Project, read_metadata, uv_settings
from taskd.client.project.indexes import INDEX_OPTIONS, normalize_url
from taskd.client.project.local_environment import (
    BASE_PACKAGES,
    TASKD_DISTRIBUTION,
    InstalledPackage,
    LocalEnvironment,
)
from taskd.client.project.notes import ProjectNote
from taskd.client.project.requirements import VARIABLE, Pin, options_in
from taskd.client.project.resolution import Resolution
from taskd.errors import short_list
from taskd.util.system.uv_program import user_config_directory, uv_config_files

LISTED_MAX = 3
REASON_CHARS_MAX = 400
MISSING_LISTED_MAX = 10
PYPI = "https://pypi.org/simple"
_UNREAD_LISTS = {
    "Pipfile": "run `pipenv shell` first",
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
    "UV_ENV_FILE": "pass these variables to the task with --env or --secret",
}
_IGNORED_BY_UV = ("--pre", "--prefer-binary", "--trusted-host", "--use-feature")  # options of a requirements.txt
# Prefixes of the uv settings that change what is built.
_BUILD_SETTINGS = ("config-settings", "extra-build-", "no-binary", "no-build", "build-constraint")


def initial_notes(project: Project, local: LocalEnvironment, variables: Collection[str]) -> list[ProjectNote]:
    """Return warnings about local packages and settings that will not reach the worker.

    These are the ones known before package resolution. `variables` are the names of the task's environment variables.
    """
    notes = [
        *_unread_list_notes(project, local),
        *_environment_extras_notes(project, local, variables),
        *_python_path_notes(project, variables),
    ]
    notes += [
        ProjectNote(f"{name} is not used: {advice}")
        for name, advice in _UNUSED_VARIABLES.items()
        if os.environ.get(name)
    ]
    if project.manifest is not None:
        notes += map(ProjectNote, [*_ignored_option_notes(project.manifest), *_build_setting_notes(project)])
    return notes


def missing_variable_notes(package_list: str, variables: Collection[str]) -> Iterator[ProjectNote]:
    """Yield a note for each ${VARIABLE} in the package list that the task does not set, so uv could not expand it."""
    for name in dict.fromkeys(VARIABLE.findall(package_list)):
        if name not in variables:
            text = (
                f"a URL in the project's requirements uses ${{{name}}}, which the task does not have: "
                f"add --secret {name}"
            )
            yield ProjectNote(text, is_repeated=True)


def python_version_notes(preferred: str, resolution: Resolution, local: LocalEnvironment) -> Iterator[ProjectNote]:
    """Yield a note if workers must download Python, or may use a version other than the user's (`preferred`)."""
    if local.includes_python or not resolution.pythons:
        return
    chosen, *others = resolution.pythons
    if resolution.may_download_python:
        yield ProjectNote(f"no worker has Python {chosen} yet: each one tries to download it")
    elif preferred and chosen != preferred:
        yield ProjectNote(
            f"the task gets Python {' or '.join(resolution.pythons)}, because no worker has your Python {preferred}. "
            "To keep it, install it on a worker, or use a conda environment"
        )
    elif preferred and others:
        yield ProjectNote(
            f"a worker without Python {preferred} uses Python {' or '.join(others)}, with the same packages. "
            f"To forbid that, write {preferred} into .python-version"
        )


def package_difference_notes(
    pins: Iterable[Pin], built: Collection[str], local: LocalEnvironment, resolution_error: str
) -> Iterator[ProjectNote]:
    """Yield notes on the differences between the task's packages and the user's.

    `built` are the names of the packages that the worker builds from the project.
    """
    pins_by_name = {pin.name: pin for pin in pins}
    installed = {
        name: package.commit[:8] or package.version for name, package in local.packages.items()
    } | local.from_conda
    changed = [
        f"{name} {_version_text(pin)} instead of {installed[name]}"
        for name, pin in pins_by_name.items()
        if _replaces_installed(pin, local)
    ]
    changed += [f"{name} from the project instead of {installed[name]}" for name in built if name in local.packages]
    descriptions = [short_list(changed, LISTED_MAX)] if changed else []
    missing = _missing_by_reason(local, provided={*pins_by_name, *built})
    descriptions += (
        f"not {short_list(names, MISSING_LISTED_MAX)}, which {reason}" for reason, names in missing.items()
    )
    added = sorted(pins_by_name.keys() - installed.keys() - {""})
    if added and local.provides_packages and local.python:
        descriptions.append(f"also {short_list(added, LISTED_MAX)}, which the project needs")
    if descriptions:
        text = f"the task's packages differ from those in {local.path}: {'; '.join(descriptions)}"
        yield ProjectNote(text, cause=ascii((changed, dict(missing), added)).encode())
    if resolution_error:
        reason = textwrap.shorten(resolution_error, REASON_CHARS_MAX)
        yield ProjectNote(f"the task gets only the packages of {local.path}, because {reason}")
    if "taskd" in pins_by_name and pins_by_name["taskd"].version:
        yield ProjectNote(
            f"the package taskd on the index is a different program: depend on the wheel of {TASKD_DISTRIBUTION}"
        )


def has_unavailable_package(local: LocalEnvironment, provided: Collection[str]) -> bool:
    """Whether one of the user's packages is not `provided` to the task because no index has it."""
    missing = local.packages.keys() - provided - BASE_PACKAGES - {TASKD_DISTRIBUTION}
    return local.provides_packages and any(not local.packages[name].url for name in missing)


def _missing_by_reason(local: LocalEnvironment, provided: set[str]) -> dict[str, list[str]]:
    """Return the names of the user's packages that are not `provided` to the task, grouped by reason."""
    missing = sorted(local.packages.keys() - provided - BASE_PACKAGES - {TASKD_DISTRIBUTION})
    by_reason: defaultdict[str, list[str]] = defaultdict(list)
    for name in missing:
        by_reason[_missing_reason(local.packages[name], local)].append(name)
    if r_packages := local.conda and local.conda.unrecorded_r_packages():
        by_reason["R has installed without conda"] = r_packages
    return by_reason


def _version_text(pin: Pin) -> str:
    return pin.commit[:8] or pin.version or "as currently found at its URL"


def _replaces_installed(pin: Pin, local: LocalEnvironment) -> bool:
    """Whether the user has this package in another version or from another source."""
    if pin.name in local.from_conda:
        return True
    installed = local.packages.get(pin.name)
    return installed is not None and not installed.is_pinned_by(pin)


def uncertain_origin_notes(pins: Iterable[Pin], project: Project, local: LocalEnvironment) -> Iterator[ProjectNote]:
    """Yield notes on packages that the task gets from an index, although the user's copy may be different code.

    They are repeated on every submission, because the task may silently succeed with the wrong code.
    """
    from_index = [local.packages[pin.name] for pin in pins if pin.version and pin.name in local.packages]
    # Only a build reveals the name in a setup.py. It leaves NAME.egg-info next to the code.
    builds = (path for pattern in ("*.egg-info", "src/*.egg-info") for path in Path(project.root).glob(pattern))
    built_locally = {project.name, *(canonicalize_name(path.stem) for path in builds)}
    by_reason: defaultdict[str, list[str]] = defaultdict(list)
    for package in from_index:
        if package.url:
            by_reason[f"yours is from {package.url}"].append(package.name)
        elif package.name in built_locally:
            by_reason["the project has a package of that name"].append(package.name)
        elif not package.has_record and package.name not in BASE_PACKAGES:
            by_reason["your environment does not record where yours came from"].append(package.name)
    for reason, names in by_reason.items():
        yield ProjectNote(
            f"the task gets {short_list(names, MISSING_LISTED_MAX)} from an index, but {reason}. "
            "To use other code, install it with pip from a directory of the project",
            is_repeated=True,
        )


def _missing_reason(package: InstalledPackage, local: LocalEnvironment) -> str:
    """Return why the task does not get an installed package. The text completes "not PACKAGE, which ..."."""
    if not local.provides_packages:
        return "the project does not list"
    return f"workers cannot get from {package.url}" if package.url else "no index has"


def lock_difference_notes(pins: Iterable[Pin], locked: Mapping[str, str]) -> Iterator[ProjectNote]:
    """Yield a note if uv did not keep the versions in `locked`, which is keyed by package name."""
    chosen = [pin for pin in pins if pin.version and pin.name in locked]
    kept = {pin.name for pin in chosen if pin.version == locked[pin.name]}
    if changes := [f"{pin.name} {pin.version} instead of {locked[pin.name]}" for pin in chosen if pin.name not in kept]:
        yield ProjectNote(
            f"the task's versions differ from those in your lock file or {REQUIREMENTS}: "
            f"{short_list(changes, LISTED_MAX)}. To insist on a version, write it into {PYPROJECT}",
            cause=ascii(changes).encode(),
        )


def _environment_extras_notes(
    project: Project, local: LocalEnvironment, variables: Collection[str]
) -> Iterator[ProjectNote]:
    """Yield notes on what the user's environment provides besides its packages, and the task does not get.

    That covers import paths in .pth files, credentials in conda's variables and scripts, a conda environment that is
    active at the same time, and system packages.
    """
    if local.path is None:
        return
    added = _import_paths_from_pth_files(project, local)
    if added and "PYTHONPATH" not in variables:
        files = ", ".join(dict.fromkeys(added.values()))
        yield ProjectNote(f"the task does not get {files}: add --env PYTHONPATH={shlex.quote(':'.join(added))}")
    if local.conda is not None:
        if names := local.conda.names_with_credentials():
            yield ProjectNote(
                f"the task gets {short_list(names, LISTED_MAX)} without the login in its URL: use --secret"
            )
        return
    conda = os.environ.get("CONDA_PREFIX")
    if conda and not is_base(Path(conda)):
        yield ProjectNote(f"the task gets the packages of {local.path}, and not those of the conda environment {conda}")
    if local.uses_system_packages:
        yield ProjectNote(f"{local.path} also sees the packages of the system: list those that the task needs")


def _import_paths_from_pth_files(project: Project, local: LocalEnvironment) -> dict[str, str]:
    """Map the project directories that are importable only through a .pth file to that file's name.

    The task does not get that file, so such imports may fail.
    """
    assert local.path is not None
    added: dict[str, str] = {}
    for file in filter(Path.is_file, local.path.glob(f"lib/python{local.python}/site-packages/*.pth")):
        for path in map(Path, file.read_text("utf-8", "replace").splitlines()):  # `conda develop` writes such a file.
            is_installed = any(map(path.is_relative_to, (*local.directories, local.path)))
            if path.is_relative_to(project.sent_root) and not is_installed:
                added[os.path.relpath(path)] = file.name
    return added


def _unread_list_notes(project: Project, local: LocalEnvironment) -> Iterator[ProjectNote]:
    """Yield notes on package lists that taskd does not read, such as environment.yml, Pipfile or Poetry's groups."""
    if local.conda is not None or project.lock or project.is_script:
        return
    is_project_environment = (
        local.provides_packages and local.path is not None and local.path.is_relative_to(project.sent_root)
    )
    if not is_project_environment and (file := environment_file(Path(project.root))):
        content = file.read_bytes()
        name = _conda_name(content, project)
        create = f"conda env create -n {name} -f {shlex.quote(os.path.relpath(file))}"
        text = f"{file.name} is not read. For its packages, first run `{create}` and `conda activate {name}`"
        yield ProjectNote(text, is_repeated=project.manifest is None, cause=content)
    if local.provides_packages:
        return
    for name, advice in _UNREAD_LISTS.items():
        # A setup.py next to a package list is often not meant to be installed.
        if Path(project.root, name).is_file() and (project.manifest is None or name != "setup.py"):
            yield ProjectNote(f"{name} is not read: {advice}", is_repeated=project.manifest is None)
    if project.manifest is not None and project.manifest.name == PYPROJECT:
        yield from _unread_table_notes(project.manifest)


def _unread_table_notes(pyproject: Path) -> Iterator[ProjectNote]:
    """Yield notes on the tables in which other tools list packages or indexes."""
    tools = read_metadata(pyproject).get("tool", {})
    for tool, names in _UNREAD_TABLES.items():
        if tables := [name for name in names if tools.get(tool, {}).get(name)]:
            text = f"[tool.{tool}.{tables[0]}] is not read"
            if tool != "pixi":  # Its packages may come from conda, which uv cannot install.
                text += ": list such packages in [dependency-groups] under `dev`, and indexes in [[tool.uv.index]]"
            yield ProjectNote(text)


def _conda_name(environment_yml: bytes, project: Project) -> str:
    """Suggest a name for a new conda environment: the name in the file, or else that of the project root."""
    match = re.search(rb"^name: *[\"']?(?P<name>[\w.-]+)", environment_yml, re.MULTILINE)
    if match and match["name"] != b"base":
        return match["name"].decode()
    return shlex.quote(Path(project.root).name)


def _python_path_notes(project: Project, variables: Collection[str]) -> Iterator[ProjectNote]:
    """Yield a note if the user's PYTHONPATH has directories of the project, and the task has no PYTHONPATH."""
    import_paths = [
        Path(import_path).absolute()
        for import_path in os.environ.get("PYTHONPATH", "").split(os.pathsep)
        if import_path
    ]
    in_project = [
        os.path.relpath(import_path) for import_path in import_paths if import_path.is_relative_to(project.sent_root)
    ]
    if in_project and "PYTHONPATH" not in variables:
        text = f"your PYTHONPATH does not reach the task: add --env PYTHONPATH={shlex.quote(':'.join(in_project))}"
        yield ProjectNote(text, is_repeated=True)


def _ignored_option_notes(manifest: Path) -> Iterator[str]:
    """Yield a note for each option in a requirements.txt that pip follows and uv ignores."""
    options = dict(options_in(manifest)) if manifest.name == REQUIREMENTS else {}
    for option in _IGNORED_BY_UV:
        if option in options:
            yield f"uv ignores {option} in {REQUIREMENTS}: remove it, or write uv's own setting into {UV_SETTINGS}"


def _build_setting_notes(project: Project) -> Iterator[str]:
    """Yield a note for each file with uv's build settings that workers do not read: a script, or an outer uv.toml."""
    assert project.manifest is not None
    header = [project.manifest] if project.is_script else []
    for file in (*header, *_uv_files_outside(project)):
        if names := [name for name in uv_settings(file) if name.startswith(_BUILD_SETTINGS)]:
            yield f"workers do not read {names[0]} in {file}: move it to {project.settings_directory / UV_SETTINGS}"


def _uv_files_outside(project: Project) -> list[Path]:
    """Return the possible uv config files outside the project, which apply locally but not on workers."""
    ancestors = [directory / UV_SETTINGS for directory in project.settings_directory.parents]
    return [*ancestors, *uv_config_files(os.environ)]


def pip_index_notes(project: Project, local: LocalEnvironment) -> list[ProjectNote]:
    """Return a note on the first index that is configured for pip but not for uv, if any.

    It may have a package that uv did not find.
    """
    assert project.manifest is not None
    if project.lock is not None or project.is_script:
        return []
    files = (project.manifest, project.settings_directory / UV_SETTINGS, *_uv_files_outside(project))
    known = [PYPI, *(value for name, value in os.environ.items() if name.startswith("UV_"))]
    known += [str(uv_settings(file)) for file in files]
    known += [value for _, value in options_in(project.manifest)] if project.manifest.name == REQUIREMENTS else []
    for source, option, url in _pip_options(local):
        if not any(normalize_url(url) in normalize_url(text) for text in known):
            if not url.startswith(("http://", "https://")):
                advice = "put the project's wheels into its directory wheelhouse/"
            elif project.manifest.name == REQUIREMENTS:
                advice = f"write `{option} {normalize_url(url)}` into {REQUIREMENTS}"
            else:
                advice = f"add it to [[tool.uv.index]] of {PYPROJECT}"
            text = f"{normalize_url(url)} from {source} is not used, because only pip reads that"
            return [ProjectNote(f"{text}. If you need it, {advice}")]
    return []


def _pip_options(local: LocalEnvironment) -> Iterator[tuple[str, str, str]]:
    """Yield (source, option, URL) for each index in pip's configuration."""
    settings = {str(file): _read_pip_file(file) for file in _pip_files(local)}
    for option in INDEX_OPTIONS:
        variable = f"PIP_{option[2:].replace('-', '_').upper()}"
        values = {variable: os.environ.get(variable, "")}
        values |= {file: file_settings.get(option[2:], "") for file, file_settings in settings.items()}
        yield from ((source, option, url) for source, value in values.items() for url in value.split())


def _pip_files(local: LocalEnvironment) -> list[Path]:
    """Return the paths at which pip may find its configuration: see "Configuration" in pip's manual."""
    configured = os.environ.get("PIP_CONFIG_FILE", "")
    if configured == os.devnull:
        return []
    home = Path(os.path.expanduser("~"))
    directories = [local.path, user_config_directory(os.environ) / "pip", home / ".pip", home / "pip"]
    directories += [home / "Library/Application Support/pip", Path("/etc/xdg/pip"), Path("/etc")]
    directories += [Path(shared, "pip")] if (shared := os.environ.get("PROGRAMDATA")) else []
    name = "pip.ini" if sys.platform == "win32" else "pip.conf"
    return [*map(Path, filter(None, [configured])), *(directory / name for directory in directories if directory)]


def _read_pip_file(file: Path) -> dict[str, str]:
    """Return the [global] and [install] options of a pip configuration file; empty if it is missing."""
    parser = configparser.RawConfigParser()
    with contextlib.suppress(configparser.Error, ValueError):  # pip cannot use this file either.
        parser.read(file, "utf-8")
    sections = filter(parser.has_section, ("global", "install"))
    return {name.replace("_", "-"): value for section in sections for name, value in parser.items(section)}
