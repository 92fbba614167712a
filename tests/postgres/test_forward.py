"""`taskd forward` between a real database and a real cluster."""

import json
import signal
import subprocess
import sys
from typing import Any

import pytest

from tests.postgres.conftest import Forward
from tests.support.cluster import Cluster, eventually
from tests.support.postgres_server import ADMIN, APPLICATION, FORWARDER, OUTSIDER, Server

ADD = {"type": "add", "params": {"left": 1}}


def submit(database: Server, *tasks: dict[str, Any], role: str = APPLICATION) -> list[str]:
    """Submit tasks in one transaction and return their IDs."""
    calls = "".join(f"SELECT taskd_outbox.submit($task${json.dumps(task)}$task$);" for task in tasks)
    return database.psql(f"BEGIN; {calls} COMMIT;", role).split()


def rows(database: Server) -> dict[str, str]:
    """Map each ID in the outbox table to its rejection reason (empty if not rejected)."""
    lines = database.psql("SELECT id, refused FROM taskd_outbox.tasks").splitlines()
    return dict(line.split("|", 1) for line in lines)


def wait_for_rejections(database: Server, count: int) -> dict[str, str]:
    """Wait until only `count` rows remain, all rejected, and return them."""
    eventually(lambda: len(rows(database)) == count and all(rows(database).values()))
    return rows(database)


def test_committed_task_runs_and_its_outbox_row_is_deleted(database: Server, taskd: Cluster, forward: Forward) -> None:
    ids = submit(database, ADD, {"type": "add", "params": {"left": 2}})
    forwarder = forward()
    later = submit(database, ADD)
    results = taskd.head.wait([*ids, *later])
    assert [results[task]["result"] for task in (*ids, *later)] == [2, 3, 2]
    eventually(lambda: rows(database) == {})
    assert forwarder.stop() == 0
    assert "submitted tasks: " in forwarder.output


def test_task_can_depend_on_task_from_same_transaction(database: Server, taskd: Cluster, forward: Forward) -> None:
    forward()
    first = f"SELECT taskd_outbox.submit('{json.dumps(ADD)}') AS first \\gset\n"
    after = """SELECT taskd_outbox.submit(jsonb_build_object('type', 'add', 'params', '{"left": 5}'::jsonb,
        'after', jsonb_build_array(:'first')));"""
    last = database.psql(f"BEGIN;\n{first}{after}\nCOMMIT;", APPLICATION)
    assert taskd.head.wait([last])[last]["state"] == "succeeded"


def test_command_and_http_tasks_are_not_forwarded_unless_explicitly_allowed(
    database: Server, taskd: Cluster, forward: Forward
) -> None:
    """A wildcard does not allow them either: SQL injection in an application must not lead to running programs."""
    forwarder = forward("--type", "*")
    command, http, with_env, notifying = submit(
        database,
        {"type": "command", "shell": "echo injected"},
        {"type": "http", "http": {"url": "http://10.0.0.1/"}},
        {**ADD, "env": {"PATH": "/tmp/evil"}},
        {**ADD, "notify": "json://10.0.0.1/"},
    )
    reasons = wait_for_rejections(database, 4)
    assert "notify is not forwarded" in reasons[notifying]
    assert "--type command" in reasons[command]
    assert "--type http" in reasons[http]
    assert "only for commands" in reasons[with_env]
    assert taskd.head.request("GET", f"/v1/tasks/{command}")[0] == 404
    forwarder.stop()

    forward("--type", "command", "--type", "ad?")
    database.psql("UPDATE taskd_outbox.tasks SET refused = NULL")
    wait_for_rejections(database, 3)
    assert taskd.head.wait([command])[command]["state"] == "succeeded"


@pytest.mark.parametrize("type", ["", None, ["command"]])
def test_task_type_allowlist_applies_to_task_type_inferred_by_api(
    database: Server, taskd: Cluster, forward: Forward, type: object
) -> None:
    forward("--type", "*")
    ids = submit(database, {"type": type, "argv": ["true"]}, {"type": type, "http": {"url": "http://127.0.0.1:9/"}})
    reasons = wait_for_rejections(database, 2)
    for task_id, derived in zip(ids, ("command", "http"), strict=True):
        assert (f"--type {derived}" if type == "" else "type: ") in reasons[task_id]
        assert taskd.head.request("GET", f"/v1/tasks/{task_id}")[0] == 404


def test_invalid_task_does_not_block_others(database: Server, taskd: Cluster, forward: Forward) -> None:
    tasks: list[dict[str, Any]] = [dict(ADD) for _ in range(40)]
    tasks[7] = {"type": "add", "params": {"wrong": 1}}
    tasks[8] = {"type": "add", "priority": "high"}
    tasks[30] = {**ADD, "after": ["00000000-0000-7000-8000-000000000000"]}
    ids = submit(database, *tasks)
    forward()
    reasons = wait_for_rejections(database, 3)
    assert {*reasons} == {ids[7], ids[8], ids[30]}
    assert reasons[ids[8]].startswith("priority: ")
    assert "not found" in reasons[ids[30]]
    assert len(taskd.head.wait([task for task in ids if task not in reasons])) == 37


