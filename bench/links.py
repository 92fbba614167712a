"""`make bench NAME=links`: jobs with files on links of 200 Mbit/s, versus rsync and GNU parallel.

A scheduler, four workers with one slot each, and the submitter's machine share a switch. A timeline shows the activity
of each slot and link. This needs root and sshd.
"""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import pairwise
from pathlib import Path

from bench.figures import Figure
from taskd import Client
from tests.support.cluster import Daemon, eventually
from tests.support.lan import Lan, lan
from tests.support.replicas import Replicas

BYTES_PER_S = 25_000_000
SCHEDULER = 1  # host numbers
WORKERS = (2, 3, 4, 5)
SUBMITTER = 6
FILES = 24
FILE_BYTES = 20_000_000
WORK_S = 4
DATA_BYTES = 200_000_000
SAMPLE_S = 0.5
TASKD = f"{sys.executable} -m taskd"
CONVERT = f"date +%s.%N; head -c {FILE_BYTES} /dev/urandom >$0.new & sleep {WORK_S}; wait; date +%s.%N"

Sample = tuple[float, dict[int, tuple[int, int]]]  # a timestamp, and each host's cumulative bytes sent and received


class Testbed:
    """The machines and a shared directory. taskd uses only the submitter's part of that directory."""

    def __init__(self, network: Lan, lab: Replicas) -> None:
        self.network = network
        self.lab = lab
        self.work = lab.directory / "work"
        self.work.mkdir()
        self.samples: list[Sample] = []  # of the last job
        self.ssh = (
            f"ssh -i {lab.directory}/id -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=error"
        )

    def daemon(self, host: int) -> Daemon:
        return self.lab.daemons[host - 1]

    def fill(self, name: str, count: int, size_bytes: int) -> None:
        """Make a directory of new random files."""
        shutil.rmtree(self.work / name, ignore_errors=True)
        (self.work / name).mkdir()
        for number in range(count):
            (self.work / name / str(number)).write_bytes(os.urandom(size_bytes))
        os.sync()

    def run(self, host: int, line: str) -> float:
        """Run a shell command on a host, and return its duration in seconds."""
        variables = {**os.environ, "TASKD_SOCKET": str(self.daemon(host).socket), "HOME": str(self.lab.directory)}
        command = [*self.network.prefix(host), "timeout", "300", "sh", "-c", f"({line}) </dev/null >log 2>&1"]
        self.samples = []
        started_at = time.monotonic()
        with subprocess.Popen(command, cwd=self.work, env=variables) as process:
            while process.poll() is None:
                if time.monotonic() >= started_at + SAMPLE_S * len(self.samples):
                    self.samples.append((time.time(), self.network.traffic()))
                time.sleep(0.02)
        assert process.returncode == 0, (self.work / "log").read_text()
        return time.monotonic() - started_at

    def disk_bytes(self, host: int) -> int:
        return int(subprocess.check_output(["du", "-sB1", self.daemon(host).home]).split()[0])


@contextmanager
def testbed() -> Iterator[Testbed]:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        network = stack.enter_context(lan(SUBMITTER))
        for key in "id", "host":
            subprocess.run(["ssh-keygen", "-q", "-N", "", "-f", directory / key], check=True)
        Path("/run/sshd").mkdir(exist_ok=True)
        sshd = f"/usr/sbin/sshd -D -f /dev/null -h {directory}/host -o AuthorizedKeysFile={directory}/id.pub"
        options = ["-o", "StrictModes=no", "-o", "PidFile=none", "-o", f"SetEnv HOME={directory}"]
        for host in range(1, SUBMITTER + 1):
            network.limit(host, BYTES_PER_S)
            network.limit_download(host, BYTES_PER_S)
            server = stack.enter_context(subprocess.Popen([*network.prefix(host), *sshd.split(), *options]))
            stack.callback(server.terminate)
        lab = stack.enter_context(closing(Replicas(directory, network)))
        lab.build(1, len(WORKERS) + 1, {"TASKD_WORKER_SLOTS": "1", "TASKD_WORKER_TASK_USER": "self"})
        test_bed = Testbed(network, lab)
        test_bed.run(SCHEDULER, f"{TASKD} node drain {test_bed.daemon(SUBMITTER).home.name}")
        eventually(
            lambda: sum("files" in it["labels"] for it in lab.head.ok("GET", "/v1/nodes")["nodes"]) > len(WORKERS)
        )
        yield test_bed


def convert(test_bed: Testbed, host: int) -> float:
    test_bed.fill("in", FILES, FILE_BYTES)
    options = f"--each 'f=in/*' --send {{f}} --fetch '*.new' --wait --to out{host}"
    took_s = test_bed.run(host, f"{TASKD} submit {options} -- sh -c '{CONVERT}' {{f.name}}")
    assert [path.stat().st_size for path in (test_bed.work / f"out{host}").iterdir()] == [FILE_BYTES] * FILES
    ideal_s = FILES * WORK_S / len(WORKERS)
    print(f"  {FILES} files: {took_s:.1f} s, {took_s / ideal_s:.2f} times the ideal")
    print_timeline(test_bed)
    return took_s


