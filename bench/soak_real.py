"""`make soak NAME=real`: the Debian package on four machines running systemd, for half an hour.

The worker `quiet` runs one long task with progress and files. The worker `busy` has 40 slots on a machine with few
CPUs, and two users keep them full of short tasks. On both, a terminal, a forwarded connection and `taskd exec` stay
open: idle until the end on `quiet`, and used every few seconds on `busy`. The worker `slow` has a slow link: its one
task downloads data for a third of the run, and uploads it for another third. On the worker `shared`, long training runs
save checkpoints and are preempted (soak_sharing.py).

The test checks that no attempt starts twice, every task has the right result, only training runs need a second attempt,
progress never stalls, the streams respond, nothing leaks, and no problem is ever reported.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from bench import soak_sharing
from tests.support.lan import Lan
from tests.support.machine import Machine, boot_skip_reason, debian_root

ROOT = Path(__file__).parents[1]
SLOTS = 40
STREAM_TASKS = 2  # On each worker: one with a terminal, and one with a port.
USERS = ("anna", "bert")
SWEEP_SIZE = 200
SWEEPS = 6  # Concurrent, so that the queue is never empty while one is being checked.
SAMPLE_S = 15.0
SLOW_BYTES_PER_S = 100_000
STARTS = "/srv/starts"  # Each attempt on the busy machine appends its fencing token.

LONG_TASK = """#!/bin/sh
for step in $(seq "$1"); do
    echo "$step/$1 step" > "$TASKD_PROGRESS_FILE"
    echo "$step" >> result
    echo "step $step" > /dev/stderr
    mktemp > /dev/null
    sleep 1
