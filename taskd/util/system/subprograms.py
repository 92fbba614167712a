"""Starts taskd's internal processes, using either Python or the self-contained executable.

The executable (packaging/binary) has no separate interpreter: `sys.executable` is taskd itself, and `taskd
--internal-process PROGRAM ARGUMENT...` starts an internal program.

The executable's loader sets environment variables with the paths of its libraries and unpacked files. Internal
processes need them to avoid unpacking everything again. Tasks must not inherit them, or even /bin/ls would load our
libraries, so they are removed from the environment at startup.
"""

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
_LIBRARY_PATH_VARIABLE = "LD_LIBRARY_PATH"
_ORIGINAL_LIBRARY_PATH_VARIABLE = "LD_LIBRARY_PATH_ORIG"  # The loader saves the original LD_LIBRARY_PATH here.

# Starts an internal program. `python -m` is avoided because processes that a handler spawns with `multiprocessing`
# would reload the program. The package's directory goes at the end of sys.path so that its sibling files do not shadow
# the standard library.
_BOOTSTRAP_CODE = (
    "import sys; sys.path.append(sys.argv.pop(1)); "
    "from importlib import import_module; import_module(sys.argv.pop(1)).main(sys.argv[1:])"
)

_loader_variables: dict[str, str] = {}


def is_self_contained() -> bool:
    """Whether this is the self-contained executable, which needs no installed Python."""
    return bool(getattr(sys, "frozen", False))


# Where this taskd is installed. The one-file executable's module paths are no use, because it unpacks to a new location
# each time. Resolved at startup, because an upgrade can change symlinks along the path.
INSTALLED_PATH = os.path.realpath(sys.executable if is_self_contained() else Path(__file__).parents[2])


def command(program: str, *arguments: object) -> list[str]:
    """Return the command that starts one of PROGRAMS."""
    argv = [str(argument) for argument in arguments]
    if is_self_contained():
        return [sys.executable, INTERNAL_OPTION, program, *argv]
    bootstrap_code = _BOOTSTRAP_CODE
    if program in ("slurm", "slurm-job"):
        # These run in a task's or user's environment, so -I ignores variables such as PYTHONPATH. They need no
        # installed packages, and -S cuts their startup time by a third.
        options = ["-I", "-S"]
    elif sys.flags.no_site and program != "handlers":
        # This process is isolated, so its subprograms are too. Only handlers' packages may need `.pth` files.
        options = ["-I", "-S"]
        bootstrap_code = (
            f"import sys; sys.path[:] = {sys.path!r}; sys.prefix = sys.exec_prefix = {sys.prefix!r}; {_BOOTSTRAP_CODE}"
        )
    else:
        options = ["-P"]  # Do not import from the working directory.
    return [sys.executable, *options, "-c", bootstrap_code, str(Path(__file__).parents[3]), PROGRAMS[program], *argv]


def isolated_command() -> list[str]:
    """Return the command that starts taskd with this Python but without `.pth` files: see taskd/isolated.py."""
    return [canonical_python(), "-I", "-S", str(Path(__file__).parents[2] / "isolated.py")]


def canonical_python() -> str:
    """Return a stable path for this interpreter, which has several names in a virtual environment."""
    venv_python = Path(sys.prefix, "bin/python")
    return str(venv_python) if sys.prefix != sys.base_prefix and venv_python.exists() else sys.executable


def environment(base: Mapping[str, str]) -> dict[str, str]:
    """Return `base` plus the loader variables that an internal program needs."""
    return {**base, **_loader_variables}


def stash_loader_variables(environ: MutableMapping[str, str]) -> None:
    """Move the variables set by the self-contained executable's loader out of `environ`, so that tasks do not inherit
    them.

    `environment` adds them back for taskd's internal processes.
    """
    for name in [name for name in environ if name.startswith(_LOADER_PREFIX)]:
        _loader_variables[name] = environ.pop(name)
    if _LIBRARY_PATH_VARIABLE in environ:
        _loader_variables[_LIBRARY_PATH_VARIABLE] = environ.pop(_LIBRARY_PATH_VARIABLE)
    if _ORIGINAL_LIBRARY_PATH_VARIABLE in environ:
        environ[_LIBRARY_PATH_VARIABLE] = environ.pop(_ORIGINAL_LIBRARY_PATH_VARIABLE)


def attach_to_loader(environ: MutableMapping[str, str]) -> None:
    """Make this process stop if its parent, the bootloader of the one-file executable, is killed.

    The bootloader remains our parent, forwards signals, and removes the unpacked files on exit. systemd's WATCHDOG_PID
    refers to it, and is changed to our PID so that we send the watchdog pings.
    """
    from taskd.util.system import linux  # noqa: PLC0415 # The CLI also imports this module on macOS and Windows.

    with contextlib.suppress(OSError):  # A sandbox may forbid the call.
        linux.prctl(linux.PR_SET_PDEATHSIG, signal.SIGTERM)
    if environ.get("WATCHDOG_PID") == str(os.getppid()):
        environ["WATCHDOG_PID"] = str(os.getpid())


def taskd_command() -> list[str]:
    """Return the command that starts taskd: the self-contained executable, or `python -m taskd`."""
    if not is_self_contained():
        return [sys.executable, "-P", "-m", "taskd"]
    import shutil  # noqa: PLC0415  # Every command imports this module, and few need shutil.

    path = shutil.which(sys.argv[0])
    return [os.path.abspath(path) if path is not None else sys.executable]
