"""CLI tests for submitting, inspecting, waiting for, cancelling and retrying tasks."""

import io
import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from taskd.api.service import ApiResponse
from taskd.client import endpoints
from taskd.core.tasks.spec import Attempt, Outcome, Report, TaskState, encode
from taskd.protocol.messages import Term
from taskd.schema.cluster import EventView
from tests.cli.conftest import Taskd
from tests.support.fake_daemon import FakeDaemon, silent_daemon
from tests.support.fake_service import TERM
from tests.support.scripted_service import ARM

Start = Callable[..., "subprocess.Popen[bytes]"]


def submitted_tasks(daemon: FakeDaemon) -> list[dict[str, Any]]:
    """Return the submitted tasks without their ID, submit directory and umask."""
    ignored = ("id", "submit_dir", "umask")
    return [{key: value for key, value in task.items() if key not in ignored} for task in daemon.submitted]


@pytest.fixture
def stdin(monkeypatch: pytest.MonkeyPatch) -> Callable[[str], None]:
    return lambda text: monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode())))


# -- Submitting --------------------------------------------------------------------------------------------------------


def test_submit_prints_only_task_id(taskd: Taskd, daemon: FakeDaemon) -> None:
    result = taskd("submit", "--", "print", "--hi")
    (task_id,) = daemon.tasks
    assert result == (0, task_id + "\n", "")
    assert submitted_tasks(daemon) == [{"argv": ["print", "--hi"]}]


@pytest.mark.parametrize("reason", ["NoMatchingNode", "NoHandler"])
def test_unschedulable_task_gets_one_warning(taskd: Taskd, daemon: FakeDaemon, reason: str) -> None:
    daemon.service.is_busy = True
    text = "no connected worker could ever run it"
    daemon.service.explanations = [{"reason": reason, "text": text, "position": 0, "until": None, "nodes": []}]
    result = taskd("submit", "--cpus", "400", "--", "true")
    (task_id,) = daemon.tasks
    short_id = task_id[-8:]
    assert result == (0, task_id + "\n", f"taskd: task {short_id} waits: {text}; see `taskd explain {short_id}`\n")
    assert taskd("submit", "-q", "--", "true").err == ""
    assert taskd("submit", "--json", "--", "true").err == ""
    daemon.service.explanations = []
    daemon.stub_error(f"/v1/tasks/{task_id}/explain", 503, "no_leader")
    assert taskd("submit", "--", "true").err == ""


