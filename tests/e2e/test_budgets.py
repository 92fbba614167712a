"""Per-task budgets for function calls and system calls. Timing is too noisy to catch regressions.

The budgets catch accidents, such as a loop over all workers for each task. Never duplicate a function's condition in
its caller to save a call. Raise the budget instead, and give the reason in the commit message. Run this file with `-rP`
to see the counts. tests/scheduler/test_prefetch.py limits the messages and commits of a burst.

The bulk budgets have more headroom, because a busy machine sends smaller batches, which cost more per task.
"""

import re
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

from tests.support.cluster import HANDLERS, Cluster, Daemon, eventually, free_port

ROLES = ("scheduler", "worker")
ENVIRONMENT = {"TASKD_NETWORK_MDNS": "false", "TASKD_WORKER_SLOTS": "4", "TASKD_WORKER_TASK_USER": "self"}
SINGLE_ROUNDS = 20
BULK_ROUNDS = 2
# A task that takes this long is always reported as started. For a shorter one, that depends on the machine's load.
REPORTED_S = 0.02
TASKS: dict[str, dict[str, Any]] = {
    "handler": {"type": "noop"},
    "service": {"type": "sleepy"},
    "command": {"argv": ["sleep", str(REPORTED_S)]},
}
# The number of these calls depends on timing.
UNCOUNTED_SYSTEM_CALLS = "/poll,/select,futex,brk,mmap,munmap,madvise"
# A shim is not dumpable, so an unprivileged strace shows the address of the command's path instead of the path.
COMMAND_EXEC = re.compile(rb'execve\((0x|"(/usr)?/bin/sleep")')


class SleepyService(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["Content-Length"]))
        time.sleep(REPORTED_S)
        self.wfile.write(b"HTTP/1.0 200 OK\r\nContent-Length: 1\r\n\r\n1")


@pytest.fixture(scope="module")
def service_url() -> Iterator[str]:
    with ThreadingHTTPServer(("127.0.0.1", 0), SleepyService) as server:
        thread = Thread(target=server.serve_forever)
        thread.start()
        yield f"http://127.0.0.1:{server.server_port}/"
        server.shutdown()
        thread.join()


@pytest.fixture(scope="module")
def counting(tmp_path_factory: pytest.TempPathFactory, service_url: str) -> Iterator[Cluster]:
    """A cluster in which each daemon counts its function calls in the file ROLE.calls."""
    address = f"127.0.0.1:{free_port()}"
    env = {**HANDLERS, **ENVIRONMENT, "PYTHONPATH": str(Path(__file__).parents[2])}
    with closing(Cluster(tmp_path_factory.mktemp("counting"))) as lab:
        for role, option in zip(ROLES, ("--listen", "--join"), strict=True):
            counter = lab.directory / f"{role}.calls"
            counter.write_bytes(bytes(8))
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(Daemon, "module", "tests.support.counting_daemon")
                patch.setattr(Daemon, "is_forked", False)
                lab.add(role, role, option, address, env={**env, "CALL_COUNT": str(counter)}).start()
        lab.daemons[1].ok("PUT", "/v1/node/services/sleepy", {"url": service_url})
        eventually(lambda: lab.head.ok("GET", "/v1/handlers")["handlers"])
        yield lab


@pytest.fixture(scope="module")
def traced(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster that logs the system calls of the worker and its descendants to the file `trace`."""
    if not shutil.which("strace") or subprocess.run(["strace", "true"], capture_output=True, check=False).returncode:
        pytest.skip("needs strace, and permission to trace a child process")
    address = f"127.0.0.1:{free_port()}"
    env = {**ENVIRONMENT, "PATH": "/usr/bin:/bin"}
    with closing(Cluster(tmp_path_factory.mktemp("traced"))) as lab:
        lab.add("scheduler", "scheduler", "--listen", address, env=env).start()
        options = ("--daemonize", "--follow-forks", f"--trace=!{UNCOUNTED_SYSTEM_CALLS}", "--signal=none", "-qq")
        strace = (shutil.which("strace") or "", *options, f"--output={lab.directory}/trace")
        worker = lab.add("worker", "worker", "--join", address, env=env, prefix=strace)
        worker.is_forked = False
        worker.start()
        # The file server's imports must not count. It answers the daemon's first ping once they are done.
        eventually(lambda: b"Pong" in (lab.directory / "trace").read_bytes(), 60)
        eventually(lambda: any("files" in (it.get("labels") or {}) for it in lab.head.ok("GET", "/v1/nodes")["nodes"]))
        yield lab


def costs_per_task(lab: Cluster, kind: str, count: int, read_counters: Callable[[], list[int]]) -> list[float]:
    """Submit batches of `count` tasks and return each counter's increase per task in a quiet round."""
    tasks = TASKS[kind] if count == 1 else [TASKS[kind]] * count
    rounds = []
    for _ in range(1 + (SINGLE_ROUNDS if count == 1 else BULK_ROUNDS)):
        before = read_counters()
        results = lab.head.ok("POST", "/v1/tasks?wait=60", tasks)["results"]
        assert [result["state"] for result in results] == ["succeeded"] * count
        rounds.append([(after - earlier) / count for earlier, after in zip(before, read_counters(), strict=True)])
    # The first round starts processes, and timers add to some of the others.
    costs = [statistics.quantiles(column, method="inclusive")[0] for column in zip(*rounds[1:], strict=True)]
    print(kind, count, costs)
    return costs


@pytest.mark.parametrize(
    ("kind", "count", "leader_budget", "worker_budget"),
    [
        ("handler", 1, 1100, 235),
        ("service", 1, 1380, 330),
        ("command", 1, 1380, 360),
        ("handler", 1000, 205, 45),
        ("service", 200, 360, 235),
        ("command", 100, 400, 305),
    ],
)
def test_python_function_calls_per_task_stay_within_budget(
    counting: Cluster, kind: str, count: int, leader_budget: int, worker_budget: int
) -> None:
    def calls() -> list[int]:
        return [int.from_bytes((counting.directory / f"{role}.calls").read_bytes(), sys.byteorder) for role in ROLES]

    leader, worker = costs_per_task(counting, kind, count, calls)
    assert leader <= leader_budget
    assert worker <= worker_budget


@pytest.mark.parametrize(("count", "budget"), [(1, 295), (40, 325)])
def test_system_calls_per_command_stay_within_budget(traced: Cluster, count: int, budget: int) -> None:
    """Counts the worker, its supervisor and its shims. The command's own calls depend on libc and are excluded."""
    commands = set()
    total = 0

    def system_calls() -> list[int]:
        nonlocal total
        for line in trace:
            pid, _, call = line.partition(b" ")
            if COMMAND_EXEC.search(call):
                commands.add(pid)
            total += pid not in commands and b"resumed>" not in call
        return [total]

    with (traced.directory / "trace").open("rb") as trace:
        (per_command,) = costs_per_task(traced, "command", count, system_calls)
    assert commands
    assert per_command <= budget
