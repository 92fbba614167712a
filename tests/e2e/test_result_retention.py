"""Results on real daemons: after `finished_age_max`, after `taskd clean`, and while a scheduler is down."""

import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from taskd.client import Client
from taskd.core.tasks.arrays import array_task_index, is_array_task
from taskd.fileserver.eviction import StoreEvictor
from tests.support.cli_subprocess import taskd
from tests.support.cluster import Daemon, eventually
from tests.support.https_cluster import access_file_of, https_cluster
from tests.support.passes import run_pass, steppable
from tests.support.replicas import Replicas, store_of

pytestmark = pytest.mark.timeout(300)

Start = Callable[..., Replicas]
WAIT_S = 90
SHORT_WEEK = {"TASKD_SCHEDULER_FINISHED_AGE_MAX": "5s"}
COUNT_RUNS_SCRIPT = "echo x >>count; head -c 3M /dev/urandom >state; wc -l <count; false"


@pytest.fixture
def start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    with closing(Replicas(tmp_path)) as cluster:

        def start_cluster(schedulers: int, **env: str) -> Replicas:
            cluster.build(schedulers, 1, steppable() | env)
            monkeypatch.setenv("TASKD_SOCKET", str(cluster.head.socket))
            return cluster

        yield start_cluster


def produce_result(name: str, size: str, options: str = "") -> None:
    taskd(f"submit --name {name} --fetch {name} {options} --shell 'head -c {size} /dev/urandom >{name}'")
    taskd(f"wait {name}")


def wait_until_all_evictable(*schedulers: Daemon) -> None:
    eventually(lambda: not any(list(it.home.glob("scheduler/files/" + "?" * 64)) for it in schedulers), WAIT_S)


def statuses(name: str) -> dict[str, str]:
    return {files["kind"]: files["status"] for files in json.loads(taskd(f"show {name} --json").stdout)["stored"]}


def test_expired_result_is_retained_until_space_is_needed(start: Start) -> None:
    cluster = start(2, TASKD_NODE_FILES_MAX="10MiB", **SHORT_WEEK)
    Path("code").write_bytes(os.urandom(100_000))
    taskd("queue pause default")
    taskd("submit --name short -- true")
    taskd("submit --name first --after short --send code --fetch first --shell 'head -c 3M /dev/urandom >first'")
    taskd("queue resume default")
    taskd("wait first")
    produce_result("second", "3M")
    wait_until_all_evictable(*cluster.schedulers)
    eventually(lambda: cluster.head.request("GET", "/v1/tasks/short")[0] == 404)
    assert statuses("first") == {"sent": "missing", "returned": "stored"}
    assert "stored until the space is needed" in taskd("show first").stdout
    produce_result("third", "6M")
    # The standby evicts its replica only when it fetches the new result.
    eventually(lambda: "their space was needed" in taskd("show first").stdout, WAIT_S)
    assert "their space was needed" in taskd("fetch first", code=1).stderr
    assert "their space was needed" in taskd("submit --after first --after-files -- true", code=1).stderr
    assert taskd("run --after second --after-files --shell 'wc -c <inputs/second/second'").stdout == f"{3 << 20}\n"
    wait_until_all_evictable(*cluster.schedulers)
    assert "--after is no longer listed" in taskd("retry first --wait").stderr
    assert Path("first").stat().st_size == 3 << 20
    eventually(lambda: not cluster.head.ok("GET", "/v1/cluster")["problems"], WAIT_S)


def test_snapshot_is_evicted_before_older_result_and_retry_resumes_from_worker_directory(start: Start) -> None:
    cluster = start(1, TASKD_NODE_FILES_MAX="10MiB", **SHORT_WEEK)
    produce_result("model", "3M")
    taskd("run --name training --resume --retries 0 --shell", COUNT_RUNS_SCRIPT, code=1)
    wait_until_all_evictable(cluster.head)
    produce_result("large", "6M")
    run_pass(cluster.head, StoreEvictor.run_once)
    assert statuses("training") == {"state": "evicted"}
    assert statuses("model") == {"returned": "stored"}
    taskd("clean large")
    assert "from the beginning" not in taskd("retry training --wait", code=1).stderr
    assert taskd("logs training").stdout == "2\n"


