"""The parts of docs/how-to/php.md that do not need systemd. tests/install/deploy/test_php.py runs the rest."""

import json
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from taskd.version import VERSION
from tests.php.site import Site, run_php
from tests.support import php_guide
from tests.support.cluster import Cluster, eventually

CAPACITY = 8
LARAVEL = Path("/usr/share/php/Illuminate/autoload.php")
LARAVEL_SKELETON = {
    "bootstrap/cache/.keep": "",
    "bootstrap/app.php": f"""<?php
        require_once '{LARAVEL}';
        require_once __DIR__ . '/../app/Tasks/Link.php';
        use Illuminate\\{{Contracts, Foundation}};
        $app = new Foundation\\Application(dirname(__DIR__));
        $app->singleton(Contracts\\Console\\Kernel::class, Foundation\\Console\\Kernel::class);
        $app->singleton(Contracts\\Debug\\ExceptionHandler::class, Foundation\\Exceptions\\Handler::class);
        return $app;""",
    "config/app.php": "<?php return ['url' => 'https://shop.example.org', 'env' => 'production', 'providers' => []];",
    "config/logging.php": "<?php return ['default' => 'log', 'channels' => ['log' => ['driver' => 'errorlog']]];",
}


def test_https_token_inherits_task_type_restrictions_of_its_user(
    php_cluster: Cluster, start_site: Callable[..., Site], project: Path
) -> None:
    start_site()
    _sudo, _taskd, *arguments = php_guide.listing("token create").split()
    subprocess.run(
        [sys.executable, "-m", "taskd", *arguments, "--config", "head.toml"], cwd=php_cluster.directory, check=True
    )
    access = tomllib.loads((php_cluster.directory / "shop.access").read_text())
    connect = f"chdir('{php_cluster.directory}'); $url = '{access['url']}'; $token = '{access['token']}';"
    connect += php_guide.listing("Connection::https")
    submit = (
        "echo $client->wait($client->submit(new Submission('shop.price', ['quantity' => 2])), 30)->value()['cents'];"
    )
    assert run_php(project, php_cluster.head, connect + submit) == "500"
    with pytest.raises(AssertionError, match="www-data may not submit"):
        run_php(project, php_cluster.head, connect + submit.replace("shop.price", "other"))


def test_package_version_matches_taskd() -> None:
    package = json.loads((php_guide.ROOT / "clients/php/composer.json").read_text())
    assert package["version"] == VERSION.partition(".dev")[0]  # `composer require` refuses a development version.


@pytest.mark.skipif(not LARAVEL.exists(), reason="apt install php-laravel-framework")
def test_laravel_injects_task_dependencies(php_cluster: Cluster, start_site: Callable[..., Site]) -> None:
    site = start_site()
    for path, text in (LARAVEL_SKELETON | php_guide.files("Use Laravel's container")).items():
        site.write(path, text)
    composer = ["composer", "dump-autoload", "--no-interaction", "--no-plugins"]
    site.write("composer.json", '{"autoload": {"psr-4": {"App\\\\": "app/"}}, "require": {"taskd/taskd": "*"}}')
    subprocess.run(composer, cwd=site.directory, check=True)
    site.register()

    def run(**params: Any) -> dict[str, Any]:
        task = {"type": "shop.link", "params": params, "retries": 0}
        return php_cluster.head.ok("POST", "/v1/tasks?wait=30", task)["results"][0]

    assert run(order=17)["result"] == "https://shop.example.org/orders/17"
    error = run()["error"]  # Laravel turns the warning into an exception.
    assert (error["type"], error["message"]) == ("ErrorException", 'Undefined array key "order"')
    assert "app/Tasks/Link.php" in error["traceback"]

    # Laravel's own shutdown function also handles fatal errors.
    link = (site.directory / "app/Tasks/Link.php").read_text()
    site.write("app/Tasks/Link.php", link.replace("return", "str_repeat('x', $params['bytes']); return"))
    site.stop("php-fpm")
    site.start_fpm()
    assert "Allowed memory size" in run(bytes=1 << 30)["error"]["message"]


@contextmanager
def running_job(cluster: Cluster, directory: Path, **options: Any) -> Iterator[str]:
    """Yield the ID of a task without retries that runs until the block ends."""
    code = f"touch('{directory}/started'); while (!file_exists('{directory}/release')) usleep(10000); return 'done';"
    (task_id,) = cluster.head.submit({"type": "shop.eval", "params": {"code": code}, "retries": 0, **options})
    eventually((directory / "started").exists)
    try:
        yield task_id
    finally:
        (directory / "release").touch()


def test_php_fpm_reload_without_drain_kills_running_job(
    php_cluster: Cluster, start_site: Callable[..., Site], tmp_path: Path
) -> None:
    site = start_site()
    with running_job(php_cluster, tmp_path) as task_id:
        site.reload_fpm()
        assert "502" in php_cluster.head.wait([task_id])[task_id]["error"]["message"]


