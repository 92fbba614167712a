"""Fuzz real daemons with a hostile task process (hostile_process.py) or a hostile HTTP service.

The worker must stay in service, the standby must stay in sync, and another user's tasks must succeed. For more seeds:
FUZZ_SEEDS=1000 pytest -m slow tests/attacks/test_hostile_processes.py
"""

import asyncio
import contextlib
import gzip
import json
import os
import socketserver
import sys
import threading
import uuid
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from taskd.core.tasks.spec import HttpCall, TaskSpec
from taskd.util.system import subprograms
from taskd.worker.runner.base import WorkerContext
from taskd.worker.runner.http_processes import CallsAsTaskUser
from tests.attacks import hostile_process
from tests.attacks.hostile_process import ACTIONS, SIZES, any_json
from tests.support.cluster import Daemon, eventually
from tests.support.other_user import as_other_user
from tests.support.replicas import Replicas, replication
from tests.support.runner_harness import new_key, supervisor_client, traversable_directory

ROOT = Path(__file__).parents[2]
SEEDS = int(os.environ.get("FUZZ_SEEDS", 2 * len(ACTIONS)))
KINDS = ("command", "function", "handler", "concurrent handler", "http")
SLOTS = 4
SETTINGS = {
    "TASKD_WORKER_HANDLERS": "tests.attacks.hostile_process",
    "TASKD_WORKER_HANDLER_PATH": str(ROOT),
    "TASKD_WORKER_HANDLER_PROCESSES": "2",
    "TASKD_WORKER_SLOTS": str(SLOTS + 2),
    "TASKD_WORKER_TASK_USER": "self",
    "TASKD_API_SOCKET_MODE": "0666",
}
DESCRIPTORS_MAX = 200
RSS_KIB_MAX = 512 << 10


class HostileService(socketserver.StreamRequestHandler):
    """Sends a random response, seeded by the request path."""

    def handle(self) -> None:
        random = Random(int(self.rfile.readline().split()[1][1:]))
        status = random.choice((b"200", b"200", b"200", b"500", b"302", b"101", b"999", b"x"))
        body = random.choice((any_json(random), b'{"error":{"message":' + any_json(random) + b"}}"))
        headers = [b"Content-Type: " + random.choice((b"application/json", b"text/plain", b"text/x; charset=\xff"))]
        if random.random() < 0.2:
            body = gzip.compress(bytes(64 << 20), 1)
            headers.append(b"Content-Encoding: gzip")
        length = random.choice((len(body), len(body), len(body), -1, 1 << 60))
        headers.append(b"Content-Length: %d" % length)
        headers.append(random.choice((b"Location: /1", b"Location: \xff//[", b"X: " + b"x" * random.choice(SIZES))))
        with contextlib.suppress(OSError):
            self.wfile.write(b"HTTP/1.1 " + status + b" \x1b[2J\r\n" + b"\r\n".join(headers) + b"\r\n\r\n" + body)
            self.rfile.read()  # Hang until the worker closes the connection.


@pytest.fixture(scope="module")
def service() -> Iterator[str]:
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), HostileService) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{server.server_address[1]}"
        server.shutdown()


@pytest.fixture
def cluster() -> Iterator[Replicas]:
    with traversable_directory() as directory, contextlib.closing(Replicas(directory)) as replicas:
        replicas.build(2, 1, SETTINGS)
        replicas.schedulers[0].home.chmod(0o755)  # for the other user
        program = directory / "hostile"
        program.write_text(f"#!/bin/sh\nexec {sys.executable} {hostile_process.__file__}\n")
        program.chmod(0o755)
        yield replicas


def hostile_task(kind: str, seed: int, program: Path, service: str) -> dict[str, Any]:
    by_kind: dict[str, dict[str, Any]] = {
        "command": {"argv": [str(program)], "env": {"SEED": str(seed)}, "fetch": ["out*"]},
        "function": {
            "type": "python",
            "params": {"python": str(program), "executor": f"e{seed}"},
            "env": {"SEED": str(seed)},
        },
        "handler": {"type": "hostile", "params": {"seed": seed}},
        "concurrent handler": {"type": "hostile_at_once", "params": {"seed": seed}},
        "http": {"type": "http", "http": {"url": f"{service}/{seed}"}},
    }
    retries = {"retries": 1, "backoff": {"initial": 0.01}} if seed % 2 else {"on_lost": "fail"}
    return {**by_kind[kind], **retries, "name": f"{kind} {seed}", "timeout": 3, "grace": 0.1}


