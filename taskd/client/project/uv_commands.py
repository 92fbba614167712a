"""Asks uv for the exact versions of a project's packages, in the format of a requirements.txt."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path

from packaging.specifiers import SpecifierSet

from taskd.client.project.discovery import PYPROJECT, Project, read_metadata
from taskd.client.project.indexes import default_index
from taskd.errors import InvalidRequest
from taskd.system import paths
from taskd.system.uv_program import find_uv, refuse_foreign_files, uv_variables

_PLAIN_OUTPUT = ("--no-header", "--no-annotate")
_CHATTER = re.compile(r"Resolved |Using |warning: .*given\.txt")  # Lines that are left out of an error.
_NEWEST_GLIBC = "manylinux_2_40"  # The client does not know the workers' glibc, so it accepts the wheels for any.


class UvFailed(InvalidRequest):
    """uv has ended with an error. `output` is its message."""

    def __init__(self, what: str, output: str) -> None:
        super().__init__(f"{what}. uv says:\n{output}")
        self.output = output


def export(project: Project, *, with_hashes: bool) -> str:
    """The versions in the lock file. Raises UvFailed, also if the lock file is out of date."""
    assert project.manifest is not None
    arguments = ["export", "--locked", *_PLAIN_OUTPUT, *_own_python(project)]
    arguments += ["--script", str(project.manifest)] if project.is_script else []
    arguments += [] if with_hashes else ["--no-hashes"]
    return _run(project, arguments, f"{project.lock} cannot be used")


def resolve_script(project: Project) -> str:
    """Versions for a script, by all settings in its header. `uv pip compile` ignores its indexes and sources.

    Raises UvFailed.
    """
    arguments = ["export", "--script", str(project.manifest), *_PLAIN_OUTPUT, *_own_python(project)]
    what = f"{project.manifest} cannot be resolved"
    requirements = _run(project, arguments, what)
    # Only this format names the index of each package. It is noted below the package, as `uv pip compile` does it.
    for package in tomllib.loads(_run(project, [*arguments, "--format", "pylock.toml"], what)).get("packages", ()):
        if "index" in package:
            lines = rf"(?m)^{re.escape(package['name'])}=={re.escape(package['version'])}(?= |$)(?:.*\\\n)*.*\n"
            requirements = re.sub(lines, rf"\g<0>    # from {package['index']}\n", requirements)
    return requirements


def resolve(project: Project, more: Sequence[str], oldest_python: str, preferred: Mapping[str, str]) -> str:
    """Versions for all platforms, and for each Python from `oldest_python` on. Raises UvFailed.

    `more` are requirements beside the project's. `preferred` are versions by name, which are kept if they fit.
    """
    # With hashes, a worker cannot install another package of the same name and version from another index.
    # Without --refresh, uv would use old metadata of a project that reads its dependencies from another file.
    options = ["--universal", "--python-version", oldest_python, "--generate-hashes", "--refresh"]
    arguments = [*_inputs(project), *options, "--emit-index-annotation"]
    return _compile(project, more, arguments, preferred, f"{project.manifest} cannot be resolved")


def resolve_in_wheelhouse(project: Project, more: Sequence[str], wheelhouse: str, python: str) -> str:
    """Like `resolve`, but for one Python on Linux, and from the wheels in a directory alone. Raises UvFailed."""
    arguments = [*_inputs(project), *_wheelhouse_options(wheelhouse, python)]
    return _compile(project, more, arguments, {}, _lack_in(wheelhouse, "packages", python))


def find_in_wheelhouse(project: Project, locked: Sequence[str], wheelhouse: str, python: str) -> str:
    """The versions that a wheelhouse has for the complete requirements from a lock file. Raises UvFailed."""
    arguments = ["--no-deps", *_wheelhouse_options(wheelhouse, python)]
    return _compile(project, locked, arguments, {}, _lack_in(wheelhouse, "packages", python))


def require_build_tools(project: Project, requirements: Sequence[str], wheelhouse: str, python: str) -> None:
    """Raise UvFailed unless a wheelhouse has these packages and their dependencies."""
    what = _lack_in(wheelhouse, f"what builds the project ({', '.join(dict.fromkeys(requirements))})", python)
    _compile(project, requirements, _wheelhouse_options(wheelhouse, python), {}, what)


def built_version(project: Project, package: Path) -> str:
    """The version of the package in a directory. uv shows it only after a build. Raises UvFailed."""
    with tempfile.TemporaryDirectory() as target:
        arguments = ["pip", "install", "--no-deps", *_own_python(project), "--target", target, "-e", str(package)]
        _run(project, arguments, f"the version of {package} comes from git, and cannot be found")
        return next(Path(target).glob("*.dist-info")).stem.rpartition("-")[2]


def _wheelhouse_options(wheelhouse: str, python: str) -> list[str]:
    names = " ".join(os.listdir(wheelhouse))
    processor = "aarch64" if "aarch64" in names and "x86_64" not in names else "x86_64"
    platform = ["--python-version", python, "--python-platform", f"{processor}-{_NEWEST_GLIBC}"]
    return ["--offline", "--no-index", "--find-links", wheelhouse, *platform]


def _lack_in(wheelhouse: str, what: str, python: str) -> str:
    return f"{wheelhouse} lacks {what} for Python {python} on Linux: add the wheels with `pip download`"


def downloadable_pythons(project: Project) -> list[str]:
    """The minor versions of CPython that uv can download, the newest first. This needs no network."""
    listed = _run(project, ["python", "list", "--only-downloads"], "uv cannot list the versions of Python")
    return list(dict.fromkeys(re.findall(r"^cpython-(3\.[0-9]+)\.[0-9]+-", listed, re.MULTILINE)))


def _inputs(project: Project) -> list[str]:
    """The arguments that name the project's requirements. As with `uv run`, they include the default groups."""
    assert project.manifest is not None
    metadata = {} if project.is_script else read_metadata(project.manifest)
    settings = metadata.get("tool", {}).get("uv", {})
    defaults = settings.get("default-groups", ["dev"])
    defined = {*metadata.get("dependency-groups", ()), *(["dev"] if "dev-dependencies" in settings else [])}
    groups = [group for group in sorted(defined) if defaults == "all" or group in defaults]
    return [str(project.manifest), *(f"--group={group}" for group in groups)] if project.manifest.exists() else []


