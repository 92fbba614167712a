"""A PHP service and a Node service on three booted machines. The tests share one lab, and run in this order.

lab1 and lab2 have a scheduler and a worker, so their taskd.sock points to the scheduler. lab3 has only a worker.
Each service logs the task ID at the start of a call, and blocks its calls while its file `hold` exists.
"""

import json
import shlex
import threading
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import Any

import pytest

from tests.install.deploy.guide_scenarios import SERVICE
from tests.install.deploy.lab import PACKAGES, Lab, booted_lab, run_in_login_shell, wait_until_up
from tests.support.cluster import eventually
from tests.support.machine import Machine, boot_skip_reason, debian_root
from tests.support.package_index import write_files

pytestmark = [
    pytest.mark.skipif(bool(boot_skip_reason()), reason=boot_skip_reason()),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("services"),
]

MACHINES = (1, 2, 3)
NODE_COUNT = 5
USERS = {"shop": "www-data", "thumbs": "thumbs"}
LOAD_TYPES = {"shop": "shop.mail", "thumbs": "thumbs.resize"}
BATCH_SIZE = 60
WAIT_S = 120
TASKD = "/usr/local/bin/taskd"
PHP_FPM = "php8.2-fpm"
SHOP = "/v1/node/services/shop"
SHOP_DECLARATION = {"url": "http://127.0.0.1:8080/", "types": ["shop.mail", "shop.invoice"], "max_concurrent": 4}

RESTRICTED_USERS = """
[api.restricted_users]
www-data = ["shop.*"]
thumbs = ["thumbs.*"]
"""

NGINX_SITE = """
server {
    listen 127.0.0.1:8080;
    location / {
        include /etc/nginx/fastcgi_params;
        fastcgi_param SCRIPT_FILENAME /srv/shop/tasks.php;
        fastcgi_pass unix:/run/php/php-fpm.sock;
        fastcgi_read_timeout 1h;
    }
}
"""

SHOP_PROGRAM = r"""<?php
function upstream_result(string $id): mixed
{
    $curl = curl_init("http://taskd/v1/tasks/$id/result");
    curl_setopt($curl, CURLOPT_UNIX_SOCKET_PATH, '/run/taskd/taskd.sock');
    curl_setopt($curl, CURLOPT_RETURNTRANSFER, true);
    curl_setopt($curl, CURLOPT_FAILONERROR, true);
    return json_decode(curl_exec($curl), true, flags: JSON_THROW_ON_ERROR)['result'];
}

file_put_contents('/srv/shop/calls', $_SERVER['HTTP_X_TASKD_TASK_ID'] . "\n", FILE_APPEND);
do {
    usleep(20000);
    $isHeld = file_exists('/srv/shop/hold');
    if ($isHeld) {
        touch('/srv/shop/held');
    }
    clearstatcache();
} while ($isHeld);

$after = array_filter(explode(',', $_SERVER['HTTP_X_TASKD_AFTER'] ?? ''));
header('Content-Type: application/json');
echo json_encode([
    'params' => json_decode(file_get_contents('php://input')),
    'upstream' => array_map('upstream_result', $after),
]);
"""

THUMBS_PROGRAM = r"""
const fs = require("node:fs");
const http = require("node:http");
const { setTimeout } = require("node:timers/promises");

http.createServer(async (request, response) => {
  fs.appendFileSync("/srv/thumbs/calls", request.headers["x-taskd-task-id"] + "\n");
  await setTimeout(100);
  while (fs.existsSync("/srv/thumbs/hold")) {
    fs.writeFileSync("/srv/thumbs/held", "");
    await setTimeout(100);
  }
  response.end(JSON.stringify("resized"));
}).listen(3000, "127.0.0.1");
"""

# The program does not handle SIGTERM, so only ExecStop protects its in-flight calls.
THUMBS_UNIT = """
[Unit]
After=taskd@worker.service
Wants=taskd@worker.service

[Service]
User=thumbs
ExecStart=/usr/bin/node /srv/thumbs/server.js
ExecStartPost=taskd service register thumbs --url http://127.0.0.1:3000/ \\
    --type thumbs.resize --max-concurrent 32
ExecStop=taskd service deregister thumbs --url http://127.0.0.1:3000/
TimeoutStopSec=11min

[Install]
WantedBy=multi-user.target
"""

