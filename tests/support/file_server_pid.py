"""Finds the PID of a daemon's file server."""

import re

from taskd.worker.supervisor.process_tree import children, read_command_line
from tests.support.cluster import Daemon

_PROGRAM = re.compile(rb"taskd\.fileserver\.main|tests\.support\.file_server_program")


def file_server_pids(daemon: Daemon) -> list[int]:
    """A list with one PID, which is empty while the file server is not running."""
    assert daemon.process is not None
    return [pid for pid in children(daemon.process.pid) if _PROGRAM.search(read_command_line(pid))]


def find_file_server_pid(daemon: Daemon) -> int:
    return file_server_pids(daemon)[0]
