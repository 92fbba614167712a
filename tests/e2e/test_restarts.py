"""Commands survive a killed or restarted worker, and are terminated gracefully when it stops."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, Daemon, eventually, free_port
from tests.support.replicas import replicas
from tests.support.runner_harness import is_alive


def output(node: Daemon, task: str) -> str:
    return str(node.request("GET", f"/v1/tasks/{task}/output")[1])


def restart(worker: Daemon) -> None:
    """Restart the worker the way the service manager does."""
    worker.signal(signal.SIGUSR2)
    assert worker.wait_exit() == 0
    worker.start()


def test_command_survives_worker_and_leader_crashes(tmp_path: Path) -> None:
    """The command keeps a single attempt, a single process and all of its output."""
    written, go = tmp_path / "written", tmp_path / "go"
    script = f"""
        line=0
        until test -e {go}; do
            echo "$line $$ $TASKD_ATTEMPT"
            line=$((line + 1))
            echo $line > {written}
            sleep 0.01
        done
        exit 7
    """
    with replicas(tmp_path, 2, 1, env={"TASKD_WORKER_HANDLERS": ""}) as lab:
        (worker,), (leader, standby) = lab.workers, lab.schedulers
        (task,) = standby.submit({"shell": script, "retries": 0})

        def wait_for_more_output() -> None:
            before = written.read_text() if written.exists() else ""
            eventually(lambda: written.exists() and written.read_text() not in ("", before))

        wait_for_more_output()
        for _ in range(3):
            worker.kill()
            wait_for_more_output()
            worker.start()
        worker.kill()
        leader.kill()
        worker.start(wait=False)
        lab.wait_leader(2, standby, worker)
        wait_for_more_output()
        restart(worker)
        wait_for_more_output()
        go.touch()
        result = standby.wait([task])[task]
        assert (result["state"], result["exit_code"], result["attempts"]) == ("failed", 7, 1)
        lines = [line.split() for line in output(standby, task).splitlines()]
        assert [int(number) for number, _, _ in lines] == list(range(int(written.read_text())))
        assert len({(process, attempt) for _, process, attempt in lines}) == 1


def test_command_that_exits_while_worker_is_down_is_reported_on_restart(fresh: Cluster, tmp_path: Path) -> None:
    fresh.start(1)
    head, worker, pids, go = fresh.head, fresh.daemons[1], tmp_path / "pid", tmp_path / "go"
    script = f"echo $$ > {pids}; until test -e {go}; do sleep 0.01; done; echo done; exit 3"
    (task,) = head.submit({"shell": script, "retries": 0})
    pid = eventually(lambda: pids.exists() and pids.read_text())
    worker.kill()
    go.touch()
    eventually(lambda: not is_alive(int(pid)))
    worker.start()
    assert head.wait([task])[task]["exit_code"] == 3
    (attempt,) = head.ok("GET", f"/v1/tasks/{task}")["attempts"]
    assert attempt["cpu_s"] > 0
    assert output(head, task) == "done\n"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT], ids=["stop", "Ctrl-C"])
def test_worker_stop_kills_all_task_processes_and_requeues_task(fresh: Cluster, tmp_path: Path, number: int) -> None:
    fresh.start(2)
    head, pids = fresh.head, tmp_path / "pids"
    script = f"trap 'exit 3' TERM; setsid sleep 1000 & echo $$ $! >> {pids}; while :; do sleep 0.01; done"
    (task,) = head.submit({"shell": script, "retries": 0})

    def lines() -> list[str]:
        return pids.read_text().splitlines() if pids.exists() else []

    eventually(lines)
    first = head.ok("GET", f"/v1/tasks/{task}")["worker_name"]
    worker = next(daemon for daemon in fresh.daemons if daemon.home.name == first)
    assert worker.process is not None
    os.killpg(worker.process.pid, number)
    assert worker.wait_exit() == 0
    assert not any(is_alive(int(pid)) for pid in lines()[0].split())
    eventually(lambda: len(lines()) == 2)
    detail = eventually(lambda: (it := head.ok("GET", f"/v1/tasks/{task}"))["state"] == "running" and it)
    assert [attempt["outcome"] for attempt in detail["attempts"]] == ["preempted", None]
    assert detail["worker_name"] != first


def test_running_task_uploads_results_after_worker_restarts_with_different_socket_path(
    fresh: Cluster, tmp_path: Path
) -> None:
    address = f"127.0.0.1:{free_port()}"
    head = fresh.add("machine", "scheduler", "--listen", address, env={"TASKD_NETWORK_MDNS": "false"}).start()
    worker = fresh.add("machine", "worker", "--join", address, env={"TASKD_NETWORK_MDNS": "false"}).start()
    fresh.wait_for_workers(1)
    started, go = tmp_path / "began", tmp_path / "go"
    script = f"touch {started}; until test -e {go}; do sleep 0.05; done; head -c 100000 /dev/urandom > out"
    (task,) = head.submit({"shell": script, "fetch": ["out"]})
    eventually(started.exists)
    head.stop()
    worker.signal(signal.SIGUSR2)
    worker.wait_exit()
    worker.start(wait=False)
    eventually(worker.socket.exists)  # The worker now holds the default socket path.
    head.start()
    go.touch()
    result = head.wait([task], 30)[task]
    assert (result["state"], result["attempts"], result["files"]["count"]) == ("succeeded", 1, 1)
