"""Tests the main path with real daemons: commands, handlers and HTTP calls from submission to recorded result."""

import asyncio
import http.server
import json
import os
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.client import ApiError, AsyncClient, Client
from tests.support.cluster import Cluster, Daemon, Events, eventually

HANGING = Path(__file__).parents[1] / "worker/runner/modules"


@pytest.fixture(params=["head", "worker"])
def node(request: pytest.FixtureRequest, shared: Cluster) -> Daemon:
    """The node that serves requests: the leader, or a worker that relays to it."""
    return shared.daemons[0 if request.param == "head" else 1]


def result_of(node: Daemon, **task: object) -> dict[str, object]:
    (result,) = node.ok("POST", "/v1/tasks?wait=30", task)["results"]
    return result


def test_command_records_exit_code_and_output(node: Daemon) -> None:
    (task,) = node.submit({"argv": ["sh", "-c", "echo hi; echo oh >&2; exit 7"]})
    assert node.wait([task])[task]["exit_code"] == 7
    detail = node.ok("GET", f"/v1/tasks/{task}")
    assert detail["state"] == "failed"
    (attempt,) = detail["attempts"]
    assert (attempt["outcome"], attempt["stdout_tail"], attempt["stderr_tail"]) == ("exit_nonzero", "hi\n", "oh\n")
    assert node.request("GET", f"/v1/tasks/{task}/output")[1] == "hi\n"


def test_signal_that_killed_command_is_recorded_in_result(node: Daemon) -> None:
    result = result_of(node, shell="kill -SEGV $$")
    assert (result["state"], result["signal"]) == ("failed", 11)


def test_missing_program_fails_with_message(node: Daemon) -> None:
    result = result_of(node, argv=["/no/such/program"])
    assert result["state"] == "failed"
    assert "/no/such/program" in result["error"]["message"]


def test_handlers_run_sync_async_and_as_classes(node: Daemon) -> None:
    assert result_of(node, type="add", params={"left": 2})["result"] == 3
    assert result_of(node, type="add_async", params={"left": 2, "right": 5})["result"] == 7
    assert result_of(node, type="shout", params={"text": "hey"})["result"] == "HEY"


def test_invalid_params_are_rejected_at_submission(node: Daemon) -> None:
    status, payload = node.request("POST", "/v1/tasks", {"type": "add", "params": {"left": "two"}})
    assert status == 400
    assert "left" in payload["error"]["message"]


def test_handler_exception_is_reported_with_traceback(node: Daemon) -> None:
    result = result_of(node, type="boom", params={"message": "no luck"})
    assert result["state"] == "failed"
    assert (result["error"]["type"], result["error"]["message"]) == ("ValueError", "no luck")
    assert "boom" in result["error"]["traceback"]


def test_handler_crash_fails_only_that_attempt(node: Daemon) -> None:
    assert result_of(node, type="vanish", params={"status": 3})["state"] == "failed"
    assert result_of(node, type="unserialisable")["state"] == "failed"
    assert result_of(node, type="spin", timeout=0.2, grace=0.2)["state"] == "timed_out"
    assert result_of(node, type="add", params={"left": 1})["result"] == 2


def test_handler_retries_and_timeout_apply_unless_overridden(
    node: Daemon, tmp_path_factory: pytest.TempPathFactory
) -> None:
    marks = tmp_path_factory.mktemp("patient")
    task: dict[str, object] = {"type": "patient", "backoff": {"initial": 0.01}}
    result = result_of(node, **task, params={"mark": str(marks / "one")})
    assert (result["state"], result["attempts"], result["result"]) == ("succeeded", 3, 3)
    result = result_of(node, **task, params={"mark": str(marks / "two")}, retries=0)
    assert (result["state"], result["attempts"]) == ("failed", 1)
    assert result_of(node, type="hasty", grace=0.2)["state"] == "timed_out"
    handlers = {handler["type"]: handler for handler in node.ok("GET", "/v1/handlers")["handlers"]}
    assert (handlers["patient"]["retries"], handlers["patient"]["timeout"]) == (2, 3600.0)


def test_timeout_kills_process_group(node: Daemon, tmp_path_factory: pytest.TempPathFactory) -> None:
    pid_file = tmp_path_factory.mktemp("timeout") / "pid"
    result = result_of(node, shell=f"trap '' TERM; sleep 1000 & echo $! > {pid_file}; wait", timeout=0.3, grace=0.2)
    assert result["state"] == "timed_out"
    pid = int(pid_file.read_text())
    eventually(lambda: not os.path.exists(f"/proc/{pid}"))


