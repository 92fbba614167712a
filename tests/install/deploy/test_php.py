"""Runs docs/how-to/php.md verbatim on three booted machines. The tests share one lab and run in order.

lab1 and lab2 have a scheduler and a worker, and lab3 has only a worker.
"""

import json
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import pytest

from tests.install.deploy.guide_scenarios import SERVICE
from tests.install.deploy.lab import PACKAGES, Lab, booted_lab, share_checkout, wait_until_up
from tests.support import php_guide
from tests.support.cluster import eventually
from tests.support.machine import boot_skip_reason, debian_root
from tests.support.package_index import write_files

pytestmark = [
    pytest.mark.skipif(bool(boot_skip_reason()), reason=boot_skip_reason()),
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("php"),
]

MACHINES = (1, 2, 3)
NODE_COUNT = 5
CHAINS_PER_FAULT = 1250
OUTAGE_S = 120
WAIT_S = 600
RECEIPT = "To anna@example.org: Order 17: 7.50 EUR"

# Arguments: the first order, the number of orders, and optionally the retries. Prints the last ID of each chain.
SUBMIT = """<?php
require '/srv/shop/vendor/autoload.php';
$client = new Taskd\\Client();
$retries = isset($argv[3]) ? (int) $argv[3] : null;
foreach (range($argv[1], $argv[1] + $argv[2] - 1) as $order) {
    $common = ['retries' => $retries, 'name' => "order-$order"];
    echo $client->submitChain([
        new Taskd\\Submission('shop.price', ['quantity' => $order], ...$common),
        new Taskd\\Submission('shop.invoice', ['order' => $order], ...$common),
        new Taskd\\Submission('shop.mail', ['to' => "u$order"], ...$common),
    ])[2], "\\n";
}
"""

# Argument: a file with IDs. Prints the value or the state of each task.
COLLECT = """<?php
require '/srv/shop/vendor/autoload.php';
foreach ((new Taskd\\Client())->waitAll(file($argv[1], FILE_IGNORE_NEW_LINES), 20) as $result) {
    echo $result->isSuccessful() ? $result->value() : $result->state, "\\n";
}
"""


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    root = debian_root(f"{PACKAGES},nginx-light,php-fpm,php-curl,composer")
    if isinstance(root, str):
        pytest.skip(root)
    with booted_lab([root] * len(MACHINES), tmp_path_factory.mktemp("lab")) as booted:
        share_checkout(booted)
        booted.install_tool("first")
        booted.anna(SERVICE)
        booted.anna("taskd node add lab2 --role scheduler,worker && taskd node add lab3")
        write_files(booted.shared, {"submit.php": SUBMIT, "collect.php": COLLECT})
        write_files(booted.shared / "project", php_guide.files("Write a service", "Submit from PHP"))
        write_files(
            booted.shared / "system", {path[1:]: text for path, text in php_guide.files("Run it in production").items()}
        )
        wait_until_up(booted, NODE_COUNT)
        yield booted


def run_script(lab: Lab, number: int, *lines: str) -> str:
    """Run `lines` as one bash script as anna, and return the last line of its output."""
    write_files(lab.shared, {"typed.sh": "\n".join(["set -em", *lines])})
    return lab.anna("bash /mnt/typed.sh", number=number).rpartition("\n")[2]


def test_composer_installs_package_into_empty_project(lab: Lab) -> None:
    for number in MACHINES:
        offline = "composer config --global repo.packagist false"
        run_script(
            lab, number, "cp -r /mnt/taskd .", offline, php_guide.listing("composer init"), "cp -r /mnt/project/* ."
        )
        lab.anna("rm -r taskd && test ! -e shop/vendor/taskd/taskd/tests", number=number)


def test_php_guide_example_works_with_development_server(lab: Lab) -> None:
    steps = [php_guide.listing("php -S"), "php order.php > receipt", php_guide.listing("kill %1")]
    assert run_script(lab, 1, "cd shop", *steps, "wait; cat receipt") == RECEIPT


