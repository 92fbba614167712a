"""Tests that a state directory is tied to one cluster name, and that the advice in the mismatch error works."""

import subprocess
import sys
from pathlib import Path

import pytest

from taskd.cli.commands.doctor_machine import NOTE, _check_state_dir
from taskd.config.settings import Config, NodeSection
from tests.support.cluster import Cluster, Daemon

BOTH = "scheduler,worker"
LAB = {"TASKD_NODE_CLUSTER": "lab"}


def mismatch_error(daemon: Daemon) -> str:
    """Start the daemon with the cluster name `lab`, expect it to fail, and return its log."""
    daemon.log.write_text("")
    assert daemon.start(wait=False, env=LAB).wait_exit() == 2, "the units have RestartPreventExitStatus=2"
    return daemon.log.read_text()


def run_suggested_command(message: str, advice: str) -> None:
    """Run the command on the line after the one that starts with `advice`."""
    subprocess.run(["sh", "-c", message.partition(advice)[2].splitlines()[1]], check=True)


def ctimes(root: Path) -> dict[Path, int]:
    return {path: path.lstat().st_ctime_ns for path in root.rglob("*")}


@pytest.mark.parametrize("source", ["option", "setting", "environment"])
def test_start_with_different_cluster_name_fails_without_touching_state_directory(
    fresh: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    head = fresh.add("head", "scheduler").start()
    head.stop()
    config = tmp_path / "lab.toml"
    config.write_text('[node]\ncluster = "lab"\n')
    options = {"option": ["--cluster", "lab"], "setting": ["--config", str(config)], "environment": []}[source]
    if source == "environment":
        monkeypatch.setenv("TASKD_NODE_CLUSTER", "lab")
    start = [sys.executable, "-m", "taskd", "start", "--state-dir", str(head.home), "--key-file", str(fresh.key)]
    before = ctimes(head.home)
    for role in ("scheduler", "worker"):
        command = [*start, "--role", role, *options]
        rejected = subprocess.run(command, capture_output=True, text=True, timeout=30, check=False)
        assert rejected.returncode == 2
        assert "belongs to the cluster 'default', not to 'lab'" in rejected.stderr
    assert ctimes(head.home) == before
    assert _check_state_dir(Config(node=NodeSection(state_dir=str(head.home), cluster="lab"))).level == NOTE
    head.start(env={"TASKD_NODE_CLUSTER": "default"})


def test_renamed_cluster_keeps_tasks_and_nodes(fresh: Cluster) -> None:
    head, worker = fresh.start().daemons
    earlier = head.submit({"argv": ["true"]})
    head.wait(earlier)
    worker.stop()
    head.stop()
    for daemon in (head, worker):
        run_suggested_command(mismatch_error(daemon), "To rename")
        daemon.start(env=LAB)
    results = head.wait(earlier + head.submit({"argv": ["true"]}))
    assert [result["state"] for result in results.values()] == ["succeeded"] * 2
    assert len(head.ok("GET", "/v1/nodes")["nodes"]) == 2
    head.stop()
    assert head.start(wait=False).wait_exit() == 2, "the old name must now be rejected"


def test_machine_moves_to_another_cluster_without_its_tasks(fresh: Cluster) -> None:
    lab = fresh.add("lab", "scheduler", env=LAB).start()
    moving = fresh.add("moving", BOTH).start()
    (earlier,) = moving.wait(moving.submit({"argv": ["true"]}))
    moving.stop()
    run_suggested_command(mismatch_error(moving), "To move")
    moving.start(env=LAB)
    (result,) = lab.wait(lab.submit({"argv": ["true"]})).values()
    assert result["state"] == "succeeded"
    assert lab.request("GET", f"/v1/tasks/{earlier}")[0] == 404
    assert (moving.home / "scheduler.other-cluster-1/taskd.db").exists()


def test_start_fails_if_cluster_name_file_is_empty(fresh: Cluster) -> None:
    head = fresh.add("head", "scheduler").start()
    head.stop()
    (head.home / "scheduler/cluster-name").write_text("")
    assert head.start(wait=False, env=LAB).wait_exit() == 1
    assert "cluster-name is empty or cannot be read" in head.log.read_text()