def test_every_submit_option_reaches_the_request(
    taskd: Taskd, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HERE", "mine")
    monkeypatch.chdir("/")
    result = taskd(
        "submit", "--name", "n", "--queue", "q", "--priority", "-3", "--cpus", "1.5", "--memory", "2GiB", "--gpus", "1",
        "--resource", "licence=2", "--constraint", "os=debian", "--constraint", "arch!=arm64", "--delay", "1h30m",
        "--timeout", "90", "--deadline", "2d", "--retries", "0", "--backoff",
        "initial=5s,factor=3,max=1h,jitter=0", "--on-lost", "fail", "--env", "A=b=c", "-e", "HERE", "--cwd", "tmp",
        "--secret", "TOKEN=api-token", "--secret", "key", "--label", "k=v", "-l", "x=", "make", "-j4", "--cpus",
    )  # fmt: skip
    assert result.code == 0
    assert submitted_tasks(daemon) == [{
        "argv": ["make", "-j4", "--cpus"], "name": "n", "queue": "q", "priority": -3, "cpus": 1.5, "memory": 2 << 30,
        "gpus": 1.0, "resources": {"licence": 2.0}, "constraints": ["os=debian", "arch!=arm64"], "delay": 5400.0,
        "timeout": 90.0, "deadline": 172800.0, "retries": 0,
        "backoff": {"initial": 5.0, "factor": 3.0, "max": 3600.0, "jitter": 0.0}, "on_lost": "fail",
        "secrets": {"TOKEN": "api-token", "key": "key"},
        "env": {"A": "b=c", "HERE": "mine"}, "cwd": "/tmp", "labels": {"k": "v", "x": ""},
    }]  # fmt: skip
    assert taskd("submit", "--at", "@2000000000", "make").code == 0  # --at cannot be combined with --delay.
    assert submitted_tasks(daemon)[1] == {"argv": ["make"], "at": 2e9}


def test_submit_handler_shell_and_http_tasks(taskd: Taskd, daemon: FakeDaemon, tmp_path: Path) -> None:
    (tmp_path / "params.json").write_text('{"value": [1]}')
    assert taskd("submit", "--type", "echo", "--params", '{"value": "ü"}').code == 0
    assert taskd("submit", "--type", "echo", "--params", f"@{tmp_path}/params.json").code == 0
    assert taskd("submit", "--shell", "echo hi | wc").code == 0
    assert taskd("submit", "--http", "http://h/x", "--http-method", "get", "--http-header", "A=b").code == 0
    assert submitted_tasks(daemon) == [
        {"type": "echo", "params": {"value": "ü"}},
        {"type": "echo", "params": {"value": [1]}},
        {"shell": "echo hi | wc"},
        {"type": "http", "http": {"url": "http://h/x", "method": "GET", "headers": {"A": "b"}}},
    ]


@pytest.mark.parametrize(
    ("args", "message"),
    [
        ((), "No command given"),
        (("--shell", "x", "--", "y"), "a command and --shell cannot be combined"),
        (("--params", "{}", "--", "x"), "--params requires --type or --http"),
        (("--http-method", "GET", "--", "x"), "require --http"),
        (("--http", "http://x", "--http-method", "SHOUT"), "Error: --http-method: 'SHOUT' is not"),
        (("--http", "http://x", "--http-header", "a b=c"), "Error: --http-header: "),
        (("--type", "x", "--params", "{"), "the value is not JSON"),
        (("--type", "x", "--params", "@/nowhere"), "cannot be read"),
        (("--memory", "lots", "--", "x"), "'--memory': 'lots' is not a size"),
        (("echo hi | wc -c",), "For a shell line, use: --shell 'echo hi | wc -c'"),
        (("--timeout", "soon", "--", "x"), "is not a duration"),
        (("--at", "whenever", "--", "x"), "is not a valid time"),
        (("--resource", "x", "--", "x"), "not of the form key=value"),
        (("--resource", "x=y", "--", "x"), "is not a non-negative number"),
        (("--resource", "x=inf", "--", "x"), "'inf' is not a non-negative number"),
        (("--cpus", "nan", "--", "x"), "'nan' is not a non-negative number"),
        (("--gpus", "-1", "--", "x"), "'-1' is not a non-negative number"),
        (("--env", "NOT_THERE_AT_ALL", "--", "x"), "variable NOT_THERE_AT_ALL is not set"),
        (("--backoff", "start=1", "--", "x"), "not one of initial, factor, max and jitter"),
        (("--retries", "-1", "--", "x"), "'-1' is not an integer"),
        (("--nonsense", "--", "x"), "No such option"),
    ],
)
def test_invalid_submit_option_gets_specific_usage_error(
    taskd: Taskd, daemon: FakeDaemon, args: tuple[str, ...], message: str
) -> None:
    result = taskd("submit", *args)
    assert result.code == 2
    assert message in result.err
    assert not daemon.tasks


def test_daemon_validation_errors_refer_to_cli_options(
    taskd: Taskd, daemon: FakeDaemon, stdin: Callable[[str], None]
) -> None:
    stdin('{"argv": ["true"]}\n{"argv": ["true"], "memory": "lots"}\n')
    result = taskd("submit", "--from-json", "-")
    assert result.code == 2
    assert "task 2: --memory: 'lots' is not a size" in result.err
    result = taskd("submit", "--constraint", "~", "--", "true")
    assert (result.code, "Error: --constraint: '~' is not a constraint" in result.err) == (2, True)


def test_from_json_accepts_json_lines_and_arrays(
    taskd: Taskd, daemon: FakeDaemon, stdin: Callable[[str], None]
) -> None:
    stdin('\n{"argv": ["true"]}\n\n{"type": "echo", "queue": "own"}')
    result = taskd("submit", "--from-json", "-", "--queue", "bulk", "-q")
    assert result.out.split() == list(daemon.tasks)
    stdin(' [{"argv": ["true"], "id": "01a20724-f837-733b-a4d3-051cfaf5b087"}]')
    result = taskd("submit", "--from-json", "-", "--json")
    assert json.loads(result.out)["ids"] == ["01a20724-f837-733b-a4d3-051cfaf5b087"]
    assert [task.get("queue") for task in submitted_tasks(daemon)] == ["bulk", "own", None]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "the file contains no tasks"),
        ("{\n", "line 1 is not JSON"),
        ("[1]", "task 1 is not an object such as"),
        ("3\n", "line 1 is no"),
    ],
)
def test_from_json_rejects_empty_or_malformed_input(
    taskd: Taskd, daemon: FakeDaemon, stdin: Callable[[str], None], text: str, message: str
) -> None:
    stdin(text)
    result = taskd("submit", "--from-json", "-")
    assert result.code == 2
    assert message in result.err


