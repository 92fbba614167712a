"""`make bench NAME=release`: measures every figure of docs/explanation/performance.md, and regenerates that page.

It takes a quarter of an hour on an idle machine, and needs root and the programs of `.ci/setup --all`. The text of the
page is in release.md.in. The measurements are shorter runs of the other benchmarks.
"""

import argparse
import os
import platform
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from datetime import date
from pathlib import Path
from statistics import median
from typing import NamedTuple

import matplotlib.pyplot as plt

from bench import ceilings, client, data, depth, fleet, jobs, links, scale, services, takeover, versus_celery, workloads
from bench.figures import Figure, format_value, time_call
from bench.run import HANDLERS, NOOP
from taskd import Executor
from taskd.version import VERSION
from tests.support.cluster import cluster
from tests.support.lan import lan_skip_reason

ROOT = Path(__file__).parents[1]
TEMPLATE = Path(__file__).with_suffix(".md.in")
PAGE = ROOT / "docs/explanation/performance.md"
PICTURE = ROOT / "docs/performance.svg"
ROUNDS = 3
SLOTS = 2
SCRIPTS = 300
FUNCTION_CALLS = 4000
BACKGROUND_TASKS = 4000
SMALL_FILES = 20_000
WORKER_COUNTS = (10, 100, 1000)
REAL_WORKERS = 60  # An idle worker uses up to 1 % of a slow core, so twice as many can saturate a small machine.
QUEUE_LENGTHS = (10_000, 100_000, 1_000_000)
LEADER_FAILURES = 3
SINGLE_CALLS = 500
STORED = {
    services.DIRECT: "nothing",
    "HAProxy": "nothing",
    "taskd": "each task, its attempts and its result",
    "taskd with a standby": "the same, on two schedulers",
    "Gearman": "each job until it is done; no result",
}


class Job(NamedTuple):
    """The same work, timed on taskd and on the standard tool for it."""

    name: str
    tool: str
    taskd_s: float
    tool_s: float

    @classmethod
    def of(cls, name: str, tool: str, figure: Figure) -> Job:
        assert figure.ceiling is not None
        return cls(name, tool, figure.value, figure.ceiling)

    @property
    def ratio(self) -> float:
        return self.taskd_s / self.tool_s


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    if reason := lan_skip_reason():
        sys.exit(reason)
    with temporary_directory() as directory:
        service_jobs = services.time_alternatives(directory, 1.0)
    measured = [
        Job(f"PHP service: {name}", services.DIRECT, seconds_by_tool["taskd"], seconds_by_tool[services.DIRECT])
        for name, seconds_by_tool in service_jobs.items()
    ]
    for measure in (background_tasks, functions, scripts, small_files, slow_links):
        for job in measure():
            print(job, flush=True)
            measured.append(job)
    measured.sort(key=lambda job: job.ratio)
    page = TEMPLATE.read_text().format(
        version=VERSION,
        date=date.today(),
        cores=os.cpu_count(),
        python=platform.python_version(),
        service_jobs=" | ".join(service_jobs),
        services="".join(service_rows(service_jobs)),
        **single_call(),
        jobs="".join(map(job_row, measured)),
        failover="".join(failover_rows()),
        workers="".join(worker_rows()),
        queue="".join(queue_rows()),
        fleet="".join(fleet_rows()),
    )
    PAGE.write_text(page)
    subprocess.run([sys.executable, "-m", "mdformat", PAGE], check=True)
    draw_chart(measured)


# -- Jobs compared with standard tools ---------------------------------------------------------------------------------


def background_tasks() -> Iterator[Job]:
    fraction = BACKGROUND_TASKS / (versus_celery.SUBMITTERS * versus_celery.CALLS)
    with temporary_directory() as directory:
        *_, taskd_rate = versus_celery.noops(directory, fraction)
        *_, celery_rate = versus_celery.celery_noops(directory, fraction)
    name = f"{BACKGROUND_TASKS:,} empty tasks from {versus_celery.SUBMITTERS} web processes"
    yield Job(name, "Celery with Redis", BACKGROUND_TASKS / taskd_rate.value, BACKGROUND_TASKS / celery_rate.value)


def functions() -> Iterator[Job]:
    def run(pool: Executor | ProcessPoolExecutor) -> None:
        list(pool.map(spin, range(FUNCTION_CALLS)))

    with temporary_directory() as directory, ProcessPoolExecutor(SLOTS) as local:
        run(local)  # This forks, so it must precede our Executor's threads.
        with (
            cluster(directory, env={**HANDLERS, "TASKD_WORKER_SLOTS": str(SLOTS)}) as lab,
            Executor(socket=lab.head.socket, python=sys.executable, ship=False) as remote,
        ):
            run(remote)
            timings = [(time_call(run, remote), time_call(run, local)) for _ in range(ROUNDS)]
    yield median_job(f"{FUNCTION_CALLS:,} Python calls, 1 ms each", "ProcessPoolExecutor", timings)


def spin(_: object) -> None:
    """Busy-loop for a millisecond. Functions in the main module are sent by value, so workers need not import it."""
    end_at = time.perf_counter() + 0.001
    while time.perf_counter() < end_at:
        pass


def scripts() -> Iterator[Job]:
    with temporary_directory() as directory, workloads.run_cluster(directory) as work:
        work.sweep_with_files(10)
        for name, sweep in (("without files", work.sweep), ("with files in and out", work.sweep_with_files)):
            timings = [
                (time_call(sweep, SCRIPTS), time_call(work.sweep_with_xargs, SCRIPTS)) for _ in range(jobs.ROUNDS)
            ]
            yield median_job(f"{SCRIPTS} one-line scripts, {name}", "xargs", timings)


