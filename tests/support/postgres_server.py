"""A temporary PostgreSQL server on a Unix socket, which tests can crash and restart."""

import os
import pwd
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import asyncpg

from taskd.integrations.forwarder.schema import outbox_sql
from taskd.worker.supervisor.process_tree import descendants
from tests.support.cluster import eventually

ADMIN = "admin"
DATABASE = "shop"
APPLICATION, FORWARDER, OUTSIDER = "shop", "taskd-forward", "stranger"


def find_postgres_bin() -> Path | None:
    """Return the bin directory of the newest installed server, or None."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"), key=lambda path: int(path.parts[-3]))
    if found:
        return found[-1].parent
    path = shutil.which("postgres")
    return Path(path).resolve().parent if path else None


class Server:
    """A server with the database `shop` and a few roles. It runs unprivileged, as PostgreSQL requires."""

    def __init__(self, is_durable: bool = False, standby_of: Server | None = None) -> None:
        """Create and start the server.

        Args:
            is_durable: Enable fsync, so that commits survive a crash.
            standby_of: Replicate this server asynchronously until promoted.
        """
        bin_directory = find_postgres_bin()
        assert bin_directory is not None
        self._bin_directory = bin_directory
        self._options = [] if is_durable else ["-c", "fsync=off", "-c", "full_page_writes=off"]
        self._user = "nobody" if os.geteuid() == 0 else None
        self.directory = Path(tempfile.mkdtemp(prefix="taskd-postgres-", dir="/tmp"))
        if self._user is not None:
            os.chown(self.directory, pwd.getpwnam(self._user).pw_uid, -1)
        self._process: subprocess.Popen[bytes] | None = None
        if standby_of is not None:
            source = ("-h", str(standby_of.directory), "-U", ADMIN)
            self._run("pg_basebackup", *source, "-D", f"{self.directory}/data", "-R", "-c", "fast")
            self.start()
            return
        self._run("initdb", "-D", f"{self.directory}/data", "-U", ADMIN, "-A", "trust", "--no-sync", "-E", "UTF8")
        self.start()
        self._run("createdb", "-h", str(self.directory), "-U", ADMIN, DATABASE)

    def url(self, role: str = FORWARDER, database: str = DATABASE) -> str:
        """Return the connection URL for a role."""
        return f"postgresql://{role}@/{database}?host={self.directory}"

    def psql(self, sql: str, role: str = ADMIN) -> str:
        """Run SQL with psql and return its output."""
        command = ["psql", "-qAtX", "-v", "ON_ERROR_STOP=1", "-h", str(self.directory), "-U", role, DATABASE]
        completed = subprocess.run(command, input=sql, capture_output=True, text=True, timeout=60, check=False)
        assert completed.returncode == 0, completed.stderr
        return completed.stdout.strip()

    def install(self) -> None:
        """Install the schema as an administrator would, and create the application's role and table."""
        self.psql(f'CREATE ROLE "{APPLICATION}" LOGIN; CREATE ROLE "{OUTSIDER}" LOGIN;')
        self.psql(f"CREATE TABLE orders (number int, customer text, task uuid); GRANT ALL ON orders TO {APPLICATION}")
        self.psql(outbox_sql(APPLICATION, FORWARDER))

    async def connect(self, role: str) -> Any:
        return await asyncpg.connect(self.url(role))

    def start(self) -> None:
        """Start the server and wait until it accepts connections."""
        command = [
            str(self._bin_directory / "postgres"), "-D", f"{self.directory}/data", "-k", str(self.directory), "-h", "",
            "-c", "shared_buffers=32MB", *self._options,
        ]  # fmt: skip
        with (self.directory / "log").open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log, user=self._user, cwd="/")
        ready = [str(self._bin_directory / "pg_isready"), "-q", "-h", str(self.directory)]
        eventually(lambda: subprocess.run(ready, check=False).returncode == 0)

    def stop(self) -> None:
        """Simulate a crash: stop immediately without flushing, and break all connections."""
        assert self._process is not None
        self._process.send_signal(signal.SIGQUIT)
        self._process.wait(30)
        self._process = None

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend all server processes during the block. The kernel keeps their connections open."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)
        pids = descendants(self._process.pid)
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in (*pids, self._process.pid):
                os.kill(pid, signal.SIGCONT)

    def close(self) -> None:
        """Stop the server and remove its files."""
        if self._process is not None:
            self.stop()
        shutil.rmtree(self.directory)

    def _run(self, program: str, *arguments: str) -> None:
        command = [str(self._bin_directory / program), *arguments]
        completed = subprocess.run(command, capture_output=True, text=True, user=self._user, cwd="/", check=False)
        assert completed.returncode == 0, completed.stderr
