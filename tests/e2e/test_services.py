"""Services in [worker.services]: how workers advertise them, and what happens when they are down."""

from __future__ import annotations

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
def made(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("services")
    (directory / "taskd.toml").touch()
    with cluster(directory, 1, "--config", str(directory / "taskd.toml"), env=HANDLERS) as started:
        yield started


@pytest.fixture
def service(made: Cluster) -> Iterator[EchoService]:
    """A running service that the worker advertises for the type `resize`."""
    running = EchoService()
    running.start()
    configure(made, resize=running.url)
    eventually(lambda: "resize" in types_of(made.head))
    yield running
    running.stop()


def configure(made: Cluster, *other_lines: str, **urls: str) -> Any:
    lines = [*(f"{type} = {json.dumps(url)}" for type, url in urls.items()), *other_lines]
    Path(made.directory, "taskd.toml").write_text("\n".join(["\ufeff[worker.services]", *lines]))
    return made.daemons[1].ask("POST", "/v1/node/reload")[1]


def types_of(daemon: Daemon) -> list[str]:
    return [handler["type"] for handler in daemon.ok("GET", "/v1/handlers")["handlers"]]


def problems_of(daemon: Daemon) -> list[tuple[str, str]]:
    return [(problem["kind"], problem["text"]) for problem in daemon.ok("GET", "/v1/cluster")["problems"]]


def run(made: Cluster, **task: Any) -> Any:
    (result,) = made.head.wait(made.head.submit({"type": "resize", **task})).values()
    return result


def test_short_calls_get_their_params_and_never_exceed_the_slots(made: Cluster, service: EchoService) -> None:
    ids = made.head.submit(*({"type": "resize", "params": {"number": number}} for number in range(300)))
    results = made.head.wait(ids)
    assert [results[task]["result"] for task in ids] == [{"number": number} for number in range(300)]
    assert (service.calls, service.most_at_once <= 2) == (300, True)


def test_an_array_and_a_task_that_waits_for_it(made: Cluster, service: EchoService) -> None:
    array = {"type": "resize", "name": "all", "params": {"a": 1}, "array": {"items": [{"b": 1}, {"b": 2}]}}
    first, last = made.head.submit(array, {"type": "resize", "after": ["@all"]})
    assert made.head.wait([last])[last]["result"] == {}
    assert made.head.ok("GET", f"/v1/tasks/{first}.2/result")["result"] == {"a": 1, "b": 2}


def test_a_task_waits_without_a_retry_while_the_service_is_down(made: Cluster, service: EchoService) -> None:
    service.stop()
    (task,) = made.head.submit({"type": "resize"})
    eventually(lambda: problems_of(made.head) == [("service", "the service 'resize' accepts no connections")])
    assert "resize" not in types_of(made.head)
    service.start()
    assert (made.head.wait([task])[task]["state"], service.calls) == ("succeeded", 1)
    eventually(lambda: not problems_of(made.head))


@pytest.mark.parametrize(("status", "on_lost"), [(502, "retry"), (503, "fail"), (0, "retry")])
def test_an_unavailable_service_costs_a_retry_and_is_a_problem_until_a_call_works(
    made: Cluster, service: EchoService, status: int, on_lost: str
) -> None:
    service.status = status
    assert run(made, on_lost=on_lost)["state"] == "failed"
    eventually(lambda: problems_of(made.head) == [("service", "the service 'resize' was unavailable at its last call")])
    service.status = 200
    assert (run(made)["state"], service.calls) == ("succeeded", 2)
    eventually(lambda: not problems_of(made.head))


def test_a_503_uses_no_retry(made: Cluster, service: EchoService) -> None:
    service.status = 503
    (task,) = made.head.submit({"type": "resize"})
    eventually(lambda: problems_of(made.head))
    service.status = 200
    assert made.head.wait([task])[task]["state"] == "succeeded"
    shown = made.head.ok("GET", f"/v1/tasks/{task}")
    assert (shown["attempts"][0]["outcome"], shown["attempts_begun"]) == ("unavailable", service.calls)
    eventually(lambda: not problems_of(made.head))


@pytest.mark.parametrize(("status", "calls"), [(400, 1), (422, 1), (404, 2), (429, 2), (503, 2)])
def test_which_answers_to_a_call_by_url_are_retried(
    made: Cluster, service: EchoService, status: int, calls: int
) -> None:
    service.status = status
    result = run(made, type="http", http={"url": service.url}, retries=1, backoff={"initial": 0.01})
    assert (result["state"], service.calls) == ("failed", calls)


@pytest.mark.parametrize(("status", "outcomes"), [(200, ["ok"]), (500, ["timeout", "exception"])])
def test_a_call_that_times_out_keeps_its_limit_until_the_answer_comes(
    made: Cluster, service: EchoService, status: int, outcomes: list[str]
) -> None:
    service.status = status
    service.may_answer.clear()
    limited = {"type": "resize", "limits": ["shop:1"]}
    (slow,) = made.head.submit({**limited, "timeout": 1, "grace": 600, "retries": 1, "backoff": {"initial": 0.01}})
    eventually(lambda: service.calls)
    (other,) = made.head.submit(limited)
    made.head.wait(made.head.submit({"argv": ["sleep", "600"], "timeout": 1.5}))  # Times out later than `slow`.
    assert service.calls == 1
    service.may_answer.set()
    made.head.wait([slow, other])
    attempts = made.head.ok("GET", f"/v1/tasks/{slow}")["attempts"]
    assert ([attempt["outcome"] for attempt in attempts], service.most_at_once) == (outcomes, 1)
    assert attempts[0]["warnings"] == ([FINISHED_LATE.message] if status == 200 else [])


def test_a_cancelled_call_that_its_service_finishes_starts_no_later_task(made: Cluster, service: EchoService) -> None:
    service.may_answer.clear()
    call, later = made.head.submit(
        {"type": "resize", "name": "call", "grace": 600}, {"type": "noop", "after": ["@call"]}
    )
    eventually(lambda: service.calls)
    made.head.ok("POST", f"/v1/tasks/{call}/cancel")
    made.head.wait(made.head.submit({"type": "noop"}))  # Ensures that the worker has received the cancellation.
    service.may_answer.set()
    results = made.head.wait([call, later])
    assert [results[task]["state"] for task in (call, later)] == ["cancelled", "cancelled"]
    assert results[call]["error"]["message"] == FINISHED_LATE.message


def test_a_call_without_an_answer_says_that_the_service_may_still_be_working(
    made: Cluster, service: EchoService
) -> None:
    service.may_answer.clear()
    service.status = 0
    result = run(made, timeout=0.1, grace=0.1)
    assert (result["state"], result["signal"]) == ("timed_out", None)
    assert "the service may still be working" in outcome_text(result)
    assert "the service may still be working" in str(decode_result(json.dumps(result).encode()).exception())


def test_a_service_whose_calls_time_out_is_a_problem_until_it_responds(made: Cluster, service: EchoService) -> None:
    service.may_answer.clear()
    service.status = 0
    assert run(made, timeout=0.1, grace=0.5)["state"] == "timed_out"
    eventually(lambda: problems_of(made.head) == [("service", "calls to the service 'resize' time out")])
    service.may_answer.set()
    eventually(lambda: not service.running)
    service.status = 200
    assert run(made)["state"] == "succeeded"
    eventually(lambda: not problems_of(made.head))


def test_an_error_of_the_application_is_only_the_task_s_own(made: Cluster, service: EchoService) -> None:
    service.status = 500
    assert run(made)["error"]["type"] == "HttpStatus"
    assert ("resize" in types_of(made.head), problems_of(made.head)) == (True, [])


@pytest.mark.parametrize("option", [{"env": {"A": "b"}}, {"cwd": "/"}, {"many": True, "params": [{}]}])
def test_what_a_service_cannot_get_is_not_ignored(made: Cluster, service: EchoService, option: dict[str, Any]) -> None:
    assert (run(made, **option)["error"]["type"], service.calls) == ("UnsupportedOption", 0)


def test_a_call_can_reserve_a_named_device(made: Cluster, service: EchoService) -> None:
    configure(made, "[worker.resources]", 'fpga = ["left"]', resize=service.url)
    ids = made.head.submit(*[{"type": "resize", "resources": {"fpga": 1}}] * 4)
    assert {result["state"] for result in made.head.wait(ids).values()} == {"succeeded"}
    assert service.most_at_once == 1


def test_a_reload_changes_the_types_and_names_one_that_a_handler_has_too(made: Cluster, service: EchoService) -> None:
    handler = next(type for type in types_of(made.head) if type != "resize")
    assert "[worker.services] has the same type" in str(configure(made, **{handler: service.url}))
    eventually(lambda: "resize" not in types_of(made.head))
    assert types_of(made.head).count(handler) == 1
    assert run(made, type=handler, params={"any": 1})["result"] == {"any": 1}
    configure(made)
    eventually(lambda: not problems_of(made.head))


def test_a_call_by_url_needs_no_type(made: Cluster, service: EchoService) -> None:
    (result,) = made.head.ok("POST", "/v1/tasks?wait=30", {"http": {"url": service.url}, "params": [1]})["results"]
    assert result["result"] == [1]


@pytest.mark.skipif(shutil.which("php") is None, reason="apt install php-cli")
def test_the_php_service_of_the_readme_greets(made: Cluster, tmp_path: Path) -> None:
    readme = (Path(__file__).parents[2] / "README.md").read_text().replace("8765", str(free_port()))
    blocks = {fence.language: fence.text for fence in fences(readme)}
    (serve,) = re.findall(r"`(php\s-S[^`]+)`", readme)
    (task,) = re.findall(r"""-d '({"type": "greet".*)'""", readme)
    (tmp_path / "greet.php").write_text(blocks["php"])
    (register,) = re.findall(r"^taskd (service register .*)", readme, re.MULTILINE)

    with subprocess.Popen(serve.split(), cwd=tmp_path) as php:
        try:
            socket = ("--socket", str(made.daemons[1].socket))
            subprocess.run([sys.executable, "-m", "taskd", *register.split(), *socket], check=True)
            assert run(made, **json.loads(task))["result"] == "Hello, Anna"
            made.daemons[1].ok("DELETE", "/v1/node/services/greet")
        finally:
            php.terminate()
