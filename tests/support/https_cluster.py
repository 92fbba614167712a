"""A leader and a worker that both serve HTTPS, for tests and benchmarks of large files."""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.passes import steppable


@contextmanager
def https_cluster(directory: Path, files_max: str) -> Iterator[Cluster]:
    """Yield the running cluster. `files_max` applies only to the leader; see `access_file_of` for credentials."""
    cluster = Cluster(directory)
    cluster.env = cluster.env | steppable()
    address = f"127.0.0.1:{free_port()}"
    try:
        _add(cluster, "head", "scheduler", f'files_max = "{files_max}"', "--listen", address)
        _add(cluster, "hand", "worker", "", "--join", address)
        cluster.wait_for_workers(1)
        eventually(
            lambda: any("files" in (it.get("labels") or {}) for it in cluster.head.ok("GET", "/v1/nodes")["nodes"])
        )
        yield cluster
    finally:
        cluster.close()


def access_file_of(daemon: Daemon) -> Path:
    """Return the path of the user ana's access file for a daemon."""
    return daemon.home.with_suffix(".access")


def _add(cluster: Cluster, name: str, role: str, node_setting: str, *options: str) -> None:
    config = cluster.directory / f"{name}.toml"
    config.write_text(
        f'[node]\nkey_file = "{cluster.key}"\n{node_setting}\n'
        f'[api]\nlisten = ["127.0.0.1:{free_port()}"]\n'
        '[worker]\ntask_user = "self"\n'
    )
    daemon = cluster.add(name, role, "--config", str(config), *options, env={"TASKD_NETWORK_MDNS": "false"}).start()
    create = [
        "token",
        "create",
        name,
        "--user",
        "ana",
        "--output",
        str(access_file_of(daemon)),
        "--config",
        str(config),
    ]
    subprocess.run([sys.executable, "-m", "taskd", *create], check=True, capture_output=True)
