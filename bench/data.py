"""`make bench NAME=data`: data sets with `--data` versus `rsync -a` over ssh plus `sync`. Needs root and sshd.

Times run from the command to the task's first line of output. The client is on the scheduler's machine, so the bytes
are encrypted once, as with rsync. All sides share this machine's CPUs and disk.
"""

import os
import shlex
import shutil
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from bench import figures
from bench.figures import Figure, time_call
from bench.large_files import status_mib
from bench.workloads import TASKD
from taskd.client.files.archives import RACY_NS
from taskd.worker.supervisor.process_tree import descendants
from tests.support.cluster import Cluster, cluster, eventually, free_port

ROUNDS = 3
EDITS = 10
FILES_IN_DIRECTORY = 1000
WRITE_BYTES = 1 << 20
WORKER = {"TASKD_WORKER_TASK_USER": "self"}


def small_files(directory: Path, scale: float) -> Iterator[Figure]:
    """50,000 files of 8 KB."""
    return _compare_with_rsync(directory, round(50_000 * scale), 8000)


def large_files(directory: Path, scale: float) -> Iterator[Figure]:
    """20 files of 100 MB."""
    return _compare_with_rsync(directory, 20, round(10**8 * scale))


def _compare_with_rsync(directory: Path, count: int, size: int) -> Iterator[Figure]:
    description = f"{count:,} files of {size:,} bytes"
    times: dict[str, list[tuple[float, float]]] = {"first time": [], "unchanged": [], "one file added": []}
    growths: dict[str, float] = {}
    with _sshd(directory) as ssh:
        for round_index in range(ROUNDS):
            home = directory / f"turn-{round_index}"
            _make_data_set(home / "set", count, size)
            with _warm_cluster(home) as lab:
                times["first time"].append(_time_both(lab, ssh, home))
                times["unchanged"] += [_time_both(lab, ssh, home) for _ in range(3)]
                disk_usage = [_disk_usage_bytes(daemon.home) for daemon in lab.daemons]
                for edit in range(EDITS):
                    position = count * (2 * edit + 1) // (2 * EDITS)
                    (home / "set" / f"{_file_name(position)}-new").write_bytes(os.urandom(8000))
                    times["one file added"].append(_time_both(lab, ssh, home))
                for daemon, before in zip(lab.daemons, disk_usage, strict=True):
                    growth = _disk_usage_bytes(daemon.home) / before
                    growths[daemon.role] = max(growth, growths.get(daemon.role, 0.0))
            shutil.rmtree(home)
    for role, growth in growths.items():
        yield Figure(f"{description}: the {role}'s disk after {EDITS} edits", growth, "times")
    for name, pairs in times.items():
        took_s = median(taskd_s for taskd_s, _ in pairs)
        yield Figure(
            f"{description}: {name}", took_s, "s", took_s / median(taskd_s / rsync for taskd_s, rsync in pairs), "rsync"
        )


def first_and_unchanged(directory: Path, count: int, size: int) -> tuple[tuple[float, float], tuple[float, float]]:
    """Return the (taskd, rsync) seconds for a new data set, and for the same set unchanged."""
    _make_data_set(directory / "set", count, size)
    with _sshd(directory) as ssh, _warm_cluster(directory) as lab:
        return _time_both(lab, ssh, directory), _time_both(lab, ssh, directory)


def million(directory: Path, scale: float) -> Iterator[Figure]:
    """Transfer and verify a million files of 100 bytes."""
    return _measure_transfer(directory, round(10**6 * scale), 100)


def ten_gigabytes(directory: Path, scale: float) -> Iterator[Figure]:
    """Transfer and verify ten files of 1 GB. Needs four times that much disk space."""
    return _measure_transfer(directory, 10, round(10**9 * scale))


def _measure_transfer(directory: Path, count: int, size: int) -> Iterator[Figure]:
    _make_data_set(directory / "set", count, size)
    checksum = "cd set && find . -type f | LC_ALL=C sort | xargs cat | cksum"
    expected = subprocess.check_output(["sh", "-c", checksum], cwd=directory)
    with _warm_cluster(directory) as lab:
        took_s, client_mib, output = _run(lab, f"echo; {checksum}")
        assert output == expected
        yield Figure(f"{count:,} files: first time", took_s, "s")
        yield Figure(f"{count:,} files: peak memory of the client", client_mib, "MiB")
        for daemon in lab.daemons:
            assert daemon.process is not None
            pid = daemon.process.pid
            yield Figure(f"{count:,} files: peak memory of the {daemon.role}", status_mib(pid, "VmHWM"), "MiB")
            largest_mib = max(status_mib(child, "VmHWM") for child in descendants(pid))
            yield Figure(f"{count:,} files: and of its largest child process", largest_mib, "MiB")
        yield Figure(f"{count:,} files: unchanged", _run(lab, "echo")[0], "s")
        (directory / "set/new").touch()
        yield Figure(f"{count:,} files: one file added", _run(lab, "echo")[0], "s")


