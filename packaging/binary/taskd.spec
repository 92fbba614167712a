"""The PyInstaller spec for the self-contained executable: `make binary` builds dist/taskd and dist/taskd-folder.

The whole package, because commands are imported by name; and the whole standard library, because users' handler
modules, which are read from `handler_path`, may want any of it.
"""

# ruff: noqa: F821  # Analysis, PYZ, EXE, COLLECT, SPECPATH, workpath: defined by PyInstaller
import importlib.metadata
import os
import pkgutil
import platform
import runpy
import sys
import sysconfig

import PyInstaller
import uv
from PyInstaller.utils.hooks import collect_data_files, collect_submodules

from taskd.install.deploy.program import Program

# GUI and interactive modules, and those only for developing Python itself.
WITHOUT = {"_tkinter", "antigravity", "ensurepip", "idlelib", "pydoc_data", "this", "tkinter", "turtle", "turtledemo"}
# For other systems.
WITHOUT |= {"winsound", "_dbm"}
# Linked against GPL libraries, which an Apache-licensed executable must not contain.
WITHOUT |= {"_gdbm", "dbm.gnu", "readline", "rlcompleter"}
# Only for programs that import taskd. joblib would pull in Dask, pandas and SciPy if they are installed.
WITHOUT |= {"joblib", "taskd.joblib"}
# Every installed package that taskd does not depend on. Our dependencies can optionally import numpy or IPython, for
# example, so the executable would otherwise depend on which tests have run in this environment.
WITHOUT |= importlib.metadata.packages_distributions().keys() - Program().modules - sys.stdlib_module_names


def standard_library():
    """Return the names of all standard library modules, including submodules."""
    folder = os.path.dirname(os.__file__)
    for name in sorted(sys.stdlib_module_names - WITHOUT):
        yield name
        package = os.path.join(folder, name)
        if os.path.isdir(package):
            for module in pkgutil.walk_packages([package], f"{name}."):
                parts = set(module.name.split("."))
                if module.name not in WITHOUT and not parts & {"test", "tests", "__main__", "_framework_compat", "py37compat"}:
                    yield module.name


is_optimised = "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or "")
how = "optimised" if is_optimised else "not optimised: see docs/decisions/0021-self-contained-executable.md"
print(f"packaging Python {platform.python_version()} of {sys.base_prefix}, {how}")

root = os.path.dirname(os.path.dirname(SPECPATH))
analysis = Analysis(
    [os.path.join(SPECPATH, "entry.py")],
    pathex=[root],
    binaries=[(uv.find_uv_bin(), ".")],
    datas=[
        *collect_data_files("taskd"),
        *collect_data_files("tzdata"),
        *collect_data_files("zeroconf", include_py_files=True),  # The source of its compiled modules, for the LGPL.
        # Apprise finds its plugins by listing their directory, so their source files must be there too.
        *collect_data_files("apprise", include_py_files=True, includes=["plugins/**/*.py"]),
        (os.path.join(root, "taskd/worker/runner/python_program.py"), "taskd/worker/runner"),  # Read as text, for another Python.
    ],
    hiddenimports=["tzdata", *collect_submodules("taskd"), *collect_submodules("asyncpg"), *collect_submodules("apprise"), *standard_library()],
    excludes=[*WITHOUT, "uv"],
    module_collection_mode={"zeroconf": "py"},  # As plain files, because the LGPL lets users replace this library.
    noarchive=False,
    optimize=0,  # Keep the asserts in users' handlers.
)

collected = [*analysis.scripts, *analysis.pure, *analysis.binaries, *analysis.datas]
sources = [source for _, source, kind in collected if kind != "SYMLINK" and source != "-"]  # "-": a namespace package
sources.append(PyInstaller.__file__)  # EXE adds its loader.
licence_text = runpy.run_path(os.path.join(SPECPATH, "licences.py"))["licence_text"]
with open(os.path.join(workpath, "LICENSES.txt"), "w", encoding="utf-8") as licences:
    licences.write(licence_text(sources))
analysis.datas.append(("LICENSES.txt", licences.name, "DATA"))

modules = PYZ(analysis.pure)
common = {"name": "taskd", "console": True, "strip": True, "upx": False, "bootloader_ignore_signals": False}
one_file = EXE(modules, analysis.scripts, analysis.binaries, analysis.datas, [], **common)
program = EXE(modules, analysis.scripts, [], exclude_binaries=True, **common)
one_folder = COLLECT(program, analysis.binaries, analysis.datas, name="taskd-folder", strip=True, upx=False)