def print_timeline(test_bed: Testbed) -> None:
    """One character per half second. In a slot, # is computing and i is waiting for input. Links show tenths of the
    rate.
    """
    with Client(test_bed.lab.head.socket) as client:
        attempts = [client.handle(task.id).info().attempts[-1] for task in client.find("last").results()]
    spans = [
        (it.worker_name, it.dispatched, float(start), float(end))
        for it in attempts
        for start, end in [it.stdout_tail.split()]
    ]

    def slot_at(name: str, at_utc: float) -> str:
        running = (
            start_s for worker, sent_utc, start_s, end_s in spans if worker == name and sent_utc <= at_utc < end_s
        )
        return next(("#" if start_s <= at_utc else "i" for start_s in running), ".")

    for host in range(1, SUBMITTER + 1):
        name = "submitter" if host == SUBMITTER else test_bed.daemon(host).home.name
        if host in WORKERS:
            print(f"  {name:10} slot", "".join(slot_at(name, at_utc + SAMPLE_S / 2) for at_utc, _ in test_bed.samples))
        for side, direction in enumerate(("out", "in")):
            rates = (
                (new[host][side] - old[host][side]) / (end_s - start_s)
                for (start_s, old), (end_s, new) in pairwise(test_bed.samples)
            )
            print(
                f"  {name:10} {direction:4}", "".join(".123456789"[min(9, int(10 * it / BYTES_PER_S))] for it in rates)
            )
    input_s = sum(start_s - sent_utc for _, sent_utc, start_s, _ in spans) / len(WORKERS)
    first_s = min(sent_utc for _, sent_utc, _, _ in spans) - test_bed.samples[0][0]
    last_s = test_bed.samples[-1][0] - max(end_s for *_, end_s in spans)
    print(f"  submission {first_s:.1f} s, inputs {input_s:.1f} s in each slot, last results {last_s:.1f} s")


def convert_with_parallel(test_bed: Testbed, host: int) -> float:
    test_bed.fill("in", FILES, FILE_BYTES)
    logins = " ".join(f"-S '1/{test_bed.ssh} 10.99.0.{worker}'" for worker in WORKERS)
    options = f"--will-cite {logins} --wd {test_bed.work}/slot{{%}} --trc {{}}.new"
    took_s = test_bed.run(host, f"parallel {options} '{CONVERT.replace('$0', '{}')}' ::: in/*")
    print(f"  {FILES} files with GNU parallel: {took_s:.1f} s")
    return took_s


def send_and_fetch(test_bed: Testbed, host: int) -> tuple[Figure, Figure]:
    """Time sending a data set to a worker and fetching a result back, each against rsync."""
    worker = WORKERS[0]
    run = f"{TASKD} run --constraint node={test_bed.daemon(worker).home.name}"
    copy = f"10.99.0.{worker}:{test_bed.work}/copy{host}/"
    test_bed.fill("set", 100, DATA_BYTES // 100)
    before_bytes = test_bed.disk_bytes(worker)
    rsync_s = test_bed.run(host, f"rsync -a -e '{test_bed.ssh}' set {copy} && sync")
    taskd_s = test_bed.run(host, f"{run} --data set -- true")
    sent = Figure("--data", taskd_s, "s", rsync_s, "rsync")
    print(f"  --data: {taskd_s:.1f} s, rsync {rsync_s:.1f} s, {taskd_s / rsync_s:.2f} times as long")
    rsync_s = test_bed.run(host, f"rsync -a -e '{test_bed.ssh}' {copy} back{host} && sync")
    print(f"  the worker's disk has the data {(test_bed.disk_bytes(worker) - before_bytes) / DATA_BYTES:.2f} times")
    taskd_s = test_bed.run(host, f"{run} --fetch model -- sh -c 'head -c {DATA_BYTES} /dev/urandom >model'")
    print(f"  a result: {taskd_s:.1f} s, rsync {rsync_s:.1f} s, {taskd_s / rsync_s:.2f} times as long")
    return sent, Figure("a result", taskd_s, "s", rsync_s, "rsync")


JOBS: dict[str, Callable[[Testbed, int], object]] = {
    "convert": convert,
    "parallel": convert_with_parallel,
    "large": send_and_fetch,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--job", action="append", choices=JOBS, help="only this job")
    names = parser.parse_args().job or JOBS
    print(print_timeline.__doc__)
    with testbed() as test_bed:
        for host, location in (SCHEDULER, "the scheduler's machine"), (SUBMITTER, "another machine"):
            print(f"submitted from {location}")
            for name in names:
                JOBS[name](test_bed, host)


if __name__ == "__main__":
    main()
