"""Helpers that run the backup and restore commands."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.cluster import Daemon


def taskd(*args: str, socket: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run the taskd CLI in a subprocess."""
    env = {**os.environ, **({"TASKD_SOCKET": str(socket)} if socket else {})}
    command = [sys.executable, "-m", "taskd", *args]
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=60, check=False)


def restore(daemon: Daemon, backup: Path, *options: str) -> None:
    """Restore a stopped daemon's state from a backup."""
    result = taskd("restore", str(backup), "--state-dir", str(daemon.home), "--key-file", str(daemon.key), *options)
    assert result.returncode == 0, result.stderr