def small_files() -> Iterator[Job]:
    with temporary_directory() as directory:
        first, unchanged = data.first_and_unchanged(directory, SMALL_FILES, 8000)
    yield Job(f"{SMALL_FILES:,} files of 8 KB to a worker", "rsync", *first)
    yield Job(f"{SMALL_FILES:,} files of 8 KB, unchanged", "rsync", *unchanged)


def slow_links() -> Iterator[Job]:
    size = f"{links.DATA_BYTES // 10**6} MB"
    with links.testbed() as bed:
        name = f"LAN: convert {links.FILES} files of {links.FILE_BYTES // 10**6} MB"
        taskd_s = links.convert(bed, links.SUBMITTER)
        yield Job(name, "GNU parallel", taskd_s, links.convert_with_parallel(bed, links.SUBMITTER))
        sent, returned = links.send_and_fetch(bed, links.SUBMITTER)
        yield Job.of(f"LAN: {size} of data to a worker", "rsync", sent)
        yield Job.of(f"LAN: a result of {size} back", "rsync", returned)


def median_job(name: str, tool: str, timings: list[tuple[float, float]]) -> Job:
    """Build a Job from the medians of (taskd seconds, tool seconds) pairs."""
    taskd_s, tool_s = zip(*timings, strict=True)
    return Job(name, tool, median(taskd_s), median(tool_s))


# -- Tables and chart --------------------------------------------------------------------------------------------------


def service_rows(jobs: dict[str, dict[str, float]]) -> Iterator[str]:
    for tool, stored in STORED.items():
        times = (f"{format_value(it[tool])} s ({it[tool] / it[services.DIRECT]:.2f})" for it in jobs.values())
        yield table_row(tool, *times, stored)


def single_call() -> dict[str, str]:
    """Return the median milliseconds for one no-op Python task from submission to result, and for two disk syncs."""
    with temporary_directory() as directory, cluster(directory, env=HANDLERS) as lab:
        call_s = median(client.latencies_s(lab.head, NOOP, SINGLE_CALLS))
        sync_s = median(ceilings.fdatasync_s(directory))
    return {"call_ms": f"{call_s * 1000:.1f}", "syncs_ms": f"{2 * sync_s * 1000:.1f}"}


def job_row(job: Job) -> str:
    return table_row(
        job.name, f"{format_value(job.taskd_s)} s", f"{job.tool}: {format_value(job.tool_s)} s", f"{job.ratio:.1f}"
    )


def failover_rows() -> Iterator[str]:
    for measure, fault in ((takeover.kills, "killed"), (takeover.cuts, "cut off")):
        with temporary_directory() as directory:
            results = measure(directory, LEADER_FAILURES)
        longest_s = results[f"leader {fault}, answered again: max s"]
        lost = results[f"{measure.__name__}: lost"]
        accepted = results[f"{measure.__name__}: tasks answered"]
        yield table_row(f"{fault}, {LEADER_FAILURES} times", f"{longest_s:.2f} s", f"{lost} of {accepted:,}")


def worker_rows() -> Iterator[str]:
    for count in WORKER_COUNTS:
        with temporary_directory() as directory:
            results = scale.measure_connected(directory, count, 20_000)
        idle = f"{results['idle % of a core']:.1f} %"
        yield table_row(f"{count:,}", format_rate(results["tasks /s"]), idle, f"{results['scheduler RSS MiB']:.0f} MiB")


def queue_rows() -> Iterator[str]:
    """Yield a row per queue length. Runs are interleaved, so that changes in machine speed affect all queues."""
    with temporary_directory() as directory, ExitStack() as stack:
        queues = [
            stack.enter_context(closing(depth.Queue(directory / str(length), length))) for length in QUEUE_LENGTHS
        ]
        timings = [{queue: queue.measure_throughput() for queue in queues} for _ in range(ROUNDS)]
    for queue in queues:
        per_s = median(rates[queue] for rates in timings)
        restart = f"{queue.figures['restart to leading s']:.1f} s"
        yield table_row(f"{queue.depth:,}", format_rate(per_s), restart, f"{queue.figures['RSS MiB, queued']:.0f} MiB")


def fleet_rows() -> Iterator[str]:
    with temporary_directory() as directory:
        for figure in fleet.fleet(directory, REAL_WORKERS / fleet.WORKERS):
            yield table_row(figure.name, f"{figure.value:.0f} {figure.unit}")


def table_row(*cells: str) -> str:
    """Return a Markdown table row, and print it to show progress."""
    line = f"| {' | '.join(cells)} |"
    print(line, flush=True)
    return f"{line}\n"


def format_rate(per_s: float) -> str:
    return f"{round(per_s, -2):,.0f}"


def draw_chart(measured: list[Job]) -> None:
    plt.rcParams["svg.fonttype"] = "none"
    picture, axes = plt.subplots(figsize=(9, 4), layout="constrained")
    bars = axes.barh([job.name for job in measured], [job.ratio for job in measured], color="#4c78a8")
    axes.bar_label(bars, [f"{job.ratio:.1f} \N{MULTIPLICATION SIGN} {job.tool}" for job in measured], padding=4)
    axes.axvline(1, color="gray", linewidth=0.5, zorder=0)
    axes.invert_yaxis()
    axes.margins(x=0.2)
    axes.spines[["top", "right"]].set_visible(False)
    axes.set_xlabel("taskd's time, relative to the usual tool (shorter is faster)")
    picture.savefig(PICTURE, metadata={"Date": None})


@contextmanager
def temporary_directory() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="taskd-bench-") as directory:
        yield Path(directory)


if __name__ == "__main__":
    main()