def test_running_task_can_be_cancelled(node: Daemon) -> None:
    (task,) = node.submit({"argv": ["sleep", "1000"]})
    eventually(lambda: node.ok("GET", f"/v1/tasks/{task}")["state"] == "running")
    node.ok("POST", f"/v1/tasks/{task}/cancel")
    assert node.wait([task])[task]["state"] == "cancelled"


def test_commands_and_handlers_report_progress(node: Daemon) -> None:
    with Events(node) as events:
        ids = node.submit({"shell": "echo 3/10 files > $TASKD_PROGRESS_FILE; sleep 1000"}, {"type": "report"})
        received = [events.wait_for("task.progress") for _ in ids]
    assert {(event["id"], event["detail"]) for event in received} == {(task, "30% files") for task in ids}
    for task in ids:
        progress = node.ok("GET", f"/v1/tasks/{task}")["progress"]
        assert progress == {
            "fraction": 0.3,
            "text": "files",
            "phase": None,
            "idle_s": 0,
            "snapshot_problem": "",
            "origin": "",
            "archive": "",
        }
        assert node.ok("GET", f"/v1/tasks/{task}/explain")["text"].endswith(": 30% files")
        node.ok("POST", f"/v1/tasks/{task}/cancel")
    node.wait(ids)
    assert node.ok("GET", f"/v1/tasks/{ids[0]}")["progress"] is None


def test_failing_command_is_retried_until_it_succeeds(node: Daemon, tmp_path_factory: pytest.TempPathFactory) -> None:
    mark = tmp_path_factory.mktemp("retries") / "mark"
    command = f'echo x >> {mark}; [ "$TASKD_ATTEMPT" = 3 ]'
    result = result_of(node, shell=command, retries=5, backoff={"initial": 0.01})
    assert (result["state"], result["attempts"]) == ("succeeded", 3)
    assert mark.read_text() == "x\n" * 3


def test_task_environment_has_task_variables_but_no_daemon_settings(node: Daemon) -> None:
    (task,) = node.submit({"argv": ["env"], "env": {"COLOUR": "red"}})
    node.wait([task])
    lines = dict(line.split("=", 1) for line in node.request("GET", f"/v1/tasks/{task}/output")[1].splitlines())
    assert lines["TASKD_TASK_ID"] == task
    assert lines["TASKD_ATTEMPT"] == "1"
    assert lines["COLOUR"] == "red"
    assert "TASKD_WORKER_HANDLERS" not in lines, "daemon settings must not leak into tasks"


def test_explain_reports_wait_reason(node: Daemon) -> None:
    (never,) = node.submit({"argv": ["true"], "gpus": 64})
    (unknown,) = node.submit({"type": "no_such_handler"})
    (later,) = node.submit({"argv": ["true"], "delay": "1h"})
    (elsewhere,) = node.submit({"argv": ["true"], "constraints": ["planet=mars"]})
    try:
        explanation = node.ok("GET", f"/v1/tasks/{never}/explain")
        assert explanation["reason"] == "NoMatchingNode"
        assert not any(fit["ever"] for fit in explanation["nodes"])
        assert node.ok("GET", f"/v1/tasks/{unknown}/explain")["reason"] == "NoHandler"
        assert node.ok("GET", f"/v1/tasks/{later}/explain")["reason"] == "BeginTime"
        assert "planet=mars" in node.ok("GET", f"/v1/tasks/{elsewhere}/explain")["nodes"][0]["reason"]
    finally:
        assert len(node.ok("POST", "/v1/tasks/cancel", {"ids": [never, unknown, later, elsewhere]})["ids"]) == 4


def test_prefetched_tasks_count_as_waiting_in_their_queue(node: Daemon) -> None:
    node.wait(node.submit({"argv": ["true"], "queue": "short"}))
    ids = node.submit(*[{"argv": ["sleep", "60"], "queue": "short"}] * 20)
    try:
        (queue,) = (it for it in node.ok("GET", "/v1/queues")["queues"] if it["name"] == "short")
        slots = sum(it.get("slots") or 0 for it in node.ok("GET", "/v1/nodes")["nodes"])
        assert queue["running"] <= slots < queue["waiting"]
    finally:
        node.ok("POST", "/v1/tasks/cancel", {"ids": ids})
        node.wait(ids)


