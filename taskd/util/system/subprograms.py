"""Starts processes of taskd itself: with Python, or with the self-contained executable if this is one.

The executable (packaging/binary) contains no separate interpreter: `sys.executable` is taskd. `taskd --internal-process
PROGRAM ARGUMENT...` starts one of its internal programs.

The loader of the executable sets environment variables with the paths of its libraries and of its unpacked files. Our
own processes need them, so that they do not unpack everything again. Tasks must not have them, because /bin/ls would
load our libraries. So they are removed from the environment at once.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
from collections.abc import Mapping, MutableMapping
from pathlib import Path

INTERNAL_OPTION = "--internal-process"

# The internal programs. Each of these modules has `main(arguments)`.
PROGRAMS = {
    "store": "taskd.store.sqlite.process",
    "snapshot": "taskd.store.sqlite.online_backup",
    "handlers": "taskd.worker.runner.handlers.process",
    "http": "taskd.worker.runner.http_program",
    "notify": "taskd.integrations.notify.main",
    "files": "taskd.fileserver.main",
    "curves": "taskd.curves.process",
    "supervisor": "taskd.worker.supervisor.main",
    "slurm": "taskd.integrations.slurm.main",
    "slurm-job": "taskd.integrations.slurm.job",
}

_LOADER_PREFIX = "_PYI_"
_LIBRARIES = "LD_LIBRARY_PATH"
_LIBRARIES_BEFORE = "LD_LIBRARY_PATH_ORIG"  # The loader saves the original LD_LIBRARY_PATH here.

# The code that starts an internal program. `python -m` is not used, because processes that `multiprocessing` starts for
# a handler would then load this program again. The package's directory is added at the end of the path, so that files
# next to the package do not hide Python's own modules.
_START = (
    "import sys; sys.path.append(sys.argv.pop(1)); "
    "from importlib import import_module; import_module(sys.argv.pop(1)).main(sys.argv[1:])"
)

_loader_variables: dict[str, str] = {}


def is_self_contained() -> bool:
    """Whether this is the executable that needs no installed Python."""
    return bool(getattr(sys, "frozen", False))


# Where this taskd is installed. The modules of the one-file executable do not tell, because it unpacks them to a new
# place each time. Resolved at the start, because an upgrade can change the links on the way.
INSTALLED_PATH = os.path.realpath(sys.executable if is_self_contained() else Path(__file__).parents[2])


def command(program: str, *arguments: object) -> list[str]:
    """The command that starts one of PROGRAMS."""
    rest = [str(argument) for argument in arguments]
    if is_self_contained():
        return [sys.executable, INTERNAL_OPTION, program, *rest]
    start = _START
    if program in ("slurm", "slurm-job"):
        # These have the environment of a task or of a user, so -I ignores variables such as PYTHONPATH. -S saves a
        # third of their start: they need no installed packages.
        options = ["-I", "-S"]
    elif sys.flags.no_site and program != "handlers":
        # This process is isolated, and so are its programs. Only the packages of handlers may need `.pth` files.
        options = ["-I", "-S"]
        start = f"import sys; sys.path[:] = {sys.path!r}; sys.prefix = sys.exec_prefix = {sys.prefix!r}; {_START}"
    else:
        options = ["-P"]  # Do not import from the working directory.
    return [sys.executable, *options, "-c", start, str(Path(__file__).parents[3]), PROGRAMS[program], *rest]


def isolated_command() -> list[str]:
    """The command that starts this Python's taskd without `.pth` files: see taskd/isolated.py."""
    return [own_python(), "-I", "-S", str(Path(__file__).parents[2] / "isolated.py")]


def own_python() -> str:
    """The path of this Python. A virtual environment has several names for it, and this is always the same one."""
    usual = Path(sys.prefix, "bin/python")
    return str(usual) if sys.prefix != sys.base_prefix and usual.exists() else sys.executable


def environment(base: Mapping[str, str]) -> dict[str, str]:
    """The environment for an internal program: `base`, plus the variables that the loader of the executable needs."""
    return {**base, **_loader_variables}


def take_loader_variables(environ: MutableMapping[str, str]) -> None:
    """Remove the variables of the loader from the environment, and keep them for `environment`."""
    for name in [name for name in environ if name.startswith(_LOADER_PREFIX)]:
        _loader_variables[name] = environ.pop(name)
    if _LIBRARIES in environ:
        _loader_variables[_LIBRARIES] = environ.pop(_LIBRARIES)
    if _LIBRARIES_BEFORE in environ:
        environ[_LIBRARIES] = environ.pop(_LIBRARIES_BEFORE)


def stand_in_for_loader(environ: MutableMapping[str, str]) -> None:
    """Tie this process to the loader of the one-file executable.

    The loader stays as our parent, forwards signals, and removes the unpacked files at the end. If it is killed, this
    process must stop too. And the service manager's watchdog names the loader, so we put our own process id there.
    """
    from taskd.util.system import linux  # noqa: PLC0415  # The command line imports this module on macOS and Windows too.

    with contextlib.suppress(OSError):  # A sandbox may forbid the call.
        linux.prctl(linux.PR_SET_PDEATHSIG, signal.SIGTERM)
    if environ.get("WATCHDOG_PID") == str(os.getppid()):
        environ["WATCHDOG_PID"] = str(os.getpid())


def own_command() -> list[str]:
    """The command that starts this program: its executable, or Python with the module."""
    if not is_self_contained():
        return [sys.executable, "-P", "-m", "taskd"]
    import shutil  # noqa: PLC0415  # Every command imports this module, and few need shutil.

    path = shutil.which(sys.argv[0])
    return [os.path.abspath(path) if path is not None else sys.executable]
