"""`make soak NAME=checkpoints`: the cost of `--resume` snapshots for a task on a worker with busy cores.

The task is CPU-bound. Its slowdown compares its CPU share during snapshots with its share in the seconds without one. A
pause is an interval in which the task was stopped. The scheduler and this benchmark are pinned to the last CPU, which
stands in for another machine. The worker and its task get all other CPUs.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from statistics import mean

from taskd.client import Client
from taskd.worker.supervisor import process_tree
from tests.support.cluster import eventually, supervisor_pid
from tests.support.replicas import replicas

PROGRAM = """
import os, sys, time
kind, minutes = sys.argv[1], int(sys.argv[2])
block = os.urandom(1_000_000 - 16)
def write(file, megabytes):
    file.writelines(os.urandom(16) + block for _ in range(megabytes))
    file.flush()
def add_small_files(directory, count):
    os.mkdir(directory)
    for number in range(count):
        with open(f"{directory}/{number}", "wb") as file:
            file.write(os.urandom(1000))
if kind == "small":
    for number in range(100):
        add_small_files(f"first-{number}", 1000)
else:
    data = open("data", "wb")
    write(data, 5000)
    if kind == "saves":
        data.close()
print(os.getpid())
for minute in range(minutes):
    end = time.monotonic() + 60
    if kind == "saves":
        with open("model", "wb") as file:
            write(file, 200)
    elif kind == "grows":
        write(data, 10)
    else:
        add_small_files(f"later-{minute}", 100)
    while time.monotonic() < end:
        sum(range(10_000))
"""
POLL_S = 0.02
BUSY_SHARE = 0.1  # More CPU time than this per second means that taskd is taking a snapshot.


class Observer:
    """Monitors one task, taskd's processes, and the leader's file store."""

    def __init__(self, program: int, worker: list[int], scheduler: int, store: Path) -> None:
        self.pauses_s: list[float] = []
        self.sent: dict[str, int] = {}  # the size of each archive
        self.store_bytes_max = 0
        self.memory_bytes_max = 0
        self.shares: list[tuple[float, float]] = []  # CPU share of the program and of the worker, for each second
        self._program = program
        self._worker = worker
        self._scheduler = scheduler
        self._store = store
        self._paused_at: float | None = None

    def sample_one_second(self) -> None:
        worker_pids = _with_descendants(self._worker) - {self._program}
        started_at = time.monotonic()
        before_s = process_tree.cpu_s(self._program), sum(map(process_tree.cpu_s, worker_pids))
        while time.monotonic() < started_at + 1:
            time.sleep(POLL_S)
            if process_tree.is_stopped(self._program):
                self._paused_at = self._paused_at or time.monotonic()
            elif self._paused_at is not None:
                self.pauses_s.append(time.monotonic() - self._paused_at)
                self._paused_at = None
        after_s = process_tree.cpu_s(self._program), sum(map(process_tree.cpu_s, worker_pids))
        if process_tree.is_running(self._program):
            seconds = time.monotonic() - started_at
            self.shares.append(((after_s[0] - before_s[0]) / seconds, (after_s[1] - before_s[1]) / seconds))
        self.memory_bytes_max = max(
            self.memory_bytes_max, *map(_peak_bytes, worker_pids | _with_descendants([self._scheduler]))
        )
        sizes = {}
        for path in self._store.glob("*"):
            with suppress(FileNotFoundError):
                sizes[path.name] = path.stat().st_size
        self.store_bytes_max = max(self.store_bytes_max, sum(sizes.values()))
        self.sent |= {name: size for name, size in sizes.items() if "." not in name}

    def slowdown(self, first_second: int = 0) -> float:
        undisturbed = [task_share for task_share, worker_share in self.shares if worker_share < BUSY_SHARE]
        return mean(undisturbed) / mean(task_share for task_share, _ in self.shares[first_second:])


def _with_descendants(pids: list[int]) -> set[int]:
    return {pid for root in pids for pid in (root, *process_tree.descendants(root))}


def _pin(pids: set[int], cpus: list[int]) -> None:
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").glob("*"):
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread.name), cpus)


def _peak_bytes(pid: int) -> int:
    with suppress(OSError, IndexError):
        return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) << 10
    return 0


def main() -> None:
    *worker_cpus, scheduler_cpu = sorted(os.sched_getaffinity(0))
    parser = argparse.ArgumentParser(description=__doc__)
    kinds = "saves: 5 GB that never change, and 200 MB each minute; grows: an open file of 5 GB; small: 100,000 files"
    parser.add_argument("--kind", choices=("saves", "grows", "small"), default="saves", help=kinds)
    parser.add_argument("--minutes", type=int, default=20)
    parser.add_argument("--busy", type=int, default=len(worker_cpus), help="number of competing CPU-bound processes")
    options = parser.parse_args()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        cluster = stack.enter_context(replicas(directory, 1, 1, env={"TASKD_WORKER_TASK_USER": "self"}))
        client = stack.enter_context(Client(cluster.head.socket, resume=True))
        for _ in range(options.busy):
            stack.callback(subprocess.Popen([sys.executable, "-c", "while True: pass"]).kill)
        task = client.submit_command([sys.executable, "-c", PROGRAM, options.kind, str(options.minutes)])
        program = int(eventually(lambda: task.output() if task.info().started else b"", 600))
        scheduler, *worker = (daemon.process.pid for daemon in cluster.daemons if daemon.process is not None)
        worker.append(supervisor_pid(cluster.workers[0].home))
        _pin(_with_descendants([os.getpid(), *worker]), worker_cpus)
        _pin({os.getpid(), *_with_descendants([scheduler])}, [scheduler_cpu])
        observer = Observer(program, worker, scheduler, cluster.head.home / "scheduler/files")
        ages_s: dict[float | None, float] = {}  # maximum age of each snapshot; None: the time before the first
        seconds_without_snapshot = 0
        while not (detail := task.info()).is_finished:
            ages_s[detail.snapshotted] = time.time() - (detail.snapshotted or detail.started or 0.0)
            seconds_without_snapshot += detail.snapshotted is None
            observer.sample_one_second()
        task.result()
    print(f"the task had no snapshot for its first {ages_s.pop(None, 0):.0f} s")
    print(f"maximum ages of the {len(ages_s)} snapshots: {', '.join(f'{age_s:.0f}' for age_s in ages_s.values())} s")
    print(f"the task took {observer.slowdown():.3f} times as long, on a worker with {len(worker_cpus)} CPU(s)")
    if seconds_without_snapshot < len(observer.shares):
        print(f"after the first snapshot: {observer.slowdown(seconds_without_snapshot):.3f} times")
    cost = sum(share for _, share in observer.shares) / len(observer.shares)
    print(f"paused for {sum(observer.pauses_s):.1f} s in total; the worker used {cost:.1%} of a CPU")
    print(f"longest pause: {max(observer.pauses_s, default=0):.2f} s, measured in steps of {POLL_S} s")
    print(f"sent: {sum(observer.sent.values()) / 1e6:,.0f} MB; in the store: {observer.store_bytes_max / 1e6:,.0f} MB")
    print(f"largest process of taskd: {observer.memory_bytes_max >> 20} MiB")


if __name__ == "__main__":
    main()