def test_production_setup_works_as_restricted_user(lab: Lab) -> None:
    write_files(lab.shared, {"restricted.toml": php_guide.listing("[api.restricted_users]")})
    for number in MACHINES:
        lab[number].run("cp -r /mnt/system/etc / && cat /mnt/restricted.toml >> /etc/taskd/taskd.toml")
        assert run_script(lab, number, "cd shop", php_guide.listing("systemctl enable")) == RECEIPT
    assert "[api.restricted_users]" in lab.anna_fails("sudo -u www-data taskd run -- true")
    assert lab[1].run("curl --silent --output /dev/null --write-out '%{http_code}' -d {} 127.0.0.1:8765") == "401"


def request(lab: Lab, path: str) -> Any:
    return json.loads(lab[2].until(f"curl --silent --fail --unix-socket /run/taskd/taskd.sock 'http://taskd{path}'"))


def all_tasks(lab: Lab) -> Iterator[dict[str, Any]]:
    page = request(lab, "/v1/tasks?owner=www-data&limit=1000")
    yield from page["tasks"]
    while page["cursor"]:
        page = request(lab, f"/v1/tasks?owner=www-data&limit=1000&cursor={page['cursor']}")
        yield from page["tasks"]


def instances(lab: Lab) -> dict[str, str]:
    return {instance["node"]: instance["health"] for instance in request(lab, "/v1/services")["instances"]}


def wait_for_all_instances(lab: Lab) -> None:
    """Wait until all instances are back. A recovered instance counts as failing until its next call, so that is
    accepted.
    """
    wait_until_up(lab, NODE_COUNT)
    for number in MACHINES:
        lab[number].until("systemctl is-active shop-tasks")
    eventually(lambda: sum(health in ("up", "failing") for health in instances(lab).values()) == len(MACHINES))


@contextmanager
def submitting(lab: Lab, orders: range, retries: str = "") -> Iterator[None]:
    """Submit chains through the leader's socket, and enter the block after the first tenth."""
    ids = f"/var/tmp/{orders.start}.ids"
    command = f"runuser --user www-data -- php /mnt/submit.php {orders.start} {len(orders)} {retries} > {ids}"
    with ThreadPoolExecutor(1) as thread:
        submitter = thread.submit(lab[1].run, command)
        lab[1].until(f"test $(wc -l < {ids}) -gt {len(orders) // 10}")
        assert not submitter.done()
        yield
        submitter.result()


def results_of(lab: Lab, orders: range) -> list[str]:
    return (
        lab[1].until(f"runuser --user www-data -- php /mnt/collect.php /var/tmp/{orders.start}.ids", WAIT_S).split("\n")
    )


def receipts_of(orders: range) -> list[str]:
    return [f"To u{order}: Order {order}: {order * 2.5:.2f} EUR" for order in orders]


def kill(lab: Lab, number: int, unit: str) -> None:
    lab[number].run(f"systemctl kill --signal KILL {unit}")


def take_php_down(lab: Lab) -> None:
    """Stop PHP for OUTAGE_S without draining, so that nginx responds with 502 and the calls use their retries."""
    directory = "/run/systemd/system/shop-tasks.service.d"
    for number in MACHINES:
        lab[number].run(f"mkdir {directory} && printf '[Service]\\nExecStop=\\nRestart=no\\n' > {directory}/down.conf")
        lab[number].run("systemctl daemon-reload")
    for number in MACHINES:
        kill(lab, number, "shop-tasks")
    time.sleep(OUTAGE_S)
    assert set(instances(lab).values()) == {"failing"}
    for number in MACHINES:
        lab[number].run(f"rm -r {directory} && systemctl daemon-reload && systemctl start shop-tasks")