def _compile(
    project: Project, requirements: Sequence[str], arguments: Sequence[str], preferred: Mapping[str, str], what: str
) -> str:
    """Resolve these lines of a requirements.txt, and the files among the arguments."""
    assert project.manifest is not None
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "resolved.txt")  # uv prefers the versions that this file already has.
        output.write_text("".join(f"{name}=={version}\n" for name, version in preferred.items()), "utf-8")
        given = Path(directory, "given.txt")
        given.write_text("".join(f"{line}\n" for line in requirements), "utf-8")
        options = [str(given), *_PLAIN_OUTPUT, "--output-file", str(output)]
        if project.manifest.name == "requirements.txt":
            options += ["--index-strategy", "unsafe-best-match"]  # as pip does, for which this file was written
        if name := _own_name(project):
            # A group or a dependency may need the project itself. uv would look for it on the index.
            constraints = Path(directory, "constraints.txt")
            constraints.write_text(f"{name} @ {project.manifest.parent.as_uri()}\n", "utf-8")
            paths_of_user = os.environ.get("UV_CONSTRAINT", "").split()  # The option replaces the variable.
            options += [f"--constraints={path}" for path in (constraints, *paths_of_user)]
            options += ["--no-emit-package", name]
        # Unlike pip, uv would prefer the user's default index to the one in the file.
        variables = {"UV_DEFAULT_INDEX": url} if (url := default_index(project)) else {}
        _run(project, ["pip", "compile", *arguments, *options], what, variables)
        return output.read_text("utf-8")


def _own_name(project: Project) -> str:
    """The name in the project's pyproject.toml; empty if it has none."""
    assert project.manifest is not None
    metadata = read_metadata(project.manifest) if project.manifest.name == PYPROJECT else {}
    return str(metadata.get("project", {}).get("name", ""))


def _own_python(project: Project) -> list[str]:
    """Options that let uv use our Python if it fits the project. Otherwise uv may have to download one."""
    version = ".".join(map(str, sys.version_info[:3]))
    is_usable = not getattr(sys, "frozen", False) and version in SpecifierSet(project.requires_python)
    return ["--python", sys.executable] if is_usable else []


def _cache_options() -> list[str]:
    """Options for a user whose cache directory cannot be made, such as a system user. uv would end with an error."""
    try:
        os.makedirs(paths.cache_directory(), 0o700, exist_ok=True)
    except OSError:
        return ["--no-cache"]
    return []


def _run(project: Project, arguments: Sequence[str], what: str, variables: Mapping[str, str] | None = None) -> str:
    assert project.manifest is not None
    directory = project.manifest.parent
    refuse_foreign_files(directory, os.stat(project.root).st_uid, filter(None, (project.manifest, project.lock)))
    done = subprocess.run(
        [find_uv(), *_cache_options(), *arguments],
        cwd=directory,
        env={**uv_variables(), **os.environ, **(variables or {})},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
    if done.returncode:
        lines = [line for line in done.stderr.strip().splitlines() if not _CHATTER.match(line)]
        raise UvFailed(what, "\n".join(lines) or f"(nothing; its exit code is {done.returncode})")
    return done.stdout
