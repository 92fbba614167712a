"""Tests `taskd fetch`, `show`, `exec` and `clean` on a finished command's retained directory, with real daemons."""

import getpass
import hashlib
import json
import os
import random
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.client import ApiError, Client
from tests.e2e.tmux import tmux
from tests.support.cli_subprocess import taskd
from tests.support.cluster import Cluster, Daemon, eventually
from tests.support.https_cluster import access_file_of, https_cluster
from tests.support.replicas import Replicas, replicas
from tests.support.runner_harness import descendants

MODEL = "echo 1 >debug.log; mkdir out; echo 2 >out/a.csv; head -c 5000000 /dev/urandom >model.pt; sha256sum model.pt"
NAMES = ("a.csv", "b c.txt", "-rf", ".hidden", "[1].pt", "{a,b}", "*", "new\nline", "größe", "\udcff.bin", "x" * 250)
PATTERNS = ("*.csv", "*.{csv,txt}", "a.csv,b.csv", "m-$seed.pt", "out/", "otu/*", "**/*.pt", ".")
FINAL_STATES = {"exit 0": "succeeded", "exit 3": "failed", "kill -9 $$": "failed", "exec sleep ${WAIT:-0}": "timed_out"}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replicas]:
    directory = tmp_path_factory.mktemp("lab")
    (directory / "secrets").mkdir(0o700)
    for name, text in {"token": "hunter2", "token.access": f'users = ["{getpass.getuser()}"]'}.items():
        (directory / "secrets" / name).touch(0o600)
        (directory / "secrets" / name).write_text(text)
    env = {"TASKD_WORKER_GPUS": "1", "TASKD_WORKER_SECRETS_DIR": str(directory / "secrets")}
    with replicas(directory, 2, 1, env=env) as started:
        yield started


