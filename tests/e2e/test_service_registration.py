"""Services that register with their worker: declarations, draining, persistence, capacity and discovery."""

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

from taskd.worker.runner.http_client import AFTER_IDS_MAX
from tests.support.cluster import HANDLERS, Cluster, Daemon, cluster, eventually, free_port
from tests.support.echo_service import EchoService

SHOP = "/v1/node/services/shop"
TYPES = ["shop.mail", "shop.invoice"]
SETTINGS = '[worker.services]\nfixed = { url = "http://127.0.0.1:1/", types = ["fixed.a"], retries = 2 }\n'
NO_MDNS = {"TASKD_NETWORK_MDNS": "false"}
MANY_SLOTS = {"TASKD_WORKER_SLOTS": "64"}


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("registration")
    (directory / "taskd.toml").write_text(SETTINGS)
    with cluster(directory, 1, "--config", str(directory / "taskd.toml"), env=HANDLERS | MANY_SLOTS) as started:
        yield started


@pytest.fixture
def start_service() -> Iterator[Callable[[], EchoService]]:
    services = []

    def start() -> EchoService:
        services.append(EchoService())
        services[-1].start()
        return services[-1]

    yield start
    for service in services:
        service.stop()


@pytest.fixture
def worker(lab: Cluster) -> Daemon:
    return lab.daemons[1]


@pytest.fixture
def shop(lab: Cluster, worker: Daemon, start_service: Callable[[], EchoService]) -> Iterator[EchoService]:
    service = start_service()
    register(lab, worker, url=service.url, types=TYPES)
    yield service
    service.may_respond.set()
    worker.ok("DELETE", SHOP)
    eventually(lambda: not instances(lab.head))


def register(lab: Cluster, worker: Daemon, **declaration: Any) -> Any:
    """Register the shop service and wait until the leader has its declaration."""
    registered = worker.ok("PUT", SHOP, declaration)
    fields = ("node", "url", "health", "max_concurrent", "timeout", "retries")
    eventually(lambda: any(all(it[name] == registered[name] for name in fields) for it in instances(lab.head)))
    return registered


def instances(daemon: Daemon, name: str = "shop") -> list[Any]:
    return [instance for instance in daemon.ok("GET", "/v1/services")["instances"] if instance["name"] == name]


def type_view(daemon: Daemon, type: str) -> Any:
    return next((view for view in daemon.ok("GET", "/v1/services")["types"] if view["type"] == type), None)


def run(lab: Cluster, **task: Any) -> Any:
    (result,) = lab.head.ok("POST", "/v1/tasks?wait=30", {"type": "shop.mail", **task})["results"]
    return result


def states(daemon: Daemon, ids: list[str]) -> set[str]:
    return {result["state"] for result in daemon.wait(ids).values()}


def problems(daemon: Daemon) -> str:
    return "; ".join(problem["text"] for problem in daemon.ok("GET", "/v1/cluster")["problems"])