# At shutdown, the worker must finish its calls before nginx and php-fpm stop.
WORKER_DROP_IN = f"""
[Unit]
After=nginx.service {PHP_FPM}.service
"""

SETUP = f"""
set -e
sed -i 's/^#slots = 0/slots = 64/' /etc/taskd/taskd.toml
cat /mnt/restricted.toml >> /etc/taskd/taskd.toml
useradd --system --groups taskd thumbs
gpasswd --add www-data taskd
install -d -o www-data /srv/shop
install -d -o thumbs /srv/thumbs
cp /mnt/tasks.php /srv/shop
cp /mnt/server.js /srv/thumbs
cp /mnt/shop.conf /etc/nginx/conf.d
cp /mnt/thumbs.service /etc/systemd/system
install -D -m 644 -t /etc/systemd/system/taskd@worker.service.d /mnt/order.conf
systemctl daemon-reload
systemctl restart 'taskd@*' nginx {PHP_FPM}
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    root = debian_root(f"{PACKAGES},nginx-light,php-fpm,php-curl,nodejs")
    if isinstance(root, str):
        pytest.skip(root)
    with booted_lab([root] * len(MACHINES), tmp_path_factory.mktemp("lab")) as booted:
        booted.install_tool("first")
        booted.anna(SERVICE)
        run_in_login_shell(booted, "anna", "taskd node add lab2 --role scheduler,worker", "taskd node add lab3")
        write_files(booted.shared, {"setup.sh": SETUP, "restricted.toml": RESTRICTED_USERS})
        write_files(booted.shared, {"tasks.php": SHOP_PROGRAM, "shop.conf": NGINX_SITE, "order.conf": WORKER_DROP_IN})
        write_files(booted.shared, {"server.js": THUMBS_PROGRAM, "thumbs.service": THUMBS_UNIT})
        for number in MACHINES:
            booted[number].run("sh /mnt/setup.sh")
        wait_until_healthy(booted)
        yield booted


def wait_until_healthy(lab: Lab) -> None:
    wait_until_up(lab, NODE_COUNT)
    lab.anna_until("taskd status | grep -w healthy", WAIT_S)


def curl(user: str, method: str, path: str, body: Any = None, socket: str = "taskd.sock") -> str:
    """Return a curl command that makes one API request as `user`."""
    arguments = ["runuser", "--user", user, "--", "curl", "--silent", "--show-error", "--fail-with-body"]
    arguments += ["--unix-socket", f"/run/taskd/{socket}", "--request", method, f"http://taskd{path}"]
    if body is not None:
        arguments += ["--json", json.dumps(body)]
    return shlex.join(arguments)


def request(machine: Machine, user: str, method: str, path: str, body: Any = None) -> Any:
    return json.loads(machine.run(curl(user, method, path, body)))


def health(machine: Machine, service: str) -> dict[str, str]:
    """Return the health of a service's instances by node, as seen by the service's user."""
    response = json.loads(machine.until(curl(USERS[service], "GET", "/v1/services")))
    return {instance["node"]: instance["health"] for instance in response["instances"]}


def wait_for_all_instances(lab: Lab) -> None:
    all_up = {f"lab{number}": "up" for number in MACHINES}
    eventually(lambda: all(health(lab[1], service) == all_up for service in USERS), WAIT_S)


def calls(lab: Lab, service: str) -> list[str]:
    """Return the task IDs logged by all instances of `service`."""
    logs = lab.directory.glob(f"lab*/root/srv/{service}/calls")
    return [task_id for log in logs for task_id in log.read_text().split()]


def submit_until(stop_event: threading.Event, machine: Machine, service: str) -> list[str]:
    """Submit batches as the service's user. The idempotency key makes it safe to repeat one while taskd restarts."""
    batch = [{"type": LOAD_TYPES[service], "retries": 0}] * BATCH_SIZE
    submit = curl(USERS[service], "POST", "/v1/tasks?wait=1", batch)
    ids = []
    while not stop_event.is_set():
        ids += json.loads(machine.until(f"{submit} --header 'Idempotency-Key: {uuid.uuid4()}'"))["ids"]
    return ids


