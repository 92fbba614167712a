"""`make bench NAME=hostile-user`: one user exhausts every quota and keeps requesting more while another user works.

The cluster has two schedulers and a worker. The hostile user fills the quotas for shapes, unfinished tasks, schedules
and the file store, and then repeats the rejected requests in a tight loop. Meanwhile the other user repeatedly submits
a task, adds a schedule and submits a task with a new file. Each of these must take less than a second, and the leader
must not change. Needs root, to act as two users.
"""

import argparse
import hashlib
import json
import multiprocessing
import os
import pwd
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path

from bench import figures
from bench.ceilings import median
from bench.figures import Figure
from taskd.client import Client
from taskd.util.system.paths import files_socket
from tests.support.cluster import Daemon, UnixConnection
from tests.support.other_user import as_other_user
from tests.support.replicas import replicas, replication

HOSTILE = "nobody"
OTHER = "daemon"
RESPONSE_S_MAX = 1.0
RESPONSE_TIMEOUT_S = 120.0
PAUSE_S = 0.1  # Between two rounds of the other user.
SENT_BYTES = 1 << 20
TASK = {"argv": ["true"]}
UNSATISFIABLE_TASK = {**TASK, "constraints": ["rack=0"]}  # No worker has this label, so the task stays queued.
RARE_SCHEDULE = {"tasks": TASK, "cron": "* * */28 2 6#5"}  # Its next run is years away and slow to compute.
_fork = multiprocessing.get_context("fork")

# -- The hostile user --------------------------------------------------------------------------------------------------

# Sends one request, given a unique number and the amount to request. Returns the error code.
Attack = Callable[[Daemon, int, int], str]


def send(socket: Path, method: str, path: str, body: bytes) -> str:
    """Send a request and return its error code, or "" if it was accepted."""
    with closing(UnixConnection(socket, RESPONSE_TIMEOUT_S)) as connection:
        with suppress(BrokenPipeError, ConnectionResetError):  # An upload can be rejected before it is read.
            connection.request(method, path, body)
        response = connection.getresponse()
        response_body = response.read()
    return "" if response.status == 200 else str(json.loads(response_body)["error"]["code"])


def add_shapes(leader: Daemon, number: int, amount: int) -> str:
    tasks = [
        {**TASK, "constraints": [f"rack={number * position}", f"row!={number}"]} for position in range(1, amount + 1)
    ]
    return send(leader.socket, "POST", "/v1/tasks", json.dumps(tasks).encode())


def add_tasks(leader: Daemon, number: int, amount: int) -> str:
    return send(leader.socket, "POST", "/v1/tasks", json.dumps([UNSATISFIABLE_TASK] * amount).encode())


def add_schedule(leader: Daemon, number: int, amount: int) -> str:
    """Add a schedule. Every second one is removed again, which leaves deleted rows."""
    path = f"/v1/schedules/rare{number}"
    error = send(leader.socket, "PUT", path, json.dumps(RARE_SCHEDULE).encode())
    if number % 2 and not error:
        send(leader.socket, "DELETE", path, b"")
    return error


def add_file(leader: Daemon, number: int, amount: int) -> str:
    data = number.to_bytes(8) + bytes(amount)
    return send(Path(files_socket(str(leader.socket))), "PUT", f"/v1/files/{hashlib.sha256(data).hexdigest()}", data)


# Each attack, its initial amount, and the error code for an exhausted quota.
ATTACKS: dict[str, tuple[Attack, int, str]] = {
    "shapes": (add_shapes, 1000, "overloaded"),
    "tasks": (add_tasks, 50_000, "overloaded"),
    "schedules": (add_schedule, 1, "disk_full"),
    "bytes of files": (add_file, 8 << 20, "disk_full"),
}


def fill_quota(leader: Daemon, attack: Attack, amount: int, quota_error: str) -> int:
    """Request decreasing amounts until nothing more is accepted. Return the total accepted."""
    accepted = 0
    numbers = count(1)
    while amount:
        error = attack(leader, next(numbers), amount)
        if not error:
            accepted += amount
        elif error == quota_error:
            amount //= 10
        elif error != "rate_limited":
            raise RuntimeError(f"{attack.__name__} failed with {error}")
    return accepted


def hammer(leader: Daemon, name: str, seconds: float, reports: multiprocessing.SimpleQueue[str]) -> None:
    """Repeat an attack's largest request for `seconds`, and report the response counts."""
    attack, amount, _ = ATTACKS[name]
    numbers = count(1_000_000)
    errors: Counter[str] = Counter()
    deadline = time.monotonic() + seconds
    try:
        with as_other_user(pwd.getpwnam(HOSTILE).pw_uid):
            while time.monotonic() < deadline:
                errors[attack(leader, next(numbers), amount) or "accepted"] += 1
    finally:
        reports.put(f"{name}: {dict(errors)}")


