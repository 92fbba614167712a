"""Finds the root of the project that a directory belongs to, and the file that lists its packages."""

import os
import re
import stat
import tomllib
from collections.abc import Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any, NamedTuple

from packaging.utils import canonicalize_name

from taskd.errors import InvalidRequest

LOCK = "uv.lock"
PYPROJECT = "pyproject.toml"
REQUIREMENTS = "requirements.txt"
UV_SETTINGS = "uv.toml"
ENVIRONMENTS = (".venv", "venv", "env")  # conventional names of a project's virtual environment
SCRIPT_BYTES_MAX = 1 << 20  # Only this much of a script is searched for its header.
LAUNCHER_WORDS_MAX = 8
_SCRIPT_LAUNCHER = re.compile(r"\b(?:python[0-9.]*|uv run)(?: -(?![cm]\b)\S+)*\Z")  # with flags such as -u
# The metadata block of PEP 723.
_SCRIPT_HEADER = re.compile(r"^# /// script\n((?:#(?: .*)?\n)+?)# ///$", re.MULTILINE)


class Project(NamedTuple):
    """A project on this machine. Paths are absolute."""

    root: str  # the directory of the manifest, or of its workspace
    # The file that lists the packages: a pyproject.toml, a requirements.txt or a script. None if there is none.
    # A project that has only an environment later gets an empty requirements.txt, which does not exist.
    manifest: Path | None = None
    lock: Path | None = None  # the manifest's lock file, if any
    requires_python: str = ""  # such as ">=3.10". Alternatives are separated by "||".
    pinned_python: str = ""  # the version in the file .python-version, such as "3.12"
    repository: str = ""  # the root of a git repository above `root`, if that is sent too: see repository.py

    @property
    def sent_root(self) -> str:
        """The directory that is sent."""
        return self.repository or self.root

    @property
    def settings_directory(self) -> Path:
        """The nearest sent directory in which uv finds settings, or else the root. Raises InvalidRequest."""
        root = Path(self.root)
        for directory in (root, *(parent for parent in root.parents if parent.is_relative_to(self.sent_root))):
            if (directory / UV_SETTINGS).is_file() or "uv" in read_metadata(directory / PYPROJECT).get("tool", {}):
                return directory
        return root

    @property
    def name(self) -> str:
        """The canonical name in the [project] table of its pyproject.toml; empty if there is none."""
        if self.manifest is None or self.manifest.name != PYPROJECT:
            return ""
        return declared_name(self.manifest)

    @property
    def is_script(self) -> bool:
        """Whether the packages are listed in the header of a script."""
        return self.manifest is not None and self.manifest.name not in (PYPROJECT, REQUIREMENTS)


def find_project(directory: str, command_args: Sequence[str] = ()) -> Project:
    """Find the project that a directory belongs to, for a given command. Raises InvalidRequest and OSError.

    The root is the nearest enclosing directory that lists packages, or the uv workspace that it belongs to. Failing
    that, it is the root of the git repository, or the directory itself. As with `uv run`, a script's header replaces
    the project's package list.
    """
    start = Path(directory)
    candidates = directories_upwards(start)
    package = next((candidate for candidate in candidates if _find_manifest(candidate)), None)
    if package is not None:
        root = _find_workspace_root(package, candidates)
    else:
        root = next((candidate for candidate in candidates if (candidate / ".git").exists()), start)
    if root in (Path.home(), Path(root.anchor)):
        raise InvalidRequest(f"--project would send all of {root}: change to the directory of your project first")
    pinned = _pinned_python([candidate for candidate in candidates if candidate.is_relative_to(root)])
    if (script := _find_script(start, command_args)) is not None:
        lock = Path(f"{script}.lock")
        requires = str(read_metadata(script).get("requires-python", ""))
        return Project(str(root), script, lock if lock.exists() else None, requires)
    if package is None:
        return Project(str(root), pinned_python=pinned)
    manifest = _find_manifest(package)
    is_locked = manifest == package / PYPROJECT and (root / LOCK).exists()
    requires = _required_python(read_metadata(package / PYPROJECT))
    return Project(str(root), manifest, root / LOCK if is_locked else None, requires, pinned)