@contextmanager
def load(lab: Lab, *services: str, number: int = 1) -> Iterator[None]:
    """Keep submitting tasks during the block, then assert that each succeeded and reached its service exactly once."""
    earlier = {service: Counter(calls(lab, service)) for service in services}
    stop_event = threading.Event()
    with ThreadPoolExecutor(len(services)) as threads:
        submitters = {service: threads.submit(submit_until, stop_event, lab[number], service) for service in services}
        try:
            yield
        finally:
            stop_event.set()
    for service, submitter in submitters.items():
        ids = submitter.result()
        results = wait_for_results(lab[number], service, ids)
        failed = [result for result in results if result["state"] != "succeeded"]
        called = Counter(calls(lab, service)) - earlier[service]
        repeated = [task_id for task_id, count in called.items() if count > 1]
        print(f"{service}: {len(ids)} tasks, {len(failed)} failed, {len(repeated)} repeated")
        assert (failed, repeated) == ([], [])
        assert called.keys() == set(ids)


def wait_for_results(machine: Machine, service: str, ids: list[str]) -> list[Any]:
    results = []
    ids_max = 1000  # The request is a single shell argument, which Linux limits to 128 KiB.
    for start in range(0, len(ids), ids_max):
        body = {"ids": ids[start : start + ids_max], "timeout": WAIT_S}
        waited = json.loads(machine.until(curl(USERS[service], "POST", "/v1/tasks/wait", body)))
        assert waited["pending"] == 0
        results += waited["results"]
    return results


@contextmanager
def hold_in_flight_calls(lab: Lab, number: int, *services: str) -> Iterator[None]:
    """Wait until these services on one machine have in-flight calls, and block those calls until the context exits."""
    directories = [lab.directory / f"lab{number}/root/srv/{service}" for service in services]
    for directory in directories:
        (directory / "hold").touch()
        (directory / "held").unlink(missing_ok=True)
    try:
        eventually(lambda: all((directory / "held").exists() for directory in directories), WAIT_S)
        yield
    finally:
        for directory in directories:
            (directory / "hold").unlink()


def stop_with_in_flight_calls(lab: Lab, number: int, service: str, stop: Callable[[], object]) -> None:
    """Call `stop` while an instance has in-flight calls, which finish only after the leader has seen it drain."""
    observer = lab[number % len(MACHINES) + 1]
    with ThreadPoolExecutor(1) as thread:
        with hold_in_flight_calls(lab, number, service):
            stopping = thread.submit(stop)
            eventually(lambda: stopping.done() or health(observer, service).get(f"lab{number}") == "draining", WAIT_S)
            has_waited = not stopping.done()
        stopping.result()
    assert has_waited


def wait_for_call(lab: Lab, number: int, *services: str) -> None:
    with hold_in_flight_calls(lab, number, *services):
        pass


def deploy_shop(machine: Machine) -> None:
    request(machine, "www-data", "DELETE", SHOP)
    machine.run(f"systemctl restart {PHP_FPM}")
    request(machine, "www-data", "PUT", SHOP, SHOP_DECLARATION)


def deploy_thumbs(machine: Machine) -> None:
    machine.run("systemctl restart thumbs")


def test_http_service_instances_register_without_root(lab: Lab) -> None:
    sockets = [lab[number].run("readlink /run/taskd/taskd.sock") for number in MACHINES]
    assert sockets == ["taskd-scheduler.sock", "taskd-scheduler.sock", "taskd-worker.sock"]
    for number in MACHINES:
        registered = request(lab[number], "www-data", "PUT", SHOP, SHOP_DECLARATION)
        assert (registered["node"], registered["health"], registered["warnings"]) == (f"lab{number}", "up", [])
        lab[number].run("systemctl enable --now thumbs")
    wait_for_all_instances(lab)


