"""Runs uv to get the exact versions of a project's packages, in requirements.txt format."""

import contextlib
import http.client
import json
import os
import re
import subprocess
import sys
import tempfile
import tomllib
import urllib.request
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from packaging.specifiers import SpecifierSet

from taskd.client.project.discovery import Project, read_metadata
from taskd.client.project.indexes import default_index, option_lines
from taskd.errors import InvalidRequest
from taskd.util.system import paths
from taskd.util.system.uv_program import find_uv, reject_untrusted_files, uv_variables

_PLAIN_OUTPUT = ("--no-header", "--no-annotate")
_NOISE = re.compile(r"Resolved |Using |warning: .*(given\.txt|requested Python)")  # Lines to omit from error messages.
_LATEST_GLIBC = "manylinux_2_40"  # The client does not know the workers' glibc, so it accepts the wheels for any.
# Workers may have any patch version of their Python, and early ones need more backports. Debian's are at patch 2.
_EARLY_PATCH = 2
_LATE_PATCH = 99
DOWNLOAD_CHECK_TIMEOUT_S = 3.0


class Target(NamedTuple):
    """The system for which packages are chosen. It runs Linux."""

    python: str  # the minor version
    architecture: str
    wheelhouse: str = ""  # the directory from which all packages must come; empty to use indexes
    interpreter: str = ""  # a local Python of that version, for builds that determine dependencies
    only_wheels: bool = False


class UvFailed(InvalidRequest):
    """uv exited with an error. `output` is its message."""

    def __init__(self, problem: str, output: str) -> None:
        super().__init__(f"{problem}. uv says:\n{output}")
        self.output = output

    @property
    def is_about_python(self) -> bool:
        """Whether another version of Python may help."""
        return "Python" in self.output

    def find_unavailable(self, requirements: Mapping[str, str]) -> str | None:
        """Return the name of the requirement that `look_up` could not find, or None if uv failed for another reason.

        `requirements` is keyed by name. uv has no machine-readable errors, so its message is searched for each of them.
        """
        text = " ".join(self.output.split())
        separator = "===?" if "No solution found" in text else " @ "
        for name, requirement in requirements.items():
            url = requirement.partition(" @ ")[2]
            if re.search(rf"(?<![\w.-]){re.escape(name)}({separator}| @ )", text) or (url and url in text):
                return name
        return None


def export(project: Project, options: Sequence[str], *, with_hashes: bool) -> str:
    """Export the versions in the lock file. Raises UvFailed, including when the lock file is out of date."""
    assert project.manifest is not None
    arguments = ["export", "--locked", *options, *_PLAIN_OUTPUT, *_current_python_options(project)]
    arguments += ["--script", str(project.manifest)] if project.is_script else []
    arguments += [] if with_hashes else ["--no-hashes"]
    return _run(project, arguments, f"{project.lock} cannot be used")


def resolve_script(project: Project) -> str:
    """Resolve a script with all settings in its header. `uv pip compile` ignores its indexes and sources.

    Raises UvFailed.
    """
    arguments = ["export", "--script", str(project.manifest), *_PLAIN_OUTPUT, *_current_python_options(project)]
    problem = f"{project.manifest} cannot be resolved"
    requirements = _run(project, [*arguments, "--refresh"], problem)
    # Only this format includes each package's index. Add it below the package, as `uv pip compile` does.
    for package in tomllib.loads(_run(project, [*arguments, "--format", "pylock.toml"], problem)).get("packages", ()):
        if "index" in package:
            lines = rf"(?m)^{re.escape(package['name'])}=={re.escape(package['version'])}(?= |$)(?:.*\\\n)*.*\n"
            requirements = re.sub(lines, rf"\g<0>    # from {package['index']}\n", requirements)
    return requirements


