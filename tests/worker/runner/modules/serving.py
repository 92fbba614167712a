"""A module that starts a server with multiprocessing at import, and a handler that saves through it."""

from __future__ import annotations

import multiprocessing
import signal
import sys
import time
from multiprocessing.connection import Connection
from pathlib import Path

from taskd import task


def _serve(connection: Connection) -> None:
    signal.signal(signal.SIGTERM, lambda number, frame: sys.exit())
    while True:
        connection.recv().touch()
        connection.send(None)


multiprocessing.set_start_method("fork", force=True)
CONNECTION, _server_end = multiprocessing.Pipe()
multiprocessing.Process(target=_serve, args=(_server_end,), daemon=True).start()
_server_end.close()


def _save(path: Path) -> None:
    CONNECTION.send(path)
    CONNECTION.recv()


@task("save_through_server")
def save_through_server(directory: Path) -> None:
    try:
        _save(directory / "started")
        time.sleep(1000)
    finally:
        _save(directory / "saved")
