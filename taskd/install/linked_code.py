"""Finds code outside a Python environment that the environment imports, as after `pip install -e`.

Anyone who can write there can run code in every process of that environment, by adding one of the optional modules that
Python tries to import.
"""

import contextlib
import json
import os
import site
import stat
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote, urlsplit

from taskd.errors import ConfigError
from taskd.install.unit_files import untrusted_ancestor
from taskd.util.system.file_status import path_exists


def check_linked_code(program: str) -> None:
    """Raise ConfigError if the environment of this Python or script imports code that non-root users can modify."""
    for packages in _package_directories(Path(program)):
        for source, linked in _linked_directories(packages):
            for path in (linked, Path(os.path.realpath(linked))):
                if (unsafe_path := untrusted_ancestor(path) or _world_writable_path(path)) is not None:
                    raise ConfigError(
                        f"{source} adds {linked} to taskd's import path, but {unsafe_path} can be changed by users "
                        "other than root, who could then run code as the service user and as root",
                        advice="reinstall that package without -e (editable mode)",
                    )


def _world_writable_path(path: Path) -> Path | None:
    """Return `path` or its nearest existing ancestor if it is world-writable (so anyone could add a module)."""
    nearest = next(candidate for candidate in (path, *path.parents) if os.path.exists(candidate))
    return nearest if nearest.stat().st_mode & stat.S_IWOTH else None


def _package_directories(program: Path) -> list[Path]:
    """Return the site-packages directories of a Python's or script's environment; empty if unknown."""
    for path in (program, Path(os.path.realpath(program))):  # The script may be a link in /usr/local/bin.
        if path_exists(path.parent.parent / "pyvenv.cfg"):
            return sorted(path.parent.parent.glob("lib/python*/site-packages"))
    return [Path(directory) for directory in site.getsitepackages()] if str(program) == sys.executable else []


def _linked_directories(packages: Path) -> Iterator[tuple[Path, Path]]:
    """Yield (source, directory) for each directory that a .pth file or editable install makes importable.

    The files are only read, never executed.
    """
    for file in sorted(packages.glob("*.pth")):
        with contextlib.suppress(OSError):
            for line in file.read_text("utf-8-sig", errors="replace").splitlines():
                if line.strip() and not line.startswith(("#", "import ", "import\t")):
                    # `site` ignores leading whitespace only since Python 3.15.
                    yield file, packages / (line.strip() if sys.version_info >= (3, 15) else line.rstrip())
    # Some editable installations use an import hook instead of a path.
    for file in sorted(packages.glob("*.dist-info/direct_url.json")):
        with contextlib.suppress(OSError, ValueError, KeyError):
            origin = json.loads(file.read_bytes())
            if origin["dir_info"]["editable"]:
                yield file.parent, Path(unquote(urlsplit(origin["url"]).path))