done
"""
# Computes for about 50 ms. Every tenth result is too large for a report and goes through the file store.
SHORT_TASK = f"""#!/bin/bash
echo "$TASKD_FENCE" >> {STARTS}
exec > >(tee "result-$1")
for ((count = 0; count < 10000; count++)); do :; done
echo "$1 $count"
if (($1 % 10 == 0)); then head -c 20000 /dev/urandom > "result-$1.bin"; fi
"""
# Prints the processes, descriptors, directories and kilobytes of the supervisor and the worker.
MEASURE = """
supervisor=$(systemctl show taskd-tasks -p MainPID --value); worker=$(systemctl show taskd@worker -p MainPID --value)
grep -lsE "^Uid:.($(grep ^taskd-task /etc/passwd | cut -d: -f3 | paste -sd'|'))[^0-9]" /proc/[0-9]*/status | wc -l
ls /proc/$supervisor/fd /proc/$worker/fd | wc -l
ls /var/lib/taskd-tasks/tasks /var/lib/taskd/worker/running | grep -v -e - | grep -c '^[0-9]'
sed -n 's/^VmRSS:[^0-9]*\\([0-9]*\\).*/\\1/p' /proc/$supervisor/status
"""


class Usage(NamedTuple):
    """Resource usage that must not grow on a machine."""

    task_processes: int
    descriptors: int
    task_files: int
    supervisor_kib: int

    @classmethod
    def of(cls, machine: Machine) -> Usage:
        return cls(*map(int, machine.run(MEASURE, check=False).split()))


def install(machine: Machine, name: str, slots: int, gpus: int = 0) -> None:
    """Install the package, and name the node."""
    machine.run("dpkg -i /mnt/*.deb")
    settings = {"name": f'"{name}"', "labels": f'{{ {name} = "yes" }}', "slots": slots, "cpus": slots, "gpus": gpus}
    settings["preemption"] = "true"
    for key, value in settings.items():
        machine.run(f"sed -i 's/^#{key} = .*/{key} = {value}/' /etc/taskd/taskd.toml")


def start_cluster(quiet: Machine, busy: Machine, slow: Machine, shared: Machine) -> None:
    install(quiet, "quiet", 1 + STREAM_TASKS)
    install(busy, "busy", SLOTS + STREAM_TASKS)
    install(slow, "slow", 1)
    install(shared, "shared", soak_sharing.GPUS + 1, soak_sharing.GPUS)
    quiet.run("systemctl start taskd@scheduler && systemctl start taskd@worker")
    key = quiet.run("taskd key show --role worker | grep ^taskd")
    for machine in (busy, slow, shared):
        machine.run(f"echo '{key}' | taskd key import && systemctl start taskd@worker")
    busy.run(f"install -m 666 /dev/null {STARTS}")
    for user in (*USERS, soak_sharing.TRAINING_USER, soak_sharing.COMPETING_USER):
        quiet.run(f"useradd --create-home --groups taskd {user}")
    for name in ("quiet", "busy", "shared"):  # Start the file servers before measuring anything.
        quiet.run(f"cd /tmp && taskd run --constraint {name} --send /mnt/short.sh --fetch out -- cp /bin/sh out")


def sweep_until(quiet: Machine, user: str, directory: str, stop: threading.Event) -> int:
    """Run sweeps sequentially until `stop` is set, check their results, and return the number of tasks."""
    options = f"--array 1-{SWEEP_SIZE} --constraint busy --send /mnt/short.sh --fetch 'result-*' --timeout 10m"
    expected = [f"{number} 10000" for number in range(1, SWEEP_SIZE + 1)]
    count = 0
    while not stop.is_set():
        quiet.run(f"install -d -o {user} {directory}")
        submit = f"cd {directory} && runuser -u {user} -- taskd submit -q {options} -- ./short.sh {{}}"
        array = quiet.run(submit)
        quiet.until(f"taskd wait -q --timeout 60s {array}; test $? != 124", timeout_s=1200)
        quiet.run(f"cd {directory} && taskd wait -q {array} && runuser -u {user} -- taskd fetch {array}")
        lines = quiet.run(f"cd {directory} && for n in $(seq {SWEEP_SIZE}); do cat result-$n; done").splitlines()
        assert lines == expected, [line for line in expected if line not in lines]
        assert quiet.run(f"cat {directory}/*.bin | wc -c && rm -r {directory}") == str(SWEEP_SIZE // 10 * 20000)
        count += SWEEP_SIZE
    return count


def start_slow_transfer(quiet: Machine, seconds: int) -> str:
    """Submit a task whose file takes `seconds` each way over the slow link, and return its ID."""
    quiet.run(f"mkdir -p /srv/slow/data && head -c {seconds * SLOW_BYTES_PER_S} /dev/urandom > /srv/slow/data/large")
    return quiet.run("cd /srv/slow && taskd submit -q --constraint slow --data data --fetch copy -- cp data/large copy")


def check_slow_transfer(quiet: Machine, task: str) -> None:
    quiet.run(f"cd /srv/slow && taskd wait -q --timeout 60s {task} && taskd fetch {task} && cmp data/large copy")
    detail = json.loads(quiet.run(f"taskd show --json {task}"))
    assert [attempt["outcome"] for attempt in detail["attempts"]] == ["ok"], detail["attempts"]
    print(f"slow: the file's round trip took {detail['finished'] - detail['submitted']:.0f} s")


def open_streams(quiet: Machine, node: str, pause_s: float, seconds: int) -> None:
    """Start soak_streams.py for one worker, and wait until its streams are open."""
    program = f"python3 /mnt/soak_streams.py {node} {pause_s} {int(seconds // pause_s)}"
    log = f"/srv/streams-{node}"
    quiet.run(f"systemd-run --unit streams-{node} --uid {USERS[0]} -p StandardOutput=file:{log} {program}")
    assert quiet.until(f"grep . {log}") == "open", quiet.run(f"cat {log}")


def check_streams(quiet: Machine, node: str) -> None:
    quiet.until(f"! systemctl is-active streams-{node}", timeout_s=600)
    report = quiet.run(f"cat /srv/streams-{node}")
    assert report.startswith("open\nslowest responses"), report
    print(f"{node}: {report.splitlines()[-1]}")


def monitor(quiet: Machine, busy: Machine, task: str, sweeps: list[Future[int]], deadline: float) -> None:
    """Print resource usage periodically. Raise as soon as a sweep or stream fails, or the long task stalls."""
    last_fraction = 0.0
    while time.monotonic() + SAMPLE_S < deadline:
        time.sleep(SAMPLE_S)
        for sweep in filter(Future.done, sweeps):
            sweep.result()
        states = quiet.run("systemctl is-failed streams-quiet streams-busy", check=False)
        assert "failed" not in states, quiet.run("tail -n 50 /srv/streams-*")
        fraction = json.loads(quiet.run(f"taskd show --json {task}"))["progress"]["fraction"]
        assert fraction > last_fraction, f"progress stalled at {fraction}"
        last_fraction = fraction
        load = Path("/proc/loadavg").read_text().split()[0]
        print(
            f"{fraction:4.0%}  load {load:>5}  quiet {tuple(Usage.of(quiet))}  busy {tuple(Usage.of(busy))}", flush=True
        )


def idle_usage(machine: Machine) -> Usage:
    """Return the machine's usage once its last idle shim has exited."""
    machine.until('test -z "$(ls /var/lib/taskd-tasks/tasks | grep -v -e -)"')  # Retained directories have a hyphen.
    time.sleep(1.0)
    return Usage.of(machine)


