"""`make bench NAME=large-files`: upload and download a 2 GiB file over HTTPS. No daemon may grow by 50 MiB."""

import filecmp
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from bench import figures
from bench.figures import Figure, time_call
from taskd.client.request import HttpRequest
from taskd.client.transport import Transport
from tests.support.cluster import Daemon
from tests.support.https_cluster import access_file_of, https_cluster

FILE_MIB = 2048
GROWTH_MAX_MIB = 50
PROBE_S = 0.02


def through_the_leader(directory: Path, scale: float) -> Iterator[Figure]:
    """The client is connected to the leader."""
    return _round_trip(directory, scale, 0)


def through_a_worker(directory: Path, scale: float) -> Iterator[Figure]:
    """The client is connected to a node other than the leader."""
    return _round_trip(directory, scale, 1)


def _round_trip(directory: Path, scale: float, daemon_index: int) -> Iterator[Figure]:
    size_mib = round(FILE_MIB * scale)
    with https_cluster(directory, "100GiB") as lab:
        daemon = lab.daemons[daemon_index]
        route = f"through the {daemon.role}"
        _copy_by_task(daemon, _random_file(directory, 1))  # Starts the file servers.
        sent = _random_file(directory, size_mib)
        processes = {pid: name for each in lab.daemons for pid, name in _processes_of(each)}
        before_mib = {pid: _reset_peak(pid) for pid in processes}
        with _probing(daemon) as delays_s:
            yield Figure(f"{route}: run --send --fetch, {size_mib} MiB", time_call(_copy_by_task, daemon, sent), "s")
            yield Figure(f"{route}: GET /v1/tasks/last/files", time_call(_download_result, daemon, size_mib), "s")
        assert filecmp.cmp(sent, directory / "back.bin", shallow=False)
        yield Figure(f"{route}: slowest other request", max(delays_s) * 1000, "ms")
        growth_mib = {pid: status_mib(pid, "VmHWM") - before_mib[pid] for pid in processes}
        for pid, name in processes.items():
            yield Figure(f"{route}: growth of {name}", growth_mib[pid], "MiB")
        assert max(growth_mib.values()) <= GROWTH_MAX_MIB


def _random_file(directory: Path, size_mib: int) -> Path:
    path = directory / "sent.bin"
    with path.open("wb") as file:
        for _ in range(size_mib):
            file.write(os.urandom(1 << 20))
    return path


def _copy_by_task(daemon: Daemon, sent: Path) -> None:
    options = ["--access", str(access_file_of(daemon)), "--send", sent.name, "--fetch", "back.bin"]
    command = [sys.executable, "-m", "taskd", "run", *options, "--", "mv", sent.name, "back.bin"]
    subprocess.run(command, check=True, cwd=sent.parent, stdin=subprocess.DEVNULL)


def _download_result(daemon: Daemon, size_mib: int) -> None:
    size = 0
    call = HttpRequest("GET", "/v1/tasks/last/files")
    with Transport(access=str(access_file_of(daemon))) as transport, transport.open(call) as stream:
        while chunk := stream.read():
            size += len(chunk)
    assert size >> 20 == size_mib


@contextmanager
def _probing(daemon: Daemon) -> Iterator[list[float]]:
    """Sample the daemon's response latency in the background."""
    delays_s: list[float] = []
    stop = threading.Event()

    def probe() -> None:
        while not stop.is_set():
            delays_s.append(time_call(daemon.request, "GET", "/v1/cluster"))
            time.sleep(PROBE_S)

    thread = threading.Thread(target=probe)
    thread.start()
    try:
        yield delays_s
    finally:
        stop.set()
        thread.join()


def _processes_of(daemon: Daemon) -> Iterator[tuple[int, str]]:
    """Yield the PID and name of the daemon and of each of its children."""
    assert daemon.process is not None
    yield daemon.process.pid, f"the {daemon.role}"
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if f"\nPPid:\t{daemon.process.pid}\n" in (path / "status").read_text():
                module = re.findall(r"taskd\.[a-z_.]+", (path / "cmdline").read_text())[0]
                yield int(path.name), f"the {daemon.role}'s {module}"


def _reset_peak(pid: int) -> float:
    """Reset the peak resident memory of a process, and return its current RSS in MiB."""
    Path(f"/proc/{pid}/clear_refs").write_text("5")
    return status_mib(pid, "VmRSS")


def status_mib(pid: int, field: str) -> float:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith(f"{field}:")) / 1024


if __name__ == "__main__":
    figures.main("large_files", __doc__, [through_the_leader, through_a_worker])