def unresolvable_reason(project: Project) -> str:
    """Return why uv cannot resolve the project's manifest without a lock file, or "" if it can."""
    manifest = project.manifest
    if manifest is None or manifest.name != PYPROJECT:
        return ""
    metadata = read_metadata(manifest)
    if _is_only_for_poetry(metadata):
        return (
            f"{manifest}: uv reads [tool.poetry] only if Poetry's backend builds the project as a package. "
            "Activate Poetry's environment, or list the packages below [project], or in a requirements.txt"
        )
    if is_only_for_uv(metadata):
        return f"{manifest} has no [project] table, so it needs a lock file: run `uv lock`"
    return ""


def _required_python(metadata: dict[str, Any]) -> str:
    """Return `requires-python`, or the equivalent of Poetry's notation, such as "^3.8, <3.10" or "~3.9"."""
    if "requires-python" in metadata.get("project", {}):
        return str(metadata["project"]["requires-python"])
    alternatives = []
    for text in str(metadata.get("tool", {}).get("poetry", {}).get("dependencies", {}).get("python", "")).split("||"):
        specifiers = []
        for operator, version in re.findall(r"([<>=!~^]*) *([0-9][0-9.*]*)", text):
            if operator in ("", "=", "~"):
                specifiers.append(f"=={'.'.join(version.rstrip('.*').split('.')[:2])}.*")
            else:
                specifiers.append(operator.replace("^", ">=") + version)
        alternatives.append(",".join(specifiers))
    return "||".join(alternatives)


def read_metadata(path: Path) -> dict[str, Any]:
    """Parse a TOML file such as pyproject.toml, or a script's inline metadata block (PEP 723).

    Returns {} for a missing file, a script without such a block, or requirements.txt, which is not TOML. Raises
    InvalidRequest.
    """
    if not os.path.isfile(path) or path.name == REQUIREMENTS:
        return {}
    try:
        if path.suffix == ".toml":
            return tomllib.loads(path.read_text("utf-8-sig"))
        return tomllib.loads("".join(line[2:] or "\n" for line in _read_script_header(path).splitlines(keepends=True)))
    except ValueError as error:
        raise InvalidRequest(f"{path} is not valid TOML: {error}") from None


def declared_name(pyproject: Path, *, should_read_poetry: bool = False) -> str:
    """Return the canonical package name in a pyproject.toml, or "". Raises InvalidRequest.

    With `should_read_poetry`, [tool.poetry] stands in for a missing [project], as it does when the package is built.
    """
    metadata = read_metadata(pyproject)
    table = metadata.get("project", {})
    if should_read_poetry and not table:
        table = metadata.get("tool", {}).get("poetry", {})
    return canonicalize_name(str(table.get("name", "")))


def uv_settings(path: Path) -> dict[str, Any]:
    """Return uv's settings from a uv.toml, a pyproject.toml or a script. Raises InvalidRequest."""
    metadata = read_metadata(path)
    is_uv_toml = path.suffix == ".toml" and path.name != PYPROJECT
    return metadata if is_uv_toml else dict(metadata.get("tool", {}).get("uv", {}))


def is_only_for_uv(metadata: dict[str, Any]) -> bool:
    """Whether a pyproject.toml describes no project, but has a workspace or groups that `uv run` installs."""
    tools = metadata.get("tool", {})
    has_packages = "dependency-groups" in metadata or "workspace" in tools.get("uv", {})
    return has_packages and "project" not in metadata and "poetry" not in tools


def _is_only_for_poetry(metadata: dict[str, Any]) -> bool:
    """Whether a pyproject.toml lists its packages where uv cannot find them.

    uv sees [tool.poetry.dependencies] only when Poetry's backend builds the project.
    """
    poetry = metadata.get("tool", {}).get("poetry")
    if poetry is None or metadata.get("project", {}).get("dependencies"):
        return False
    if "poetry" in metadata.get("build-system", {}).get("build-backend", "") and poetry.get("package-mode", True):
        return False
    return "project" not in metadata or bool(poetry.get("dependencies", {}).keys() - {"python"})


