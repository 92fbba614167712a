"""Tests that each attempt of a `resume` task gets the previous attempt's directory, or the user is told why not."""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from taskd.cli.main import run as taskd
from taskd.client import ApiError, Client
from taskd.client.arrays import array_task_id
from taskd.worker.supervisor import process_tree
from tests.support.cluster import Cluster, Daemon, eventually, supervisor_pid
from tests.support.file_server_pid import find_file_server_pid
from tests.support.runner_harness import descendants, needs_root, traversable_directory
from tests.support.snapshots import new_cgroup
from tests.support.timing import scaled_time

SAVE = "save() { { echo $1; head -c 1000000 /dev/urandom; } > ckpt; }; test -e ckpt && exec head -n 1 ckpt; "


@pytest.fixture(autouse=True)
def work_dir(fresh: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Use a fresh working directory, and make the daemons take a snapshot every second instead of every minute."""
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("TASKD_SOCKET", str(tmp_path / "head/taskd.sock"))
    fresh.env = {**fresh.env, **scaled_time(1 / 60)}


def crash(worker: Daemon) -> None:
    supervisor = supervisor_pid(worker.home)
    worker.kill()
    for pid in (supervisor, *descendants(supervisor)):
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)


def worker_of(cluster: Cluster, task: Any) -> Daemon:
    name = eventually(lambda: task.info().worker_name)
    return next(daemon for daemon in cluster.daemons if daemon.home.name == name)


def wait_for_snapshot(task: Any, line: bytes) -> None:
    """Wait for a snapshot taken after this line of output."""
    eventually(lambda: task.info().started and line in task.output())
    printed_s = time.time()
    eventually(lambda: (task.info().snapshotted or 0) > printed_s, 60)


def result_of(task: Any) -> Any:
    task.wait()
    return next(iter(task.results()))


def fifo(cluster: Cluster) -> Path:
    os.mkfifo(cluster.directory / "go")
    return cluster.directory / "go"


def test_files_curves_and_output_survive_worker_loss(fresh: Cluster, capfd: pytest.CaptureFixture[str]) -> None:
    fresh.start(2)
    script = """
    if test -e .state/path; then echo epoch=4 loss=0.1; echo late > "$(cat .state/path)/result"; exit; fi
    mkdir .state; pwd > .state/path; for n in 1 2 3; do echo epoch=$n loss=$n; done; sleep 600
    """
    with Client(fetch=["result"], resume=True) as client:
        task = client.submit_command(script)
        wait_for_snapshot(task, b"epoch=3")
        assert (taskd(["list"]), taskd(["show", "last"])) == (0, 0)
        assert re.search(r"(?s)checkpoint \d+s old.*checkpoint +saved ", capfd.readouterr().out)
        crash(worker_of(fresh, task))
        assert taskd(["wait", "last"]) == 0
        assert re.search(
            r"attempt 2 continues from the snapshot of .* the old path points to it", capfd.readouterr().err
        )
        assert "the real path of the task's directory has changed" in result_of(task).warnings[0]
        assert (task.fetch(), len(task.curves()[0].curves["loss"].x)) == (["./result"], 4)
        assert (taskd(["logs", "last", "--attempt", "1"]), capfd.readouterr().out.count("epoch")) == (0, 3)


def test_corrupt_snapshot_is_repaired_while_its_task_still_runs(fresh: Cluster) -> None:
    fresh.start(2)
    weights = os.urandom(1 << 20)
    (fresh.directory / "weights").write_bytes(weights)
    script = f"""
    if test -e weights; then exec cmp weights {fresh.directory}/weights; fi
    cp {fresh.directory}/weights .; while true; do date +%N > step; echo saved; sleep 1; done
    """

    def packs() -> set[Path]:
        """Return the leader's archives that are large enough to hold the weights."""
        with suppress(FileNotFoundError):
            return {path for path in fresh.head.home.glob("*/files/" + "?" * 64) if path.stat().st_size > len(weights)}
        return set()

    with Client(resume=True) as client:
        task = client.submit_command(script)
        wait_for_snapshot(task, b"saved")
        (pack,) = eventually(packs)
        with pack.open("r+b") as file:
            file.seek(len(weights) // 2)
            file.write(bytes(100))
        os.kill(find_file_server_pid(fresh.head), signal.SIGKILL)  # Its successor does not wait an hour to scrub.
        eventually(lambda: not pack.exists() and packs(), 60)
        wait_for_snapshot(task, b"saved")
        crash(worker_of(fresh, task))
        assert result_of(task).state == "succeeded"


def test_original_attempt_keeps_its_directory_when_duplicate_starts_on_same_machine(fresh: Cluster) -> None:
    go = fifo(fresh.start(2))
    with Client(fetch=["result"], resume=True) as client:
        task = client.submit_command(f'touch state; echo saved; cat {go}; echo $TASKD_ATTEMPT > "$PWD/result"')
        wait_for_snapshot(task, b"saved")
        worker = worker_of(fresh, task)
        worker.kill()
        eventually(lambda: "is still running on this machine" in str(task.info().attempts))
        worker.start()
        go.write_text("")
        assert result_of(task).is_success
        assert (task.fetch(), Path("result").read_text()) == (["./result"], "1\n")


def test_task_falls_back_to_previous_snapshot_if_resumed_attempt_fails_immediately(fresh: Cluster) -> None:
    go = fifo(fresh.start())
    script = f"test -e ckpt && exec grep whole ckpt; echo whole | tee ckpt; cat {go}; echo torn > ckpt; exit 1"
    with Client(resume=True, retries=2, backoff=0) as client:
        task = client.submit_command(script)
        wait_for_snapshot(task, b"whole")
        go.write_text("")
        result = result_of(task)
    assert result.is_success
    assert "continues in the directory" in result.origins[0]
    assert "its previous snapshot" in result.origins[1]
    assert displaced_files(result.origins[1]) == {"ckpt": "torn\n"}


def displaced_files(origin: str) -> dict[str, str]:
    """Run the command that an attempt printed, and return the files that it fetches."""
    command = re.findall(r"is kept: `taskd (.*?)`", origin)[0].split()
    assert taskd(command) == 0
    return {path.name: path.read_text() for path in Path(command[-1]).iterdir()}


def test_manual_retry_uses_previous_snapshot_only_if_requested(fresh: Cluster) -> None:
    go = fifo(fresh.start(2))
    script = f"test -e ckpt && exec grep whole ckpt; echo whole | tee ckpt; cat {go}; echo torn > ckpt; exit 1"
    with Client(resume=True) as client:
        task = client.submit_command(script)
        wait_for_snapshot(task, b"whole")
        go.write_text("")
        task.wait()
        for _ in range(2):
            result = result_of(task.retry())
            assert not result.is_success
        suggested = result.warnings[-1].partition("corrupt: taskd ")[2].split()
        assert taskd([*suggested, "--wait"]) == 0
        assert displaced_files(result_of(client.find("last")).origins[0]) == {"ckpt": "torn\n"}
        with pytest.raises(ApiError, match="no previous snapshot found"):
            client.find("last").retry(previous_snapshot=True)


def test_retry_warns_that_local_edit_is_ignored_if_task_rewrote_that_file(fresh: Cluster) -> None:
    fresh.start()
    Path("config").write_text("sent\n")
    with Client(resume=True, send=["."]) as client:
        task = client.submit_command("cat config; echo rewritten > config; exit 1")
        task.wait()
        Path("config").write_text("edited\n")
        for _ in range(2):
            second = task.retry()
            origin = result_of(second).origins[0]
            assert ("own files: config." in origin, second.output()) == (True, b"rewritten\n")
        line = re.findall("`(.*?)`", origin)[0].replace("FILE", "config").replace("taskd", f"{sys.executable} -m taskd")
        subprocess.run(line, shell=True, check=True, timeout=60)
        third = task.retry()
        third.wait()
        assert third.output() == b"edited\n"


def test_retry_of_resume_task_does_not_upload_other_tasks_results_fetched_into_sent_directory(fresh: Cluster) -> None:
    fresh.start()
    Path("code").touch()
    with Client(send=["."], fetch=["*.ckpt"]) as client:
        task = client.submit_command("touch own.ckpt; ls *.ckpt; exit 1", resume=True)
        other = client.submit_command("touch other.ckpt")
        client.wait([task, other])
        other.fetch()
        retry = task.retry()
        assert ("own files: other.ckpt." in result_of(retry).origins[0], retry.output()) == (True, b"own.ckpt\n")


def test_data_file_edited_between_attempts_gets_newer_mtime_than_task_output(fresh: Cluster) -> None:
    fresh.start(2)
    Path("raw").mkdir()
    for name in ("edited", "same"):
        Path("raw", name).write_text("wrong")
    with Client(data=["raw"], resume=True) as client:
        task = client.submit_command("test -e middle || touch middle; find -L raw -type f -newer middle; exit 1")
        task.wait()
        Path("raw/edited").write_text("right")
        os.utime("raw/edited", (1000, 1000))
        for constraint in ("node=worker1", "node=worker2"):
            retry = task.retry(constraints=[constraint])
            retry.wait()
            assert retry.output() == b"raw/edited\n"


def test_retry_waits_for_drained_worker_that_has_only_copy_of_checkpoint(fresh: Cluster) -> None:
    fresh.env |= {"TASKD_NODE_FILES_MAX": "1MiB"}
    head = fresh.start(2).head
    with Client(resume=True) as client:
        task = client.submit_command(f"{SAVE} save large; exit 1")
        assert "only the task's worker has the latest state" in result_of(task).warnings[0]
        name = worker_of(fresh, task).home.name
        assert taskd(["node", "drain", name]) == 0
        retry = task.retry()
        assert head.ok("GET", f"/v1/tasks/{retry.id}/explain")["reason"] == "StateElsewhere"
        eventually(lambda: "waits for this drained worker" in str(head.ok("GET", "/v1/cluster")["problems"]))
        assert (taskd(["clean", task.id]), taskd(["node", "resume", name])) == (0, 0)
        assert (result_of(retry).is_success, retry.output()) == (True, b"large\n")


def test_retry_waits_for_exec_session_and_sees_its_changes(fresh: Cluster) -> None:
    go = fifo(fresh.start(2))
    Path("unrelated").touch()
    with Client(resume=True, send=["."], fetch=["lock"]) as client:
        task = client.submit_command("test -e state && ! test -e lock && echo repaired; touch state lock; exit 1")
        task.wait()
        assert task.fetch() == ["./lock"]
        repair = [sys.executable, "-m", "taskd", "exec", task.id, "--", "sh", "-c", f"echo; cat {go}; rm lock"]
        with subprocess.Popen(repair, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as exec_process:
            try:
                assert exec_process.stdout is not None
                exec_process.stdout.readline()
                retry = task.retry()
                eventually(lambda: "waits for its directory" in str(retry.info().progress))
            finally:
                go.write_text("")
        retry.wait()
        assert retry.output() == b"repaired\n"
        assert fresh.head.request("GET", f"/v1/tasks/{task.id}/directory")[0] != 200
        assert taskd(["clean", task.id]) == 0
        assert fresh.head.ok("GET", f"/v1/tasks/{retry.id}/directory")["count"] == 1


def repaired_task(client: Client, command: str = "rm lock") -> Any:
    """Return a failed task in whose directory `taskd exec` ran `command`. Its retry lists the directory."""
    task = client.submit_command("test -e state && { ls; echo listed; exec sleep 600; }; touch state lock; exit 1")
    task.wait()
    exec_command = [sys.executable, "-m", "taskd", "exec", task.id, "--", "sh", "-c", command]
    subprocess.run(exec_command, stdin=subprocess.DEVNULL, check=True, timeout=60)
    return task


def output_of_retry(task: Any) -> list[str]:
    eventually(lambda: task.info().started and b"listed" in task.output(), 60)
    return list(task.output().decode().split()[:-1])


def test_files_changed_via_taskd_exec_are_snapshotted_on_retry_and_survive_worker_crash(fresh: Cluster) -> None:
    fresh.env |= scaled_time(1)
    fresh.start(2)
    with Client(resume=True) as client:
        task = repaired_task(client)
        worker = worker_of(fresh, task)
        with pytest.raises(ApiError, match=f"only on {worker.home.name}"):
            task.retry(constraints=[f"node!={worker.home.name}"])
        retry = task.retry()
        eventually(lambda: retry.info().snapshotted > task.info().snapshotted, 50)  # A periodic snapshot takes 60 s.
        crash(worker)
        eventually(lambda: retry.info().worker_name not in (None, worker.home.name), 60)
        assert output_of_retry(retry) == ["state"]


def test_files_changed_via_taskd_exec_pin_array_task_to_worker_even_after_cancelled_retry(fresh: Cluster) -> None:
    fresh.start(1)
    with Client(resume=True, queue="long") as client:
        sweep = client.array(["sh", "-c", "touch state lock; exit 1"], numbers="1-3", max_concurrent=1)
        sweep.wait()
        last = array_task_id(sweep.id, 3)
        assert taskd(["queue", "pause", "long"]) == 0
        cancelled = sweep.retry()
        cancelled.cancel()
        cancelled.wait()
        assert taskd(["queue", "resume", "long"]) == 0
        exec_command = [sys.executable, "-m", "taskd", "exec", last, "--", "rm", "lock"]
        subprocess.run(exec_command, stdin=subprocess.DEVNULL, check=True, timeout=60)
        with pytest.raises(ApiError, match="the changes made with `taskd exec` are only on"):
            sweep.retry(constraints=["node=elsewhere"])


def test_read_only_exec_does_not_pin_retry_to_worker(fresh: Cluster) -> None:
    fresh.start(2)
    with Client(resume=True) as client:
        task = repaired_task(client, "cat lock; mkdir __pycache__")
        retry = task.retry(constraints=[f"node!={task.info().worker_name}"])
        assert output_of_retry(retry) == ["lock", "state"]
        retry.cancel()
        assert "without" not in result_of(retry).origins[0]


def test_retry_reports_that_files_changed_via_taskd_exec_were_lost_with_worker(fresh: Cluster) -> None:
    fresh.start(2)
    with Client(resume=True) as client:
        task = repaired_task(client)
        crash(worker_of(fresh, task))
        retry = task.retry()
        eventually(lambda: "That worker is offline" in retry.explain().text)
        assert taskd(retry.explain().text.partition("now: taskd ")[2].split()) == 0
        assert output_of_retry(retry) == ["lock", "state"]
        retry.cancel()
        assert "without the changes of `taskd exec`" in result_of(retry).origins[-1]


@pytest.mark.parametrize("data", ["sets", "sets/a", "sets/a/label"])
def test_absolute_data_path_saved_by_earlier_attempt_resolves_to_updated_data(fresh: Cluster, data: str) -> None:
    _, worker = fresh.start().daemons
    Path("sets/a").mkdir(parents=True)
    Path("sets/a/label").write_text("wrong")
    with Client(data=[data], resume=True) as client:
        task = client.submit_command('test -e path || realpath sets/a/label > path; cat "$(cat path)"; exit 1')
        task.wait()
        exec_command = [sys.executable, "-m", "taskd", "exec", task.id, "--", "xargs", "-a", "path", "cat"]
        assert subprocess.check_output(exec_command, stdin=subprocess.DEVNULL, timeout=60) == b"wrong"
        Path("sets/a/label").write_text("corrected")
        retry = task.retry()
        retry.wait()
        assert (task.output(), retry.output()) == (b"wrong", b"corrected")
    assert (len(list(worker.home.glob("worker/*/data-*/"))), list(worker.home.glob("worker/*/data-*-*"))) == (2, [])


def test_data_mtimes_are_stable_across_workers_until_data_changes(fresh: Cluster) -> None:
    fresh.start(2)
    Path("sets/a").mkdir(parents=True)
    Path("sets/a/label").write_text("wrong")
    with Client(data=["sets"], resume=True) as client:
        task = client.submit_command("stat -c %.9Y sets sets/ sets/a; exit 1")
        task.wait()
        crash(worker_of(fresh, task))
        elsewhere = task.retry()
        elsewhere.wait()
        assert elsewhere.output() == task.output()
        Path("sets/a/label").unlink()
        changed = elsewhere.retry()
        changed.wait()
        assert min(map(float, changed.output().split())) > max(map(float, task.output().split()))


@needs_root
def test_task_can_read_data_directory_but_not_write_to_its_parent() -> None:
    Path("sets/a").mkdir(parents=True)
    Path("sets/a/label").write_text("read")
    with traversable_directory() as home, closing(Cluster(home)) as cluster:
        cluster.start(env={"TASKD_WORKER_TASK_USER": "nobody"})
        with Client(cluster.head.socket, data=["sets/a"], resume=True, retries=1, backoff=0) as client:
            task = client.submit_command("mkdir once && exit 1; cat sets/a/label && ! touch sets/a/../index")
            assert (result_of(task).is_success, task.output()) == (True, b"read")


def test_freezing_task_for_snapshot_via_cgroup_sends_no_sigcont() -> None:
    with new_cgroup() as group, tempfile.TemporaryDirectory() as home, closing(Cluster(Path(home))) as cluster:
        os.chmod(home, 0o755)
        cluster.start(env={**scaled_time(1 / 60), "FAKE_CGROUP": str(group), "TASKD_WORKER_TASK_USER": "nobody"})
        with Client(cluster.head.socket, resume=True) as client:
            task = client.submit_command("trap 'echo noticed' CONT; id -un; while sleep 0.01; do date >> log; done")
            for _ in range(2):
                wait_for_snapshot(task, b"nobody")
            assert task.output() == b"nobody\n"
            task.cancel()
            assert (result_of(task).warnings, list(group.glob("attempt-*"))) == ((), [])


def test_sigterm_is_delayed_until_checkpoint_is_written(fresh: Cluster) -> None:
    go = fifo(fresh.start())
    save = "(echo saving >&2; sleep 2; echo whole) 2>&1 > ckpt"
    script = f"test -e ckpt && exec cat ckpt; echo idle; cat {go}; {save}; sleep 600"
    with Client(resume=True, grace=600) as client:
        task = client.submit_command(script)
        for _ in range(8):
            wait_for_snapshot(task, b"idle")
        go.write_text("")
        eventually(lambda: b"saving" in task.output())
        task.cancel()
        task.wait()
        retry = task.retry()
        assert (result_of(retry).is_success, retry.output()) == (True, b"whole\n")


@pytest.mark.parametrize("victim", ["shim", "supervisor"])
def test_crash_during_snapshot_leaves_no_paused_process(fresh: Cluster, victim: str) -> None:
    _, worker = fresh.start().daemons
    with Client(resume=True) as client:
        task = client.submit_command(
            "test -e big && exit; exec 3> big; yes | head -c 100M >&3; echo $$; exec sleep 600"
        )
        pid = int(eventually(lambda: task.info().started and task.output()))
        eventually(lambda: process_tree.is_stopped(pid), 60)
        os.kill(process_tree.read_parent_pid(pid) if victim == "shim" else supervisor_pid(worker.home), signal.SIGKILL)
        assert (result_of(task).is_success, process_tree.is_running(pid)) == (True, False)


def test_stopping_worker_honors_task_grace_period(fresh: Cluster) -> None:
    _, worker = fresh.start(env={"TASKD_WORKER_STOP_GRACE_S": "0"}).daemons
    with Client(fetch=["ckpt"], resume=True) as client:
        task = client.submit_command(f"{SAVE} trap 'sleep 11; save late; exit 1' TERM; echo; sleep 600 & wait")
        eventually(lambda: task.info().started and task.output())
        worker.kill()  # The restarted worker must still know the task's grace period.
        assert (worker.start().stop(), task.info().grace) == (0, 60)
        worker.start()
        task.result(timeout=60)
        assert task.output() == b"late\n"


@pytest.mark.parametrize(
    ("options", "script", "reason"),
    [
        ([], "mkdir scratch; truncate -s 2T scratch/sparse; sleep 600", "its largest part is scratch/"),
        (["--array", "1"], f"{SAVE} save large; sleep 600", "files_max"),
    ],
)
def test_wait_and_show_report_snapshot_failure(
    fresh: Cluster, capfd: pytest.CaptureFixture[str], options: list[str], script: str, reason: str
) -> None:
    fresh.env |= {"TASKD_NODE_FILES_MAX": "1MiB"}
    fresh.start()
    assert taskd(["submit", *options, "--resume", "--fetch", "ckpt", "--", "sh", "-c", script]) == 0
    with subprocess.Popen([sys.executable, "-m", "taskd", "wait", "last"], stderr=subprocess.PIPE, text=True) as wait:
        assert wait.stderr is not None
        line = next(line for line in wait.stderr if "could not be snapshotted" in line)
        assert taskd(["show", "last.1" if options else "last"]) == 0
        wait.kill()
    assert reason in line
    eventually(lambda: reason in str(fresh.head.ok("GET", "/v1/cluster")["problems"]))
    assert reason in capfd.readouterr().out


def test_interactive_shell_does_not_notice_snapshot_pauses(fresh: Cluster) -> None:
    go = fifo(fresh.start())
    line = [sys.executable, "-m", "taskd", "run", "-t", "--resume", "--", "bash", "--norc", "-i"]
    master, slave = os.openpty()
    with open(master, "r+b", buffering=0) as terminal, subprocess.Popen(line, stdin=slave, stdout=slave) as run:
        os.close(slave)
        try:
            screen = terminal.read(1000)
            terminal.write(f"cat {go} > file; echo status=$?; exit\n".encode())
            with open(go, "w"), Client() as client:
                for _ in range(3):
                    wait_for_snapshot(client.find("last"), b"")
            with suppress(OSError):  # Linux reports a closed terminal as an error.
                while part := terminal.read(1000):
                    screen += part
            assert (run.wait(60), b"status=0" in screen, b"Stopped" in screen) == (0, True, False)
        finally:
            run.kill()
