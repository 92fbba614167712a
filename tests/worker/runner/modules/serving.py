"""A module that starts servers with multiprocessing at import, and a handler that saves through them."""

import multiprocessing
import signal
import sys
import time
from multiprocessing.connection import Connection
from multiprocessing.process import BaseProcess
from pathlib import Path

from taskd import task


def _serve(connection: Connection) -> None:
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit())
    while True:
        connection.send(connection.recv())


def _start_server(process_class: type[BaseProcess]) -> Connection:
    connection, server_end = multiprocessing.Pipe()
    process_class(target=_serve, args=(server_end,), daemon=True).start()
    server_end.close()
    return connection


multiprocessing.set_start_method("fork", force=True)
# Pools use a context's process class too, so the class does not tell a server from a pool worker.
CONNECTIONS = [_start_server(multiprocessing.Process), _start_server(multiprocessing.get_context("fork").Process)]


def _save(path: Path) -> None:
    """Create `path` once every server has responded, so that no response is pending when a test sees it."""
    for connection in CONNECTIONS:
        connection.send(None)
        connection.recv()
    path.touch()


@task("save_through_server")
def save_through_server(directory: Path) -> None:
    try:
        _save(directory / "started")
        time.sleep(1000)
    finally:
        _save(directory / "saved")
