"""Finds the PID of a daemon's file server."""

from pathlib import Path

from tests.support.cluster import Daemon


def find_file_server_pid(daemon: Daemon) -> int:
    assert daemon.process is not None
    tasks = Path(f"/proc/{daemon.process.pid}/task")
    children = [int(pid) for path in tasks.glob("*/children") for pid in path.read_text().split()]
    return next(pid for pid in children if b"taskd.fileserver.main" in Path(f"/proc/{pid}/cmdline").read_bytes())
