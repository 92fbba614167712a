"""What `python setup.py install` leaves in an environment: an .egg-info, or with older setuptools an .egg.

Neither records where the package came from, so its source is looked for in the project. See "The Internal Structure of
Python Eggs" in the manual of setuptools.
"""

from __future__ import annotations

import base64
import contextlib
import functools
import hashlib
import itertools
import os
import zipfile
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from packaging.utils import canonicalize_name

SUFFIXES = (".egg", ".egg-info")
# A project may contain a data set. A source that these bounds hide gets the note about an unknown origin.
DIRECTORIES_MAX = 10_000
NAMES_PER_DIRECTORY_MAX = 1000


class EggSources:
    """The directories of a project that have a setup.py. They are searched when the first egg needs them."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def source_of(self, name: str, egg: Path) -> Path | None:
        """The directory from which an egg with this canonical name was built; None if the project has none."""
        for directory in self._directories:
            if name in names_built_in(directory):
                return directory
        # The user may have deleted what the build has left.
        modules = _listed_modules(egg)
        for directory in self._directories:
            if modules and all((directory / module).is_file() for module in modules):
                return directory
        return None

    @functools.cached_property
    def _directories(self) -> list[Path]:
        searched = itertools.islice(_breadth_first(self._root), DIRECTORIES_MAX)
        return [directory for directory in searched if os.path.isfile(directory / "setup.py")]


def names_built_in(directory: Path) -> set[str]:
    """The canonical names of the packages that setuptools has built from this directory.

    A build leaves NAME.egg-info beside the code, which may be in a subdirectory such as src/.
    """
    below = [path for path in _subdirectories(directory) if not os.path.exists(path / "setup.py")]
    candidates = [*below, *(inner for path in below for inner in _subdirectories(path))]
    return {canonicalize_name(path.stem) for path in candidates if path.suffix == ".egg-info"}


def module_sizes(egg: Path) -> dict[str, int]:
    """The sizes in bytes of an egg's installed modules, by their digests as a RECORD would have them."""
    sizes = {}
    for module in _listed_modules(egg):
        if content := _read(egg, module.removeprefix("src/")):
            digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
            sizes[f"sha256={digest}"] = len(content)
    return sizes


def _listed_modules(egg: Path) -> list[str]:
    """The Python files of the source, relative to its setup.py."""
    metadata = "EGG-INFO" if egg.suffix == ".egg" else egg.name
    names = _read(egg, f"{metadata}/SOURCES.txt").decode("utf-8", "replace").splitlines()
    return [name for name in names if name.endswith(".py") and name != "setup.py" and not os.path.isabs(name)]


def _read(egg: Path, name: str) -> bytes:
    """An installed file; empty if it is missing. The files are inside an .egg, but beside an .egg-info."""
    top = egg if egg.suffix == ".egg" else egg.parent
    with contextlib.suppress(OSError, KeyError, zipfile.BadZipFile):
        if top.is_dir():
            return (top / name).read_bytes()
        with zipfile.ZipFile(top) as archive:
            return archive.read(name)
    return b""


def _breadth_first(root: Path) -> Iterator[Path]:
    """The directories of a project, except environments."""
    waiting = deque([root])
    while waiting:
        directory = waiting.popleft()
        is_environment = any(os.path.exists(directory / mark) for mark in ("pyvenv.cfg", "conda-meta"))
        if directory == root or not is_environment:
            yield directory
            waiting.extend(_subdirectories(directory))


def _subdirectories(directory: Path) -> list[Path]:
    """Without links and hidden directories."""
    with contextlib.suppress(OSError), os.scandir(directory) as entries:
        visible = (it for it in itertools.islice(entries, NAMES_PER_DIRECTORY_MAX) if not it.name.startswith("."))
        return sorted(Path(entry) for entry in visible if entry.is_dir(follow_symlinks=False))
    return []