def taskd(daemon: Daemon, *arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "taskd", *arguments, "--socket", str(daemon.socket)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_service_call_includes_task_metadata_headers_and_result_identifies_worker(
    lab: Cluster, shop: EchoService
) -> None:
    first = run(lab, params={"order": 17})
    assert (first["result"], first["worker_name"], first["seconds"] >= 0) == ({"order": 17}, "worker1", True)
    trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    run(lab, type="shop.invoice", after=[first["id"]], labels={"traceparent": trace}, timeout="90s")
    owner = lab.head.ok("GET", "/v1/me")["user"]
    names = ("X-Taskd-Type", "X-Taskd-Owner", "X-Taskd-Timeout", "X-Taskd-After", "traceparent")
    assert [[headers.get(name) for name in names] for headers in shop.headers] == [
        ["shop.mail", owner, "600", None, None],
        ["shop.invoice", owner, "90", first["id"], trace],
    ]


def test_x_taskd_after_header_is_wildcard_if_task_has_too_many_dependencies(lab: Cluster, shop: EchoService) -> None:
    upstream = lab.head.submit(*[{"type": "shop.mail"}] * (AFTER_IDS_MAX + 1))
    assert run(lab, after=upstream)["state"] == "succeeded"
    assert shop.headers[-1]["X-Taskd-After"] == "*"


@pytest.mark.parametrize("header", ["X-Taskd-Type", "x-taskd-owner", "X-Taskd-Timeout", "X-TASKD-AFTER"])
def test_http_task_cannot_spoof_x_taskd_headers(lab: Cluster, header: str) -> None:
    task = {"http": {"url": "http://127.0.0.1:1/", "headers": {header: "root"}}}
    assert lab.head.request("POST", "/v1/tasks", task)[0] == 400


def test_http_202_from_service_fails_task_without_retry(lab: Cluster, shop: EchoService) -> None:
    shop.status = 202
    result = run(lab, retries=3)
    assert (result["state"], result["error"]["type"], shop.calls) == ("failed", "InvalidResponse", 1)
    assert [it["health"] for it in instances(lab.head)] == ["up"]
    assert "'shop'" not in problems(lab.head)


def test_abandoned_call_keeps_its_place_until_service_responds(lab: Cluster, worker: Daemon, shop: EchoService) -> None:
    register(lab, worker, url=shop.url, types=TYPES, max_concurrent=1)
    shop.may_respond.clear()
    (export,) = lab.head.submit({"type": "shop.invoice", "grace": 0.1})
    eventually(lambda: shop.running)
    (mail,) = lab.head.submit({"type": "shop.mail"})
    lab.head.ok("POST", f"/v1/tasks/{export}/cancel")
    assert states(lab.head, [export]) == {"cancelled"}
    eventually(lambda: [it["abandoned_calls"] for it in instances(lab.head)] == [1])
    assert taskd(worker, "service", "list").stdout.count("1/1 (1 abandoned)") == len(TYPES) + 1
    shop.may_respond.set()
    assert (states(lab.head, [mail]), shop.peak_concurrency) == ({"succeeded"}, 1)
    eventually(lambda: [it["abandoned_calls"] for it in instances(lab.head)] == [0])


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"url": "ftp://127.0.0.1/"}, "url"),
        ({"url": "unix:/run/shop.sock"}, "url"),
        ({"url": 1}, "url"),
        ({"types": []}, "types"),
        ({"types": ["command"]}, "types"),
        ({"types": ["shop.*"]}, "types"),
        ({"types": "shop.mail"}, "types"),
        ({"max_concurrent": 0}, "max_concurrent"),
        ({"max_concurrent": 1.5}, "max_concurrent"),
        ({"timeout": "soon"}, "timeout"),
        ({"timeout": -1}, "timeout"),
        ({"retries": -1}, "retries"),
        ({"concurrency": 3}, "concurrency"),
    ],
)
def test_invalid_service_registration_reports_field_and_changes_nothing(
    worker: Daemon, shop: EchoService, fields: dict[str, Any], field: str
) -> None:
    stored = (worker.home / "worker/services.json").read_bytes()
    status, response = worker.request("PUT", SHOP, {"url": "http://127.0.0.1:1/"} | fields)
    assert (status, response["error"]["field"]) == (400, field)
    assert (worker.home / "worker/services.json").read_bytes() == stored


@pytest.mark.parametrize(
    ("name", "type"), [("other", "shop.mail"), ("other", "fixed.a"), ("other", "noop"), ("fixed", "x")]
)
def test_registering_duplicate_task_type_or_service_name_returns_409(
    worker: Daemon, shop: EchoService, name: str, type: str
) -> None:
    assert worker.request("PUT", f"/v1/node/services/{name}", {"url": shop.url, "types": [type]})[0] == 409


def test_service_timeout_and_retries_apply_to_tasks_submitted_while_it_is_deregistered(
    lab: Cluster, worker: Daemon, shop: EchoService
) -> None:
    declaration = {"url": shop.url, "types": TYPES, "timeout": 0.1, "retries": 1}
    register(lab, worker, **declaration)
    worker.ok("DELETE", SHOP)
    (task,) = lab.head.submit({"type": "shop.mail", "grace": 0, "backoff": {"initial": 0}})
    eventually(lambda: type_view(lab.head, "shop.mail")["health"] == "no_instance")
    eventually(lambda: type_view(lab.head, "shop.mail")["backlog"] == 1)
    shop.may_respond.clear()
    worker.ok("PUT", SHOP, declaration)
    result = lab.head.wait([task])[task]
    outcomes = [attempt["outcome"] for attempt in lab.head.ok("GET", f"/v1/tasks/{task}/attempts")["attempts"]]
    assert (result["state"], outcomes.count("timeout")) == ("timed_out", 2)
    assert "time out after 0.1 s" in result["error"]["message"]


