"""`python -m taskd.install.deploy.relocate DIRECTORY` updates a bundled Python for its final location.

Its build settings reference the directory that it was downloaded to. On this machine, another user could create that
directory and plant headers that would be compiled into a project's extensions.
"""

import runpy
import sys
import sysconfig
from pathlib import Path


def relocate(directory: str) -> None:
    """Point the running Python's `sysconfig` data at `directory`, its final location. Raises OSError."""
    for file in Path(sysconfig.get_path("stdlib")).glob("_sysconfigdata*.py"):
        variables = runpy.run_path(str(file))["build_time_vars"]
        old_prefix = variables["prefix"]
        relocated = {
            name: value.replace(old_prefix, directory) if isinstance(value, str) else value
            for name, value in variables.items()
        }
        file.write_text(f"build_time_vars = {relocated!a}\n")


if __name__ == "__main__":
    relocate(sys.argv[1])