def test_task_chains_survive_process_crashes_and_php_outage(lab: Lab) -> None:
    faults: dict[str, Callable[[], None]] = {
        "php-fpm": lambda: kill(lab, 2, "shop-tasks"),
        "worker": lambda: kill(lab, 3, "taskd@worker"),
        "leader": lambda: kill(lab, 1, "taskd@scheduler"),
        "outage": lambda: take_php_down(lab),
    }
    all_orders = range(len(faults) * CHAINS_PER_FAULT)
    for index, (name, inject) in enumerate(faults.items()):
        wait_for_all_instances(lab)
        assert request(lab, "/v1/cluster")["leader_name"] == "lab1" or name == "outage"
        orders = all_orders[index * CHAINS_PER_FAULT : (index + 1) * CHAINS_PER_FAULT]
        started_at = time.monotonic()
        with submitting(lab, orders):
            inject()
        assert results_of(lab, orders) == receipts_of(orders)
        print(f"{name}: {len(orders)} chains in {time.monotonic() - started_at:.0f} s")

    tasks = [task for task in all_tasks(lab) if task["name"].startswith("order-")]
    print("tasks by attempts:", sorted(Counter(task["attempts_begun"] for task in tasks).items()))
    assert Counter(task["name"] for task in tasks) == {f"order-{order}": 3 for order in all_orders}


def deploy(lab: Lab, number: int) -> None:
    run_script(lab, number, "cd shop", php_guide.listing("systemctl stop"))


def test_rolling_deploy_and_reboot_fail_no_task_even_without_retries(lab: Lab) -> None:
    wait_for_all_instances(lab)
    orders = range(10_000, 11_500)
    with submitting(lab, orders, retries="0"):
        for number in MACHINES:
            deploy(lab, number)
        lab.power_off(3)
    assert results_of(lab, orders) == receipts_of(orders)
    lab.boot(3)
    wait_for_all_instances(lab)


def test_nginx_restart_waits_for_running_job_and_output_reaches_journal(lab: Lab) -> None:
    slow = 'echo "stray output"; touch("/var/tmp/started"); sleep(3); return'
    lab.anna(f"cp shop/src/Price.php . && sed -i 's|return|{slow}|' shop/src/Price.php")
    deploy(lab, 1)
    options = """--type shop.price --params '{"quantity": 1}' --constraint node=lab1 --retries 0"""
    task_id = lab.anna(f"taskd submit --quiet {options}")
    lab[1].until("test -e /var/tmp/started")
    lab[1].run("systemctl restart nginx")
    assert request(lab, f"/v1/tasks/{task_id}/result?wait=30")["state"] == "succeeded"
    lab[1].until("journalctl -u shop-tasks | grep 'stray output'")
    wait_for_all_instances(lab)
    lab.anna("mv Price.php shop/src")
    deploy(lab, 1)


def test_php_release_with_syntax_error_is_not_registered_as_service_instance(lab: Lab) -> None:
    lab.anna("cd shop && cp src/Mail.php .. && echo '}' >> src/Mail.php", number=3)
    with pytest.raises(AssertionError, match=r"shop-tasks\.service failed"):
        deploy(lab, 3)
    assert "lab3" not in instances(lab)
    lab.anna("mv Mail.php shop/src", number=3)
    deploy(lab, 3)


def test_retry_resumes_task_chains_that_failed_because_of_buggy_php_release(lab: Lab) -> None:
    def release(old: str, new: str) -> None:
        for number in MACHINES:
            lab.anna(f"sed -i s/{old}/{new}/ shop/src/Invoice.php", number=number)
            deploy(lab, number)

    release("sprintf", "no_such_function")
    lab[1].run("runuser --user www-data -- php /mnt/submit.php 20000 3 0 > /var/tmp/20000.ids")
    orders = range(20_000, 20_003)
    assert results_of(lab, orders) == ["cancelled"] * 3
    (failed, *_) = request(lab, "/v1/tasks?owner=www-data&state=failed")["tasks"]
    assert "/srv/shop/src/Invoice.php:" in lab.anna(f"sudo taskd show {failed['id']}")

    release("no_such_function", "sprintf")
    run_script(lab, 1, php_guide.listing("taskd retry"))
    cancelled = lab[1].run("cat /var/tmp/20000.ids").split()
    retries = [request(lab, f"/v1/tasks/{task_id}")["retried_as"] for task_id in cancelled]
    assert [request(lab, f"/v1/tasks/{it}/result?wait=30")["result"] for it in retries] == receipts_of(orders)