def directories_upwards(start: Path) -> list[Path]:
    """Return `start` and its parents, up to the root of a git repository and excluding the user's home.

    The search stops at a directory such as /tmp, where other users can put a project: resolving it could run their
    code.
    """
    trusted = {0, start.stat().st_uid}
    directories = [start]
    for parent in start.parents:
        if (directories[-1] / ".git").exists() or parent in (Path.home(), Path(parent.anchor)):
            break
        status = parent.stat()
        if os.name == "posix":
            is_world_writable = status.st_mode & stat.S_IWOTH
            is_foreign = status.st_uid not in {*trusted, os.geteuid()}
            if is_world_writable or is_foreign:
                break
        directories.append(parent)
    return directories


def _find_manifest(directory: Path) -> Path | None:
    """Return the file that lists this directory's packages: its pyproject.toml, its requirements.txt, or None.

    A pyproject.toml takes precedence if uv can read dependencies from it, or if it has a lock file. One that has only
    tool settings does not count.
    """
    metadata = read_metadata(directory / PYPROJECT)
    project = metadata.get("project", {})
    if _is_only_for_poetry(metadata):
        return directory / (REQUIREMENTS if (directory / REQUIREMENTS).is_file() else PYPROJECT)
    tools = metadata.get("tool", {})
    lists_packages = project.get("dependencies") or "dependencies" in project.get("dynamic", ()) or "poetry" in tools
    if lists_packages or (metadata and (directory / LOCK).exists()):
        return directory / PYPROJECT
    if (directory / REQUIREMENTS).is_file():
        return directory / REQUIREMENTS
    return directory / PYPROJECT if project or is_only_for_uv(metadata) else None


def _find_workspace_root(package: Path, candidates: list[Path]) -> Path:
    """Return the root of the nearest uv workspace that has `package` as a member, or else `package` itself."""
    for ancestor in candidates[candidates.index(package) + 1 :]:
        workspace = uv_settings(ancestor / PYPROJECT).get("workspace", {})
        name = package.relative_to(ancestor).as_posix()
        is_member = any(fnmatchcase(name, pattern) for pattern in workspace.get("members", ()))
        if is_member and not any(fnmatchcase(name, pattern) for pattern in workspace.get("exclude", ())):
            return ancestor
    return package


def _pinned_python(directories: list[Path]) -> str:
    """Return the minor version in the nearest .python-version, or "" if it has, say, a pyenv environment name."""
    for directory in directories:
        if (path := directory / ".python-version").is_file():
            match = re.search(r"^(?:c?python[-@]?)?(3\.[0-9]+)", path.read_text("utf-8", "replace"), re.MULTILINE)
            return match[1] if match else ""
    return ""


def _find_script(directory: Path, command_args: Sequence[str]) -> Path | None:
    """Return the script that a command runs if it declares inline dependencies (PEP 723), otherwise None.

    The script is the first file that is the program (as a relative path), directly follows `python` or `uv run`, or
    ends with `.py`.
    """
    for position, arg in enumerate(command_args):
        preceding = " ".join(command_args[max(0, position - LAUNCHER_WORDS_MAX) : position])
        is_run = _SCRIPT_LAUNCHER.search(preceding) if position else "/" in arg
        is_script = arg.endswith(".py") or (is_run and not Path(arg).is_absolute())
        if is_script and (directory / arg).is_file():
            return directory / arg if _read_script_header(directory / arg) else None
    return None


def _read_script_header(script: Path) -> str:
    """Return the comment lines in a script's `# /// script` block (PEP 723), or ""."""
    with script.open(encoding="utf-8-sig", errors="replace") as file:
        match = _SCRIPT_HEADER.search(file.read(SCRIPT_BYTES_MAX))
    return match[1] if match else ""