def test_registration_warns_of_closed_port(worker: Daemon, shop: EchoService) -> None:
    url = f"http://shop:hunter2@127.0.0.1:{free_port()}/"
    registered = worker.ok("PUT", SHOP, {"url": url, "max_concurrent": 65})
    assert (registered["health"], len(registered["warnings"])) == ("down", 1)
    eventually(lambda: [it["health"] for it in instances(worker)] == ["down"])
    assert worker.ok("DELETE", f"{SHOP}?url={quote(url, safe='')}")["removed"]
    audit = (worker.home / "worker/audit.log").read_text()
    assert "hunter2" not in json.dumps(registered) + worker.log.read_text() + audit


def test_deregistration_waits_for_in_flight_calls(lab: Cluster, worker: Daemon, shop: EchoService) -> None:
    shop.may_respond.clear()
    (running,) = lab.head.submit({"type": "shop.mail"})
    eventually(lambda: shop.running)
    status, response = worker.request("DELETE", f"{SHOP}?wait=0")
    assert (status, response["error"]["details"]) == (409, {"open_calls": 1, "removed": True})
    assert "deregistered the service shop" in (worker.home / "worker/audit.log").read_text().splitlines()[-1]
    (waiting,) = lab.head.submit({"type": "shop.mail"})
    eventually(lambda: [(it["health"], it["open_calls"]) for it in instances(lab.head)] == [("draining", 1)])
    assert instances(lab.head)[0]["oldest_call"] > 0
    with ThreadPoolExecutor(1) as thread:
        drained = thread.submit(taskd, worker, "service", "deregister", "shop")
        shop.may_respond.set()
        assert drained.result().returncode == 0
    assert (states(lab.head, [running]), shop.calls) == ({"succeeded"}, 1)
    worker.ok("PUT", SHOP, {"url": shop.url, "types": TYPES})
    assert states(lab.head, [waiting]) == {"succeeded"}


def test_deregistering_unknown_name_or_url_fails(worker: Daemon, shop: EchoService) -> None:
    assert taskd(worker, "service", "deregister", "shpo").returncode == 1
    wrong_url = taskd(worker, "service", "deregister", "shop", "--url", shop.url.replace("127.0.0.1", "localhost"))
    assert (wrong_url.returncode, shop.url in wrong_url.stderr) == (1, True)


def test_new_url_takes_over_and_old_instance_cannot_deregister_it(
    lab: Cluster, worker: Daemon, shop: EchoService, start_service: Callable[[], EchoService]
) -> None:
    shop.may_respond.clear()
    (old_call,) = lab.head.submit({"type": "shop.mail"})
    eventually(lambda: shop.running)
    green = start_service()
    worker.ok("PUT", SHOP, {"url": green.url, "types": TYPES})
    assert (run(lab)["state"], green.calls) == ("succeeded", 1)
    old = f"{SHOP}?url={quote(shop.url, safe='')}"
    assert worker.request("DELETE", f"{old}&wait=0")[0] == 409
    shop.may_respond.set()
    assert not worker.ok("DELETE", old)["removed"]
    assert (states(lab.head, [old_call]), run(lab)["state"], green.calls) == ({"succeeded"}, "succeeded", 2)


def test_service_redeployments_under_load_neither_fail_nor_repeat_calls(
    lab: Cluster, worker: Daemon, shop: EchoService, start_service: Callable[[], EchoService]
) -> None:
    ids = lab.head.submit(*[{"type": "shop.mail", "on_lost": "fail"}] * 1500)
    services = [shop]
    for number in range(10):
        old = services[-1]
        services.append(start_service())
        declaration = {"url": services[-1].url, "types": TYPES, "max_concurrent": 4}
        if number % 2:
            worker.ok("PUT", SHOP, declaration)
        worker.ok("DELETE", f"{SHOP}?url={quote(old.url, safe='')}")
        assert not old.running
        old.status = 500
        worker.ok("PUT", SHOP, declaration)
    assert states(lab.head, ids) == {"succeeded"}
    assert sorted(headers["X-Taskd-Task-Id"] for it in services for headers in it.headers) == sorted(ids)


