"""Asks uv for the exact versions of a project's packages, in the format of a requirements.txt."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from packaging.specifiers import SpecifierSet

from taskd.client.project.discovery import PYPROJECT, Project, read_metadata
from taskd.errors import InvalidRequest
from taskd.system import paths
from taskd.system.uv_program import find_uv, refuse_foreign_files, uv_variables

_PLAIN_OUTPUT = ("--no-header", "--no-annotate")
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


def resolve(project: Project, oldest_python: str, preferred: Mapping[str, str]) -> str:
    """Versions for all platforms, and for each Python from `oldest_python` on. Raises UvFailed.

    `preferred` are versions by the name of the package. They are kept if they fit.
    """
    # With hashes, a worker cannot install another package of the same name and version from another index.
    # Without --refresh, uv would use old metadata of a project that reads its dependencies from another file.
    options = ["--universal", "--python-version", oldest_python, "--generate-hashes", "--refresh"]
    return _compile(project, [*_inputs(project), *options], preferred, f"{project.manifest} cannot be resolved")


def resolve_in_wheelhouse(project: Project, locked: str | None, wheelhouse: str, python: str) -> str:
    """Versions for one Python on Linux, from the wheels in a directory alone. Raises UvFailed.

    `locked` are the requirements from the lock file, if the project has one.
    """
    processor = "x86_64"
    names = " ".join(os.listdir(wheelhouse))
    if "aarch64" in names and processor not in names:
        processor = "aarch64"
    options = ["--offline", "--no-index", "--find-links", wheelhouse]
    options += ["--python-version", python, "--python-platform", f"{processor}-{_NEWEST_GLIBC}"]
    what = f"{wheelhouse} lacks packages for Python {python} on Linux: add them with `pip download`"
    if locked is None:
        return _compile(project, [*_inputs(project), *options], {}, what)
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "locked.txt")
        path.write_text(locked, "utf-8")
        return _compile(project, [str(path), "--no-deps", *options], {}, what)


def downloadable_pythons(project: Project) -> list[str]:
    """The minor versions of CPython that uv can download, the newest first. This needs no network."""
    listed = _run(project, ["python", "list", "--only-downloads"], "uv cannot list the versions of Python")
    return list(dict.fromkeys(re.findall(r"^cpython-(3\.[0-9]+)\.[0-9]+-", listed, re.MULTILINE)))


def _inputs(project: Project) -> list[str]:
    """The arguments that name the project's requirements. As with `uv run`, they include the default groups."""
    assert project.manifest is not None
    metadata = {} if project.is_script else read_metadata(project.manifest)
    defaults = metadata.get("tool", {}).get("uv", {}).get("default-groups", ["dev"])
    groups = [group for group in metadata.get("dependency-groups", {}) if defaults == "all" or group in defaults]
    return [str(project.manifest), *(f"--group={group}" for group in groups)]


def _compile(project: Project, arguments: Sequence[str], preferred: Mapping[str, str], what: str) -> str:
    assert project.manifest is not None
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory, "resolved.txt")  # uv prefers the versions that this file already has.
        output.write_text("".join(f"{name}=={version}\n" for name, version in preferred.items()), "utf-8")
        options = [*_PLAIN_OUTPUT, "--output-file", str(output)]
        if project.manifest.name == "requirements.txt":
            options += ["--index-strategy", "unsafe-best-match"]  # as pip does, for which this file was written
        if name := _own_name(project):
            # A group or a dependency may need the project itself. uv would look for it on the index.
            constraints = Path(directory, "constraints.txt")
            constraints.write_text(f"{name} @ {project.manifest.parent.as_uri()}\n", "utf-8")
            paths_of_user = os.environ.get("UV_CONSTRAINT", "").split()  # The option replaces the variable.
            options += [f"--constraints={path}" for path in (constraints, *paths_of_user)]
            options += ["--no-emit-package", name]
        _run(project, ["pip", "compile", *arguments, *options], what)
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


def _run(project: Project, arguments: Sequence[str], what: str) -> str:
    assert project.manifest is not None
    directory = project.manifest.parent
    refuse_foreign_files(directory, os.stat(project.root).st_uid, filter(None, (project.manifest, project.lock)))
    done = subprocess.run(
        [find_uv(), *_cache_options(), *arguments],
        cwd=directory,
        env={**uv_variables(), **os.environ},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
    if done.returncode:
        lines = [line for line in done.stderr.strip().splitlines() if not line.startswith(("Resolved ", "Using "))]
        raise UvFailed(what, "\n".join(lines) or f"(nothing; its exit code is {done.returncode})")
    return done.stdout
