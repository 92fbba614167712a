"""Fixtures: one cluster per module, and separate PHP servers per test."""

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.php.site import FPM, NGINX, Site, create_project
from tests.support.cluster import Cluster, free_port

WORKER_COUNT = 3


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if not (NGINX and FPM and shutil.which("composer")):
        pytest.skip("apt install nginx php-fpm php-curl composer")
    return create_project(tmp_path_factory.mktemp("home"))


@pytest.fixture(scope="module")
def php_cluster(project: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A scheduler with HTTPS, and the workers web0, web1 and web2."""
    address = f"127.0.0.1:{free_port()}"
    env = {"TASKD_NETWORK_MDNS": "false", "TASKD_WORKER_SLOTS": "8"}
    with closing(Cluster(tmp_path_factory.mktemp("cluster"))) as started_cluster:
        config = started_cluster.directory / "head.toml"
        config.write_text(
            f'[node]\nkey_file = "{started_cluster.key}"\n[api]\nlisten = ["127.0.0.1:{free_port()}"]\n'
            '[api.restricted_users]\nwww-data = ["shop.*"]\n'
        )
        started_cluster.add("head", "scheduler", "--listen", address, "--config", str(config), env=env).start()
        for number in range(WORKER_COUNT):
            started_cluster.add(f"web{number}", "worker", "--join", address, env=env).start()
        started_cluster.wait_for_workers(WORKER_COUNT)
        yield started_cluster


@pytest.fixture
def start_site(
    php_cluster: Cluster, project: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Callable[..., Site]]:
    """Return a function that starts and registers a site on the next worker. Its arguments are extra php-fpm pool
    settings.
    """
    workers = iter(php_cluster.daemons[1:])

    def start(*pool_settings: str) -> Site:
        site = Site(tmp_path_factory.mktemp("site") / "shop", project, next(workers))
        stack.callback(site.worker.request, "DELETE", "/v1/node/services/shop")
        stack.callback(site.stop)
        site.start_fpm(*pool_settings)
        site.start_nginx()
        site.register()
        # Earlier tests may have tripped its circuit breakers.
        php_cluster.head.ok("POST", f"/v1/nodes/{site.worker.home.name}/resume")
        return site

    with ExitStack() as stack:
        yield start
