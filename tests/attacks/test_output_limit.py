"""A sweep with heavy output must not fill the worker's disk."""

import subprocess
from pathlib import Path

from tests.support.cluster import cluster, eventually


def test_worker_enforces_disk_limit_on_total_stored_task_output(tmp_path: Path) -> None:
    with cluster(tmp_path, env={"TASKD_WORKER_OUTPUT_BYTES_MAX": "4MiB"}) as nodes:
        nodes.head.wait(nodes.head.submit(*[{"shell": "yes | head -c 1000000"}] * 20))

        def stored_kib() -> int:
            command = ["du", "-sk", tmp_path / "worker1/worker/output"]
            return int(subprocess.run(command, capture_output=True, check=False).stdout.split()[0])

        eventually(lambda: 1024 < stored_kib() <= 4096)
