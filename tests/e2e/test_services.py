"""Services in [worker.services]: how workers advertise them, and what happens when they are down."""

import json
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from taskd.cli.exit_codes import outcome_text
from taskd.client.responses import decode_result
from taskd.worker.runner.http import FINISHED_LATE
from tests.support.cluster import HANDLERS, Cluster, Daemon, cluster, eventually, free_port
from tests.support.echo_service import EchoService
from tests.support.markdown import fences


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("services")
    (directory / "taskd.toml").touch()
    with cluster(directory, 1, "--config", str(directory / "taskd.toml"), env=HANDLERS) as started:
        yield started


@pytest.fixture
def service(lab: Cluster) -> Iterator[EchoService]:
    """A running service that the worker advertises for the task type `resize`."""
    running = EchoService()
    running.start()
    configure(lab, resize=running.url)
    eventually(lambda: "resize" in types_of(lab.head))
    yield running
    running.stop()


def configure(lab: Cluster, *other_lines: str, **urls: str) -> Any:
    lines = [*(f"{type} = {json.dumps(url)}" for type, url in urls.items()), *other_lines]
    Path(lab.directory, "taskd.toml").write_text("\n".join(["\ufeff[worker.services]", *lines]))
    return lab.daemons[1].request("POST", "/v1/node/reload")[1]


def types_of(daemon: Daemon) -> list[str]:
    return [handler["type"] for handler in daemon.ok("GET", "/v1/handlers")["handlers"]]


def problems_of(daemon: Daemon) -> list[tuple[str, str]]:
    return [(problem["kind"], problem["text"]) for problem in daemon.ok("GET", "/v1/cluster")["problems"]]


def run(lab: Cluster, **task: Any) -> Any:
    (result,) = lab.head.wait(lab.head.submit({"type": "resize", **task})).values()
    return result


def test_service_calls_receive_params_and_concurrency_never_exceeds_worker_slots(
    lab: Cluster, service: EchoService
) -> None:
    ids = lab.head.submit(*({"type": "resize", "params": {"number": number}} for number in range(300)))
    results = lab.head.wait(ids)
    assert [results[task]["result"] for task in ids] == [{"number": number} for number in range(300)]
    assert (service.calls, service.peak_concurrency <= 2) == (300, True)


def test_service_runs_array_and_dependent_task(lab: Cluster, service: EchoService) -> None:
    array = {"type": "resize", "name": "all", "params": {"a": 1}, "array": {"items": [{"b": 1}, {"b": 2}]}}
    first, last = lab.head.submit(array, {"type": "resize", "after": ["@all"]})
    assert lab.head.wait([last])[last]["result"] == {}
    assert lab.head.ok("GET", f"/v1/tasks/{first}.2/result")["result"] == {"a": 1, "b": 2}


def test_task_waits_without_using_retry_while_service_is_down(lab: Cluster, service: EchoService) -> None:
    service.stop()
    (task,) = lab.head.submit({"type": "resize"})
    eventually(lambda: problems_of(lab.head) == [("service", "the service 'resize' accepts no connections")])
    assert "resize" not in types_of(lab.head)
    service.start()
    assert (lab.head.wait([task])[task]["state"], service.calls) == ("succeeded", 1)
    eventually(lambda: not problems_of(lab.head))


@pytest.mark.parametrize(("status", "on_lost"), [(502, "retry"), (503, "fail"), (0, "retry")])
def test_unavailable_service_fails_call_and_is_reported_until_one_succeeds(
    lab: Cluster, service: EchoService, status: int, on_lost: str
) -> None:
    service.status = status
    assert run(lab, on_lost=on_lost)["state"] == "failed"
    eventually(lambda: problems_of(lab.head) == [("service", "the service 'resize' was unavailable at its last call")])
    service.status = 200
    assert (run(lab)["state"], service.calls) == ("succeeded", 2)
    eventually(lambda: not problems_of(lab.head))


def test_http_503_from_service_does_not_use_up_retry(lab: Cluster, service: EchoService) -> None:
    service.status = 503
    (task,) = lab.head.submit({"type": "resize"})
    eventually(lambda: problems_of(lab.head))
    service.status = 200
    assert lab.head.wait([task])[task]["state"] == "succeeded"
    shown = lab.head.ok("GET", f"/v1/tasks/{task}")
    assert (shown["attempts"][0]["outcome"], shown["attempts_begun"]) == ("unavailable", service.calls)
    eventually(lambda: not problems_of(lab.head))


@pytest.mark.parametrize(("status", "calls"), [(400, 1), (422, 1), (404, 2), (429, 2), (503, 2)])
def test_http_task_retry_depends_on_status_code(lab: Cluster, service: EchoService, status: int, calls: int) -> None:
    service.status = status
    result = run(lab, type="http", http={"url": service.url}, retries=1, backoff={"initial": 0.01})
    assert (result["state"], service.calls) == ("failed", calls)


