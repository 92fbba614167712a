"""A schedule keeps running across failovers, and is paused when its owner loses access."""

import time
from itertools import pairwise
from pathlib import Path
from uuid import UUID

from taskd import Client
from taskd.api.server.https import certificate_fingerprint, ensure_self_signed_certificate
from taskd.api.server.tokens import TokenFile
from taskd.util.system.private_files import save_private
from tests.support.cluster import cluster, eventually, free_port
from tests.support.replicas import replicas


def test_schedule_fires_exactly_once_per_tick_across_failovers(tmp_path: Path) -> None:
    ran = tmp_path / "ran"

    def wait_for_runs(count: int) -> None:
        target = len(ran.read_text().split()) + count if ran.exists() else count
        eventually(lambda: ran.exists() and len(ran.read_text().split()) >= target)

    with replicas(tmp_path, 2, 1) as lab:
        (first, _), (worker,) = lab.schedulers, lab.workers
        task = {"name": "tick", "shell": f"echo $TASKD_TASK_ID >>{ran}"}
        worker.ok("PUT", "/v1/schedules/tick", {"tasks": task, "every": 1, "overlap": "allow"})
        wait_for_runs(2)
        first.kill()
        lab.wait_leader(2)
        wait_for_runs(2)
        first.start()
        lab.wait_leader(1)
        wait_for_runs(2)
        assert first.stop() == 0
        lab.wait_leader(2)
        wait_for_runs(2)
        worker.ok("DELETE", "/v1/schedules/tick")
        eventually(lambda: not worker.ok("GET", "/v1/tasks?state=unfinished")["tasks"])
        tasks = worker.ok("GET", "/v1/tasks?name=tick&limit=1000")["tasks"]
    ids = ran.read_text().split()
    assert sorted(ids) == sorted(task["id"] for task in tasks), "every run must start exactly once"
    timestamps_ms = sorted(UUID(task_id).int >> 80 for task_id in ids)
    assert {after - before for before, after in pairwise(timestamps_ms)} == {1000}


def test_schedule_is_paused_when_token_is_revoked_on_another_node(tmp_path: Path) -> None:
    port = free_port()
    tokens = TokenFile(tmp_path / "tokens-of-the-worker.json")
    secret = tokens.create("laptop", "ana", "user", time.time(), 0.0)
    fingerprint = certificate_fingerprint(ensure_self_signed_certificate(tmp_path)[0])
    access = f'url = "https://127.0.0.1:{port}"\ntoken = "{secret}"\nfingerprint = "{fingerprint}"'
    save_private(tmp_path / "access", access, force=False)
    settings = {"TASKD_API_LISTEN": f"127.0.0.1:{port}", "TASKD_API_TOKENS_FILE": str(tokens.path)}
    with cluster(tmp_path, env=settings) as lab, Client(access=tmp_path / "access") as client:
        client.schedule("tick", every=1).submit_command(["true"])
        path = "/v1/schedules/tick?owner=ana"
        eventually(lambda: lab.head.ok("GET", path)["last"])
        tokens.revoke("laptop")
        eventually(lambda: lab.head.ok("GET", path)["paused"])
        assert lab.head.ok("GET", path)["paused_reason"] == "the token of ana on worker1 was revoked or has expired"