def test_rows_older_than_max_age_are_rejected_and_kept(database: Server, taskd: Cluster, forward: Forward) -> None:
    old = "01900000-0000-7000-8000-000000000001"
    database.psql(f"INSERT INTO taskd_outbox.tasks (id, task) VALUES ('{old}', '{json.dumps(ADD)}')")
    forward()
    assert "older than --max-age" in wait_for_rejections(database, 1)[old]
    assert taskd.head.request("GET", f"/v1/tasks/{old}")[0] == 404


def test_concurrent_forwarders_create_one_task_per_row(database: Server, taskd: Cluster, forward: Forward) -> None:
    submit(database, *[{**ADD, "name": "twice"}] * 500)
    forward()
    forward()
    submit(database, *[{**ADD, "name": "twice"}] * 500)
    eventually(lambda: rows(database) == {})
    assert len(taskd.head.ok("GET", "/v1/tasks?name=twice&limit=1000")["tasks"]) == 1000


async def test_row_forwarded_twice_creates_one_task(database: Server, taskd: Cluster, forward: Forward) -> None:
    """The forwarder dies after taskd has accepted the task, and before the row is deleted."""
    (one,) = submit(database, {**ADD, "name": "sent-twice"})
    admin = await database.connect(ADMIN)
    async with admin.transaction():
        await admin.execute("SELECT * FROM taskd_outbox.tasks FOR UPDATE")
        killed = forward()
        taskd.head.wait([one])
        killed.stop(signal.SIGKILL)
        # The server would notice the disconnect only later, and still delete the row.
        await admin.execute(
            "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = $1", FORWARDER
        )
    await admin.close()
    assert [*rows(database)] == [one]
    forward()
    eventually(lambda: rows(database) == {})
    assert [task["id"] for task in taskd.head.ok("GET", "/v1/tasks?name=sent-twice")["tasks"]] == [one]


def test_forwarder_survives_database_and_daemon_restarts(database: Server, taskd: Cluster, forward: Forward) -> None:
    forwarder = forward()
    forwarder.wait_for("forwarding tasks")
    database.stop()
    forwarder.wait_for("the database is not responding")
    database.start()
    (one,) = submit(database, ADD)
    taskd.head.wait([one])

    taskd.head.kill()
    (other,) = submit(database, ADD)
    taskd.head.start()
    assert taskd.head.wait([other])[other]["state"] == "succeeded"
    eventually(lambda: rows(database) == {})
    assert forwarder.stop(signal.SIGINT) == 0
    assert "Traceback" not in forwarder.output


def test_forward_with_replicated_flag_keeps_postgres_rows_while_tasks_are_on_one_scheduler_only(
    database: Server, taskd: Cluster, forward: Forward
) -> None:
    """With a single scheduler, the tasks run but their rows remain."""
    ids = submit(database, *[ADD] * 600)
    forwarder = forward("--type", "add", "--replicated")
    assert len(taskd.head.wait(ids)) == 600
    forwarder.wait_for("tasks are on one disk only")
    forwarder.stop()
    assert rows(database) == dict.fromkeys(ids, "")
    assert len(taskd.head.wait(ids)) == 600


# -- User-facing output ------------------------------------------------------------------------------------------------


def run_forward(*args: str, code: int) -> str:
    """Run `taskd forward` to completion, check its exit code, and return its output."""
    command = [sys.executable, "-m", "taskd", "forward", *args]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert result.returncode == code, result.stdout + result.stderr
    return result.stdout + result.stderr


def test_database_connection_and_setup_errors_suggest_a_fix(database: Server) -> None:
    add = ("--type", "add")
    assert "taskd forward --sql APPLICATION_ROLE postgresql://YOUR_ROLE@ | psql postgres" in run_forward(
        database.url(ADMIN, "postgres"), *add, code=1
    )
    assert "connect as the role taskd-forward" in run_forward(database.url(OUTSIDER), *add, code=1)
    assert "psql --list" in run_forward(database.url(database="none"), *add, code=1)
    assert 'role "nobody-at-all" does not exist: run `taskd forward --sql' in run_forward(
        database.url("nobody-at-all"), *add, code=1
    )
    assert "postgresql://taskd-forward@" in run_forward("mysql://shop", *add, code=1)


def test_status_option_shows_outbox_counts_and_rejection_reasons(database: Server) -> None:
    assert run_forward(database.url(), "--status", code=0) == "no tasks are waiting, and none were rejected\n"
    submit(database, ADD, ADD, ADD)
    database.psql(
        "UPDATE taskd_outbox.tasks SET refused = 'no' WHERE id = (SELECT max(id::text)::uuid FROM taskd_outbox.tasks)"
    )
    waiting, rejected = run_forward(database.url(), "--status", code=0).splitlines()
    assert waiting.startswith("2 tasks waiting")
    assert rejected.startswith("1 task rejected: no")
    lines = run_forward(database.url(), "--status", "--json", code=0).splitlines()
    assert [json.loads(line)["count"] for line in lines] == [2, 1]