def resolve(
    project: Project,
    extra_requirements: Sequence[str],
    target: Target,
    *,
    is_declared: bool,
    preferred: Mapping[str, str],
    overrides: Sequence[str],
    excluded: Sequence[str],
    extra_indexes: Sequence[str] = (),
) -> str:
    """Resolve packages and their dependencies. Raises UvFailed.

    Args:
        project: Supplies the uv settings.
        extra_requirements: Requirements in addition to the project's.
        target: The system on which the packages must work.
        is_declared: Whether to include the project's own requirements.
        preferred: Versions by name, which are kept if they are compatible.
        overrides: Requirements that replace all others of the same name.
        excluded: The names of packages that come from elsewhere, along with their dependencies.
        extra_indexes: Additional URLs to search, as with pip's --extra-index-url.
    """
    inputs = _input_arguments(project) if is_declared else []
    if not (inputs or extra_requirements):
        return ""
    lists = {
        # uv prefers the versions that its output file already has.
        "--output-file": [f"{name}=={version}" for name, version in preferred.items()],
        "--overrides": overrides,
        "--excludes": excluded,
    }
    # Without --refresh, uv would use old metadata of a project that reads its dependencies from another file.
    arguments = [*inputs, *([] if target.wheelhouse or target.only_wheels else ["--refresh"])]
    arguments += [f"--index={url}" for url in extra_indexes]
    requirements = extra_requirements if inputs else [*option_lines(project), *extra_requirements]
    source = project.manifest if inputs else "the project's dependencies"
    problem = f"{source} cannot be resolved"
    return _compile(project, requirements, arguments, lists, target, problem, are_indexes_equal=bool(extra_indexes))


def look_up(project: Project, requirements: Sequence[str], target: Target, index: str = "") -> str:
    """Have uv pin these packages for `target` without their dependencies, and return its output.

    They are looked up in `index`, or else in the project's indexes. Raises UvFailed.
    """
    if not requirements:
        return ""
    lines = list(requirements)
    arguments = ["--no-deps"]
    if index:
        arguments += ["--default-index", index]
    elif not target.wheelhouse:
        lines = [*option_lines(project), *requirements]
    return _compile(
        project,
        lines,
        arguments,
        lists={},
        target=target,
        problem="the packages of your environment cannot be looked up",
    )


def require_build_tools(project: Project, requirements: Sequence[str], target: Target) -> None:
    """Raise UvFailed unless the target's wheelhouse has these packages and their dependencies."""
    try:
        _compile(project, requirements, arguments=(), lists={}, target=target, problem="")
    except UvFailed as error:
        tools = ", ".join(dict.fromkeys(requirements))
        raise UvFailed(
            _wheelhouse_missing_message(f"the project's build tools ({tools})", target), error.output
        ) from None


def built_version(project: Project, package: Path) -> str:
    """Return the version of the package in a directory, which uv shows only after a build. Raises UvFailed."""
    with tempfile.TemporaryDirectory() as target:
        arguments = [
            "pip",
            "install",
            "--no-deps",
            *_current_python_options(project),
            "--target",
            target,
            "-e",
            str(package),
        ]
        _run(project, arguments, f"the version of {package} comes from git, and cannot be found")
        return next(Path(target).glob("*.dist-info")).stem.rpartition("-")[2]


def downloadable_pythons(project: Project) -> dict[str, str]:
    """Return the minor CPython versions that uv can download, each with a URL. Needs no network."""
    arguments = ["python", "list", "--only-downloads", "--output-format", "json"]
    listed = json.loads(_run(project, arguments, "uv cannot list the versions of Python"))
    releases = ((re.match(r"cpython-(3\.[0-9]+)\.[0-9]+-", it["key"]), it["url"]) for it in listed)
    return {version[1]: url for version, url in releases if version}


def can_download(project: Project, python: str) -> bool:
    """Guess whether workers can download this Python, by trying its URL from here. They are in the same network."""
    with contextlib.suppress(KeyError, OSError, ValueError, http.client.HTTPException):
        url = downloadable_pythons(project)[python]
        request = urllib.request.Request(url, headers={"User-Agent": "taskd"}, method="HEAD")  # noqa: S310  # uv's URL
        with urllib.request.urlopen(request, timeout=DOWNLOAD_CHECK_TIMEOUT_S):  # noqa: S310
            return True
    return False


def _wheelhouse_missing_message(subject: str, target: Target) -> str:
    return (
        f"{target.wheelhouse} is missing {subject} for Python {target.python} on Linux: "
        "add the wheels with `pip download`"
    )


def _options_for(target: Target) -> list[str]:
    """Return the `uv pip compile` options that select the target's platform, and the source of its packages."""
    options = ["--only-binary", ":all:"] if target.only_wheels else []
    options += ["--python", target.interpreter] if target.interpreter else []
    is_known = target.architecture in ("x86_64", "aarch64")
    options += ["--python-platform", f"{target.architecture}-{_LATEST_GLIBC}"] if is_known else ["--universal"]
    if target.wheelhouse:
        return [*options, "--offline", "--no-index", "--find-links", target.wheelhouse]
    # With hashes, a worker cannot install another package of the same name and version from another index.
    return [*options, "--generate-hashes", "--emit-index-annotation"]