@pytest.fixture
def lab(cluster: Replicas, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Replicas:
    """Connect the user to the standby, in a directory containing the file `sent`."""
    for daemon in cluster.daemons:
        if daemon.process is None:
            daemon.start()
    cluster.wait_until_converged()
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TASKD_SOCKET", str(cluster.schedulers[1].socket))
    Path("sent").write_text("as sent\n")
    return cluster


@pytest.fixture
def client(lab: Replicas) -> Iterator[Client]:
    with Client(send=["sent"]) as opened:
        yield opened


def contents(root: Path) -> dict[str, str]:
    """Return the digest of each readable file under `root`, following symlinks."""
    paths = (Path(parent, name) for parent, _, names in os.walk(root, followlinks=True) for name in names)
    return {str(it.relative_to(root)): hashlib.sha256(it.read_bytes()).hexdigest() for it in paths if it.is_file()}


def cut_power(worker: Daemon) -> None:
    """Kill the worker, its supervisor and all tasks, stopping them first so that none sees another exit."""
    assert worker.process is not None
    pids = [worker.process.pid, *descendants(worker.process.pid)]
    for number in (signal.SIGSTOP, signal.SIGKILL):
        subprocess.run(["sh", "-c", f"kill -{int(number)} {' '.join(map(str, pids))}"], check=False)
    worker.kill()


# -- The leftover files notice, and fetching ---------------------------------------------------------------------------


@pytest.mark.usefixtures("lab")
def test_run_suggests_command_to_fetch_largest_file_left_on_worker() -> None:
    process = taskd("run --send sent --shell", MODEL)
    line = r"taskd: 3 files \(4.77MiB\) are still on worker1, the largest is model.pt: taskd (fetch \w+ model.pt)\n"
    found = re.search(line, process.stderr)
    assert found, process.stderr
    assert taskd(found[1]).stdout == "model.pt\n"
    assert contents(Path())["model.pt"] == process.stdout.split()[0]
    assert re.search(r"files on worker1:\n +4.77MiB  model.pt\n.*debug.log\n.*out/a.csv", taskd("show last").stdout)
    assert "model.pt" in taskd("fetch last", code=1).stderr
    assert "no file of last matches mdoel.pt" in taskd("fetch last mdoel.pt", code=1).stderr


@pytest.mark.usefixtures("lab")
@pytest.mark.parametrize(("name", "written"), [("*", r"\*"), ("{a,b}", "{a,b}"), (".bashrc", r"task-\w+/.bashrc")])
def test_suggested_fetch_command_gets_exactly_one_file_and_never_overwrites_dotfiles(name: str, written: str) -> None:
    stderr = taskd("run --send sent --shell", f"touch a b; echo 1 >'{name}'").stderr
    assert re.fullmatch(written, taskd(stderr.rpartition("taskd ")[2]).stdout.strip())


@pytest.mark.usefixtures("lab")
def test_suggested_fetch_command_writes_nothing_outside_current_directory() -> None:
    stderr = taskd("run --send sent --shell", "echo 1 >../above").stderr
    assert re.fullmatch(r"task-\w+/above", taskd(stderr.rpartition("taskd ")[2]).stdout.strip())


@pytest.mark.usefixtures("lab")
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can chown a directory")
def test_fetch_refuses_task_directory_owned_by_another_user() -> None:
    root = Path(taskd("run --send sent --shell", "echo 1 >left; pwd").stdout.strip()).parent
    os.chown(root, 65534, -1)
    assert "an earlier" in taskd("fetch last left", code=1).stderr


def test_fetch_fails_for_task_that_never_started_or_oversized_pattern(lab: Replicas) -> None:
    taskd("run -- no-such-program", code=127)
    assert "could not be started" in taskd("fetch last .", code=1).stderr
    assert lab.head.request("POST", "/v1/tasks/last/directory/archive", {"patterns": ["{a,b}" * 30]})[0] == 400


@pytest.mark.parametrize(
    ("fetch", "count", "is_significant"),
    [(["model.pt"], 2, False), (["model.pt", "*.cvs"], 2, True), (["out/"], 2, True), ([], 3, True)],
)
def test_unfetched_files_are_flagged_as_significant_depending_on_fetch_patterns(
    client: Client, fetch: list[str], count: int, is_significant: bool
) -> None:
    task = client.submit_command(MODEL, fetch=fetch)
    leftover = task.outcome().leftover
    assert (leftover.count, leftover.significant, len(task.leftover_files())) == (count, is_significant, count)


def test_task_directory_is_deleted_if_no_unfetched_files_remain(client: Client) -> None:
    line = "pwd; mkdir __pycache__ out; touch __pycache__/a.pyc $TMPDIR/b out/9; ln -s out/9 best; ln -s out latest"
    task = client.submit_command(line, fetch=["best", "latest"])
    assert task.outcome().leftover is None
    eventually(lambda: not Path(task.output().decode().strip()).parent.exists())


def test_secrets_stdin_and_tmpdir_are_removed_from_finished_task_directory(client: Client) -> None:
    task = client.submit_command("pwd; echo $S >$TMPDIR/s; exit 1", secrets={"S": "token"}, input=b"hunter2")
    assert task.outcome().exit_code == 1
    work = Path(task.output().decode().strip())
    assert (work / "sent").exists()
    assert not subprocess.run(["grep", "-rl", "hunter2", work.parents[1]], capture_output=True, check=False).stdout


def test_fetch_wildcards_skip_unchanged_input_files(client: Client) -> None:
    task = client.submit_command("echo 1 >new; mkdir ../results; echo 2 >../results/r")
    Path("sent").write_text("edited since")
    assert task.fetch(".", ["*"]) == ["./new"]
    assert task.leftover_files() == {"new": 2, "../results/r": 2}
    assert "add ../results" in taskd(f"fetch {task.id} .").stderr
    task.fetch("other", ["sent", "../results"])
    assert [Path(name).read_text() for name in ("other/sent", "other/results/r")] == ["as sent\n", "2\n"]


@pytest.mark.usefixtures("lab")
def test_files_left_on_worker_by_sweep_without_fetch_are_reported_and_fetchable() -> None:
    stderr = taskd("submit --each n=1-3 --send sent --wait --shell", "head -c ${n}00000 /dev/zero >model-$n").stderr
    line = "are still on worker1, the largest is model-3: taskd fetch"
    assert [line in text for text in (stderr, taskd("wait last").stderr, taskd("results last").stderr)] == [True] * 3
    assert sorted(taskd("fetch last 'model-*'").stdout.split()) == ["model-1", "model-2", "model-3"]
    assert taskd("clean last.3").stdout.startswith("deleted 1 directory")
    assert re.search(r"1 file \S+ is no longer on worker1; 2 files \S+ are still", taskd("results last").stderr)
    assert "no longer on worker1" in taskd("fetch last 'model-*' --to again", code=1).stderr


def test_growing_file_is_fetched_from_busy_drained_worker(lab: Replicas, client: Client) -> None:
    task = client.submit_command("seq 100000 >log; echo ready; while sleep 0.01; do echo 0 >>log; done", exclusive=True)
    eventually(lambda: task.info().state == "running" and task.output())
    lab.head.ok("POST", "/v1/nodes/worker1/drain")
    try:
        taskd(f"fetch {task.id} log")
        assert "has not finished" in taskd(f"clean {task.id}", code=1).stderr
    finally:
        lab.head.ok("POST", "/v1/nodes/worker1/resume")
        task.cancel()
    assert [int(line) for line in Path("log").read_text().split() if line != "0"] == list(range(1, 100_001))


def test_file_fetched_from_running_task_is_later_replaced_by_final_result(client: Client, tmp_path: Path) -> None:
    os.mkfifo("steps")
    line = f"while read step; do echo $step >model; done <{tmp_path}/steps"
    with subprocess.Popen([sys.executable, "-m", "taskd", "run", "-n", "--fetch", "model", "--shell", line]) as running:
        with open("steps", "w", buffering=1) as steps:
            task = client.handle(json.loads(taskd("show last --json").stdout)["id"])
            for step in ("1\n", "22\n"):
                steps.write(step)
                eventually(lambda step=step: task.leftover_files() == {"model": len(step)})
                taskd("fetch last model")
                assert Path("model").read_text() == step
            steps.write("final\n")
        assert (running.wait(), Path("model").read_text()) == (0, "final\n")


@pytest.mark.usefixtures("lab")
def test_fetch_replaces_locally_edited_input_file_only_via_suggested_command() -> None:
    taskd("run --send sent --fetch model --shell 'echo patched >sent; echo 1 >model'")
    for name in ("sent", "model"):
        Path(name).write_text("mine")
    stderr = taskd("fetch last sent", code=1).stderr
    assert Path("sent").read_text() == "mine"
    taskd(stderr.rpartition("taskd ")[2])
    assert (Path("sent").read_text(), Path("model").read_text()) == ("patched\n", "mine")
    taskd("exec last -- sh -c 'echo 2 >model'")
    taskd(f"fetch {json.loads(taskd('show last --json').stdout)['exec_of']} model --force")
    assert Path("model").read_text() == "2\n"


@pytest.mark.usefixtures("lab")
def test_sweep_counts_all_unfetched_files_and_fetch_reports_tasks_without_matching_file() -> None:
    line = "seq 5 >loss-$n; [ $n = 2 ] || seq $n >curve-$n"
    assert "2 files (20B) are still" in taskd("submit --each n=1,2,9 --fetch 'loss-*' --wait --shell", line).stderr
    fetched = taskd("fetch last curve-{n}")
    assert sorted(fetched.stdout.split()) == ["curve-1", "curve-9"]
    assert "1 task has no file that matches" in fetched.stderr


def generated_program(rng: random.Random) -> str:
    lines = ["mkdir -p out/deep .config many"]
    for number in range(rng.randint(1, 8)):
        path = shlex.quote(rng.choice(["./", "out/", "out/deep/", ".config/"]) + rng.choice(NAMES))
        lines.append(f"seq {number} {rng.choice([-1, 20, 30_000, 1_000_000])} >{path}")
        links = (f"ln -s {path} link{number}", f'ln -s "$PWD"/{path} link{number}', f"ln {path} hard{number}")
        others = (f"ln -s out/deep latest{number}", f"ln -s nowhere broken{number}", "mkfifo -m 600 pipe")
        many = "(cd many; seq 500 | xargs touch)"
        lines.append(rng.choice([*links, *others, many, "echo more >>sent", "mv sent moved", f"chmod 400 {path}"]))
    return "\n".join(lines)


@pytest.mark.timeout(600)
def test_fetched_files_match_local_run_of_generated_programs(lab: Replicas, client: Client) -> None:
    """Also checked after a leader kill and a worker restart."""
    cases = []
    for seed in range(int(os.environ.get("PROGRAMS", "12"))):
        rng = random.Random(seed)
        last_line = list(FINAL_STATES)[seed % len(FINAL_STATES)]
        program = os.fsencode(f"{generated_program(rng)}\n{last_line}\n")
        (local_run := Path(f"by-hand-{seed}")).mkdir()
        shutil.copy("sent", local_run)
        subprocess.run(["sh"], input=program, cwd=local_run, capture_output=True, check=False)
        fetch = rng.sample(PATTERNS, rng.randint(0, 2))
        timeout = 10 if FINAL_STATES[last_line] == "timed_out" else 0
        task = client.submit_command(["sh"], input=program, fetch=fetch, timeout=timeout, env={"WAIT": "600"})
        cases.append((task, FINAL_STATES[last_line], contents(local_run)))
    assert [task.outcome().state for task, _, _ in cases] == [state for _, state, _ in cases]
    unchanged = ("sent", contents(Path())["sent"])

    def fetch_all() -> None:
        for task, state, expected in cases:
            task.fetch("fetched", ["."])
            destination = "fetched" if state == "succeeded" else f"fetched/task-{task.id[-8:]}"
            assert contents(Path(destination)).items() == expected.items() - {unchanged}
            shutil.rmtree("fetched")

    fetch_all()
    lab.schedulers[0].kill()
    fetch_all()
    lab.workers[0].stop()
    lab.workers[0].start()
    fetch_all()


def test_files_of_lost_attempt_survive_power_cut(lab: Replicas, client: Client) -> None:
    line = "echo $TASKD_ATTEMPT >checkpoint; touch $TMPDIR/t; echo $TMPDIR; [ $TASKD_ATTEMPT = 2 ] || exec sleep 600"
    task = client.submit_command(line)
    temporary = Path(eventually(lambda: task.info().state == "running" and task.output()).decode().strip())
    eventually(lambda: task.leftover_files() == {"checkpoint": 2})
    cut_power(lab.workers[0])
    assert re.search("on worker1.* is off", taskd(f"fetch {task.id} checkpoint", code=1).stderr)
    lab.workers[0].start()
    assert task.outcome().attempts == 2
    taskd(f"fetch {task.id} . --attempt 1 --to first")
    assert {path.name: path.read_text() for path in Path("first").glob("task-*/*")} == {"checkpoint": "1\n"}
    eventually(lambda: not temporary.exists())


def test_task_owner_but_not_admin_can_fetch_oversized_result_from_worker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with https_cluster(tmp_path, "4MiB") as started, Client(access=access_file_of(started.head)) as ana:
        task = ana.submit_command(MODEL, fetch=["model.pt"])
        assert task.outcome().state == "failed"
        task.fetch("here", ["model.pt"])
        assert contents(Path(f"here/task-{task.id[-8:]}")) == {"model.pt": task.output().split()[0].decode()}
        as_administrator = [
            ("GET", f"/v1/tasks/{task.id}/directory", None),
            ("POST", f"/v1/tasks/{task.id}/directory/archive", {"patterns": ["."]}),
            ("POST", f"/v1/tasks/{task.id}/exec", {"argv": ["true"]}),
        ]
        assert {started.head.request(*request)[0] for request in as_administrator} == {403}


# -- exec --------------------------------------------------------------------------------------------------------------


def test_exec_task_is_named_after_array_task_id_if_sweep_has_no_name(client: Client) -> None:
    sweep = taskd("submit --array 7-7 -- true").stdout.strip()
    taskd(f"wait {sweep}")
    taskd(f"exec {sweep}.7 -- true")
    assert json.loads(taskd("show last --json").stdout)["name"] == f"exec {sweep[-8:]}.7"


def test_exec_runs_as_new_task_with_original_files_and_resources(client: Client) -> None:
    Path("set").write_text("data\n")
    options = "--each n=7,8 --send sent --data set --fetch none --gpus 1 --secret S=token --name grid --wait"
    taskd(f"submit {options} --shell", "echo changed-$n >sent; exit 1", code=1)
    script = "cat sent set -; echo $n $TASKD_INDEX $S $CUDA_VISIBLE_DEVICES; echo 1 >made; exit 4"
    exec_result = taskd("exec grid.2 -- sh -c", script, stdin="typed\n", code=4)
    assert (exec_result.stdout, "still on" in exec_result.stderr) == ("changed-8\ndata\ntyped\n8 2 hunter2 0\n", False)
    old, new = (json.loads(taskd(f"show {name} --json").stdout) for name in ("grid.2", "last"))
    assert (old["state"], old["retried_as"], new["exec_of"], new["retry_of"]) == ("failed", None, old["id"], None)
    assert client.handle(old["id"]).leftover_files() == {"sent": 10, "made": 2}
    assert f"taskd retry {old['id']}" in taskd("retry last", code=1).stderr
    assert taskd("exec last", stdin="cat made").stdout == "1\n"
    taskd("clean grid")
    assert "no longer on worker1" in taskd("exec grid.2 -- true", code=1).stderr


@pytest.mark.usefixtures("lab")
@pytest.mark.parametrize("option", ["", "--cwd ."])
def test_exec_uses_cwd_of_task_without_scratch_directory(option: str) -> None:
    private = taskd(f"run {option} --shell 'echo $TASKD_TASK_DIR; exit 1'", code=1).stdout.strip()
    eventually(lambda: not os.path.exists(private))
    assert f"its files are in {Path.cwd()} on worker1" in taskd("fetch last .", code=1).stderr
    assert taskd("exec last -- pwd").stdout == f"{Path.cwd()}\n"


@pytest.mark.skipif(not shutil.which("tmux"), reason="tmux is not installed")
def test_exec_waits_for_resources_and_reproduces_failure_under_pdb(client: Client, tmp_path: Path) -> None:
    Path("mean.py").write_text("import sys\nrows = open(sys.argv[1]).read().split()\nprint(1 / len(rows))\n")
    Path("1.txt").write_text("row")
    Path("2.txt").write_text("")
    taskd("submit --each 'f=*.txt' --send mean.py --send {f} --gpus 1 --name m --wait -- python3 mean.py {f}", code=1)
    holder = client.submit_command("exec sleep 600", gpus=1)
    eventually(lambda: holder.info().state == "running")
    with tmux(tmp_path, {"TASKD_SOCKET": os.environ["TASKD_SOCKET"]}) as terminal:
        terminal.type("taskd exec m.2 -- python3 -m pdb mean.py 2.txt", "the task is ")
        assert "kept 1 directory or result" in taskd("clean m.2").stdout
        holder.cancel()
        terminal.expect(r"\(Pdb\)")
        terminal.type("c", "ZeroDivisionError")
        terminal.type("p rows", r"\[\]")
        assert "kept 1 directory or result" in taskd("clean m.2").stdout
        terminal.type("import os; os._exit(0)")


# -- clean -------------------------------------------------------------------------------------------------------------


def test_clean_spares_results_needed_by_waiting_task(lab: Replicas, client: Client) -> None:
    task = client.submit_command(MODEL, fetch=["model.pt"])
    archive = lab.head.home / "scheduler/files" / task.outcome().files.name
    merge = client.submit_command("true", after=[task], after_files=True, delay="1h")
    assert (task.clean(), archive.exists()) == (False, True)
    with pytest.raises(ApiError, match="no longer on worker1"):
        task.leftover_files()
    merge.cancel()
    assert (task.clean(), archive.exists()) == (True, False)


@pytest.mark.parametrize("options", ["--send input", "--data input", "--each f=input,sent --send {f}"])
def test_clean_deletes_unshared_inputs_and_retry_resends_them(lab: Replicas, options: str) -> None:
    def stored() -> set[Path]:
        return {path for path in (lab.head.home / "scheduler/files").glob("*") if path.stat().st_size > 1 << 20}

    Path("input").write_bytes(os.urandom(2 << 20))
    earlier = stored()
    first, second = (taskd(f"submit -q {options} --retries 0 -- false").stdout.strip() for _ in range(2))
    taskd(f"wait {first} {second}", code=1)
    inputs = stored() - earlier
    taskd(f"clean {first}")
    assert inputs & stored()
    assert "MiB of files on the schedulers" in taskd(f"clean {first} {second}").stdout
    assert not inputs & stored()
    assert "exit code 1" in taskd(f"retry {first} --wait", code=1).stderr + taskd(f"show {first}").stdout
    assert inputs <= stored()


# -- Limits ------------------------------------------------------------------------------------------------------------


@pytest.fixture
def small(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cluster]:
    """A cluster with task directories on a disk of 200 MiB and 2,000 inodes. The user ana has an access file."""
    monkeypatch.chdir(tmp_path)
    (disk := tmp_path / "hand/worker/tasks").mkdir(0o700, parents=True)
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=200m,nr_inodes=2000", "none", disk], check=False).returncode:
        pytest.skip("cannot mount file systems here")
    try:
        with https_cluster(tmp_path, "1GiB") as started:
            monkeypatch.setenv("TASKD_SOCKET", str(started.head.socket))
            yield started
    finally:
        subprocess.run(["umount", "--lazy", disk], check=True)


@pytest.mark.parametrize("line", ["head -c 8M /dev/zero >f", "head -c 30M /dev/zero >f", "seq 80 | xargs touch"])
def test_user_who_fills_worker_disk_does_not_evict_task_directories_of_other_users(small: Cluster, line: str) -> None:
    with Client(access=access_file_of(small.head)) as ana:
        ana_task = ana.submit_command(MODEL, fetch=["out"])
        ana_task.result()
        stderr = taskd("submit --array 1-40 --max-concurrent 2 --fetch none --wait --shell", line).stderr
        assert re.search("are no longer on hand; .* (is|are) still on hand", stderr), stderr
        assert ana_task.leftover_files().keys() == {"model.pt", "debug.log"}
    assert not small.head.ok("GET", "/v1/cluster")["problems"]


@pytest.mark.usefixtures("small")
def test_unfetched_files_too_large_to_keep_on_worker_are_reported_lost() -> None:
    stderr = taskd("run --fetch none --shell 'head -c 190M /dev/zero >f'").stderr
    assert "1 file (190MiB) is lost, because hand ran out of disk space" in stderr


@pytest.mark.usefixtures("small")
def test_directory_of_resumable_task_whose_snapshot_failed_is_kept_on_nearly_full_disk() -> None:
    Path("images").write_text("")
    line = "test -e f && exec echo continued; head -c 182M /dev/zero >f; truncate -s 2T sparse; exit 1"
    assert "the snapshot failed" in taskd("run --resume --data images --shell", line, code=1).stderr
    taskd("retry last --wait")
    assert taskd("logs last").stdout == "continued\n"


@pytest.mark.usefixtures("small")
def test_finished_task_directories_are_evicted_to_fit_input_files_of_new_task() -> None:
    taskd("run --fetch none --shell 'head -c 160M /dev/zero >f'")
    Path("large").write_bytes(bytes(50 << 20))
    taskd("run --send large -- true")