def test_service_statistics_count_calls_and_list_failed_tasks(
    lab: Cluster, worker: Daemon, shop: EchoService, start_service: Callable[[], EchoService]
) -> None:
    worker.ok("PUT", "/v1/node/services/counted", {"url": shop.url})
    lab.head.wait(lab.head.submit(*[{"type": "counted"}] * 7))
    shop.status = 500
    failed = [run(lab, type="counted")["id"] for _ in range(3)]
    eventually(lambda: type_view(lab.head, "counted")["statistics"]["calls"] == 10)
    view = type_view(lab.head, "counted")
    (instance,) = instances(lab.head, "counted")
    assert (view["health"], instance["health"]) == ("failing", "failing")
    for statistics in (view["statistics"], instance["statistics"]):
        assert (statistics["error_rate"], statistics["failed_tasks"]) == (0.3, failed[::-1])
    assert "3 (30.0%)" in taskd(lab.head, "service", "list").stdout
    assert 'taskd_task_duration_seconds_count{type="counted"} 10.0' in lab.head.ok("GET", "/metrics")
    worker.ok("DELETE", "/v1/node/services/counted")


def test_service_list_includes_python_handlers(lab: Cluster) -> None:
    run(lab, type="noop")
    eventually(lambda: type_view(lab.head, "noop")["statistics"]["calls"])
    (handlers,) = instances(lab.head, "")
    assert (handlers["kind"], handlers["health"], handlers["statistics"]["calls"] > 0) == ("handlers", "up", True)


def test_ended_within_option_limits_list_and_retry_to_recently_finished_tasks(lab: Cluster, shop: EchoService) -> None:
    shop.status = 422
    failed = run(lab, name="recent")["id"]
    selection = ("--name", "recent", "--ended-within")
    assert taskd(lab.head, "list", *selection, "0", "--json").stdout == ""
    assert taskd(lab.head, "retry", *selection, "0").stdout == ""
    assert json.loads(taskd(lab.head, "list", *selection, "1h", "--json").stdout)["id"] == failed
    assert states(lab.head, taskd(lab.head, "retry", *selection, "1h").stdout.split()) == {"failed"}
    assert lab.head.request("POST", "/v1/tasks/cancel", {"ended_within": "1h"})[0] == 400


def test_registration_survives_worker_crash_and_is_overridden_by_config_file(
    tmp_path: Path, start_service: Callable[[], EchoService]
) -> None:
    settings = tmp_path / "taskd.toml"
    settings.touch()
    service = start_service()
    with cluster(tmp_path, 1, "--config", str(settings)) as lab:
        worker = lab.daemons[1]
        assert taskd(worker, "service", "register", "shop", "--url", service.url, "--type", "shop.mail").returncode == 0
        worker.kill()
        worker.start()
        assert run(lab)["state"] == "succeeded"

        settings.write_text(f'[worker.services]\n"shop.mail" = "{service.url}"\n')
        worker.ok("POST", "/v1/node/reload")
        eventually(lambda: "'shop' is suspended" in problems(lab.head) and not instances(lab.head))
        settings.write_text("")
        worker.ok("POST", "/v1/node/reload")
        eventually(lambda: instances(lab.head) and not problems(lab.head))


def test_unreadable_registration_file_is_reported_and_never_overwritten(tmp_path: Path) -> None:
    with cluster(tmp_path, 1) as lab:
        worker = lab.daemons[1]
        worker.ok("PUT", SHOP, {"url": "http://127.0.0.1:1/"})
        worker.stop()
        path = worker.home / "worker/services.json"
        path.chmod(0o644)
        worker.start()
        eventually(lambda: "cannot be read" in problems(lab.head))
        assert worker.request("PUT", "/v1/node/services/other", {"url": "http://127.0.0.1:1/"})[0] == 503
        path.chmod(0o600)
        worker.ok("POST", "/v1/node/reload")
        eventually(lambda: instances(lab.head) and "cannot be read" not in problems(lab.head))

        worker.stop()
        path.write_text("")
        worker.start()
        eventually(lambda: "cannot be read" in problems(lab.head))