def as_another_user() -> contextlib.AbstractContextManager[None]:
    return as_other_user() if os.geteuid() == 0 else contextlib.nullcontext()


def wait_or_cancel(leader: Daemon, ids: list[str]) -> None:
    """Cancel tasks that do not finish: a handler can evade its time limit by pretending that its call never started."""
    finished = leader.ok("POST", "/v1/tasks/wait", {"ids": ids, "timeout": 30})["results"]
    if len(finished) < len(ids):
        leader.ok("POST", "/v1/tasks/cancel", {"ids": ids})
    leader.wait(ids)


def check_cluster_survives(cluster: Replicas, service: str, kind: str, seeds: range | list[int]) -> None:
    leader = cluster.schedulers[0]
    (worker,) = cluster.workers
    release = cluster.directory / "release"
    with as_another_user():
        (bystander,) = leader.submit({"shell": f"until test -e {release}; do sleep 0.2; done", "on_lost": "fail"})
    for first in range(0, len(seeds), SLOTS):
        tasks = [
            hostile_task(kind, seed, cluster.directory / "hostile", service) for seed in seeds[first : first + SLOTS]
        ]
        ids = leader.submit(*tasks)
        with as_another_user():
            (concurrent_task,) = leader.submit({"argv": ["true"], "on_lost": "fail"})
        assert leader.wait([concurrent_task])[concurrent_task]["state"] == "succeeded", tasks
        wait_or_cancel(leader, ids)
        for task_id in ids:
            leader.ok("GET", f"/v1/tasks/{task_id}")
    release.touch()
    with as_another_user():
        last = [bystander, *leader.submit({"type": "harmless"})]
    results = leader.wait(last)
    assert [end["state"] for end in results.values()] == ["succeeded"] * 2, json.dumps(results)
    for path in ("/v1/tasks", "/v1/failures", "/v1/usage"):
        leader.ok("GET", path)
    eventually(lambda: replication(leader, 2) == "in_sync")
    assert leader.log.read_text().count("worker registered") == 1
    for daemon in cluster.daemons:
        assert daemon.process is not None
        assert daemon.process.poll() is None
        assert not [line for line in daemon.log.read_text().splitlines() if " error " in line[:40] or "\x1b" in line]
        assert len(os.listdir(f"/proc/{daemon.process.pid}/fd")) < DESCRIPTORS_MAX
    assert worker.process is not None
    status = Path(f"/proc/{worker.process.pid}/status").read_text()
    assert int(status.partition("VmHWM:")[2].split()[0]) < RSS_KIB_MAX


@pytest.mark.timeout(120 + 10 * SEEDS)
@pytest.mark.parametrize("kind", [pytest.param(it, marks=[pytest.mark.queue] if it == "http" else []) for it in KINDS])
def test_hostile_process_cannot_harm_worker_or_other_users(cluster: Replicas, service: str, kind: str) -> None:
    check_cluster_survives(cluster, service, kind, range(SEEDS))


def test_hostile_python_function_task_cannot_hang_worker_or_exhaust_its_resources(
    cluster: Replicas, service: str
) -> None:
    acts = ("largest_response", "lingering_socket", "many_descriptors", "function_response")
    check_cluster_survives(
        cluster, service, "function", [seed for seed, act in enumerate(ACTIONS) if act.__name__ in acts]
    )


@pytest.mark.queue
@pytest.mark.timeout(120 + 2 * SEEDS)
async def test_compromised_http_helper_process_cannot_block_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The HTTP helper process is untrusted: it runs taskd's code, but as the same user as tasks."""
    context = WorkerContext(tmp_path, "", uuid.uuid4().hex)
    supervisor = supervisor_client(context)
    await supervisor.open()
    calls = CallsAsTaskUser(context, supervisor)
    try:
        for seed in range(SEEDS):
            command = [sys.executable, hostile_process.__file__, str(seed)]
            monkeypatch.setattr(subprograms, "command", lambda _program, command=command: command)
            spec = TaskSpec("http", owner=f"user{seed}", http=HttpCall("http://127.0.0.1/"))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(calls.call(new_key(), spec), 1.5)
        assert len(os.listdir("/proc/self/fd")) < DESCRIPTORS_MAX
    finally:
        exits = [process.exited for process in calls._processes]
        await calls.close()
        await asyncio.gather(*exits)  # A process that blocks its shim exits only once the supervisor notices.
        await supervisor.close()
