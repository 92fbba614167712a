"""Finds the PID of a daemon's file server."""

import re
from pathlib import Path

from tests.support.cluster import Daemon

_PROGRAM = re.compile(rb"taskd\.fileserver\.main|tests\.support\.file_server_program")


def find_file_server_pid(daemon: Daemon) -> int:
    assert daemon.process is not None
    tasks = Path(f"/proc/{daemon.process.pid}/task")
    children = [int(pid) for path in tasks.glob("*/children") for pid in path.read_text().split()]
    return next(pid for pid in children if _PROGRAM.search(Path(f"/proc/{pid}/cmdline").read_bytes()))