def test_scheduler_forwards_registration_to_local_worker(
    tmp_path: Path, start_service: Callable[[], EchoService]
) -> None:
    service = start_service()
    address = f"127.0.0.1:{free_port()}"
    with closing(Cluster(tmp_path)) as lab:
        scheduler = lab.add("both", "scheduler", "--listen", address, env=NO_MDNS).start()
        assert [scheduler.request("PUT", SHOP, {"url": service.url})[0] for _ in range(5)] == [503] * 5
        assert "requests" not in problems(scheduler)
        lab.add("both", "worker", "--join", address, env=NO_MDNS).start()
        lab.wait_for_workers(1)
        assert scheduler.ok("PUT", SHOP, {"url": service.url})["health"] == "up"
        assert run(lab, type="shop")["state"] == "succeeded"
        assert scheduler.ok("DELETE", f"{SHOP}?url={quote(service.url, safe='')}")["removed"]


def test_service_concurrency_limits_and_default_retries_survive_failover(
    tmp_path: Path, start_service: Callable[[], EchoService]
) -> None:
    addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    joins = [word for address in addresses for word in ("--join", address)]
    services = {2: start_service(), 32: start_service()}
    with closing(Cluster(tmp_path)) as lab:
        leader, standby = (
            lab.add(f"head{number}", "scheduler", "--listen", address, *joins, "--node-id", str(number), env=NO_MDNS)
            for number, address in enumerate(addresses, 1)
        )
        leader.start()
        standby.start()
        eventually(lambda: leader.ok("GET", "/v1/cluster")["durability"] == "replicated")
        for capacity, service in services.items():
            service.may_respond.clear()
            worker = lab.add(f"worker{capacity}", "worker", *joins, env=NO_MDNS | MANY_SLOTS).start()
            register(lab, worker, url=service.url, types=TYPES, max_concurrent=capacity, retries=3)
        ids = leader.submit(*({"type": type} for type in TYPES * 300))
        eventually(lambda: all(service.running == capacity for capacity, service in services.items()))
        eventually(
            lambda: type_view(leader, "shop.mail")["backlog"] + type_view(leader, "shop.invoice")["backlog"] == 566
        )
        assert "at capacity" in json.dumps(leader.ok("GET", f"/v1/tasks/{ids[-1]}/explain"))

        leader.kill()
        (during_failover,) = standby.submit({"type": "shop.mail"})
        assert standby.ok("GET", f"/v1/tasks/{during_failover}")["inherits_retries"]
        eventually(lambda: [(it["open_calls"], it["capacity"]) for it in instances(standby)] == [(2, 2), (32, 32)])
        for service in services.values():
            service.may_respond.set()
        assert states(standby, ids) == {"succeeded"}
        assert [service.peak_concurrency for service in services.values()] == [2, 32]
        assert states(standby, [during_failover]) == {"succeeded"}
        assert standby.ok("GET", f"/v1/tasks/{during_failover}")["retries"] == 3


def test_service_of_restricted_user_stays_registered_only_while_its_task_types_are_allowed(tmp_path: Path) -> None:
    settings = tmp_path / "taskd.toml"
    table = '[api.restricted_users]\nwww-data = ["{}"]\nother = ["*"]\n'
    settings.write_text(table.format("shop.*"))
    declaration = {"url": "http://127.0.0.1:1/", "types": TYPES}
    with cluster(tmp_path, 1, "--config", str(settings)) as lab:
        worker = lab.daemons[1]
        worker.ok("PUT", f"{SHOP}?owner=www-data", declaration)
        assert worker.request("PUT", f"{SHOP}?owner=other", declaration)[0] == 403
        assert worker.request("DELETE", f"{SHOP}?owner=other")[0] == 403

        settings.write_text(table.format("news.*"))
        worker.ok("POST", "/v1/node/reload")
        eventually(lambda: "www-data may not register" in problems(lab.head) and not instances(lab.head))
        worker.ok("PUT", "/v1/node/services/successor", declaration)
        settings.write_text(table.format("shop.*"))
        worker.ok("POST", "/v1/node/reload")
        eventually(lambda: "belongs to the registered service 'successor'" in problems(lab.head))
