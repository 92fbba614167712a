"""Finds the Python to package, for `make binary`: an optimised one if there is one.

    make dist/taskd $(.venv/bin/python packaging/binary/python.py)

Prints the variables that make `make` use another Python, in a separate virtual environment. Prints nothing if this
Python is the best candidate, or if no optimised one of the same version is found.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

# This option of Python's own build means profile-guided optimisation (PGO). Debian's Python does not have it, and its
# shared library, which PyInstaller packages, is as slow as others without it.
# Py_ENABLE_SHARED is unreliable: conda links statically, and ships the shared library as a separate package.
IS_OPTIMISED = """
import ensurepip, os, sys, sysconfig, venv
known = sysconfig.get_config_vars()
has_library = os.path.exists(os.path.join(known["LIBDIR"], f"libpython{known['LDVERSION']}.so.1.0"))
sys.exit(not has_library or "--enable-optimizations" not in known["CONFIG_ARGS"])
"""


def candidates() -> Iterator[Path]:
    """Yield Pythons of this version, which handlers' compiled modules depend on, in order of preference."""
    name = f"python{sys.version_info.major}.{sys.version_info.minor}"
    yield Path("build/cpython/bin", name).absolute()  # Installed by .ci/setup.
    yield Path(sys.executable)
    yield from (Path(directory, name) for directory in os.get_exec_path())
    yield from sorted(Path.home().glob(f".pyenv/versions/*/bin/{name}"))


def is_optimised(python: Path) -> bool:
    try:
        completed = subprocess.run([python, "-c", IS_OPTIMISED], capture_output=True, timeout=30, check=False)
    except OSError:
        return False
    return completed.returncode == 0


def main() -> None:
    best = next(filter(is_optimised, candidates()), None)
    if best is not None and best != Path(sys.executable):
        print(f"PYTHON={best} VENV=build/python")


if __name__ == "__main__":
    main()
