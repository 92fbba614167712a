"""Tests GPUs that fail while real daemons have tasks for them. nvidia-smi and the CUDA driver are fake."""

import os
import shutil
from pathlib import Path

import pytest

from taskd.client import Client
from tests.cli.conftest import Taskd, taskd  # noqa: F401  # a fixture
from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.cuda_driver import build_cuda_driver
from tests.support.nvidia_smi import MISMATCH, NvidiaSmi

NO_MDNS = {"TASKD_NETWORK_MDNS": "false"}
HANDLER = """
import os, taskd

STATUS = os.system("nvidia-smi -L")

@taskd.task("infer")
def infer():
    return STATUS
"""


def has_gpu_problem(head: Daemon) -> bool:
    return any(problem["kind"] == "gpu" for problem in head.ok("GET", "/v1/cluster")["problems"])


@pytest.mark.parametrize("retries", [0, 1])
def test_gpu_failure_mid_sweep_stops_dispatch_to_that_machine(fresh: Cluster, tmp_path: Path, retries: int) -> None:
    good = NvidiaSmi(tmp_path / "good")
    bad = NvidiaSmi(tmp_path / "bad")
    address = f"127.0.0.1:{free_port()}"
    settings = {**NO_MDNS, "TASKD_WORKER_GPUS": "1"}
    head = fresh.add("good", "scheduler,worker", "--listen", address, env={**settings, "PATH": good.path}).start()
    fresh.add("bad", "worker", "--join", address, env={**settings, "PATH": bad.path}).start()
    # The good machine stays busy until the fault is detected, so the bad one could otherwise take the whole sweep.
    script = f"""cd "$(dirname "$(command -v nvidia-smi)")"; echo >>starts
        if [ "$PWD" = {good.directory} ]; then until [ -e go ]; do sleep 0.1; done; exit; fi
        if [ "$(wc -l <starts)" = 10 ]; then echo "{MISMATCH}" >before; fi
        nvidia-smi -L || {{ sleep 1; exit 1; }}"""
    (sweep,) = head.submit({"shell": script, "gpus": 1, "array": {"numbers": "1-30"}, "retries": retries})
    eventually(lambda: has_gpu_problem(head))
    eventually(lambda: sum(node["running"] for node in head.ok("GET", "/v1/nodes")["nodes"]) == 1)
    starts = (bad.directory / "starts").read_text()
    (good.directory / "go").touch()
    result = head.wait([sweep])[sweep]
    assert (bad.directory / "starts").read_text() == starts
    failures = len(starts) - 9
    assert failures <= 10  # Each takes a second.
    assert len((good.directory / "starts").read_text()) == 21 - (0 if retries else failures)
    assert result["state"] == ("succeeded" if retries else "failed")


def test_gpu_driver_failure_blocks_new_gpu_tasks_but_not_running_or_cpu_tasks(
    fresh: Cluster,
    tmp_path: Path,
    taskd: Taskd,  # noqa: F811
) -> None:
    smi = NvidiaSmi(tmp_path / "bin")
    os.mkfifo(tmp_path / "pipe")
    node = fresh.add("node", "scheduler,worker", env={**NO_MDNS, "PATH": smi.path}).start()
    with Client(node.socket, gpus=2, constraints=["gpu.memory>=20GiB"]) as client:
        first = client.submit_command(["sh", "-c", f"echo; cat {tmp_path}/pipe"])
        next(first.follow())
        second = client.submit_command(["nvidia-smi", "-L"], cpus=1)
        smi.before(MISMATCH)
        eventually(lambda: has_gpu_problem(node))
        eventually(lambda: "GPUs are out of order" in taskd("explain", "--socket", str(node.socket), second.id).out)
        with Client(node.socket) as cpu_client:
            exclusive = cpu_client.submit_command(["nvidia-smi", "-L"], exclusive=True)
            # Draining the worker would not help the waiting tasks.
            cpu_client.submit_command(["true"], cpus=1).result()
            (tmp_path / "pipe").write_text("")
            first.result()
            cpu_client.submit_command(["true"], cpus=1).result()
            smi.reset()
            exclusive.result()
        second.result()


def test_handler_module_is_reimported_after_gpu_driver_recovers(fresh: Cluster, tmp_path: Path) -> None:
    smi = NvidiaSmi(tmp_path / "bin")
    smi.before(MISMATCH)
    (tmp_path / "infer.py").write_text(HANDLER)
    settings = {"PATH": smi.path, "TASKD_WORKER_HANDLERS": "infer", "TASKD_WORKER_HANDLER_PATH": str(tmp_path)}
    node = fresh.add("node", "scheduler,worker", env={**NO_MDNS, **settings}).start()
    eventually(lambda: has_gpu_problem(node))
    with Client(node.socket) as client, Client(node.socket, gpus=1) as gpu_client:
        assert client.submit("infer").result() != 0
        waiting = gpu_client.submit("infer")
        smi.reset()
        assert waiting.result() == 0


@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
def test_doctor_runs_task_to_check_that_cuda_initializes(fresh: Cluster, tmp_path: Path, taskd: Taskd) -> None:  # noqa: F811
    def doctor() -> str:
        return " ".join(taskd("doctor", "--socket", str(node.socket)).out.split())

    smi = NvidiaSmi(tmp_path / "bin")
    build_cuda_driver(tmp_path)
    smi.write("python3", f'#!/bin/sh\nLD_LIBRARY_PATH={tmp_path} exec {shutil.which("python3")} "$@"')
    (smi.directory / "python3").chmod(0o755)
    node = fresh.add("node", "scheduler,worker", env={**NO_MDNS, "PATH": smi.path}).start()
    eventually(lambda: (node.ok("GET", "/v1/nodes")["nodes"][0]["usage"] or {}).get("gpus"))
    assert "ok GPU node: a task started CUDA 12.4 on GPU 0 (Tesla T4)" in doctor()
    (tmp_path / "broken").touch()
    assert "CUDA does not start on GPU 0: cuInit returns 802 (CUDA_ERROR_SYSTEM_NOT_READY)" in doctor()
    (tmp_path / "libcuda.so.1").write_text("")
    assert f"CUDA does not start on GPU 0: {tmp_path}/libcuda.so.1" in doctor()
    smi.before(MISMATCH)
    eventually(lambda: has_gpu_problem(node))
    assert "not tested: it waits while GPUs are out of order" in doctor()