def test_old_results_are_evicted_when_another_program_fills_disk(start: Start, tmp_path: Path) -> None:
    cluster = start(1, TASKD_NODE_FILES_MAX="40MiB", TASKD_SCHEDULER_FREE_DISK_MIN_BYTES="4MiB", **SHORT_WEEK)
    (disk := cluster.head.home / "scheduler/files").mkdir(exist_ok=True)
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=50m", "none", disk], check=False).returncode:
        pytest.skip("cannot mount a file system here")
    try:
        produce_result("first", "10M")
        produce_result("second", "10M")
        wait_until_all_evictable(cluster.head)
        cluster.head.stop()
        (disk / "foreign").write_bytes(bytes(28 << 20))
        cluster.head.start()
        eventually(lambda: shutil.disk_usage(disk).free > 8 << 20)
        assert (statuses("first"), statuses("second")) == ({"returned": "evicted"}, {"returned": "stored"})
        produce_result("third", "15M")
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


def test_fetch_retry_and_exec_of_cleaned_task_either_work_or_fail_immediately(start: Start) -> None:
    start(2)
    Path("code").write_bytes(os.urandom(100_000))
    produce_result("sweep", "1M", "--array 1-2 --send code")
    taskd("run --name step --after sweep --after-files -- true")
    taskd("run --name training --resume --retries 0 --shell", COUNT_RUNS_SCRIPT, code=1)
    assert "may still be in the caches of" in taskd("clean sweep training").stdout
    assert statuses("sweep") == {"sent": "cleaned", "returned": "cleaned"}
    for line in ("fetch sweep", "retry step", "submit --after sweep --after-files -- true", "exec step -- true"):
        assert "deleted by `taskd clean`" in taskd(line, code=1).stderr, line
    assert "1 task starts from the beginning" in taskd("retry training --wait", code=1).stderr
    assert taskd("logs training").stdout == "1\n"
    taskd("retry sweep.1-2")
    taskd("retry step --wait")


def test_fetch_gets_remaining_results_of_partly_cleaned_sweep(start: Start) -> None:
    start(1)
    taskd("submit --name sweep --array 1-4 --fetch 'out{#}' --shell 'head -c 1M /dev/urandom >out{#}'")
    taskd("wait sweep")
    taskd("clean sweep.1-2")
    stderr = taskd("fetch sweep", code=1).stderr
    assert (".1: the files were deleted" in stderr, sorted(os.listdir())) == (True, ["out3", "out4"])


def test_admin_clean_by_owner_keeps_inputs_of_pending_tasks(tmp_path: Path) -> None:
    line = "head -c 1M /dev/urandom >out"
    with https_cluster(tmp_path, "1GiB") as cluster, Client(access=access_file_of(cluster.head)) as ana:
        socket = f"--socket {cluster.head.socket}"
        needed, unneeded = (ana.submit_command(line, fetch=["out"]) for _ in range(2))
        needed.result()
        unneeded.result()
        taskd(f"queue pause later {socket}")
        step = ana.submit_command("test -s inputs/*/out", after=[needed], after_files=True, queue="later")
        cleaned = json.loads(taskd(f"clean --owner ana --json {socket}").stdout)
        assert (cleaned["stored_bytes"] >> 20, cleaned["in_use"]) == (1, 1)
        taskd(f"queue resume later {socket}")
        step.result()


def wait_for_problem(leader: Daemon, text: str) -> None:
    def is_listed() -> bool:
        task = leader.request("GET", "/v1/tasks/step")[1]
        assert task.get("state") != "failed", task["error"]
        return text in json.dumps(leader.ok("GET", "/v1/cluster")["problems"])

    eventually(is_listed, WAIT_S)


