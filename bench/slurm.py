"""`make bench NAME=slurm`: many calls of sbatch, and squeue and sacct with 10,000 jobs or a million finished tasks."""

import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench import client, figures
from bench.ceilings import median
from bench.figures import Figure, time_call
from bench.run import HANDLERS, NOOP
from taskd.integrations.slurm.commands.sbatch import JobScript, build_job
from taskd.integrations.slurm.parser import OptionValues
from tests.support.cluster import Daemon, cluster
from tests.support.slurm_users import environment_at


def shell(line: str, environment: dict[str, str], directory: Path) -> list[str]:
    """Run a shell command and return its output lines."""
    return subprocess.check_output(["sh", "-ec", line], env=environment, cwd=directory, text=True).splitlines()


def numbers(directory: Path, scale: float) -> Iterator[Figure]:
    """Call sbatch in a loop on one node, then on four concurrently.

    The queue is paused, because in practice the jobs would run on other machines.
    """
    count, job_ids = 4 * int(250 * scale), list[str]()
    with cluster(directory, 3) as lab, ThreadPoolExecutor(4) as pool:
        lab.head.ok("PUT", "/v1/queues/default", {"paused": True})

        def loop(node: Daemon, calls: int) -> None:
            line = f"for n in $(seq {calls}); do sbatch --parsable --wrap true; done"
            job_ids.extend(shell(line, environment_at(node), directory))

        yield Figure(f"{count:,} calls of sbatch", time_call(loop, lab.head, count), "s")
        yield Figure(
            "  on four nodes concurrently", time_call(lambda: [*pool.map(loop, lab.daemons, [count // 4] * 4)]), "s"
        )
        assert len({*job_ids}) == 2 * count
        assert sorted(shell("squeue -h -o %i", environment_at(lab.head), directory)) == sorted(job_ids)


def long_lists(directory: Path, scale: float) -> Iterator[Figure]:
    """List and cancel 10,000 queued jobs. They are submitted in batches, because sbatch would take ten minutes."""
    task, _ = build_job(JobScript("", "wrap", ()), OptionValues(), {})
    with cluster(directory) as lab:
        environment = environment_at(lab.head)
        lab.head.ok("PUT", "/v1/queues/default", {"paused": True})
        for _ in range(max(1, int(10 * scale))):
            lab.head.ok("POST", "/v1/tasks", [task] * 1000)
        by_number = "sacct -nX -j $(squeue -h -o %i | head -n 1000 | paste -sd,)"
        for line in ("squeue -h", "sacct -nX", by_number, "scancel --me", "sacct -nX"):
            yield Figure(line, time_call(shell, line, environment, directory), "s")


def history(directory: Path, scale: float) -> Iterator[Figure]:
    """List ten jobs that finished before a million other tasks, and ten that finished after them."""
    jobs = "for n in $(seq 10); do sbatch --wait --wrap true; done"
    with cluster(directory, 2, env=HANDLERS) as lab:
        environment = environment_at(lab.head)
        shell(jobs, environment, directory)
        client.throughput(lab.head, NOOP, int(1e6 * scale))
        shell(jobs, environment, directory)
        for line in ("squeue -h -t all", "sacct -n", "sacct -n --name wrap"):
            took_s = median([time_call(shell, line, environment, directory) for _ in range(5)])
            yield Figure(f"{line}: {len(shell(line, environment, directory))} jobs", took_s, "s")


if __name__ == "__main__":
    figures.main("slurm", __doc__, [numbers, long_lists, history])