@pytest.mark.parametrize("number", MACHINES)
def test_web_server_user_cannot_run_commands_or_use_files_socket(lab: Lab, number: int) -> None:
    machine = lab[number]
    assert "[api.restricted_users]" in machine.fails(f"runuser --user www-data -- {TASKD} run -- true")
    for socket in machine.run("cd /run/taskd && ls taskd*.sock").split():
        command = curl("www-data", "POST", "/v1/tasks", {"type": "command", "argv": ["true"]}, socket)
        assert "[api.restricted_users]" in machine.fails(command)
    archive = f"/v1/files/{'0' * 64}"
    for socket in ["files.sock", *machine.run("cd /run/taskd && ls files-*.sock").split()]:
        assert "error: 404" in machine.fails(curl("root", "GET", archive, socket=socket))
        for method in ("GET", "PUT"):
            assert "may not use this socket" in machine.fails(curl("www-data", method, archive, socket=socket))


@pytest.mark.parametrize("number", MACHINES)
def test_php_service_reads_result_of_upstream_task(lab: Lab, number: int) -> None:
    submit = partial(request, lab[number], "www-data", "POST")
    upstream = submit("/v1/tasks", {"type": "shop.mail", "params": {"order": 17}})["ids"]
    invoice = {"type": "shop.invoice", "after": upstream, "constraints": [f"node=lab{number}"]}
    (result,) = submit(f"/v1/tasks?wait={WAIT_S}", invoice)["results"]
    assert (result["state"], result["worker_name"]) == ("succeeded", f"lab{number}")
    assert result["result"]["upstream"] == [{"params": {"order": 17}, "upstream": []}]


def test_rolling_deploy_under_load_fails_no_task_and_runs_none_twice(lab: Lab) -> None:
    with load(lab, "shop", "thumbs"):
        for number in MACHINES * 2:
            stop_with_in_flight_calls(lab, number, "shop", partial(deploy_shop, lab[number]))
            stop_with_in_flight_calls(lab, number, "thumbs", partial(deploy_thumbs, lab[number]))
            wait_for_call(lab, number, "shop", "thumbs")


def test_draining_node_before_taskd_restart_avoids_duplicate_service_calls(lab: Lab) -> None:
    with load(lab, "shop", "thumbs"), ThreadPoolExecutor(1) as thread:
        for number in MACHINES:
            with hold_in_flight_calls(lab, number, "shop", "thumbs"):
                draining = thread.submit(lab.anna, f"sudo taskd node drain lab{number} --wait", number=number)
                lab.anna_until("taskd service list | grep -w paused")
                assert not draining.done()
            draining.result()
            lab.anna(f"sudo systemctl restart 'taskd@*' && sudo taskd node resume lab{number}", number=number)
            wait_for_call(lab, number, "shop", "thumbs")
            wait_until_healthy(lab)


def test_rebooting_one_machine_under_load_fails_no_task(lab: Lab) -> None:
    with load(lab, "shop", "thumbs"):
        stop_with_in_flight_calls(lab, 2, "thumbs", partial(lab.power_off, 2))
        lab.boot(2)
        wait_for_call(lab, 2, "shop", "thumbs")
    wait_until_healthy(lab)


def test_service_registrations_survive_reboot_of_all_machines(lab: Lab) -> None:
    lab[1].kill()
    lab.power_off(2)
    lab.power_off(3)
    for number in reversed(MACHINES):  # The units on lab3 start before there is a leader.
        lab.boot(number)
    wait_until_healthy(lab)
    wait_for_all_instances(lab)
    with load(lab, "shop", "thumbs", number=3):
        for number in MACHINES:
            wait_for_call(lab, number, "shop", "thumbs")


def test_restarting_php_fpm_without_deregistering_fails_in_flight_call(lab: Lab) -> None:
    """Control experiment for the rolling deploy: php-fpm drops its in-flight requests when it restarts."""
    task = {"type": "shop.mail", "constraints": ["node=lab1"]}
    lab[1].run("touch /srv/shop/hold")  # Before the submission, or the only call could finish too early.
    ids = request(lab[1], "www-data", "POST", "/v1/tasks", task)["ids"]
    with hold_in_flight_calls(lab, 1, "shop"):
        lab[1].run(f"systemctl restart {PHP_FPM}")
    (result,) = wait_for_results(lab[1], "shop", ids)
    assert result["state"] == "failed"
    assert "502" in result["error"]["message"]