def test_bulk_submit_is_batched_and_reports_partial_progress(
    taskd: Taskd, daemon: FakeDaemon, stdin: Callable[[str], None]
) -> None:
    stdin('{"argv": ["true"]}\n' * 4000 + '{"argv": ["true"], "memory": "lots"}\n')
    result = taskd("submit", "--from-json", "-")
    assert result.code == 2
    assert "submitted before the error: 4,000 tasks" in result.err
    assert "task 4001: --memory" in result.err
    assert [len(body) for body in daemon.bodies] == [2000, 2000, 1]


def test_dry_run_submits_nothing(taskd: Taskd, daemon: FakeDaemon) -> None:
    result = taskd("submit", "--dry-run", "--json", "--cpus", "2", "--", "true")
    assert json.loads(result.out)["argv"] == ["true"]
    assert not daemon.tasks
    assert daemon.requests == ["POST /v1/tasks/plan"]


def test_list_shows_owner_column_for_other_users_tasks(taskd: Taskd, daemon: FakeDaemon) -> None:
    taskd("submit", "--", "true")
    assert "OWNER" not in taskd("list").out
    daemon.stub_response("/v1/me", ApiResponse(body=b'{"user": "bert"}'))
    assert "OWNER" in taskd("list").out


def test_submit_wait_returns_exit_code_and_result(
    taskd: Taskd, daemon: FakeDaemon, stdin: Callable[[str], None]
) -> None:
    result = taskd("submit", "--wait", "--", "exit", "7")
    assert result.code == 7
    assert result.out.strip() in daemon.tasks
    assert "exit code 7" in result.err
    result = taskd("submit", "--wait", "--json", "--type", "echo", "--params", '{"value": 5}')
    assert (result.code, json.loads(result.out)["result"]) == (0, 5)
    result = taskd("submit", "--wait", "--type", "echo", "--params", '{"value": {"\\u009b2J": "\\u001b"}}')
    task_id, result_json = result.out.splitlines()
    assert (result.code, result.err, task_id in daemon.tasks) == (0, "", True)
    assert result_json == '{"\\u009b2J": "\\u001b"}'
    result = taskd("submit", "--wait", "--type", "fail")
    assert (result.code, len(result.out.split()), "ValueError: no luck" in result.err) == (1, 1, True)
    assert len(taskd("submit", "--wait", "-q", "--type", "echo").out.split()) == 1
    assert len(taskd("submit", "--wait", "--", "true").out.split()) == 1
    stdin('{"argv": ["true"]}\n{"type": "fail"}\n')
    result = taskd("submit", "--wait", "-q", "--from-json", "-")
    assert (result.code, result.err) == (1, "")


def test_submit_wait_prints_command_output(taskd: Taskd, daemon: FakeDaemon) -> None:
    result = taskd("submit", "--wait", "--", "print", "hi", "oh")
    assert result == (0, f"{next(iter(daemon.tasks))}\nhi\n", "oh\n")
    assert taskd("submit", "--wait", "--shell", "print hi").out.splitlines()[1:] == ["hi"]
    for option in ("-q", "--json"):
        assert "hi\n" not in taskd("submit", "--wait", option, "--", "print", "hi").out


def test_ctrl_c_during_wait_leaves_tasks_running(start: Start, daemon: FakeDaemon) -> None:
    (daemon.path.parent / "two.json").write_text('[{"argv": ["hold"]}, {"argv": ["hold"]}]')
    for args in (("--", "hold"), ("--from-json", str(daemon.path.parent / "two.json"))):
        daemon.requests.clear()
        process = start("submit", "--wait", *args)
        daemon.wait_for(lambda: "POST /v1/tasks/wait" in daemon.requests)
        process.send_signal(signal.SIGINT)
        out, err = process.communicate(timeout=10)
        ids = out.decode().split()
        hint = f"it continues; wait again: taskd wait {ids[0][-8:]}; or: taskd cancel {ids[0][-8:]}"
        if len(ids) > 1:
            hint = "they continue; wait for all your tasks: taskd wait --owner me"
        assert (process.returncode, err.decode().splitlines()[0]) == (130, f"taskd: {hint}")
        assert {daemon.tasks[task_id].state for task_id in ids} == {"running"}


def test_idempotency_key_deduplicates_submission(
    taskd: Taskd, daemon: FakeDaemon, stdin: Callable[[str], None]
) -> None:
    first, again, other = (taskd("submit", "--idempotency-key", key, "--", "true") for key in ("a b", "a b", "ü"))
    assert (again.out, first.err, "already submitted" in again.err) == (first.out, "", True)
    assert list(daemon.tasks) == [first.out.strip(), other.out.strip()]
    stdin('{"argv": ["true"]}')
    result = taskd("submit", "--idempotency-key", "k", "--from-json", "-")
    assert (result.code, "in a file, give each task a unique `id`" in result.err) == (2, True)


