"""The environment of a user of taskd's Slurm commands."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.cluster import Daemon


def environment_at(node: Daemon) -> dict[str, str]:
    """Run `taskd slurm install` and return the environment of a user on `node`."""
    commands = node.home / "slurm"
    subprocess.run([sys.executable, "-m", "taskd", "slurm", "install", commands], check=True, capture_output=True)
    path = f"{commands}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    return {**os.environ, "PATH": path, "TASKD_SOCKET": str(node.socket)}
