"""File transfers overlap with running tasks: on a slow link, with a full store, and while daemons are killed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from taskd import Client
from taskd.client import Handle
from tests.support.cluster import Daemon, cluster, eventually
from tests.support.lan import lan, lan_skip_reason
from tests.support.replicas import replicas

ONE_GPU = {"TASKD_WORKER_SLOTS": "1", "TASKD_WORKER_GPUS": "1", "TASKD_WORKER_TASK_USER": "self"}
FILE_BYTES = 3_000_000


@pytest.fixture(autouse=True)
def work(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The working directory, with six files in `in`."""
    (tmp_path / "work/in").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    for number in range(6):
        Path(f"in/{number}").write_bytes(os.urandom(FILE_BYTES))
    return tmp_path / "work"


def taskd(daemon: Daemon, verb: str, *args: str, stderr: int | None = None) -> subprocess.Popen[bytes]:
    command = ["timeout", "200", sys.executable, "-m", "taskd", verb, "--socket", str(daemon.socket), *args]
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stderr=stderr)


def is_uploading_results(handle: Handle) -> bool:
    progress = handle.info().progress
    return progress is not None and progress.phase == "sending_results"


@pytest.mark.parametrize("victim", ["leader", "worker"])
def test_overlapping_upload_and_download_survive_daemon_kill(tmp_path: Path, victim: str) -> None:
    if skip_reason := lan_skip_reason():
        pytest.skip(skip_reason)
    # `mkdir` fails if two commands hold the GPU concurrently.
    gpu = f"{tmp_path}/gpu$CUDA_VISIBLE_DEVICES"
    script = f"mkdir {gpu} && cat $0 $0 >$1.new && sleep 1.5 && rmdir {gpu} && echo $1 >>{tmp_path}/done"
    options = ["--each", "f=in/*", "--send", "{f}", "--fetch", "*.new", "--gpus", "1", "--wait"]
    with (
        lan(3) as network,
        replicas(tmp_path, 2, 1, network, ONE_GPU) as lab,
        Client(lab.schedulers[1].socket) as client,
    ):
        network.limit(3, FILE_BYTES)
        network.limit_download(3, FILE_BYTES)

        def overlaps() -> bool:
            running = [client.handle(task.id) for task in client.tasks(array="last", states=["running"])]
            return set(map(is_uploading_results, running)) == {True, False}

        with taskd(lab.schedulers[1], "submit", *options, "--", "sh", "-c", script, "{f}", "{f.name}") as waiting:
            eventually((tmp_path / "done").exists)
            eventually(overlaps)
            killed = lab.head if victim == "leader" else lab.workers[0]
            killed.kill()
            killed.start()
        assert waiting.returncode == 0
    assert all(Path(f"{path.name}.new").read_bytes() == path.read_bytes() * 2 for path in Path("in").iterdir())
    assert sorted((tmp_path / "done").read_text().split()) == list("012345")


def test_result_upload_blocked_by_full_file_store_frees_task_slot_and_later_resumes(tmp_path: Path) -> None:
    settings = {**ONE_GPU, "TASKD_NODE_FILES_MAX": "10MiB"}
    with replicas(tmp_path, 1, 1, env=settings) as lab, Client(lab.head.socket) as client:

        def submit() -> Handle:
            return client.submit_command("head -c 6000000 /dev/urandom >out", fetch=["out"], gpus=1)

        stored = submit()
        stored.result(timeout=60)
        waiting = submit()
        eventually(lambda: "not enough space" in waiting.explain().text)
        with taskd(lab.head, "wait", waiting.id, stored.id, stderr=subprocess.PIPE) as process:
            assert any(b"waiting for space" in line for line in process.stderr or ())
            process.terminate()
        queued = submit()
        other = client.submit_command("echo $CUDA_VISIBLE_DEVICES", gpus=1)
        other.result(timeout=60)
        assert other.output() == b"0\n"
        assert (queued.state, queued.explain().reason) == ("queued", "Deliveries")
        stored.clean()
        assert [os.path.getsize(path) for path in waiting.fetch()] == [6_000_000]
        # The wait does not count as usage.
        assert (waiting.info().attempts[-1].ended or 0) <= (other.info().started or 0)
        waiting.clean()
        queued.result(timeout=60)


def test_retry_wait_fetches_files_as_each_task_finishes(tmp_path: Path, work: Path) -> None:
    script = f"test -e {work}/fixed && until test $0 = 1 -o -e {work}/out-1; do sleep 0.1; done && touch out-$0"
    options = ["--each", "n=1,2", "--fetch", "out-{n}", "--wait", "--", "sh", "-c", script, "{n}"]
    with cluster(tmp_path, env=ONE_GPU) as lab:
        assert taskd(lab.head, "submit", *options).wait() == 1
        Path("fixed").touch()
        assert taskd(lab.head, "retry", "last", "--wait").wait() == 0
    assert Path("out-2").exists()


def test_worker_deduplicates_and_repairs_cached_data(tmp_path: Path) -> None:
    with cluster(tmp_path, env=ONE_GPU) as lab, Client(lab.head.socket) as client:
        home = lab.daemons[1].home

        def stored_bytes() -> int:
            return int(subprocess.run(["du", "-sB1", home], capture_output=True, check=False).stdout.split()[0])

        def read_data() -> list[str | None]:
            handle = client.submit_command("sha256sum in/*", data=["in"])
            handle.result(timeout=100)
            assert handle.output() == subprocess.check_output(["sh", "-c", "sha256sum in/*"])
            return [attempt.outcome for attempt in handle.info().attempts]

        empty_bytes = stored_bytes()
        for version in "first", "first", "second":
            os.makedirs(f"in/.{version}", exist_ok=True)
            assert read_data() == ["ok"]
            eventually(lambda: stored_bytes() - empty_bytes < 1.1 * 6 * FILE_BYTES)
        for outcomes in ["returned", "ok"], ["ok"]:  # Archives are retained after the first repair.
            for unpacked in home.glob("**/in/0"):
                os.utime(unpacked, (0, 0))
            assert read_data() == outcomes