def test_dependent_task_waits_until_new_leader_has_replicated_all_tasks_of_its_dependency(start: Start) -> None:
    """The first scheduler becomes leader after its catch-up was interrupted in the middle of a sweep."""
    cluster = start(2)
    first, second = cluster.schedulers
    first.stop()
    cluster.wait_leader(2)
    socket = f"--socket {second.socket}"
    taskd(f"submit --name sweep --array 1-13 --wait {socket} -- true")
    taskd(f"queue pause later {socket}")
    taskd(f"submit --name step --queue later --after sweep {socket} --shell 'wc -l <$TASKD_INPUTS'")
    eventually(lambda: second.ok("GET", "/v1/tasks/step")["state"] == "queued")
    second.stop()
    with closing(apsw.Connection(str(store_of(first)))) as database:
        database.create_scalar_function(
            "has_arrived", lambda task: not is_array_task(task) or array_task_index(task) < 7
        )
        database.execute("ATTACH ? AS other", (str(store_of(second)),))
        database.execute("INSERT INTO tasks SELECT * FROM other.tasks WHERE has_arrived(id)")
        database.execute("INSERT OR REPLACE INTO meta VALUES ('unreplicated', x'01')")
    first.start()
    wait_for_problem(first, "The task waits for")
    second.start()
    cluster.wait_until_converged()
    taskd("queue resume later")
    taskd("wait step")
    assert taskd("logs step").stdout == "13\n"


@pytest.mark.parametrize("comes_back", [True, False])
def test_task_waits_for_input_files_until_scheduler_holding_them_returns_or_is_removed(
    start: Start, comes_back: bool
) -> None:
    cluster = start(2)
    first, second = cluster.schedulers
    Path("code").write_bytes(os.urandom(100_000))
    taskd("queue pause default")
    taskd("submit --name step --send code -- test -s code")
    second.stop()
    shutil.rmtree(first.home / "scheduler/files")
    taskd("queue resume default")
    wait_for_problem(first, "The task waits for")
    if comes_back:
        second.start()
        taskd("wait step")
    else:
        taskd("node forget 2")
        assert eventually(lambda: first.ok("GET", "/v1/tasks/step")["state"] == "failed", WAIT_S)
        assert first.ok("GET", "/v1/tasks/step")["error"]["type"] == "NoInputs"


@pytest.mark.parametrize("comes_back", [True, False])
def test_task_needing_evicted_files_waits_for_offline_scheduler_that_may_have_replica(
    start: Start, comes_back: bool
) -> None:
    cluster = start(2, TASKD_NODE_FILES_MAX="10MiB", **SHORT_WEEK)
    first, second = cluster.schedulers
    produce_result("model", "4M")
    taskd("run --name training --resume --retries 0 --shell", COUNT_RUNS_SCRIPT, code=1)
    wait_until_all_evictable(first, second)
    second.stop()
    (state,) = cluster.workers[0].home.glob("**/work/state")
    shutil.rmtree(state.parent.parent)
    produce_result("large", "6500K")
    run_pass(first, StoreEvictor.run_once)
    assert statuses("model") == {"returned": "evicted"}
    assert statuses("training") == {"state": "evicted"}
    taskd("clean large")
    assert "taskd clean" in taskd("submit --after large --after-files -- true", code=1).stderr

    assert "from the beginning" not in taskd("retry training").stderr
    taskd("submit --name step --after model --after-files -- test -s inputs/model/model")
    wait_for_problem(first, "The task waits for")
    if comes_back:
        second.start()
        taskd("wait step")
        taskd("wait training", code=1)
        assert taskd("logs training").stdout == "2\n"
    else:
        taskd("node forget 2")
        for name in ("step", "training"):
            taskd(f"wait {name}", code=1)
            assert "their space was needed" in first.ok("GET", f"/v1/tasks/{name}")["error"]["message"]
        assert "1 task starts from the beginning" in taskd("retry training").stderr
