"""Tests for the GPUs and named software that a worker gives its tasks. The GPUs and nvidia-smi are fake."""

import os
from pathlib import Path

from taskd.client import Client
from tests.cli.conftest import Taskd, taskd  # noqa: F401  # a fixture
from tests.support.cluster import Cluster, eventually
from tests.support.nvidia_smi import NvidiaSmi


def test_restarted_worker_does_not_assign_gpu_twice(fresh: Cluster, tmp_path: Path) -> None:
    (tmp_path / "sim/bin").mkdir(parents=True)
    (tmp_path / "sim/bin/solve").write_text("#!/bin/sh\necho $CUDA_VISIBLE_DEVICES\ncat $1\n")
    (tmp_path / "sim/bin/solve").chmod(0o755)
    os.mkfifo(tmp_path / "pipe")
    settings = {"TASKD_WORKER_GPUS": "2", "TASKD_WORKER_SOFTWARE": f"sim={tmp_path}/sim", "TASKD_NETWORK_MDNS": "false"}
    node = fresh.add("node", "scheduler,worker", env=settings).start()
    with Client(node.socket, software="sim", gpus=1) as client:
        first = client.submit_command(["solve", str(tmp_path / "pipe")])
        next(first.follow())
        node.kill()
        node.start()
        second = client.submit_command(["solve", "/dev/null"])
        assert (second.result(), second.output()) == (None, b"1\n")
        (tmp_path / "pipe").write_text("end\n")
        assert (first.result(), first.output()) == (None, b"0\nend\n")
        assert len(first.info().attempts) == 1


def test_task_waits_for_gpu_used_outside_taskd(fresh: Cluster, tmp_path: Path, taskd: Taskd) -> None:  # noqa: F811
    smi = NvidiaSmi(tmp_path / "bin")
    smi.processes((0, os.getpid(), 9000, "python"))
    settings = {"TASKD_WORKER_GPUS": "2", "PATH": smi.path, "TASKD_NETWORK_MDNS": "false"}
    node = fresh.add("node", "scheduler,worker", env=settings).start()
    socket = ("--socket", str(node.socket))
    with Client(node.socket, constraints=["gpu.model=GeForce-RTX-4090", "gpu.memory=24GiB"]) as client:
        first = client.submit_command(["sh", "-c", "echo $CUDA_VISIBLE_DEVICES $$; exec sleep 600"], gpus=1)
        index, pid = next(first.follow()).data.split()
        assert index == b"1"
        both = client.submit_command(["sh", "-c", "echo $CUDA_VISIBLE_DEVICES"], gpus=2)
        assert "waits while GPUs are in use outside taskd by python" in taskd("explain", *socket, both.id).out
        eventually(lambda: client.nodes()[0].usage)
        for argv in (["status"], ["node", "list"]):
            assert "GPU 0: in use outside taskd" in taskd(*argv, *socket).out
        assert "1 of 2 reserved" in taskd("node", "show", *socket, str(client.nodes()[0].node_id)).out

        def external_use() -> list[bool]:
            usage = client.nodes()[0].usage
            assert usage is not None
            return [gpu.is_used_outside for gpu in usage.gpus]

        smi.processes((1, int(pid), 9000, "sleep"))  # A task's own process does not count.
        eventually(lambda: external_use() == [False, False])
        eventually(lambda: "held by" in taskd("node", "show", *socket, str(client.nodes()[0].node_id)).out)
        first.cancel()
        assert (both.result(), both.output()) == (None, b"0,1\n")


def test_task_waits_for_missing_software_environment_instead_of_using_system_program(
    fresh: Cluster, tmp_path: Path
) -> None:
    (tmp_path / "tools/bin").mkdir(parents=True)
    (tmp_path / "tools/bin/hostname").write_text("#!/bin/sh\necho ours\n")
    (tmp_path / "tools/bin/hostname").chmod(0o755)
    settings = {"TASKD_WORKER_SOFTWARE": f"tools={tmp_path}/tools", "TASKD_NETWORK_MDNS": "false"}
    node = fresh.add("node", "scheduler,worker", env=settings).start()
    with Client(node.socket, software="tools") as client:
        (tmp_path / "tools").rename(tmp_path / "away")
        task = client.submit_command(["hostname"])
        eventually(lambda: [problem["kind"] for problem in node.ok("GET", "/v1/cluster")["problems"]] == ["software"])
        (tmp_path / "away").rename(tmp_path / "tools")
        assert (task.result(), task.output()) == (None, b"ours\n")
    assert node.ok("GET", "/v1/cluster")["problems"] == []
