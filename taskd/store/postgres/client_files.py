"""Probes the password and certificate files that asyncpg reads for each new connection.

asyncpg always reads them on the event loop. They are usually in a home directory, whose file system may hang. So they
are first read in another thread, and no connection is attempted while that read is blocked.
"""

import contextlib
import glob
import os
from urllib.parse import parse_qsl

_PARAMETERS = ("passfile", "sslcert", "sslkey", "sslrootcert", "sslcrl")  # each has an env var, e.g. PGPASSFILE


def read_client_files(url: str) -> None:
    """Read the password and certificate files for this URL, to detect a hung disk before asyncpg blocks on them."""
    configured_paths = [path for name, path in parse_qsl(url.partition("?")[2]) if name in _PARAMETERS]
    configured_paths += [os.environ.get(f"PG{name.upper()}", "") for name in _PARAMETERS]
    home = os.path.expanduser("~")
    for path in (*configured_paths, f"{home}/.pgpass", *glob.glob(f"{glob.escape(home)}/.postgresql/*")):
        if os.path.isfile(path):
            with contextlib.suppress(OSError), open(path, "rb") as file:
                file.read(1)
