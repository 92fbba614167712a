"""`make bench NAME=jobs`: realistic jobs, compared with the same work without taskd in the same run."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from subprocess import DEVNULL, PIPE

from bench import figures, workloads
from bench.figures import Figure, time_call
from taskd.worker.supervisor.shim.process import SHIM_NAME
from tests.support.cluster import eventually

ROUNDS = 7
RUNNING = 40
DATA_MB = 500
ARRAY_TASKS = 8
INPUT_FILES = 2000
INPUT_BYTES = 1000
INPUT_ROUNDS = 3
READS_INPUT = '#!/bin/sh\nread -r word < "$1"\necho "$1 has $word, says process $$" > "result-${1#*/}"\n'
# Small results are inlined in the task's report. These go through the file store, which takes longer.
LARGE_RESULT = '#!/bin/sh\nexec head -c 100000 /dev/urandom > "result-$1.bin"\n'


def sweeps(directory: Path, scale: float) -> Iterator[Figure]:
    """Time sweeps of shell scripts end to end, alternating between taskd and xargs."""
    count = round(300 * scale)
    with workloads.run_cluster(directory) as jobs:
        jobs.sweep_with_files(10)  # Starts the file servers.
        for name, job, script in (
            ("with --send, --fetch, --wait", jobs.sweep_with_files, workloads.SCRIPT),
            ("that return 100 KB each", jobs.sweep_with_files, LARGE_RESULT),
            ("without files", jobs.sweep, workloads.SCRIPT),
        ):
            timings = [
                (time_call(job, count, script), time_call(jobs.sweep_with_xargs, count, script)) for _ in range(ROUNDS)
            ]
            took_s = median(taskd_s for taskd_s, _ in timings)
            ratio = median(taskd_s / xargs for taskd_s, xargs in timings)
            yield Figure(f"{count} scripts {name}", took_s, "s", took_s / ratio, "xargs")


def input_files(directory: Path, scale: float) -> Iterator[Figure]:
    """Compare a sweep with a new input file per task to one that sends only its script, in alternating runs."""
    count = round(INPUT_FILES * scale)
    options = "--each 'file=in/*' --send script.sh --send {file} --fetch 'result-*' --wait"
    with workloads.run_cluster(directory) as jobs:
        jobs.sweep_with_files(10)  # Starts the file servers.
        rates = []
        for round_index in range(INPUT_ROUNDS):
            inputs = directory / f"inputs-{round_index}"
            inputs.mkdir()
            for number in range(count):
                (inputs / f"{number}.txt").write_text(os.urandom(INPUT_BYTES // 2).hex() + "\n")
            line = f"mv {inputs} in && {workloads.TASKD} submit -q {options} -- ./script.sh {{file}}"
            with_inputs_s = time_call(jobs.shell, line, count, READS_INPUT)
            rates.append((count / with_inputs_s, count / time_call(jobs.sweep_with_files, count)))
        rate = median(with_inputs for with_inputs, _ in rates)
        ratio = median(with_inputs / plain for with_inputs, plain in rates)
        yield Figure(f"{count} scripts with an input file each", rate, "/s", rate / ratio, "the sweep with --send")


def project(directory: Path, scale: float) -> Iterator[Figure]:
    """Measure the time from editing a script to its first line of output, in a project with 500 MB of data."""
    root = directory / "project"
    (root / "data").mkdir(parents=True)
    (root / "requirements.txt").write_text("")  # An environment without packages needs no index.
    for number in range(round(DATA_MB * scale)):
        (root / f"data/{number}").write_bytes(os.urandom(10**6))
    with workloads.run_cluster(directory, slots=ARRAY_TASKS) as jobs:
        variables = {**jobs.environment, "XDG_CACHE_HOME": str(directory / "cache")}
        options = ["--project", "--data", "data"]

        def until_first_line(*command: str) -> float:
            (root / "train.py").write_text(f"import os; print({time.time()}, len(os.listdir('data')), flush=True)")
            started_at = time.perf_counter()
            with subprocess.Popen(command, cwd=root, env=variables, stdin=DEVNULL, stdout=PIPE, stderr=DEVNULL) as run:
                assert run.stdout is not None
                assert run.stdout.readline()
                return time.perf_counter() - started_at

        sweep = [workloads.TASKD, "submit", *options, "--array", f"1-{ARRAY_TASKS}", "--wait", "--", "sleep", "1"]
        subprocess.run(sweep, cwd=root, env=variables, capture_output=True, check=True)
        copies = len(list(directory.glob("worker*/worker/**/data/0")))
        yield Figure(f"copies of the data after {ARRAY_TASKS} tasks", copies, "", workloads.WORKERS, "workers")
        remote = (workloads.TASKD, "run", *options, "--", "python", "train.py")
        until_first_line(*remote)  # The data has now been unchanged for long enough that its digest is cached.
        extra_s = [until_first_line(*remote) - until_first_line(sys.executable, "train.py") for _ in range(ROUNDS)]
        yield Figure("from an edit to the first line: more than locally", median(extra_s), "s", 0.5, "goal")


def memory(directory: Path, _scale: float) -> Iterator[Figure]:
    """Measure the memory overhead of a running task: the PSS of its shim."""
    with workloads.run_cluster(directory, slots=RUNNING) as jobs:
        script = "echo 1/2 > $TASKD_PROGRESS_FILE; echo begun; touch result; sleep 1000"
        submit = f"{workloads.TASKD} submit --array 1-{RUNNING} --send script.sh --fetch result --cpus 0.001"
        before = _shim_pids(directory)
        jobs.shell(f"{submit} --memory 16MiB --shell '{script}'")
        eventually(lambda: sum(task.progress is not None for task in jobs.client.tasks(array="last")) >= RUNNING)
        shims = _shim_pids(directory) - before
        yield Figure("memory of a running task (PSS of its shim)", median(map(_pss_mib, shims)), "MiB")


def _shim_pids(directory: Path) -> set[int]:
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
    """Return a process's PSS. Needs root, because a shim is not dumpable."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("Pss:")) / 1024


if __name__ == "__main__":
    for_any_user = [sweeps, input_files, project]
    figures.main("jobs", __doc__, [*for_any_user, memory] if os.geteuid() == 0 else for_any_user)
