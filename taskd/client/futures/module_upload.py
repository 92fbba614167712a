"""Packs the user's own modules, which are sent to workers with the calls. Libraries must be installed there."""

import hashlib
import importlib.util
import io
import json
import logging
import math
import os
import re
import sys
import time
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from types import ModuleType

from taskd.client.files.file_sets import is_never_sent
from taskd.client.futures.blobs import Blob
from taskd.client.futures.executor_files import is_in_project
from taskd.errors import TooLarge

CHECK_INTERVAL_S = 0.1  # Interval between checks for changed files, unless a module was imported.
BYTES_MAX = 32 << 20
LARGEST_SHOWN = 3
# Loading the main program's functions requires the cloudpickle version that pickled them.
ALWAYS_SHIPPED = ("cloudpickle",)
MAIN_MODULES = ("__main__", "__mp_main__")
ROOTS_MEMBER = "roots.json"
# The directory of installed packages inside the archive. A worker never treats it as a shared directory.
LIBRARIES_ROOT = "/site-packages"

_IMPORT = re.compile(r"^[ \t]*(?:lazy +)?(?:import|from) +(\w+)", re.MULTILINE)
_STDLIB_DIRECTORY = os.path.dirname(os.__file__)


class UserModules:
    """The archive of the user's modules, rebuilt when a module is changed or loaded."""

    def __init__(self, ship: Iterable[str] | bool, project_root: str = "") -> None:
        """`ship` is a list of module names, True for all loaded modules, or False for none.

        Loaded modules below `project_root` are excluded, because they are sent with the project.
        """
        self._project_root = project_root
        self._sent_ns = time.time_ns()
        self._edited: set[str] = set()
        self._ship = ship if isinstance(ship, bool) else tuple(ship)
        self._archive: Blob | None = None
        self._loaded: dict[str, int] = {}
        self._module_count = 0
        self._checked_at = -math.inf

    def archive(self) -> Blob:
        """Return the zip archive of the modules to send, repacking it if they changed since the last check.

        Raises TooLarge, ModuleNotFoundError.
        """
        now = time.monotonic()
        if self._archive is None or len(sys.modules) != self._module_count or now - self._checked_at > CHECK_INTERVAL_S:
            self._module_count = len(sys.modules)
            loaded = user_module_mtimes(sys.modules)
            if self._project_root:
                loaded = self._outside_project(loaded)
            if self._archive is None or loaded != self._loaded:
                # `_ship` is True for all loaded modules, False for none, or the names of modules.
                data = pack(loaded if self._ship is True else self._ship or ())
                self._archive = Blob(hashlib.sha256(data).hexdigest(), data)
                self._loaded = loaded
            self._checked_at = now
        return self._archive

    def _outside_project(self, loaded: dict[str, int]) -> dict[str, int]:
        """Return the modules that are not part of the project, and so must be in the archive.

        The project is sent only once. So this also warns, once per module, about project modules edited since then.
        """
        outside = {}
        for name, changed_ns in loaded.items():
            if not is_in_project(_find_module_path(name, sys.modules), self._project_root):
                outside[name] = changed_ns
            elif changed_ns > self._sent_ns and name not in self._edited:
                self._edited.add(name)
                message = (
                    f"taskd: the module {name} has changed since this Executor sent the project: create a new Executor"
                )
                logging.getLogger("taskd").warning(message)
        return outside


def user_module_mtimes(modules: Mapping[str, ModuleType]) -> dict[str, int]:
    """Return the user's own modules, with the mtimes of their files in nanoseconds.

    These are the loaded modules, and the modules that their functions would import, without the standard library and
    installed packages.
    """
    modules = dict(modules)  # Another thread may import meanwhile.
    cells = getattr(modules.get("__main__"), "_ih", ())  # the source of a notebook's cells
    mtimes = {}
    names = [*modules, *_IMPORT.findall("\n".join(cells))]
    for name in names:
        path = _find_module_path(name, modules)
        if os.path.isabs(path) and name not in mtimes and _is_user_module(name, path):
            with suppress(OSError):  # A module that was imported from an archive has no file.
                mtimes[name] = os.stat(path).st_mtime_ns
                names += _imported_by(path, mtimes[name])
    return {name: mtime_ns for name, mtime_ns in mtimes.items() if name not in MAIN_MODULES}


def _find_module_path(name: str, modules: Mapping[str, ModuleType]) -> str:
    """Return the file of a module, loaded or not, or the standard library directory if it has no file."""
    if name in modules:
        return getattr(modules[name], "__file__", None) or _STDLIB_DIRECTORY
    return getattr(importlib.util.find_spec(name), "origin", None) or _STDLIB_DIRECTORY