def _input_arguments(project: Project) -> list[str]:
    """Return the uv arguments that select the project's declared requirements, or [] if it has no manifest file.

    As with `uv run`, they include the default dependency groups.
    """
    assert project.manifest is not None
    metadata = {} if project.is_script else read_metadata(project.manifest)
    settings = metadata.get("tool", {}).get("uv", {})
    defaults = settings.get("default-groups", ["dev"])
    groups = set(metadata.get("dependency-groups", ()))
    if "dev-dependencies" in settings:
        groups.add("dev")
    if defaults != "all":
        groups = {group for group in groups if group in defaults}
    if not project.manifest.exists():
        return []
    return [str(project.manifest), *(f"--group={group}" for group in sorted(groups))]


def _compile(
    project: Project,
    requirements: Sequence[str],
    arguments: Sequence[str],
    lists: Mapping[str, Sequence[str]],
    target: Target,
    problem: str,
    *,
    are_indexes_equal: bool = False,
) -> str:
    """Run `uv pip compile` on these requirements and on the files among `arguments`, and return its output.

    `lists` maps options that take a file to the lines of that file. `problem` begins the message of UvFailed. If uv
    complains about an early patch version of the target's Python, a late one is tried.
    """
    assert project.manifest is not None
    options = [*arguments, *_PLAIN_OUTPUT, *_options_for(target)]
    if are_indexes_equal or project.manifest.name == "requirements.txt":
        options += ["--index-strategy", "unsafe-best-match"]  # as pip does, for which this file was written
    name = project.name
    requires_release = any(line.startswith(f"{name}===") for line in requirements)
    if name and not requires_release:
        # A group or a dependency may need the project itself. uv would look for it on the index.
        lists = {**lists, "--constraints": [f"{name} @ {project.manifest.parent.as_uri()}"]}
        user_constraints = os.environ.get("UV_CONSTRAINT", "").split()  # The option replaces the variable.
        options += [*(f"--constraints={path}" for path in user_constraints), "--no-emit-package", name]
    # Unlike pip, uv would prefer the user's default index to the one in the file.
    variables = {"UV_DEFAULT_INDEX": url} if (url := default_index(project)) else {}
    problem = _wheelhouse_missing_message("packages", target) if target.wheelhouse else problem
    with tempfile.TemporaryDirectory() as directory:

        def write_list(file_name: str, lines: Sequence[str]) -> str:
            path = Path(directory, f"{file_name}.txt")
            path.write_text("".join(f"{line}\n" for line in lines), "utf-8")
            return str(path)

        options += [f"{option}={write_list(option[2:], lines)}" for option, lines in lists.items() if lines]
        command = ["pip", "compile", write_list("given", requirements), *options, "--python-version"]
        try:
            return _run(project, [*command, f"{target.python}.{_EARLY_PATCH}"], problem, variables)
        except UvFailed as error:
            if not error.is_about_python:
                raise
            return _run(project, [*command, f"{target.python}.{_LATE_PATCH}"], problem, variables)


def _current_python_options(project: Project) -> list[str]:
    """Return options that give uv this process's interpreter if it suits the project, which may save a download."""
    version = ".".join(map(str, sys.version_info[:3]))
    is_usable = not getattr(sys, "frozen", False) and version in SpecifierSet(project.requires_python.split("||")[-1])
    return ["--python", sys.executable] if is_usable else []


def _cache_options() -> list[str]:
    """Return `--no-cache` if the cache directory cannot be created, as for a system user. uv would otherwise fail."""
    try:
        os.makedirs(paths.cache_directory(), 0o700, exist_ok=True)
    except OSError:
        return ["--no-cache"]
    return []


def _run(project: Project, arguments: Sequence[str], problem: str, variables: Mapping[str, str] | None = None) -> str:
    """Run uv in the manifest's directory and return its stdout. Raises UvFailed, prefixed with `problem`."""
    assert project.manifest is not None
    directory = project.manifest.parent
    reject_untrusted_files(directory, os.stat(project.root).st_uid, filter(None, (project.manifest, project.lock)))
    completed = subprocess.run(
        [find_uv(), *_cache_options(), *arguments],
        cwd=directory,
        env={**uv_variables(), **os.environ, **(variables or {})},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
    if completed.returncode:
        lines = [line for line in completed.stderr.strip().splitlines() if not _NOISE.match(line)]
        raise UvFailed(problem, "\n".join(lines) or f"(nothing; its exit code is {completed.returncode})")
    return completed.stdout
