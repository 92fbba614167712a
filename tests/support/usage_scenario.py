"""A `taskd usage` scenario shared by both store backends."""

import json
import sys
from pathlib import Path

import pytest

from tests.support.cluster import eventually
from tests.support.replicas import Replicas

HOUR_S = 3600
GIB = 1 << 30
# Each attempt holds 400 MiB, computes, sleeps, and appends its own measurements to a file. Task 1 fails once. Times
# count from process start, and `_exit` skips any work after they are taken.
SELF_MEASURING_SCRIPT = """
import json, os, resource, sys, time
held = b"x" * (400 << 20)
while time.process_time() < 1:
    pass
time.sleep(6)
with open("/proc/self/stat") as file:
    started_s = int(file.read().split()[21]) / os.sysconf("SC_CLK_TCK")
peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
del held
measured = [time.clock_gettime(time.CLOCK_BOOTTIME) - started_s, time.process_time(), peak_bytes]
with open(sys.argv[1], "a") as file:
    file.write(json.dumps(measured) + "\\n")
os._exit(os.environ["TASKD_INDEX"] == "1" and os.environ["TASKD_ATTEMPT"] == "1")
"""
WORKER_ENV = {"TASKD_WORKER_CPUS": "4", "TASKD_WORKER_GPUS": "2", "TASKD_WORKER_MEMORY": "8GiB"}


def check_usage_across_failover(lab: Replicas, directory: Path) -> None:
    """Kill the leader while an array runs, and check the usage totals, also after the old leader returns."""
    first, second = lab.schedulers
    measurements = directory / "measured"
    task = {
        "argv": [sys.executable, "-S", "-c", SELF_MEASURING_SCRIPT, str(measurements)],
        "cpus": 1.5,
        "gpus": 1,
        "memory": "1GiB",
    }
    ids = first.submit({**task, "retries": 1, "array": {"numbers": "1-3"}})
    eventually(lambda: first.ok("GET", "/v1/usage")["total"]["attempts"] == 2)
    running = first.ok("GET", "/v1/usage")["total"]
    assert running["cpu_hours_reserved"] > 0
    assert running["cpu_hours_used"] is None
    first.kill()
    lab.wait_leader(2)
    assert second.wait(ids)[ids[0]]["state"] == "succeeded"

    attempts = [json.loads(line) for line in measurements.read_text().splitlines()]
    hours = sum(seconds for seconds, _, _ in attempts) / HOUR_S
    expected = {
        "cpu_hours_reserved": 1.5 * hours,
        "cpu_hours_used": sum(cpu_s for _, cpu_s, _ in attempts) / HOUR_S,
        "gpu_hours_reserved": hours,
        "memory_gib_hours_reserved": hours,
        "memory_gib_hours_used": sum(seconds * peak_bytes for seconds, _, peak_bytes in attempts) / GIB / HOUR_S,
    }
    total = lab.workers[0].ok("GET", "/v1/usage")["total"]
    print({name: f"{total[name] / value - 1:+.2%}" for name, value in expected.items()})
    assert (total["tasks"], total["attempts"], total["cpu_unknown_attempts"]) == (3, 4, 0)
    assert {name: total[name] for name in expected} == pytest.approx(expected, rel=0.02)

    first.start()
    lab.wait_until_converged()
    assert first.ok("GET", "/v1/usage")["total"] == total