def _file_name(number: int) -> str:
    return f"{number // FILES_IN_DIRECTORY:04}/{number:07}.jpg"


def _make_data_set(root: Path, count: int, size: int) -> None:
    for number in range(count):
        path = root / _file_name(number)
        if number % FILES_IN_DIRECTORY == 0:
            path.parent.mkdir(parents=True)
        with path.open("wb") as file:
            # Write in chunks, because a child process inherits its parent's peak memory.
            for start in range(0, size, WRITE_BYTES):
                file.write(os.urandom(min(WRITE_BYTES, size - start)))
    os.sync()
    time.sleep(RACY_NS / 10**9)  # Real data sets are older than the racy mtime window.


@contextmanager
def _warm_cluster(home: Path) -> Iterator[Cluster]:
    """Yield a cluster of a scheduler and a worker whose file servers are already running."""
    with cluster(home, 1, env=WORKER) as lab:
        (home / "tiny").touch()
        _run(lab, "echo", data="tiny")
        yield lab


def _time_both(lab: Cluster, ssh: list[str], home: Path) -> tuple[float, float]:
    """Return the seconds that taskd and rsync each take to transfer the data set."""
    taskd_s = _run(lab, "echo")[0]
    os.sync()
    return taskd_s, time_call(_rsync, ssh, home)


def _run(lab: Cluster, shell: str, data: str = "set") -> tuple[float, float, bytes]:
    """Run a task. Return the seconds to its first line, the client's peak MiB, and the remaining output."""
    command = [TASKD, "run", "-n", "--socket", str(lab.head.socket), "--data", data, "--shell", shell]
    variables = {**os.environ, "XDG_CACHE_HOME": str(lab.directory / "cache")}
    started_at = time.perf_counter()
    with subprocess.Popen(
        command, cwd=lab.directory, env=variables, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL
    ) as client:
        assert client.stdout is not None
        assert client.stdout.readline()
        took_s = time.perf_counter() - started_at
        rest = client.stdout.read()
        _, status, usage = os.wait4(client.pid, 0)
        client.returncode = os.waitstatus_to_exitcode(status)
    assert client.returncode == 0
    return took_s, usage.ru_maxrss / 1024, rest


def _rsync(ssh: list[str], home: Path) -> None:
    subprocess.run(["rsync", "-a", "-e", shlex.join(ssh), "set/", f"127.0.0.1:{home}/copy"], cwd=home, check=True)
    os.sync()


def _disk_usage_bytes(path: Path) -> int:
    """Return the disk usage of `path`, counting hard-linked files once."""
    return int(subprocess.check_output(["du", "--summarize", "--block-size=1", path]).split()[0])


@contextmanager
def _sshd(directory: Path) -> Iterator[list[str]]:
    """Run a server on loopback, and yield the command that connects to it."""
    key = directory / "ssh-key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    os.makedirs("/run/sshd", exist_ok=True)
    port = str(free_port())
    settings = ["ListenAddress=127.0.0.1", f"AuthorizedKeysFile={key}.pub", "StrictModes=no", "PidFile=none"]
    settings.append(f"SetEnv=HOME={directory}")  # Otherwise shell startup files would count against rsync.
    server = ["/usr/sbin/sshd", "-D", "-f", os.devnull, "-h", str(key), "-p", port, *(f"-o{it}" for it in settings)]
    ssh = ["ssh", "-q", "-F", os.devnull, "-p", port, "-i", str(key)]
    ssh += ["-oStrictHostKeyChecking=no", f"-oUserKnownHostsFile={os.devnull}"]
    with subprocess.Popen(server) as process:
        try:
            eventually(lambda: subprocess.run([*ssh, "127.0.0.1", "true"], check=False).returncode == 0)
            yield ssh
        finally:
            process.terminate()


if __name__ == "__main__":
    figures.main("data", __doc__, [small_files, large_files, million, ten_gigabytes])