def test_repeated_command_with_key_is_no_conflict_although_last_and_relative_time_have_moved(
    taskd: Taskd, daemon: FakeDaemon
) -> None:
    taskd("submit", "--", "true")
    command = ("submit", "--idempotency-key", "k", "--after", "last", "--at", "+1h", "--json", "--", "true")
    first, again = (json.loads(taskd(*command).out) for _ in range(2))
    assert (again["ids"], first["existing"], again["existing"]) == (first["ids"], 0, 1)


def test_submission_is_retried_with_same_task_id_while_there_is_no_leader(taskd: Taskd, daemon: FakeDaemon) -> None:
    daemon.stub_error("/v1/tasks", 503, "no_leader", "nobody leads just now", times=2, advice="try again")
    result = taskd("submit", "--", "true")
    assert result.code == 0
    assert result.err == "taskd: nobody leads just now; trying again for 10 s\n"
    assert len({body["id"] for body in daemon.bodies if body}) == 1


def test_submit_warns_if_task_is_not_replicated(
    taskd: Taskd, daemon: FakeDaemon, stdin: Callable[[str], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    (leader,) = daemon.service.status().replicas
    assert taskd("submit", "--", "true").err == ""
    assert "GET /v1/cluster" not in daemon.requests
    daemon.service.durabilities = ["local"]
    assert taskd("submit", "--", "true").err == "", "there is no other scheduler"
    daemon.service.change_cluster(replicas=[leader, replace(leader, replication="away")])
    warning = "taskd: accepted, but on one disk only, because no standby is in sync: see `taskd cluster status`\n"
    for options in ((), ("--wait",)):
        assert taskd("submit", *options, "--", "true").err == warning
    for options in (("-q",), ("--json",), ("-q", "--wait")):
        assert taskd("submit", *options, "--", "true").err == ""
    daemon.stub_error("/v1/cluster", 500, "internal")
    assert taskd("submit", "--", "true")[::2] == (0, "")

    monkeypatch.setattr(endpoints, "BATCH_TASKS_MAX", 1)
    daemon.service.durabilities = ["local", "replicated"]
    stdin('[{"argv": ["true"]}, {"argv": ["true"]}]')
    assert taskd("submit", "--from-json", "-").err == warning
    stdin('[{"argv": ["true"]}, {"argv": ["true"]}]')
    assert json.loads(taskd("submit", "--json", "--from-json", "-").out)["durability"] == "replicated"


# -- Inspecting --------------------------------------------------------------------------------------------------------


def test_list_prints_table_or_json_lines(taskd: Taskd, daemon: FakeDaemon) -> None:
    taskd("submit", "--name", "greet", "--", "print", "hi")
    taskd("submit", "--queue", "q", "--label", "a=b", "--", "exit", "7")
    table = taskd("list").out.splitlines()
    assert table[0].split() == ["ID", "STATE", "TASK", "MACHINE", "AGE", "TOOK", "NOTE"]
    newest, oldest = reversed(daemon.tasks)
    assert table[1].startswith(f"{newest[-8:]}  failed     exit 7  arm")
    assert table[1].endswith("exit 7")
    assert table[2].startswith(f"{oldest[-8:]}  succeeded  greet   arm")
    assert [json.loads(line)["id"] for line in taskd("list", "--json").out.splitlines()] == [newest, oldest]
    for filters in (("--state", "failed"), ("-s", "running,failed"), ("--queue", "q"), ("--label", "a=b")):
        assert [json.loads(line)["id"] for line in taskd("list", "--json", *filters).out.splitlines()] == [newest]
    assert taskd("list", "--state", "running").out == ""
    taskd("submit", "--type", "fail")
    assert taskd("list").out.splitlines()[1].endswith("ValueError: no luck")


def test_list_and_show_escape_control_characters(taskd: Taskd, daemon: FakeDaemon) -> None:
    taskd("submit", "--", "print", "x\x1b[2Jy")
    (row,) = daemon.service.stored.values()
    daemon.service.stored[row.id] = replace(row, name="a\x1b[2Jb\nc")  # The API would reject this name.
    assert "a\\x1b[2Jb\\nc" in taskd("list").out
    page = taskd("show", "last").out
    assert "\x1b" not in page
    assert "stdout:\n  x\\x1b[2Jy\n" in page
    assert taskd("logs", "last").out == "x\x1b[2Jy\n", "logs passes the output through unchanged"


def test_list_shows_30_tasks_by_default(taskd: Taskd, daemon: FakeDaemon) -> None:
    body = [{"argv": ["true"]}] * 1500
    file = daemon.path.with_name("tasks.json")
    file.write_text(json.dumps(body))
    taskd("submit", "--from-json", str(file), "-q")
    assert len(taskd("list").out.splitlines()) == 31
    result = taskd("list", "-n", "3", "--json")
    assert (len(result.out.splitlines()), "add --all for all tasks" in result.err) == (3, True)
    assert len(taskd("list", "--all", "--json").out.splitlines()) == 1500


def test_show_prints_task_and_attempt_details(taskd: Taskd, daemon: FakeDaemon) -> None:
    taskd("submit", "--name", "greet", "--label", "a=b", "--env", "X=y", "--", "print", "hi there", "oh")
    page = taskd("show", "last").out
    for text in (
        "succeeded", "name       greet", "command    print 'hi there' oh", "labels     a=b", "variables  X=y",
        "attempt 1 on arm: ok", "exit code    0", "peak memory  12MiB", "stdout:\n  hi there\n", "stderr:\n  oh\n",
    ):  # fmt: skip
        assert text in page
    taskd("submit", "--type", "fail", "--params", '{"a": 1}')
    page = taskd("show", "last").out
    for text in ("handler    fail", 'params     {"a": 1}', "ValueError: no luck", "Traceback …"):
        assert text in page
    taskd("submit", "--type", "echo", "--params", '{"value": {"b": [1]}}')
    assert "result:\n  {" in taskd("show", "last").out
    assert json.loads(taskd("show", "last", "--json").out)["result"] == {"b": [1]}


def test_show_prints_working_directory(taskd: Taskd, daemon: FakeDaemon) -> None:
    taskd("submit", "--", "true")
    assert f"directory  {os.getcwd()}" in taskd("show", "last").out
    assert "a new one, because" not in taskd("show", "last").out
    task_id = taskd("submit", "--", "hold").out.strip()
    daemon.service.finish(task_id, Report(exit_code=0, missed_submit_dir=True))
    assert "a new one, because this worker cannot enter yours" in taskd("show", "last").out


def test_show_explains_attempts_from_different_leaders(taskd: Taskd, daemon: FakeDaemon) -> None:
    def page_with(*attempts: Attempt, retries: int = 0) -> str:
        task_id = taskd("submit", "--retries", str(retries), "--", "true").out.strip()
        daemon.service.change(task_id, TaskState.SUCCEEDED, attempts=list(attempts))
        return taskd("show", task_id).out

    taskd("submit", "--", "true")
    page = taskd("show", "last").out
    for text in ("provisional", "history", "started by node"):
        assert text not in page
    attempt = Attempt(1, Term(1, 1, 1), 1, ARM, 1.0, 2.0, 5.0, Outcome.OK, encode(Report(exit_code=0)))
    failed = replace(attempt, outcome=Outcome.EXIT_NONZERO, report=encode(Report(exit_code=7)))
    second = replace(attempt, number=2, term=Term(5, 1, 1))
    daemon.service.provisional_leaders.add(TERM.node_id)
    page = page_with(failed, second, retries=1)
    assert "provisional  it finished while a scheduler was offline" in page
    assert json.loads(taskd("wait", "last", "--json").out)["provisional"] is True
    for text in ("history", "started by node"):
        assert text not in page, "the attempts were sequential"
    daemon.service.provisional_leaders.clear()
    assert "history" not in page_with(replace(failed, outcome=Outcome.LOST), second), "its worker was lost"
    page = page_with(failed, second)
    for text in (
        "history    it ran more often than its retries allow",
        "attempt 1 on arm, started by node 1 in term 1: exit nonzero",
        "attempt 2 on arm, started by node 1 in term 5: ok",
    ):
        assert text in page
    page = page_with(replace(failed, term=Term(4, 2, 1)), attempt)
    for text in (
        "history    two leaders that could not reach each other both started it",
        "attempt 1 on arm, started by node 2 in term 4: exit nonzero",
        "attempt 1 on arm, started by node 1 in term 1: ok",
    ):
        assert text in page


def test_show_of_queued_task_has_no_attempts(taskd: Taskd, daemon: FakeDaemon) -> None:
    daemon.service.is_busy = True
    taskd("submit", "--", "true")
    page = taskd("show", "last").out
    assert "queued" in page
    assert "attempt" not in page


def test_task_id_can_be_abbreviated_to_suffix(taskd: Taskd, daemon: FakeDaemon) -> None:
    taskd("submit", "--", "print", "hi")
    (task_id,) = daemon.tasks
    assert json.loads(taskd("show", task_id[-6:], "--json").out)["id"] == task_id
    result = taskd("show", "ffffffff")
    assert (result.code, result.out) == (1, "")
    assert result.err == "taskd: no task ID ends in ffffffff\n"


def test_logs_separates_stdout_and_stderr(taskd: Taskd, daemon: FakeDaemon) -> None:
    taskd("submit", "--", "print", "hi", "oh")
    assert taskd("logs", "last") == (0, "hi\n", "oh\n")
    assert taskd("logs", "--stdout", "last") == (0, "hi\n", "")
    assert taskd("logs", "--stderr", "--attempt", "1", "last") == (0, "", "oh\n")
    assert taskd("logs", "-f", "last") == (0, "hi\n", "oh\n")
    assert taskd("logs", "-f", "--stderr", "last") == (0, "", "oh\n")
    assert taskd("logs", "ffffffff").code == 1


def test_explain_shows_why_queued_task_cannot_start_on_each_node(taskd: Taskd, daemon: FakeDaemon) -> None:
    daemon.service.is_busy = True
    taskd("submit", "--", "true")
    result = taskd("explain", "last")
    assert "is queued: every worker that could run it is busy, and 3 tasks come first (Resources)" in result.out
    assert "arm      when free     all 4 slots are busy" in result.out
    assert json.loads(taskd("explain", "last", "--json").out)["reason"] == "Resources"
    never = {"node_id": 2, "name": "arm", "fits": False, "ever": False, "reason": "has no GPU (the task needs 64)"}
    daemon.service.explanations = [
        {"reason": "NoMatchingNode", "text": "x", "position": 0, "until": 2e9, "nodes": [never]}
    ]
    result = taskd("explain", "last")
    assert "No machine could ever run it" in result.out
    assert max(map(len, result.out.splitlines())) <= 80
    assert "until 2033-05-18" in result.out
    away = [{**never, "ever": fits, "connected": False, "reason": "is not connected"} for fits in (True, None)]
    daemon.service.explanations[0].update(nodes=[*away, never])
    result = taskd("explain", "last")
    assert "No machine" not in result.out
    assert "when back" in result.out
    assert "unknown" in result.out
    daemon.service.explanations[0].update(position=1)
    assert "1 task comes first" in taskd("explain", "last").out.splitlines()
    text = "2 of its tasks are running, 42 are waiting"
    daemon.service.explanations = [{"reason": "ArrayTasks", "text": text, "position": 0, "until": None, "nodes": []}]
    result = taskd("explain", "last")
    assert result.out.splitlines()[0].endswith("42 are waiting"), "the machine-readable reason code is omitted here"
    daemon.service.explanations[0].update(reason="Resources", text="every worker is busy, and 1 task comes first")
    assert taskd("explain", "last").out.count("comes first") == 1


def test_show_prints_reschedule_time_if_worker_is_disconnected(taskd: Taskd, daemon: FakeDaemon) -> None:
    task_id = taskd("submit", "--", "hold").out.strip()
    assert "runs elsewhere" not in taskd("show", "last").out
    daemon.service.explanations = [{"reason": "WorkerAway", "text": "x", "position": None, "until": 2e9, "nodes": []}]
    page = taskd("show", "last").out
    assert "runs elsewhere at 2033-05-18" in page
    assert page.endswith("if arm is not back\n")
    daemon.stub_error(f"/v1/tasks/{task_id}/explain", 503, "no_leader")
    assert taskd("show", "last").code == 0


def test_explain_of_failed_task_prints_failure_reason(taskd: Taskd, daemon: FakeDaemon) -> None:
    taskd("submit", "--", "exit", "7", "\x1b")
    result = taskd("explain", "last")
    assert result.out == f"task {next(iter(daemon.tasks))[-8:]}: it has finished: failed (exit code 7: \\x1b)\n"


def test_events_prints_one_line_per_event(taskd: Taskd, daemon: FakeDaemon) -> None:
    task = "01a20724-f837-733b-a4d3-051cfaf5b087"
    daemon.service.event_views = [
        EventView(kind, 1.767e9, task_id, node_id, detail)
        for kind, task_id, node_id, detail in (
            ("task.failed", task, 2, "x\x1b[2J"), ("leader.changed", "", 1, "term 5"), ("leader.changed", "", 1, ""),
            ("durability.local", "", 1, "…"), ("durability.replicated", "", 1, "…"),
            ("standby.in_sync", "", 7, "spare"), ("standby.gone", "", 7, "spare"),
            ("standby.behind", "", 8, "slow"), ("node.up", "", 9, "new"),
            ("node.lost", "", 9, "closed"), ("task.queued", task, None, ""), ("task.superseded", task, None, "so"),
            ("gap", "", None, "events are missing"),
        )
    ]  # fmt: skip
    result = taskd("events")
    assert [line.split(maxsplit=1)[1] for line in result.out.splitlines()] == [
        "task        failed      faf5b087 on arm (id 2)  x\\x1b[2J",
        "leader      changed     head (id 1) is now the leader, term 5",
        "leader      changed     head (id 1) is now the leader",
        "durability  local       no standby is in sync: new tasks are on one disk only",
        "durability  replicated  a standby now has a complete replica",
        "standby     in sync     spare (id 7) has a complete replica",
        "standby     gone        spare (id 7) no longer keeps a replica",
        "standby     behind      slow (id 8) is lagging: its replica does not count for now",
        "node        up          new (id 9)",
        "node        lost        new (id 9)  closed",
        "task        queued      faf5b087",
        "task        superseded  faf5b087  so",
        "gap                     events are missing",
    ]
    assert daemon.requests == ["GET /v1/events", "GET /v1/nodes"]
    lines = taskd("events", "--json", "--count", "1", "--kind", "task").out.splitlines()
    assert [json.loads(line)["kind"] for line in lines] == ["task.failed"]
    assert daemon.requests[-1] == "GET /v1/events?kind=task"


def test_events_falls_back_to_node_ids_without_names(taskd: Taskd, daemon: FakeDaemon) -> None:
    daemon.service.event_views = [EventView("node.lost", 1.767e9, node_id=ARM)] * 2
    daemon.stub_error("/v1/nodes", 503, "no_leader", times=2)
    out = taskd("events").out.splitlines()
    assert [line.split(maxsplit=1)[1] for line in out] == ["node        lost        node 2"] * 2
    assert daemon.requests == ["GET /v1/events", "GET /v1/nodes"]


def test_events_resumes_after_daemon_restart(start: Start, daemon: FakeDaemon) -> None:
    daemon.service.event_views = [EventView("node.up", 1.767e9, node_id=ARM, detail="arm")]
    daemon.service.should_end_events = False
    process = start("events", "-f", "-n", "3", "--socket", str(daemon.path))
    assert process.stdout is not None
    assert process.stderr is not None
    assert process.stdout.readline().endswith(b"arm (id 2)\n")
    for _ in range(2):
        daemon.stop()
        assert process.stderr.readline().endswith(b"; trying again until it works\n")
        daemon.start()
        assert process.stderr.readline() == b"taskd: events continue here; some may be missing; head leads, term 3\n"
        assert process.stdout.readline().endswith(b"arm (id 2)\n")
    assert process.wait(20) == 0


# -- Waiting, cancelling and retrying ----------------------------------------------------------------------------------


def test_wait_propagates_task_exit_code(taskd: Taskd, daemon: FakeDaemon) -> None:
    for argv, code in (
        (("true",), 0), (("exit", "7"), 7), (("signal", "9"), 137), (("timeout",), 124), (("expire",), 1)
    ):  # fmt: skip
        taskd("submit", "--", *argv)
        result = taskd("wait", "last")
        assert (result.code, result.out) == (code, "")
    taskd("submit", "--type", "fail")
    result = taskd("wait", "last")
    assert result.code == 1
    assert "ValueError: no luck" in result.err


def test_wait_times_out_without_leader_or_response(
    taskd: Taskd, daemon: FakeDaemon, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("taskd.client.request.RESPONSE_S_MIN", 0.01)
    taskd("submit", "--", "hold")
    daemon.stub_error("/v1/tasks/wait", 503, "no_leader", times=1000)
    assert taskd("wait", "last", "--timeout", "0.1s").code == 124
    with silent_daemon(tmp_path / "silent.sock"):
        silent = ("--socket", str(tmp_path / "silent.sock"), "--timeout", "0.05s")
        message = "taskd: the daemon did not find these tasks in time\n"
        assert taskd("wait", "last", *silent) == (124, "", message)
        assert taskd("wait", "--queue", "bulk", "-q", *silent) == (124, "", "")
        assert taskd("wait", "0" * 36, *silent) == (124, "", "taskd: 1 task of 1 did not finish in time\n")


def test_wait_for_multiple_tasks_fails_if_any_fails(taskd: Taskd, daemon: FakeDaemon) -> None:
    ids = [taskd("submit", "--", *argv).out.strip() for argv in (("true",), ("true",), ("exit", "7"))]
    assert taskd("wait", *ids[:2]) == (0, "", "")
    result = taskd("wait", *ids, ids[0])
    assert result == (1, "", f"taskd: task {ids[2][-8:]}: exit code 7\n")
    results = [json.loads(line) for line in taskd("wait", "--json", "--state", "finished").out.splitlines()]
    assert {outcome["id"] for outcome in results} == set(ids)
    assert taskd("wait", "-q", *ids) == (1, "", "")


def test_wait_reports_failed_task_and_error(taskd: Taskd, daemon: FakeDaemon) -> None:
    result = taskd("submit", "--name", "sim-7", "--", "exit", "1", "Traceback", "No data\x1b")
    short_id = result.out.strip()[-8:]
    assert taskd("wait", short_id) == (1, "", f"taskd: task {short_id} (sim-7): exit code 1: No data\\x1b\n")


def test_wait_exits_124_on_timeout(taskd: Taskd, daemon: FakeDaemon) -> None:
    taskd("submit", "--", "hold")
    result = taskd("wait", "--timeout", "50ms", "last")
    assert result == (124, "", "taskd: 1 task of 1 did not finish in time\n")
    result = taskd("wait", "--timeout", "50ms", "--queue", "default")
    assert result.code == 124
    assert taskd("wait", "--queue", "other").code == 0


def test_cancel_by_id_and_by_filter(taskd: Taskd, daemon: FakeDaemon) -> None:
    taskd("submit", "--", "true")
    taskd("submit", "--queue", "q", "--", "hold")
    assert taskd("cancel", "last").out == f"cancelled hold ({list(daemon.tasks)[-1][-8:]})\n"
    assert taskd("cancel", "last").out == "cancelled 0 tasks, 1 had already finished\n"
    taskd("submit", "--queue", "q", "--name", "n", "--", "hold")
    result = taskd("cancel", "--queue", "q", "--owner", "me", "--name", "n", "--json")
    assert len(json.loads(result.out)["ids"]) == 1
    assert daemon.bodies[-1] == {"queues": ["q"], "names": ["n"], "owners": ["me"]}
    assert taskd("cancel").code == 2
    assert "not both" in taskd("cancel", "last", "--queue", "q").err


@pytest.mark.parametrize("option", ["--in", "--owner", "--name", "--type", "--queue", "--state"])
def test_cancel_rejects_empty_filter_value(taskd: Taskd, daemon: FakeDaemon, option: str) -> None:
    result = taskd("cancel", "--label", "a=b", option, "")
    assert (result.code, "the value is empty" in result.err, daemon.bodies) == (2, True, [])


def test_setting_both_taskd_socket_and_taskd_access_is_rejected(
    taskd: Taskd, daemon: FakeDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TASKD_ACCESS", "laptop.access")
    assert "are both set" in taskd("submit", "--", "true").err
    assert not daemon.tasks


def test_backup_destination_must_be_regular_file(taskd: Taskd, tmp_path: Path) -> None:
    (tmp_path / "link").symlink_to("older.tar")
    os.mkfifo(tmp_path / "pipe")
    for file in ("-", f"{tmp_path}/link", f"{tmp_path}/pipe", f"{tmp_path}/new/"):
        assert "is not a regular file" in taskd("backup", "--force", file).err


def test_retry_creates_new_tasks(taskd: Taskd, daemon: FakeDaemon) -> None:
    taskd("submit", "--", "exit", "7")
    result = taskd("retry", "last")
    assert result.out.strip() == list(daemon.tasks)[1]
    taskd("submit", "--", "exit", "8")
    result = taskd("retry", "--queue", "default", "--json")
    assert len(json.loads(result.out)["ids"]) == 2, "the task that was already retried is skipped"
    assert daemon.bodies[-1]["states"] == ["failed", "timed_out", "expired"]
    taskd("submit", "--", "hold")
    first, *_, last = daemon.tasks
    message = "taskd: the task has not finished; to wait for completion: taskd wait last\n"
    assert taskd("retry", "last") == (1, "", message)
    assert taskd("retry", "--json", "last") == (1, '{"ids": [], "not_retried": [], "skipped": []}\n', message)
    result = taskd("retry", first, last)
    assert (result.code, len(result.out.split()), result.err) == (0, 1, "taskd: 1 task of 2 has not finished\n")
    assert taskd("retry", "--queue", "none") == (0, "", "")


def test_wait_prints_results_in_argument_order(taskd: Taskd, daemon: FakeDaemon) -> None:
    ids = [taskd("submit", "--", "true").out.strip() for _ in range(2)]
    for ordered_ids in (ids, ids[::-1]):
        lines = taskd("wait", *ordered_ids, "--json").out.splitlines()
        assert [json.loads(line)["id"] for line in lines] == ordered_ids


@pytest.mark.parametrize(
    ("words", "text"), [("--from-toml -", '[task.a]\nshell = "true"'), ("--type echo --params -", "{}")]
)
def test_standard_input_is_not_read_twice(taskd: Taskd, stdin: Callable[[str], None], words: str, text: str) -> None:
    stdin(text)
    result = taskd("submit", "--input", "-", *words.split())
    assert "standard input can only be read once" in result.err
    assert result.code == 2
