"""Runs a pass of a forked daemon's periodic job, so that a test need not poll for its effect or race with it.

Start the daemon with the environment of `steppable`. Each of its jobs then also waits for requests on a socket.
"""

import asyncio
import contextlib
import os
import socket
from collections import defaultdict

from taskd.util.system import periodic

VARIABLE = "STEPPABLE"
TIMEOUT_S = 60.0


class NoSuchJob(Exception):
    """The daemon does not run this job."""


def steppable():
    """Return the environment for daemons whose passes a test runs."""
    return {VARIABLE: "1"}


def run_pass(daemon, job):
    """Return when `job`, such as `Evictor.run_once`, has finished a pass that started after this call."""
    with held(daemon, job):
        pass


@contextlib.contextmanager
def held(daemon, job):
    """Run a pass of `job`, and keep it from making another until the block ends."""
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(TIMEOUT_S)
        if _is_in_file_server(job):
            daemon.request("GET", f"/v1/files/{'0' * 64}")  # Any request starts the file server.
        connection.connect(_address(daemon.process.pid, job))
        connection.sendall(f"{job.__qualname__}\n".encode())
        if connection.recv(100) != b"done":
            raise NoSuchJob(job.__qualname__)
        yield


def allow_stepping():
    """In a daemon or its file server, serve the requests of `held` if the environment asks for it."""
    if VARIABLE in os.environ:
        periodic.every = _SteppedJobs(periodic.every).every


def _is_in_file_server(job):
    return job.__module__.startswith("taskd.fileserver.")


def _address(daemon_pid, job):
    return f"\0taskd-passes-{daemon_pid}-{'files' if _is_in_file_server(job) else 'daemon'}"


class _SteppedJobs:
    """Wraps `periodic.every` in one process."""

    def __init__(self, real_every):
        self._real_every = real_every
        self._listening = None
        self._wakes = {}  # by job name
        self._requests = defaultdict(list)  # by job name: the connections that wait for its next pass

    async def every(self, interval_s, run_once, *arguments, wake=None, **options):
        name = run_once.__qualname__
        wake = self._wakes[name] = wake or asyncio.Event()
        if self._listening is None:
            listener = socket.socket(socket.AF_UNIX)
            listener.bind(_address(os.getppid() if _is_in_file_server(run_once) else os.getpid(), run_once))
            listener.listen()
            self._listening = asyncio.create_task(asyncio.start_unix_server(self._on_request, sock=listener))

        async def run_and_reply():
            requests = self._requests.pop(name, [])
            pause_s = await run_once(*arguments)
            for reader, writer in requests:
                writer.write(b"done")
                await reader.read()
                writer.close()
            return pause_s

        await self._real_every(interval_s, run_and_reply, wake=wake, **options)

    async def _on_request(self, reader, writer):
        name = (await reader.readline()).decode().strip()
        if name in self._wakes:
            self._requests[name].append((reader, writer))
            self._wakes[name].set()
        else:
            writer.close()