def logged_problems(leader: Machine) -> list[str]:
    """Return the scheduler's log lines that report a new problem."""
    return leader.run("journalctl -u taskd@scheduler -o cat | grep 'problem began'", check=False).splitlines()


def soak(quiet: Machine, busy: Machine, slow: Machine, shared: Machine, seconds: int) -> None:
    start_cluster(quiet, busy, slow, shared)
    initial_problems = logged_problems(quiet)  # Legitimate: no worker was connected yet.
    before = [idle_usage(machine) for machine in (quiet, busy, shared)]
    print("columns:", ", ".join(Usage._fields))
    open_streams(quiet, "quiet", seconds, seconds)
    open_streams(quiet, "busy", SAMPLE_S, seconds)
    deadline = time.monotonic() + seconds
    task = quiet.run(f"taskd submit -q --constraint quiet --send /mnt/long.sh --fetch result -- ./long.sh {seconds}")
    transfer = start_slow_transfer(quiet, seconds // 3)
    stop = threading.Event()
    with ThreadPoolExecutor(SWEEPS + 1) as pool:
        sharing = pool.submit(soak_sharing.share_gpus, quiet, shared, stop)
        sweeps = [pool.submit(sweep_until, quiet, USERS[n % 2], f"/srv/sweep{n}", stop) for n in range(SWEEPS)]
        try:
            monitor(quiet, busy, task, [*sweeps, sharing], deadline)
        finally:
            stop.set()
        count = sum(sweep.result() for sweep in sweeps)
        assert sharing.result() or seconds < soak_sharing.PREEMPTED_WITHIN_S, "no training run was preempted"

    quiet.until(f"taskd wait -q --timeout 60s {task}", timeout_s=seconds)
    check_slow_transfer(quiet, transfer)
    check_streams(quiet, "quiet")
    check_streams(quiet, "busy")
    steps = range(1, seconds + 1)
    assert quiet.run(f"cd /tmp && taskd fetch {task} > /dev/null && cat result").split() == [*map(str, steps)]
    assert quiet.run(f"taskd logs {task} 2>&1").splitlines() == [f"step {step}" for step in steps]
    assert quiet.run("taskd run --constraint quiet -- echo still there") == "still there"
    starts = Counter(busy.run(f"cat {STARTS}").split())
    assert max(starts.values()) == 1, f"attempts started twice: {starts.most_common(3)}"
    assert len(starts) == count, f"{count} tasks needed {len(starts)} attempts"
    for machine, first in zip((quiet, busy, shared), before, strict=True):
        last = idle_usage(machine)
        print(f"before {first}\nafter  {last}")
        assert (last.task_processes, last.task_files) == (0, 0)
        assert last.descriptors <= first.descriptors + 2
        assert last.supervisor_kib < first.supervisor_kib + 4096
        assert "Traceback" not in machine.run("journalctl -u 'taskd*' -o cat")
    new_problems = logged_problems(quiet)[len(initial_problems) :]
    assert not new_problems, f"false alarms: {new_problems}"
    print(f"passed: one task of {seconds} steps, {count:,} short tasks that each started once, and no problem")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.soak_real", description=__doc__)
    parser.add_argument("--minutes", type=float, default=30.0, help="how long (default 30)")
    options = parser.parse_args()
    root = boot_skip_reason() or debian_root()
    if isinstance(root, str):
        sys.exit(root)
    with tempfile.TemporaryDirectory(prefix="taskd-soak-") as directory, ExitStack() as stack:
        shared = Path(directory, "shared")
        package = ["packaging/deb.py", "--program", "dist/taskd-folder", "--output", str(shared), "--compression=none"]
        subprocess.run([sys.executable, *package], cwd=ROOT, check=True)
        for name, script in (("long.sh", LONG_TASK), ("short.sh", SHORT_TASK), ("train.py", soak_sharing.TRAINING)):
            (shared / name).write_text(script)
            (shared / name).chmod(0o755)
        shutil.copy(ROOT / "bench/soak_streams.py", shared)
        lan = Lan(4)
        stack.callback(lan.down)
        lan.up()
        lan.limit(3, SLOW_BYTES_PER_S)
        lan.limit_download(3, SLOW_BYTES_PER_S)
        machines = []
        for number, name in enumerate(("quiet", "busy", "slow", "shared"), start=1):
            machines.append(Machine(root, shared, name, lan.host(number)))
            stack.callback(machines[-1].power_off)
        soak(machines[0], machines[1], machines[2], machines[3], round(options.minutes * 60))


if __name__ == "__main__":
    main()