@pytest.mark.parametrize(("status", "outcomes"), [(200, ["ok"]), (202, ["exception"]), (500, ["timeout", "exception"])])
def test_timed_out_call_counts_against_concurrency_limit_until_service_responds(
    lab: Cluster, service: EchoService, status: int, outcomes: list[str]
) -> None:
    service.status = status
    service.may_respond.clear()
    limited = {"type": "resize", "limits": ["shop:1"]}
    (slow,) = lab.head.submit({**limited, "timeout": 1, "grace": 600, "retries": 1, "backoff": {"initial": 0.01}})
    eventually(lambda: service.calls)
    (other,) = lab.head.submit(limited)
    lab.head.wait(lab.head.submit({"argv": ["sleep", "600"], "timeout": 1.5}))  # Times out later than `slow`.
    assert service.calls == 1
    service.may_respond.set()
    lab.head.wait([slow, other])
    attempts = lab.head.ok("GET", f"/v1/tasks/{slow}")["attempts"]
    assert ([attempt["outcome"] for attempt in attempts], service.peak_concurrency) == (outcomes, 1)
    assert attempts[0]["warnings"] == ([FINISHED_LATE.message] if status == 200 else [])


def test_cancelled_call_that_finishes_late_does_not_start_dependents(lab: Cluster, service: EchoService) -> None:
    service.may_respond.clear()
    call, later = lab.head.submit(
        {"type": "resize", "name": "call", "grace": 600}, {"type": "noop", "after": ["@call"]}
    )
    eventually(lambda: service.calls)
    lab.head.ok("POST", f"/v1/tasks/{call}/cancel")
    lab.head.wait(lab.head.submit({"type": "noop"}))  # Ensures that the worker has received the cancellation.
    service.may_respond.set()
    results = lab.head.wait([call, later])
    assert [results[task]["state"] for task in (call, later)] == ["cancelled", "cancelled"]
    assert results[call]["error"]["message"] == FINISHED_LATE.message


def test_timed_out_call_warns_that_service_may_still_be_working(lab: Cluster, service: EchoService) -> None:
    service.may_respond.clear()
    service.status = 0
    result = run(lab, timeout=0.1, grace=0.1)
    assert (result["state"], result["signal"]) == ("timed_out", None)
    assert "the service may still be working" in outcome_text(result)
    assert "the service may still be working" in str(decode_result(json.dumps(result).encode()).exception())


def test_service_timeouts_are_reported_until_it_responds(lab: Cluster, service: EchoService) -> None:
    service.may_respond.clear()
    service.status = 0
    assert run(lab, timeout=0.1, grace=0.5)["state"] == "timed_out"
    eventually(lambda: problems_of(lab.head) == [("service", "calls to the service 'resize' time out")])
    service.may_respond.set()
    eventually(lambda: not service.running)
    service.status = 200
    assert run(lab)["state"] == "succeeded"
    eventually(lambda: not problems_of(lab.head))


def test_http_500_fails_task_but_service_stays_healthy(lab: Cluster, service: EchoService) -> None:
    service.status = 500
    assert run(lab)["error"]["type"] == "HttpStatus"
    assert ("resize" in types_of(lab.head), problems_of(lab.head)) == (True, [])


@pytest.mark.parametrize("option", [{"env": {"A": "b"}}, {"cwd": "/"}, {"many": True, "params": [{}]}])
def test_options_unsupported_by_services_fail_task(lab: Cluster, service: EchoService, option: dict[str, Any]) -> None:
    assert (run(lab, **option)["error"]["type"], service.calls) == ("UnsupportedOption", 0)


def test_service_calls_requesting_same_named_device_run_one_at_a_time(lab: Cluster, service: EchoService) -> None:
    configure(lab, "[worker.resources]", 'fpga = ["left"]', resize=service.url)
    ids = lab.head.submit(*[{"type": "resize", "resources": {"fpga": 1}}] * 4)
    assert {result["state"] for result in lab.head.wait(ids).values()} == {"succeeded"}
    assert service.peak_concurrency == 1


def test_reload_updates_service_task_types_and_reports_conflict_with_python_handler(
    lab: Cluster, service: EchoService
) -> None:
    handler = next(type for type in types_of(lab.head) if type != "resize")
    assert "[worker.services] has the same type" in str(configure(lab, **{handler: service.url}))
    eventually(lambda: "resize" not in types_of(lab.head))
    assert types_of(lab.head).count(handler) == 1
    assert run(lab, type=handler, params={"any": 1})["result"] == {"any": 1}
    configure(lab)
    eventually(lambda: not problems_of(lab.head))


def test_http_task_with_url_needs_no_explicit_task_type(lab: Cluster, service: EchoService) -> None:
    (result,) = lab.head.ok("POST", "/v1/tasks?wait=30", {"http": {"url": service.url}, "params": [1]})["results"]
    assert result["result"] == [1]


@pytest.mark.skipif(shutil.which("php") is None, reason="apt install php-cli")
def test_readme_php_service_example_works(lab: Cluster, tmp_path: Path) -> None:
    readme = (Path(__file__).parents[2] / "README.md").read_text().replace("8764", str(free_port()))
    blocks = {fence.language: fence.text for fence in fences(readme)}
    (serve,) = re.findall(r"`(php\s-S[^`]+)`", readme)
    (task,) = re.findall(r"""-d '({"type": "greet".*)'""", readme)
    (tmp_path / "greet.php").write_text(blocks["php"])
    (register,) = re.findall(r"^taskd (service register .*)", readme, re.MULTILINE)

    with subprocess.Popen(serve.split(), cwd=tmp_path) as php:
        try:
            socket = ("--socket", str(lab.daemons[1].socket))
            subprocess.run([sys.executable, "-m", "taskd", *register.split(), *socket], check=True)
            assert run(lab, **json.loads(task))["result"] == "Hello, Anna"
            lab.daemons[1].ok("DELETE", "/v1/node/services/greet")
        finally:
            php.terminate()
