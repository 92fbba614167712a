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

from taskd.client.project.discovery import Project
from taskd.client.project.requirements import path_of_url


class LocalEnvironment(NamedTuple):
    """What is installed in that environment. All fields are empty if there is none."""

    path: Path | None = None
    python: str = ""  # its minor version
    versions: dict[str, str] = {}  # noqa: RUF012  # by the canonical name of each package
    # The directories of the project from which a package was installed, and whether it is editable.
    directories: dict[Path, bool] = {}  # noqa: RUF012

    @classmethod
    def of(cls, project: Project) -> LocalEnvironment:
        """Read the environment in the project's root, or else the one that is activated. Raises OSError."""
        names = (".venv", "venv", os.environ.get("VIRTUAL_ENV"), "env", os.environ.get("CONDA_PREFIX"))
        root = Path(project.root)
        for name in () if project.is_script else filter(None, names):
            if python := _python_of(path := root / name):
                sites = [
                    site for pattern in ("lib/*/site-packages", "Lib/site-packages") for site in path.glob(pattern)
                ]
                versions = dict(sorted(pair for site in sites for pair in _versions_in(site)))
                directories = {
                    root / directory.relative_to(root.resolve()): is_editable
                    for site in sites
                    for directory, is_editable in sorted(_directories_in(site))
                    # pip clones repositories into the environment.
                    if directory.is_relative_to(root.resolve()) and not directory.is_relative_to(path.resolve())
                }
                return cls(path, python, versions, directories)
        return cls()


def _python_of(environment: Path) -> str:
    """The minor version; empty if the directory is not an environment with Python."""
    if (settings := environment / "pyvenv.cfg").is_file():
        text = settings.read_text("utf-8", "replace")
    else:
        text = "\n".join(path.name for path in environment.glob("conda-meta/python-3*"))
    found = re.search(r"^(?:version\w* *= *|python-)(3\.[0-9]+)", text, re.MULTILINE)
    return found[1] if found else ""


def _versions_in(site_packages: Path) -> Iterator[tuple[str, str]]:
    for path in site_packages.glob("*-*.*-info"):  # NAME-VERSION.dist-info, or NAME-VERSION-py3.11.egg-info
        if found := re.fullmatch(r"(.+?)-([0-9][^-]*)(?:-py.+)?", path.stem):
            yield canonicalize_name(found[1]), found[2]


def _directories_in(site_packages: Path) -> Iterator[tuple[Path, bool]]:
    """See "Recording the Direct URL Origin of installed distributions" in the Python Packaging User Guide."""
    for path in site_packages.glob("*.dist-info/direct_url.json"):
        with contextlib.suppress(ValueError, LookupError, TypeError):
            origin = json.loads(path.read_bytes())
            if "dir_info" in origin and (directory := path_of_url(origin["url"]).resolve()).is_dir():
                yield directory, bool(origin["dir_info"].get("editable"))
    for path in site_packages.glob("*.egg-link"):  # Older versions of pip write this for a setup.py.
        if (directory := Path(*path.read_text("utf-8", "replace").splitlines()).resolve()).is_dir():
            yield directory, True