@contextmanager
def hammering(leader: Daemon, seconds: float) -> Iterator[None]:
    """Run each attack in a separate process. Raise RuntimeError if any of them fails."""
    reports: multiprocessing.SimpleQueue[str] = _fork.SimpleQueue()
    processes = [_fork.Process(target=hammer, args=(leader, name, seconds, reports), daemon=True) for name in ATTACKS]
    for process in processes:
        process.start()
    yield
    for process in processes:
        process.join()
        print(f"responses to requests for more {reports.get()}")
    if any(process.exitcode for process in processes):
        raise RuntimeError("an attack exited early")


# -- The other user ----------------------------------------------------------------------------------------------------


def run_other_user(leader: Daemon, file: Path, seconds: float) -> dict[str, list[float]]:
    """Return the other user's request latencies by kind of request. Raise if a request or task fails."""
    times: dict[str, list[float]] = {"submission": [], "schedule": [], "submission with --send of 1 MiB": []}
    submissions, schedules, file_submissions = times.values()
    deadline = time.monotonic() + seconds
    with as_other_user(pwd.getpwnam(OTHER).pw_uid), Client(str(leader.socket)) as client:
        while time.monotonic() < deadline:
            submissions.append(figures.time_call(leader.submit, TASK))
            schedules.append(figures.time_call(leader.ok, "PUT", "/v1/schedules/mine", {"tasks": TASK, "every": 3600}))
            file.write_bytes(os.urandom(SENT_BYTES))
            started_at = time.perf_counter()
            task = client.submit_command(["test", "-s", file.name], send=[file])
            file_submissions.append(time.perf_counter() - started_at)
            assert leader.wait([task.id])[task.id]["state"] == "succeeded"
            time.sleep(PAUSE_S)
    return times


def measure(directory: Path, options: argparse.Namespace) -> tuple[list[Figure], list[str]]:
    """Run the benchmark. Return its figures and a message for each failed check."""
    settings = {
        "TASKD_API_SOCKET_MODE": "0666",
        "TASKD_SCHEDULER_QUEUED_MAX": str(options.queued_max),
        "TASKD_NODE_FILES_MAX": "1GiB",
        "TASKD_WORKER_TASK_USER": HOSTILE,  # Otherwise a worker that is root runs only the commands of root.
        "TASKD_WORKER_HANDLERS": "",
    }
    file = directory / "data"
    file.touch()
    file.chmod(0o666)
    with replicas(directory, 2, 1, env=settings) as lab:
        leader = lab.schedulers[0]
        leader.home.chmod(0o711)  # The sockets are inside.
        run_other_user(leader, file, PAUSE_S)  # The first file starts the file servers.
        baseline = run_other_user(leader, file, 2.0)
        with as_other_user(pwd.getpwnam(HOSTILE).pw_uid):
            leader.submit(UNSATISFIABLE_TASK)  # This shape must exist before the shape quota is exhausted.
            for name, attack in ATTACKS.items():
                print(f"the hostile user got {fill_quota(leader, *attack):,} {name}", flush=True)
        with hammering(leader, options.seconds):
            attacked = run_other_user(leader, file, options.seconds)
        views = [node.ok("GET", "/v1/cluster") for node in lab.schedulers]
        print(f"the standby is {replication(leader, 2)}; load: {os.getloadavg()}")
    is_unchanged = all((view["leader"], view["term"]) == (1, 1) for view in views)
    print(f"the term has {'not ' if is_unchanged else ''}changed")
    failures = [] if is_unchanged else [f"the leader changed: it is {views[0]['leader']} in term {views[0]['term']}"]
    results = [Figure("rounds of the other user", len(attacked["submission"]), "")]
    for name, samples in attacked.items():
        results.append(Figure(f"{name}, p50", median(samples) * 1e3, "ms", median(baseline[name]) * 1e3, "baseline"))
        results.append(Figure(f"{name}, longest", max(samples) * 1e3, "ms", max(baseline[name]) * 1e3, "baseline"))
        if max(samples) > RESPONSE_S_MAX:
            failures.append(f"a {name} took {max(samples):.2f} s: at most {RESPONSE_S_MAX:.0f} s is allowed")
    return results, failures


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.hostile_user", description=__doc__)
    parser.add_argument("--seconds", type=float, default=20.0, help="how long the other user works (default 20)")
    parser.add_argument("--queued-max", type=int, default=1_000_000, help="[scheduler] queued_max (default 1000000)")
    parser.add_argument("--json", type=Path, default=figures.RESULTS / "hostile_user.json", help="output file")
    options = parser.parse_args()
    if os.geteuid() != 0:
        parser.error("this benchmark needs root, to act as two users")
    with tempfile.TemporaryDirectory(prefix="taskd-hostile-") as directory:
        Path(directory).chmod(0o755)  # For both users.
        results, failures = measure(Path(directory), options)
    figures.print_table("Another user, while one user exhausts every quota", results)
    figures.save_json(results, options.json)
    for text in failures:
        print(f"FAILED: {text}")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
