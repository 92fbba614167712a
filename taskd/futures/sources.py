"""The user's own modules, which travel to the workers with the calls. Libraries are expected there."""

from __future__ import annotations

import importlib.util
import io
import math
import os
import re
import stat
import sys
import time
import zipfile
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import lru_cache
from operator import itemgetter
from pathlib import Path
from types import ModuleType

from taskd.errors import TooLarge
from taskd.files.archive import tree

LOOK_S = 0.1  # Nobody changes a module and calls it sooner.
STORED_S = 600.0  # Stored again after this time, because files that no task names are removed after an hour.
BYTES_MAX = 32 << 20
LARGEST_SHOWN = 3
# cloudpickle is needed to read functions of the main program, in the version that packed them.
ALWAYS = ("cloudpickle",)
MAIN = ("__main__", "__mp_main__")

_IMPORT = re.compile(r"^[ \t]*(?:import|from) +(\w+)", re.MULTILINE)
_LIBRARY = os.path.dirname(os.__file__)


class OwnModules:
    """The archive of the modules. It is made again when a module was changed or loaded."""

    def __init__(self, ship: Iterable[str] | bool, store: Callable[[bytes], str]) -> None:
        """`ship`: the names of modules; True for the loaded ones, and False for none. `store` returns a name for the
        archive."""
        self._ship = ship
        self._store = store
        self._name = ""
        self._loaded: dict[str, int] = {}
        self._looked_s = self._stored_s = -math.inf

    def name(self) -> str:
        """The name of the archive."""
        now_s = time.monotonic()
        if now_s - self._looked_s > LOOK_S:
            loaded = own_modules(sys.modules)
            if loaded != self._loaded or now_s - self._stored_s > STORED_S:
                names = loaded if self._ship is True else self._ship or ()
                self._name = self._store(pack(names))
                self._loaded, self._stored_s = loaded, now_s
            self._looked_s = now_s
        return self._name


def own_modules(modules: Mapping[str, ModuleType]) -> dict[str, int]:
    """The modules that are neither in the standard library nor installed, and when their files were changed: those that
    are loaded, and those that their functions would import."""
    paths = {name: getattr(module, "__file__", None) for name, module in [*modules.items()]}
    cells = getattr(modules.get("__main__"), "_ih", ())  # What was typed into a notebook.
    own, names = {}, [*paths, *_IMPORT.findall("\n".join(cells))]
    for name in names:
        path = (paths[name] if name in paths else getattr(importlib.util.find_spec(name), "origin", None)) or _LIBRARY
        is_installed = path.startswith(_LIBRARY) or "/site-packages/" in path or "/dist-packages/" in path
        if os.path.isabs(path) and not is_installed and name not in own and name.partition(".")[0] != "taskd":
            with suppress(OSError):  # The module of an archive has no file.
                own[name] = os.stat(path).st_mtime_ns
                names += _imported_by(path, own[name])
    return {name: changed for name, changed in own.items() if name not in MAIN}


@lru_cache(maxsize=4096)
def _imported_by(path: str, _changed_ns: int) -> list[str]:
    return _IMPORT.findall(Path(path).read_text(errors="replace")) if path.endswith(".py") else []


def pack(names: Iterable[str]) -> bytes:
    """An archive (zip) of these modules and packages, with everything that is below a package. Equal files give equal
    bytes. Raises TooLarge, ModuleNotFoundError."""
    found: dict[str, tuple[str, int]] = {}  # path and size, by the name in the archive
    for name in sorted({name.partition(".")[0] for name in (*names, *ALWAYS)}):
        spec = importlib.util.find_spec(name)
        if spec is None:
            raise ModuleNotFoundError(f"there is no module {name!r} to send", name=name)
        for place in map(os.path.realpath, spec.submodule_search_locations or [str(spec.origin)]):
            top = name if spec.submodule_search_locations else os.path.basename(place)
            for _, below, path, status in tree(place, lambda error: None):
                if stat.S_ISREG(status.st_mode):
                    found.setdefault(f"{top}/{below}".rstrip("/"), (path, status.st_size))
    if sum(size for _, size in found.values()) > BYTES_MAX:
        largest = sorted(found.values(), key=itemgetter(1), reverse=True)[:LARGEST_SHOWN]
        raise TooLarge(
            f"your modules have more than {BYTES_MAX >> 20} MiB of files, the largest are "
            f"{', '.join(f'{path} ({size >> 20} MiB)' for path, size in largest)}. "
            "Name the packages that your functions need: Executor(ship=['package']), or none: ship=False"
        )
    with zipfile.ZipFile(content := io.BytesIO(), "w") as archive:
        for name, (path, _) in found.items():
            with open(path, "rb") as file:
                archive.writestr(zipfile.ZipInfo(name), file.read())
    return content.getvalue()