def test_3000_tasks_submitted_in_one_request_all_return_results(node: Daemon) -> None:
    tasks = [{"type": "add", "params": {"left": number}} for number in range(3000)]
    ids = node.submit(*tasks)
    assert len(set(ids)) == 3000
    results = node.wait(ids)
    assert [results[task]["result"] for task in ids] == [number + 1 for number in range(3000)]


def test_map_batches_calls_into_tasks(node: Daemon) -> None:
    """Results remain ordered and complete even if a call raises or its process exits."""

    async def messages() -> list[str]:
        async with AsyncClient(node.socket) as client:
            texts = [{"message": text} for text in "ab"]
            return [error.error_message async for error in client.map("boom", texts, chunk=9, return_exceptions=True)]

    assert asyncio.run(messages()) == ["a", "b"]
    with Client(node.socket) as client:
        assert list(client.map("add", ({"left": number} for number in range(25)), chunk=10)) == list(range(1, 26))
        died = list(client.map("vanish", [{"status": 3}] * 3, chunk=2, return_exceptions=True))
        assert [error.error_type for error in died] == ["ProcessEnded"] * 3
        with pytest.raises(ApiError, match="lft: unknown parameter") as rejected:
            list(client.map("add", [{"left": 1}, {"lft": 2}], chunk=2))
        assert rejected.value.field == "[0].params[1]"
        with pytest.raises(ValueError, match="at least one call"):
            client.map("add", [], chunk=0)


def test_output_can_be_followed_while_it_is_written(node: Daemon) -> None:
    (task,) = node.submit({"shell": "for i in 1 2 3; do echo line $i; sleep 0.05; done"})
    assert node.request("GET", f"/v1/tasks/{task}/output?follow=1")[1] == "line 1\nline 2\nline 3\n"


def test_large_output_is_complete(node: Daemon) -> None:
    (task,) = node.submit({"shell": "seq 1 400000"})
    node.wait([task])
    text = node.request("GET", f"/v1/tasks/{task}/output")[1]
    assert text == "".join(f"{number}\n" for number in range(1, 400_001))


class _Service(http.server.BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        payload = json.dumps({"sum": sum(body["numbers"])}).encode()
        self.send_response(200 if self.path == "/sum" else 500)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(payload)))
        self.end_headers()
        self.wfile.write(payload)

    def log_message(self, *args: object) -> None:
        """Suppress request logging."""


@pytest.fixture
def service() -> Iterator[str]:
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), _Service)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield f"http://127.0.0.1:{server.server_address[1]}"
    server.shutdown()
    thread.join()
    server.server_close()


def test_http_task_calls_service(node: Daemon, service: str) -> None:
    call = {"type": "http", "http": {"url": f"{service}/sum"}, "params": {"numbers": [1, 2, 3]}}
    assert result_of(node, **call)["result"] == {"sum": 6}
    call["http"] = {"url": f"{service}/broken"}
    assert result_of(node, **call)["state"] == "failed"


def test_hanging_handler_import_does_not_delay_commands(fresh: Cluster) -> None:
    env = {"TASKD_WORKER_HANDLERS": "endless", "TASKD_WORKER_HANDLER_PATH": str(HANGING), "TASKD_NETWORK_MDNS": "false"}
    node = fresh.add("both", "scheduler,worker", env=env).start(wait=False)
    eventually(node.is_ready)
    assert result_of(node, argv=["true"])["state"] == "succeeded"


def test_leader_and_worker_both_serve_cluster_status_nodes_handlers_and_metrics(node: Daemon, shared: Cluster) -> None:
    cluster = node.ok("GET", "/v1/cluster")
    assert cluster["health"] == "ok"
    assert cluster["leader_name"] == "head"
    nodes = node.ok("GET", "/v1/nodes")["nodes"]
    assert [view["name"] for view in nodes] == ["head", "worker1", "worker2"]
    types = {handler["type"] for handler in node.ok("GET", "/v1/handlers")["handlers"]}
    assert {"noop", "add", "shout"} <= types
    assert "taskd_is_leader" in node.request("GET", "/metrics")[1]


