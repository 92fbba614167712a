"""The files with passwords and certificates that asyncpg reads for each new connection.

asyncpg reads them in the event loop, and has no option against that. They are usually in a home directory, which may
hang. So they are read in another thread first, and no connection is tried while that fails to end.
"""

from __future__ import annotations

import contextlib
import glob
import os
from urllib.parse import parse_qsl

_PARAMETERS = ("passfile", "sslcert", "sslkey", "sslrootcert", "sslcrl")  # Each is also a variable: PGPASSFILE.


def read_client_files(url: str) -> None:
    """Read the files that a connection to this URL may need. Blocks if their disk hangs."""
    named = [path for name, path in parse_qsl(url.partition("?")[2]) if name in _PARAMETERS]
    named += [os.environ.get(f"PG{name.upper()}", "") for name in _PARAMETERS]
    home = os.path.expanduser("~")
    for path in (*named, f"{home}/.pgpass", *glob.glob(f"{glob.escape(home)}/.postgresql/*")):
        if os.path.isfile(path):
            with contextlib.suppress(OSError), open(path, "rb") as file:
                file.read(1)