def test_cancelled_job_keeps_its_place_until_php_responds(
    php_cluster: Cluster, start_site: Callable[..., Site], tmp_path: Path
) -> None:
    head = php_cluster.head
    site = start_site("pm.max_children = 1")
    site.write("service.php", (site.directory / "service.php").read_text().replace("Concurrent: 8", "Concurrent: 1"))
    site.register()
    with running_job(php_cluster, tmp_path, grace=0) as export:
        head.ok("POST", f"/v1/tasks/{export}/cancel")
        assert head.wait([export])[export]["state"] == "cancelled"
        (later,) = head.submit({"type": "shop.price", "params": {"quantity": 1}})
        assert head.ok("GET", f"/v1/tasks/{later}/result?wait=2")["state"] in ("queued", "assigned")
        assert site.calls() == [], "nginx logs a call when it ends"
    assert head.wait([later])[later]["result"] == {"cents": 250}
    eventually(lambda: site.calls() == [export, later])


def test_service_deregistration_waits_for_running_job(
    php_cluster: Cluster, start_site: Callable[..., Site], tmp_path: Path
) -> None:
    site = start_site()
    with ThreadPoolExecutor(1) as thread, running_job(php_cluster, tmp_path) as running:
        drain = thread.submit(site.taskd_service, "deregister")
        eventually(
            lambda: [it["health"] for it in php_cluster.head.ok("GET", "/v1/services")["instances"]] == ["draining"]
        )
        (later,) = php_cluster.head.submit({"type": "shop.price", "params": {"quantity": 1}, "retries": 0})
        assert not drain.done()
    assert drain.result().returncode == 0
    site.stop("php-fpm")
    site.start_fpm()
    site.register()
    results = php_cluster.head.wait([running, later])
    assert [results[task_id]["result"] for task_id in (running, later)] == ["done", {"cents": 250}]


def test_changed_service_password_takes_effect_on_next_registration(
    php_cluster: Cluster, start_site: Callable[..., Site]
) -> None:
    site = start_site()
    site.write("password", "p@ss:w/rd %41#?+")
    task = {"type": "shop.price", "params": {"quantity": 1}, "retries": 0}
    assert "register again" in php_cluster.head.ok("POST", "/v1/tasks?wait=30", task)["results"][0]["error"]["message"]
    site.register()
    assert php_cluster.head.ok("POST", "/v1/tasks?wait=30", task)["results"][0]["state"] == "succeeded"


def submit_many(cluster: Cluster, count: int, retries: int) -> dict[str, int]:
    """Submit `count` tasks, every tenth with high priority, and return their expected results by task ID."""
    tasks = [
        {
            "type": "shop.eval",
            "params": {"code": f"usleep(40000); return {number};"},
            "priority": 0 if number % 10 else 5,
            "retries": retries,
        }
        for number in range(count)
    ]
    return {task_id: number for number, task_id in enumerate(cluster.head.submit(*tasks))}


def problems(cluster: Cluster) -> set[str]:
    return {f"{problem['node']} {problem['kind']}" for problem in cluster.head.ok("GET", "/v1/cluster")["problems"]}


@pytest.mark.parametrize(("stopped", "retries"), [("nginx", 0), ("php-fpm", 1)])
def test_remaining_workers_share_load_while_nginx_or_php_fpm_is_down_on_one(
    php_cluster: Cluster, start_site: Callable[..., Site], stopped: str, retries: int
) -> None:
    broken, *others = [start_site() for _ in range(3)]
    expected = submit_many(php_cluster, 2000, retries)
    eventually(lambda: len(broken.calls()) > 100)
    broken.stop(stopped)
    eventually(lambda: problems(php_cluster) - {"web0 failing_worker"} == {"web0 service"})
    results = php_cluster.head.wait(list(expected), 120)

    failed = [result for task_id, result in results.items() if result["result"] != expected[task_id]]
    assert len(failed) <= (0 if retries else CAPACITY), "only calls that nginx had already accepted may fail"
    assert not any("Connector" in result["error"]["type"] for result in failed)
    assert min(len(site.calls()) for site in others) > 600
    assert all(expected[task_id] % 10 == 0 for task_id in others[0].calls()[:20]), "urgent tasks come first"

    def has_recovered() -> bool:
        php_cluster.head.wait(list(submit_many(php_cluster, 30, 0)))
        return not problems(php_cluster)

    restart = broken.start_nginx if stopped == "nginx" else broken.start_fpm
    restart()
    php_cluster.head.ok("POST", "/v1/nodes/web0/resume")  # The probe backoff grew during the outage.
    eventually(has_recovered)