def test_error_responses_have_uniform_format(node: Daemon) -> None:
    status, payload = node.request("POST", "/v1/tasks", [{"argv": ["true"]}, {"argv": ["true"], "memory": "lots"}])
    assert status == 400
    assert payload["error"]["field"] == "[1].memory"
    assert node.request("GET", "/v1/tasks/ffffffffffff")[0] == 404
    assert node.request("GET", "/nothing/here")[0] == 404


def test_retry_by_state_repeats_only_failed_tasks(shared: Cluster) -> None:
    leader = shared.daemons[0]
    tasks = [{"shell": f"test {number} -gt 4", "queue": "sweep"} for number in range(1, 41)]
    ids = leader.submit(*tasks)
    for _ in range(3):
        leader.wait(ids)
        failed = leader.ok("GET", "/v1/tasks?state=failed&queue=sweep")["tasks"]
        assert len(failed) == 4
        ids = leader.ok("POST", "/v1/tasks/retry", {"states": ["failed"], "queues": ["sweep"]})["ids"]
        assert len(ids) == 4
        detail = leader.ok("GET", f"/v1/tasks/{failed[0]['id']}")
        assert leader.ok("GET", f"/v1/tasks/{detail['retried_as']}")["retry_of"] == failed[0]["id"]


def test_array_results_are_passed_to_dependents(node: Daemon) -> None:
    """One request submits an array and dependent commands and handlers that collect its results."""
    scan = {"name": "scan", "shell": "test $TASKD_INDEX != 2 && echo [$TASKD_ITEM] > $TASKD_RESULT_FILE"}
    ids = node.submit(
        {"name": "fetch", "shell": "echo 7 > $TASKD_RESULT_FILE"},
        {**scan, "after": ["@fetch"], "array": {"items": ["10", "20", "30"]}},
        {"type": "collect", "after": ["any:@scan", "@fetch"]},
        {"argv": ["sh", "-c", "cat $TASKD_INPUTS"], "after": ["any:@scan"]},
        {"type": "collect", "after": ["@scan"]},
    )
    results = node.wait(ids)
    assert results[ids[2]]["result"] == [
        ["scan", 1, "succeeded", [10]], ["scan", 2, "failed", None], ["scan", 3, "succeeded", [30]],
        ["fetch", None, "succeeded", 7],
    ]  # fmt: skip
    lines = node.request("GET", f"/v1/tasks/{ids[3]}/output")[1].splitlines()
    assert [json.loads(line)["index"] for line in lines] == [1, 2, 3]
    assert results[ids[4]]["state"] == "cancelled"


def test_dependent_gets_one_result_per_index_across_retries(shared: Cluster, tmp_path: Path) -> None:
    """The first three tasks fail until the program is fixed."""
    leader, corrected = shared.head, tmp_path / "corrected"
    sim = f'echo $TASKD_INDEX > "$TASKD_RESULT_FILE"; test $TASKD_INDEX -gt 3 || test -e {corrected}'
    count = (
        "python3 -c \"import json, os; print([json.loads(it)['result'] for it in open(os.environ['TASKD_INPUTS'])])\""
    )
    run = {"labels": {"run": tmp_path.name}}
    sweep, report = leader.submit(
        {"name": "scan", "shell": sim, "array": {"numbers": "1-10"}, **run}, {"shell": count, "after": ["@scan"], **run}
    )
    assert leader.wait([report])[report]["state"] == "cancelled"
    corrected.touch()

    def retry(**selection: object) -> list[str]:
        ids: list[str] = leader.ok("POST", "/v1/tasks/retry", selection)["ids"]
        return ids

    def lines_of(report: str) -> str:
        assert leader.wait([report])[report]["state"] == "succeeded"
        return str(leader.request("GET", f"/v1/tasks/{report}/output")[1])

    everything = f"{[*range(1, 11)]}\n"
    (one,) = retry(ids=[f"{sweep}.1"])
    rest, again = retry(ids=[sweep])  # Only now can the report succeed, so this retry includes it.
    assert retry(states=["failed"], **{"in": sweep}) == []
    assert lines_of(*leader.submit({"shell": count, "after": [rest]})) == everything
    assert leader.ok("GET", f"/v1/tasks/{one}")["retried_as"] == rest
    assert retry(states=["failed", "cancelled"], **run) == []
    assert lines_of(again) == everything
