"""Entry point of the self-contained executable: runs an internal program or the CLI."""

import os
import sys
from collections.abc import Sequence

from taskd.util.system.subprograms import (
    INTERNAL_OPTION,
    PROGRAMS,
    attach_to_loader,
    environment,
    stash_loader_variables,
)


def main() -> None:
    stash_loader_variables(os.environ)
    is_internal = sys.argv[1:2] == [INTERNAL_OPTION]
    if not is_internal and os.path.dirname(sys.executable) != os.path.dirname(_bundle_directory()):
        attach_to_loader(os.environ)
    from importlib import import_module  # noqa: PLC0415 # must be imported after the environment is set up
    from multiprocessing import freeze_support, util  # noqa: PLC0415

    # The signatures differ only in the names of parameters, which no caller uses as keywords.
    util.spawnv_passfds = _spawn  # type: ignore[assignment]
    # Remove `__main__.__file__`, as under `python -c`. Otherwise processes of `multiprocessing` would look for that
    # file, which does not exist.
    vars(sys.modules["__main__"]).pop("__file__", None)
    freeze_support()  # Processes that handlers start with `multiprocessing` exit here.
    if is_internal:
        module = PROGRAMS.get("".join(sys.argv[2:3]))
        if module is None:
            sys.exit(f"taskd: {INTERNAL_OPTION} is for internal use only")
        import_module(module).main(sys.argv[3:])
    else:
        import_module("taskd.cli.main").main()


def _spawn(path: bytes, args: list[bytes | str], passfds: Sequence[int]) -> int:
    """Start a process for `multiprocessing`, with the variables that it needs to find the unpacked modules."""
    # Duplicating a descriptor onto itself makes the child inherit it. All other descriptors are closed as usual.
    inherited = [(os.POSIX_SPAWN_DUP2, fd, fd) for fd in passfds]
    return os.posix_spawn(path, args, environment(os.environ), file_actions=inherited)


def _bundle_directory() -> str:
    """Return the loader's directory: next to the executable, or a temporary directory in the one-file build."""
    return str(getattr(sys, "_MEIPASS", ""))


if __name__ == "__main__":
    main()
