"""`taskd usage` on real daemons: its totals match what the tasks measured themselves."""

import asyncio
import csv
import json
import sys
from datetime import datetime
from pathlib import Path

import pytest

from taskd import AsyncClient, Client
from tests.cli.conftest import Taskd, taskd  # noqa: F401  # a fixture
from tests.support.cluster import HANDLERS, LOOPBACK, Cluster, Daemon, cluster, eventually, free_port
from tests.support.replicas import replicas
from tests.support.usage_scenario import HOUR_S, WORKER_ENV, check_usage_across_failover


def test_usage_report_matches_what_tasks_measured_themselves_after_failover(tmp_path: Path) -> None:
    with replicas(tmp_path, 2, 1, env=WORKER_ENV) as lab:
        check_usage_across_failover(lab, tmp_path)


def test_cli_and_clients_report_same_usage(tmp_path: Path, taskd: Taskd) -> None:  # noqa: F811
    with cluster(tmp_path, env={**HANDLERS, **WORKER_ENV}) as lab:
        head = lab.head
        socket = ("--socket", str(head.socket))
        assert taskd("usage", *socket).out.startswith("no task ran from ")
        head.wait(head.submit({"argv": [sys.executable, "-c", ""], "queue": "a"}, {"type": "noop", "queue": "b"}))

        table = taskd("usage", "--since", "30d", "--by", "queue", *socket)
        rows = {line.split()[0]: line.split()[1:] for line in table.out.splitlines()}
        assert (rows["a"][:4], rows["b"][3]) == (["1", "1", "<0.01", "<0.01"], "unknown*")
        assert rows["total"][:4] == ["2", "2", "<0.01", "<0.01*"]
        assert "Of 2 attempts, CPU time is unknown for 1" in table.out
        assert "kept for only 7d" in table.err

        [row] = json.loads(taskd("usage", "--by", "machine", "--json", *socket).out)["rows"]
        [line] = csv.DictReader(taskd("usage", "--by", "machine", "--csv", *socket).out.splitlines())
        assert (line["machine"], float(line["cpu_hours_used"])) == ("worker1", row["cpu_hours_used"])
        [command] = head.ok("GET", "/v1/tasks?queue=a")["tasks"]
        [attempt] = head.ok("GET", f"/v1/tasks/{command['id']}/attempts")["attempts"]

        async def usage_async() -> object:
            async with AsyncClient(str(head.socket)) as client:
                return (await client.usage(3600, by="queue")).rows

        with Client(str(head.socket)) as client:
            report = client.usage(datetime(2020, 1, 1), by="queue")
        assert report.rows == asyncio.run(usage_async())
        cpus_per_slot = 2
        reserved_hours = cpus_per_slot * (attempt["ended"] - attempt["started"]) / HOUR_S
        assert {row.name: row for row in report.rows}["a"].cpu_hours_reserved == pytest.approx(reserved_hours)

        assert taskd("usage", "--since", "2020-01-01", "--until", "2020-02-01", *socket).out.startswith("no task ran")
        assert taskd("usage", "--since", "1h", "--until", "2h", *socket).code == 2
        assert taskd("usage", "--since", "lately", *socket).code == 2


def test_usage_warns_of_purged_tasks_even_after_retention_is_raised(fresh: Cluster) -> None:
    daemon = fresh.add("node", "scheduler,worker", env={"TASKD_NETWORK_MDNS": "false"})
    daemon.start(env={"TASKD_SCHEDULER_FINISHED_AGE_MAX": "1s"})
    daemon.wait(daemon.submit({"argv": ["true"]}))
    eventually(lambda: not daemon.ok("GET", "/v1/usage")["rows"])
    assert "kept for only 1s" in daemon.ok("GET", "/v1/usage?since=1h")["warnings"][0]
    daemon.stop()
    daemon.start()
    [result] = daemon.wait(daemon.submit({"argv": ["true"]})).values()
    report = daemon.ok("GET", "/v1/usage?since=1h")
    assert "they were deleted" in report["warnings"][0]
    assert report["complete_since"] == daemon.ok("GET", f"/v1/tasks/{result['id']}")["changed"]
    assert daemon.ok("GET", "/v1/usage?since=1ms")["warnings"] == []


def test_users_see_only_their_own_usage_if_tasks_are_private(tmp_path: Path, taskd: Taskd) -> None:  # noqa: F811
    config = tmp_path / "taskd.toml"
    config.write_text(
        f'[node]\nkey_file = "{tmp_path}/key"\n[worker]\ntask_user = "self"\n'
        f'[api]\nread = "own"\nlisten = ["127.0.0.1:{free_port()}"]\n'
    )
    daemon = Daemon(tmp_path / "node", tmp_path / "key", "scheduler,worker", "--config", str(config), env=LOOPBACK)
    daemon.start()
    try:
        access = {}
        for user, role in {"ana": "user", "ben": "user", "guest": "read-only", "boss": "admin"}.items():
            path = str(tmp_path / f"{user}.access")
            created = taskd("token", "create", user, "--role", role, "--output", path, "--config", str(config))
            assert created.code == 0, created.err
            access[user] = ("--access", path)
        for user in ("ana", "ana", "ben"):
            assert taskd("run", *access[user], "--", "true").code == 0

        def tasks_seen_by(user: str, by: str = "user") -> dict[str, int]:
            report = json.loads(taskd("usage", "--json", "--by", by, *access[user]).out)
            return {row["name"]: row["tasks"] for row in report["rows"]}

        assert tasks_seen_by("boss") == {"ana": 2, "ben": 1}
        assert tasks_seen_by("ben") == {"ben": 1}
        assert tasks_seen_by("ben", "queue") == {"default": 1}
        assert tasks_seen_by("guest") == {}
        assert "Only the tasks of ben are counted" in taskd("usage", *access["ben"]).err
    finally:
        daemon.stop()
