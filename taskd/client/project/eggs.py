"""Finds the source of packages installed by `python setup.py install` (an .egg-info, or with older setuptools an .egg).

Neither format records where the package came from, so the project is searched for its source. See "The Internal
Structure of Python Eggs" in the setuptools manual.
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
# A project may contain a data set. A source beyond these limits gets the note about an unknown origin.
DIRECTORIES_MAX = 10_000
NAMES_PER_DIRECTORY_MAX = 1000


class EggSources:
    """A project's directories that have a setup.py, searched lazily when the first egg needs them."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def find_source(self, name: str, egg: Path) -> Path | None:
        """Return the project directory from which the egg with this canonical name was built, or None.

        Directories with identical modules are preferred to those with only a matching .egg-info. Among several, the
        most recently built one wins.
        """
        built_ns = {
            directory: egg_info.stat().st_mtime_ns
            for directory in self._directories
            if (egg_info := find_egg_infos(directory).get(name)) is not None
        }
        # Either sign may be missing: the user may have deleted the build's .egg-info, or edited the source since.
        identical = [directory for directory in self._directories if _has_modules_of(egg, directory)]
        return max(identical or built_ns, key=lambda directory: built_ns.get(directory, 0), default=None)

    @functools.cached_property
    def _directories(self) -> list[Path]:
        searched = itertools.islice(_breadth_first(self._root), DIRECTORIES_MAX)
        return [directory for directory in searched if os.path.isfile(directory / "setup.py")]


def find_egg_infos(directory: Path) -> dict[str, Path]:
    """Return the .egg-info directories that setuptools builds left in this directory, by canonical package name.

    A build leaves NAME.egg-info next to the code, which may be in a subdirectory such as src/.
    """
    children = [path for path in _subdirectories(directory) if not os.path.exists(path / "setup.py")]
    candidates = [*children, *(inner for path in children for inner in _subdirectories(path))]
    return {canonicalize_name(path.stem): path for path in candidates if path.suffix == ".egg-info"}


def module_sizes(egg: Path) -> dict[str, int]:
    """Return the sizes in bytes of an egg's installed modules, keyed by content digest in RECORD format."""
    sizes = {}
    for _, content in _installed_modules(egg):
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
        sizes[f"sha256={digest}"] = len(content)
    return sizes


def _has_modules_of(egg: Path, directory: Path) -> bool:
    """Whether the egg has modules, and each is in this source directory with the same content."""
    has_any = False
    for name, content in _installed_modules(egg):
        if not os.path.isfile(directory / name) or (directory / name).read_bytes() != content:
            return False
        has_any = True
    return has_any


def _installed_modules(egg: Path) -> Iterator[tuple[str, bytes]]:
    """Yield the source path (relative to setup.py) and content of each non-empty module in an egg."""
    metadata = "EGG-INFO" if egg.suffix == ".egg" else egg.name
    for name in _read(egg, f"{metadata}/SOURCES.txt").decode("utf-8", "replace").splitlines():
        is_module = name.endswith(".py") and name != "setup.py" and not os.path.isabs(name)
        if is_module and (content := _read(egg, name.removeprefix("src/"))):
            yield name, content


def _read(egg: Path, name: str) -> bytes:
    """Read an installed file, or return b"" if it is missing. Files are inside an .egg, but next to an .egg-info."""
    base = egg if egg.suffix == ".egg" else egg.parent
    with contextlib.suppress(OSError, KeyError, zipfile.BadZipFile):
        if base.is_dir():
            return (base / name).read_bytes()
        with zipfile.ZipFile(base) as archive:
            return archive.read(name)
    return b""


def _breadth_first(root: Path) -> Iterator[Path]:
    """Yield a project's directories breadth-first, skipping environments."""
    pending = deque([root])
    while pending:
        directory = pending.popleft()
        is_environment = any(os.path.exists(directory / marker) for marker in ("pyvenv.cfg", "conda-meta"))
        if directory == root or not is_environment:
            yield directory
            pending.extend(_subdirectories(directory))


def _subdirectories(directory: Path) -> list[Path]:
    """Return the sorted subdirectories, except symlinks and hidden ones; empty if the directory cannot be read."""
    with contextlib.suppress(OSError), os.scandir(directory) as dir_entries:
        visible = (it for it in itertools.islice(dir_entries, NAMES_PER_DIRECTORY_MAX) if not it.name.startswith("."))
        return sorted(Path(dir_entry) for dir_entry in visible if dir_entry.is_dir(follow_symlinks=False))
    return []