@lru_cache(maxsize=4096)
def _imported_by(path: str, _changed_ns: int) -> list[str]:
    """Return the top-level names that a source file imports. `_changed_ns` only serves as a cache key."""
    return _IMPORT.findall(Path(path).read_text(errors="replace")) if path.endswith(".py") else []


def loaded_user_modules() -> dict[str, ModuleType]:
    """Return the loaded modules, excluding the standard library, installed packages and the main program."""
    modules = {}
    for name, module in list(sys.modules.items()):
        path = vars(module).get("__file__") if isinstance(module, ModuleType) else None
        if path and name not in MAIN_MODULES and _is_user_module(name, path):
            modules[name] = module
    return modules


def _is_user_module(name: str, path: str) -> bool:
    return not _is_installed(path) and name.partition(".")[0] != "taskd"


def _is_installed(path: str) -> bool:
    with_slashes = path.replace(os.sep, "/")
    return path.startswith(_STDLIB_DIRECTORY) or "/site-packages/" in with_slashes or "/dist-packages/" in with_slashes


def pack(names: Iterable[str]) -> bytes:
    """Return a reproducible zip archive of these modules and packages, including everything below a package.

    Each file is stored under its absolute path. ROOTS_MEMBER lists the directories for `sys.path`, each with its inode
    number, by which a worker recognizes a shared directory. Raises TooLarge and ModuleNotFoundError.
    """
    roots: dict[str, int] = {}
    paths: dict[str, str] = {}  # the path of each file, by its name in the archive
    for name in sorted({name.partition(".")[0] for name in (*names, *ALWAYS_SHIPPED)}):
        spec = importlib.util.find_spec(name)
        if spec is None:
            raise ModuleNotFoundError(
                f"the module {name!r} cannot be sent, because it was not found on this machine", name=name
            )
        for location in map(os.path.abspath, spec.submodule_search_locations or [str(spec.origin)]):
            root, basename = os.path.split(location)
            is_named_after_module = basename.partition(".")[0] == name
            if name in ALWAYS_SHIPPED or _is_installed(location) or not is_named_after_module:
                root = LIBRARIES_ROOT
                basename = name if spec.submodule_search_locations else basename
            inode = 0 if root == LIBRARIES_ROOT else os.stat(root).st_ino
            root = _to_posix_path(root)
            roots[root] = inode
            for relative_name, path in _walk_files(location, basename, ()):
                paths.setdefault(f"{root}/{relative_name}".lstrip("/"), path)
    _check_size(paths.values())
    return _zip_archive(roots, paths)


def _zip_archive(roots: dict[str, int], paths: dict[str, str]) -> bytes:
    """Return a zip of the user's modules. ZipInfo gives all members the same time, so it is reproducible.

    `paths` maps member names to local files. `roots` maps each import root to its inode, by which a worker recognizes a
    shared directory.
    """
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w") as archive:
        archive.writestr(zipfile.ZipInfo(ROOTS_MEMBER), json.dumps(roots))
        for name, path in paths.items():
            archive.writestr(zipfile.ZipInfo(name), Path(path).read_bytes())
    return content.getvalue()


def _to_posix_path(directory: str) -> str:
    """Convert an absolute path to POSIX form. A Windows drive becomes the first directory."""
    return "/" + directory.replace(os.sep, "/").lstrip("/")


def _walk_files(location: str, name: str, followed: tuple[str, ...]) -> Iterator[tuple[str, str]]:
    """Yield (name, path) for a file, or for each file below a directory. Follows symlinks, except in cycles."""
    target = os.path.realpath(location)
    if os.path.isfile(target):
        yield name, target
    elif os.path.isdir(target) and target not in followed and os.access(target, os.R_OK | os.X_OK):
        for basename in sorted(os.listdir(target)):
            if not is_never_sent(path := os.path.join(target, basename)):
                yield from _walk_files(path, f"{name}/{basename}", (*followed, target))


def _check_size(paths: Iterable[str]) -> None:
    """Raise TooLarge, listing the largest files, if these files together exceed BYTES_MAX."""
    sizes = sorted(((os.path.getsize(path), path) for path in paths), reverse=True)
    if sum(size for size, _ in sizes) > BYTES_MAX:
        largest = ", ".join(f"{path} ({size >> 20} MiB)" for size, path in sizes[:LARGEST_SHOWN])
        raise TooLarge(
            f"your modules have more than {BYTES_MAX >> 20} MiB of files, the largest are {largest}. "
            "List the packages that your functions need: Executor(ship=['package']), or none: ship=False"
        )
