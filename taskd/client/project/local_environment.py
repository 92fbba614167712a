"""The environment in which the user runs the project by hand: a virtual environment, or one of conda."""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from packaging.utils import canonicalize_name

from taskd.client.project.discovery import ENVIRONMENTS, Project
from taskd.client.project.requirements import path_of_url


class InstalledPackage(NamedTuple):
    """One package of that environment."""

    name: str  # in canonical form
    version: str
    url: str = ""  # empty for a package from an index
    is_editable: bool = False
    commit: str = ""  # of a package from a git repository

    def requirement(self, directory: Path) -> str:
        """The line of a requirements.txt that installs it from this directory."""
        return f"{'-e ' if self.is_editable else ''}{self.name} @ {directory.as_uri()}"


class LocalEnvironment(NamedTuple):
    """What is installed in that environment. All fields are empty if there is none."""

    path: Path | None = None
    python: str = ""  # its minor version
    versions: dict[str, str] = {}  # noqa: RUF012  # by the canonical name of each package
    directories: dict[Path, InstalledPackage] = {}  # noqa: RUF012  # the packages from directories of the project
    commits: dict[str, str] = {}  # noqa: RUF012
    # Only for a virtual environment inside the project, which serves nothing else: the names of the packages that are
    # not from these directories, and whether each has come from an index.
    others: dict[str, bool] = {}  # noqa: RUF012

    @classmethod
    def of(cls, project: Project) -> LocalEnvironment:
        """Read the environment in the project's root, or else the one that is activated. Raises OSError."""
        names = (*ENVIRONMENTS, os.environ.get("VIRTUAL_ENV"), os.environ.get("CONDA_PREFIX"))
        root = Path(project.root)
        for name in () if project.is_script else filter(None, names):
            if python := _python_of(root / name):
                return cls._read(project, root / name, python)
        return cls()

    @classmethod
    def _read(cls, project: Project, path: Path, python: str) -> LocalEnvironment:
        is_own = path.is_relative_to(project.root) and (path / "pyvenv.cfg").is_file()
        root = Path(project.sent_root if is_own else project.root)  # Another environment may serve many projects.
        sites = [site for pattern in ("lib/*/site-packages", "Lib/site-packages") for site in path.glob(pattern)]
        versions: dict[str, str] = {}
        directories: dict[Path, InstalledPackage] = {}
        others: dict[str, bool] = {}
        packages = sorted(package for site in sites for package in _packages_in(site))
        for package in packages:
            versions |= {package.name: package.version} if package.version else {}
            source = path_of_url(package.url).resolve() if package.url.startswith("file:") else path.resolve()
            # pip clones repositories into the environment.
            if source.is_dir() and source.is_relative_to(root.resolve()) and not source.is_relative_to(path.resolve()):
                directories[root / source.relative_to(root.resolve())] = package
            else:
                others[package.name] = not package.url
        commits = {package.name: package.commit for package in packages if package.commit}
        return cls(path, python, versions, directories, commits, others if is_own else {})


def _python_of(environment: Path) -> str:
    """The minor version; empty if the directory is not an environment with Python."""
    if (settings := environment / "pyvenv.cfg").is_file():
        text = settings.read_text("utf-8", "replace")
    else:
        text = "\n".join(path.name for path in environment.glob("conda-meta/python-3*"))
    found = re.search(r"^(?:version\w* *= *|python-)(3\.[0-9]+)", text, re.MULTILINE)
    return found[1] if found else ""


def _packages_in(site_packages: Path) -> Iterator[InstalledPackage]:
    """See "Recording the Direct URL Origin of installed distributions" in the Python Packaging User Guide."""
    for path in site_packages.glob("*-*.*-info"):  # NAME-VERSION.dist-info, or NAME-VERSION-py3.11.egg-info
        if found := re.fullmatch(r"(.+?)-([0-9][^-]*)(?:-py.+)?", path.stem):
            package = InstalledPackage(canonicalize_name(found[1]), found[2])
            with contextlib.suppress(OSError, ValueError, LookupError, TypeError, AttributeError):
                origin = json.loads((path / "direct_url.json").read_bytes())
                is_editable = bool(origin.get("dir_info", {}).get("editable"))
                commit = str(origin.get("vcs_info", {}).get("commit_id", ""))
                package = package._replace(url=str(origin["url"]), is_editable=is_editable, commit=commit)
            yield package
    for path in site_packages.glob("*.egg-link"):  # Older versions of pip write this for a setup.py.
        directory = Path(*path.read_text("utf-8", "replace").splitlines()).absolute()
        yield InstalledPackage(canonicalize_name(path.stem), "", directory.as_uri(), is_editable=True)
