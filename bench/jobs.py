"""`make bench-jobs`: jobs as users have them, compared with the same work without taskd in the same run."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from statistics import median

from bench import figures, workloads
from bench.figures import Figure, seconds
from taskd.supervisor.shim_process import SHIM_NAME
from tests.integration.cluster import eventually

ROUNDS = 7
RUNNING = 40
# Small results travel in the report of their task. These go through the file store, which takes longer.
LARGE_RESULT = '#!/bin/sh\nexec head -c 100000 /dev/urandom > "result-$1.bin"\n'


def sweeps(directory: Path, scale: float) -> Iterator[Figure]:
    """Shell scripts, from typing the command until it returns. taskd and xargs take turns."""
    count = round(300 * scale)
    with workloads.started(directory) as jobs:
        jobs.sweep_with_files(10)  # Starts the processes that move files.
        for name, job, script in (
            ("with --send, --fetch, --wait", jobs.sweep_with_files, workloads.SCRIPT),
            ("that return 100 KB each", jobs.sweep_with_files, LARGE_RESULT),
            ("without files", jobs.sweep, workloads.SCRIPT),
        ):
            time_slicer = [
                (seconds(job, count, script), seconds(jobs.sweep_with_xargs, count, script)) for _ in range(ROUNDS)
            ]
            took_s = median(ours for ours, _ in time_slicer)
            ratio = median(ours / xargs for ours, xargs in time_slicer)
            yield Figure(f"{count} scripts {name}", took_s, "s", took_s / ratio, "xargs")


def memory(directory: Path, _scale: float) -> Iterator[Figure]:
    """What a running task costs in addition to its command: the memory of its shim, with its share of shared pages."""
    with workloads.started(directory, slots=RUNNING) as jobs:
        script = "echo 1/2 > $TASKD_PROGRESS_FILE; echo begun; touch result; sleep 1000"
        submit = f"{workloads.TASKD} submit --array 1-{RUNNING} --send script.sh --fetch result --cpus 0.001"
        before = _shims(directory)
        jobs.shell(f"{submit} --memory 16MiB --shell '{script}'")
        eventually(lambda: sum(task.progress is not None for task in jobs.client.tasks(array="last")) >= RUNNING)
        shims = _shims(directory) - before
        yield Figure("memory of a running task (PSS of its shim)", median(map(_pss_mib, shims)), "MiB")


def _shims(directory: Path) -> set[int]:
    found = set()
    for pid in filter(str.isdigit, os.listdir("/proc")):
        try:
            is_shim = Path(f"/proc/{pid}/comm").read_text().strip() == SHIM_NAME
            if is_shim and bytes(directory) in Path(f"/proc/{pid}/cmdline").read_bytes():
                found.add(int(pid))
        except OSError:
            continue
    return found


def _pss_mib(pid: int) -> float:
    """Needs root, because a shim is not dumpable."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024


if __name__ == "__main__":
    figures.main("jobs", __doc__, [sweeps, memory] if os.geteuid() == 0 else [sweeps])
