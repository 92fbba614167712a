"""Tests metrics and curves with real daemons: while tasks run, after they finish, and during failures."""

import asyncio
import json
import os
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

from taskd import AsyncClient, Client
from taskd.client import Handle
from taskd.schema.curves import TaskCurves
from tests.support.cluster import eventually, free_port
from tests.support.replicas import Replicas, replicas
from tests.support.runner_harness import descendants

PRINT = 'for i in 1 2 3; do echo "epoch $i loss=0.$i"; done'
LOSSES = [0.1, 0.2, 0.3]


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Replicas]:
    with replicas(tmp_path, 2, 1) as cluster:
        yield cluster


@pytest.fixture
def client(lab: Replicas) -> Iterator[Client]:
    with Client(lab.schedulers[1].socket) as opened:
        yield opened


def taskd(lab: Replicas, verb: str, *args: str) -> list[str]:
    return [sys.executable, "-m", "taskd", verb, "--socket", str(lab.schedulers[1].socket), *args]


def losses(handle: Handle) -> list[float | None]:
    (task,) = handle.curves()
    return task.curves["loss"].y if task.curves else []


def test_sweep_results_table_reports_disconnected_worker(lab: Replicas, client: Client) -> None:
    (array,) = lab.head.submit({"shell": f"{PRINT}; sleep 1000", "array": {"names": ["n"], "items": [["1"]]}})
    sweep = client.handle(array)
    eventually(lambda: sweep.table()[0].get("output.loss"))
    assert "reason" not in sweep.table()[0]
    lab.workers[0].kill()
    eventually(lambda: sweep.table()[0].get("reason") == "its machine is not connected")


def test_output_and_training_curve_survive_worker_power_loss(lab: Replicas, client: Client) -> None:
    task = client.submit_command(f"{PRINT}; sleep 1000", on_lost="fail")
    eventually(lambda: losses(task) == LOSSES)
    (worker,) = lab.workers
    assert worker.process is not None
    processes = [worker.process.pid, *descendants(worker.process.pid)]
    for number in (signal.SIGSTOP, signal.SIGKILL):
        for pid in processes:
            with suppress(ProcessLookupError):
                os.kill(pid, number)
    worker.kill()
    worker.start()
    eventually(lambda: "WorkerRestarted" in json.dumps(lab.head.ok("GET", f"/v1/tasks/{task.id}/attempts")))
    assert (task.output().count(b"loss="), losses(task)) == (3, LOSSES)


def test_parsed_metrics_appear_in_sweep_table_but_not_in_results_or_dependent_inputs(
    lab: Replicas, client: Client, tmp_path: Path
) -> None:
    script = f"""{PRINT}; until test -e {tmp_path}/go; do sleep 0.1; done; test $n = 1 || echo '{{"score": 7}}'"""
    (array,) = lab.head.submit({"shell": script, "array": {"names": ["n"], "items": [["1"], ["2"]]}})
    sweep = client.handle(array)
    eventually(lambda: sweep.table()[0].get("output.loss") == 0.3)
    with subprocess.Popen(taskd(lab, "results", "last", "--watch"), stdout=subprocess.PIPE, text=True) as watching:
        assert watching.stdout is not None
        heading, first = watching.stdout.readline(), watching.stdout.readline()
        (after,) = lab.head.submit({"shell": 'cat "$TASKD_INPUTS"', "after": [array]})
        (tmp_path / "go").touch()
        assert watching.communicate(timeout=60)[0].split()[-1] == "7"
    assert heading.split() == ["#", "n", "state", "time", "epoch", "loss", "machine"]
    assert first.split()[4:6] == ["3*", "0.3*"]
    assert [(it.result, it.metrics) for it in sweep.results()] == [
        (None, {"epoch": 3, "loss": 0.3}),
        ({"score": 7}, {}),
    ]
    lab.head.wait([after])
    assert b"loss" not in client.handle(after).output()
    assert "loss" not in json.dumps(lab.head.ok("GET", f"/v1/tasks/{array}.1/result"))

    async def read() -> list[TaskCurves]:
        async with AsyncClient(lab.head.socket) as other:
            return await (await other.handle(array)).curves()

    lab.workers[0].kill()  # Short output is fully contained in the reports.
    assert [(it.index, it.curves["loss"].y, it.gaps) for it in asyncio.run(read())] == [
        (1, LOSSES, []),
        (2, LOSSES, []),
    ]


def test_training_curves_survive_log_parser_worker_and_leader_crashes(lab: Replicas, client: Client) -> None:
    worker = lab.workers[0]
    assert worker.process is not None
    handle = client.submit_command(f"{PRINT}; exec sleep 600")
    eventually(lambda: losses(handle) == LOSSES and handle.info().metrics)
    commands = {pid: Path(f"/proc/{pid}/cmdline").read_bytes() for pid in descendants(worker.process.pid)}
    (reader,) = (pid for pid, command in commands.items() if b"taskd.curves.process" in command)
    os.kill(reader, signal.SIGKILL)
    assert losses(handle) == LOSSES
    worker.kill()
    assert [gap.reason for gap in handle.curves()[0].gaps] == ["unreachable"]
    worker.start()
    lab.head.kill()
    lab.wait_leader(2)
    eventually(lambda: losses(handle) == LOSSES and handle.info().metrics == {"epoch": 3, "loss": 0.3})
    assert handle.info().attempt == 1
    handle.cancel()


def test_training_curve_continues_across_attempts_and_retries(lab: Replicas, client: Client) -> None:
    # Each attempt prints one more epoch than it saves.
    script = 'n=$(cat saved || echo 0); for i in 1 2 3; do echo "epoch $((n+i)) loss=$n"; done; echo $((n+2)) >saved'
    (task,) = lab.head.submit({"shell": f"{script}; sleep 4; exit 1", "fetch": ["saved"], "resume": True, "retries": 1})
    lab.head.wait([task])
    retry = client.handle(task).retry()
    retry.wait()
    assert losses(retry) == [0, 0, 2, 2, 4, 4, 6, 6, 6]


def test_last_points_of_training_curve_survive_deletion_of_output_file(
    lab: Replicas, client: Client, tmp_path: Path
) -> None:
    handle = client.submit_command("seq -f loss=%g 50000")
    handle.wait()
    (path,) = eventually(lambda: list(tmp_path.glob("**/output/*.stdout")))
    assert (handle.curves()[0].curves["loss"].count, handle.info().metrics) == (50_000, {"loss": 50_000})
    path.unlink()
    assert ([gap.reason for gap in handle.curves()[0].gaps], losses(handle)[-1]) == (["deleted"], 50_000)


@pytest.mark.parametrize("case", ["own server", "beside the task", "after the end"])
def test_exec_forwards_port(lab: Replicas, client: Client, case: str) -> None:
    port = str(free_port())
    server = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", port]
    rest = {"own server": " ".join(server), "beside the task": "sleep 600", "after the end": "true"}[case]
    (task,) = lab.head.submit({"shell": f"echo hello >page; {rest}"})
    handle = client.handle(task)
    eventually(lambda: handle.state == ("succeeded" if rest == "true" else "running"))
    command = taskd(lab, "exec", task, "--port", port, "--", *([] if case == "own server" else server))
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        try:
            address = next(found[1] for line in process.stderr if (found := re.search(r"(http\S+) forwards", line)))
            with urllib.request.urlopen(f"{address}page") as response:
                assert response.read() == b"hello\n"
            handle.cancel()
            assert case != "own server" or process.wait(60) == 0
        finally:
            process.terminate()
