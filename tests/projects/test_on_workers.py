"""Projects and data on real daemons whose workers have none of the packages installed."""

import csv
import os
import re
import signal
import subprocess
import sys
from hashlib import sha256
from pathlib import Path

import pytest

from taskd.client import Client
from taskd.util.system.private_files import save_private
from taskd.worker.supervisor import process_tree
from tests.projects.samples import UV_BUILD
from tests.support.cluster import Cluster, eventually
from tests.support.inbox import running_inbox
from tests.support.package_index import Index, Taskd, pyproject, wheel, write_files


def test_project_runs_with_its_packages_scripts_and_data(root: Path, index: Index, taskd: Taskd, monkeypatch) -> None:
    index.add("first", "1.0")
    main = """
import first, importlib.metadata, os
def main():
    print(first.VERSION, importlib.metadata.version("own"), open("../data/table").read(), os.path.exists("../.env"))
    open("result", "w").write("done")
"""
    table = pyproject("own", "first", extra=f"scripts.train = 'own:main'\n{UV_BUILD}")
    write_files(root, {"pyproject.toml": table, "src/own/__init__.py": main})
    write_files(
        root, {".gitignore": ".env\ndata", ".env": "", "data/table": "rows", "runs/result": "old", "runs/kept": "1"}
    )
    monkeypatch.chdir("runs")
    kept = os.stat("kept")
    run = taskd("run", "--project", "--data", "../data", "--fetch", "*", "--", "train")
    assert (run.returncode, run.stdout) == (0, "1.0 1.2 rows False\n"), run.stderr
    assert "of data; 2 packages from pyproject.toml; left out 1 ignored: .env\n" in run.stderr
    assert (Path("result").read_text(), os.stat("kept").st_ino) == ("done", kept.st_ino)


@pytest.mark.parametrize(
    ("line", "directory"),
    [
        ("Pinned[extra] == 1.0 ; os_name == 'posix'", "elsewhere"),
        ("--extra-index-url {index}\npinned==1.0", "elsewhere"),
        ("pinned==1.0", "wheelhouse"),
        ("./wheels/{file}", "wheels"),
        ("pinned @ ./wheels/{file}", "wheels"),
        ("{index}/pinned/{file}", "elsewhere"),
        ("pinned[extra]@{index}/pinned/{file} ; os_name == 'posix'", "elsewhere"),
    ],
)
def test_hash_pinned_in_requirements_txt_is_enforced_on_worker(
    root: Path, index: Index, taskd: Taskd, line: str, directory: str
) -> None:
    file, content = wheel("pinned", "1.0")
    index.wheels[file] = content
    write_files(root, {f"{directory}/{file}": content, "requirements.txt": "--require-hashes\n-r pins.txt"})
    line = line.format(index=index.url, file=file)

    def run_with(options: str) -> subprocess.CompletedProcess[str]:
        write_files(root, {"pins.txt": f"{line} {options}"})
        return taskd("run", "--project", "--", "python", "-c", "import pinned")

    run = run_with(f"\\\n  --hash sha256:{sha256(content).hexdigest()}")
    assert run.returncode == 0, run.stderr
    assert "Hash mismatch" in run_with(f"--hash=sha256:{'0' * 64}").stderr
    assert "no hash for pinned" in run_with("").stderr


@pytest.mark.parametrize(
    "options", [("--fetch", "out"), ("--fetch", "*/*/key"), ("--fetch", "out", "--resume", "--send", "secret")]
)
def test_fetched_files_have_same_permissions_as_when_command_runs_locally(
    root: Path, taskd: Taskd, options: tuple[str, ...]
) -> None:
    script = "umask 022; mkdir out; mkdir -m 700 out/own; echo new | tee out/own/key secret shared; chmod +x shared"
    directories = (root, root.with_name("by-hand"))
    for directory in directories:
        write_files(directory, {"secret": "old", "shared": "old"})
        (directory / "secret").chmod(0o600)
        (directory / "shared").chmod(0o664)
    subprocess.run(["sh", "-c", script], cwd=directories[1], check=True)
    run = taskd("run", "--send", "shared", "--fetch", "s*", *options, "--shell", script)
    assert (run.returncode, Path("out/own/key").read_text()) == (0, "new\n"), run.stderr
    task_modes, manual_modes = (
        [(directory / name).stat().st_mode for name in ("out/own", "secret", "shared")] for directory in directories
    )
    assert task_modes == manual_modes


@pytest.mark.parametrize("manifest", ["pyproject.toml", "requirements.txt"])
def test_variables_in_package_paths_are_expanded(root: Path, taskd: Taskd, manifest: str) -> None:
    file, content = wheel("packed", "1.0")
    lines = ["lib @ file:///${PROJECT_ROOT}/lib", "packed @ file://${PROJECT_ROOT}/" + file]
    write_files(
        root, {file: content, "lib/pyproject.toml": pyproject("lib", extra=UV_BUILD), "lib/src/lib/__init__.py": "A=1"}
    )
    write_files(root, {manifest: pyproject("own", *lines) if manifest == "pyproject.toml" else "\n".join(lines)})
    run = taskd("run", "--project", "--", "python", "-c", "import lib, packed; print(lib.A, packed.VERSION)")
    assert run.stdout == "1 1.0\n", run.stderr
    assert "PROJECT_ROOT" not in run.stderr


def test_environment_build_shows_in_explain_and_does_not_count_toward_task_timeout(
    root: Path, index: Index, client: Client
) -> None:
    index.add("slow", "1.0")
    write_files(root, {"requirements.txt": "slow"})
    index.is_open_to_workers.clear()
    task = client.submit_command(["sleep", "1000"], timeout=0.2, constraints=["node=worker1"])
    eventually(lambda: task.explain().text == "worker1 installs 1 package")
    later = client.submit_command(["sleep", "1000"], project=False, timeout=0.3)
    assert (later.outcome().state, task.explain().reason) == ("timed_out", "Setup")
    index.is_open_to_workers.set()
    assert task.outcome().state == "timed_out"


def test_waiting_for_sweep_shows_package_install_progress_and_suggests_fetch_command(
    root: Path, index: Index, lab: Cluster, taskd: Taskd
) -> None:
    index.add("large", "1.0")
    write_files(root, {"requirements.txt": "large"})
    index.is_open_to_workers.clear()
    sweep = taskd("submit", "--project", "--array", "1-2", "--fetch", "out*", "--", "touch", "out{}").stdout.strip()
    command = [sys.executable, "-m", "taskd", "wait", "--socket", str(lab.head.socket), "--timeout", "100", sweep]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as waiting:
        assert waiting.stderr is not None
        assert any("2 running  (installs 1 package" in line for line in waiting.stderr)
        assert "installs 1 package" in taskd("results", sweep).stdout
        index.is_open_to_workers.set()
        rest = waiting.stderr.read()
    assert f"get the returned files: taskd fetch {sweep[-8:]}" in rest
    assert "installs" not in taskd("results", sweep).stdout


@pytest.mark.parametrize("victim", ["shim", "task", "uv"])
def test_interrupted_build_does_not_break_later_tasks(
    root: Path, index: Index, lab: Cluster, client: Client, victim: str
) -> None:
    index.add(name := f"killed{victim}", "1.0")
    write_files(root, {"requirements.txt": name})
    command = ["python", "-c", f"import {name}"]
    index.is_open_to_workers.clear()
    first = client.submit_command(command, constraints=["node=worker1"], on_lost="fail")
    eventually(lambda: index.worker_requests[name])
    (uv,) = (pid for pid in map(int, filter(str.isdigit, os.listdir("/proc"))) if _is_uv_of(pid, lab))
    if victim == "task":
        first.cancel()
    else:
        parent = int(Path(f"/proc/{uv}/stat").read_text().split()[3])
        os.kill(uv if victim == "uv" else parent, signal.SIGKILL)
    if victim != "uv":
        assert not first.outcome().is_success
    index.is_open_to_workers.set()
    if victim == "uv":  # This counts as a machine failure, so the attempt is requeued.
        assert first.outcome().is_success
    assert client.submit_command(command, constraints=["node=worker1"]).outcome().is_success


def _is_uv_of(pid: int, lab: Cluster) -> bool:
    try:
        return process_tree.read_name(pid) == "uv" and os.readlink(f"/proc/{pid}/cwd").startswith(str(lab.directory))
    except OSError:  # The process exited or belongs to another user.
        return False


def test_failed_environment_build_is_run_and_reported_once_not_per_array_task(
    root: Path, index: Index, taskd: Taskd
) -> None:
    index.add("private", "1.0")
    index.hidden_from_workers.add("private")
    write_files(root, {"requirements.txt": "private"})
    options = ("--project", "--constraint", "node=worker1")
    run = taskd("submit", *options, "--array", "1-6", "--max-concurrent", "2", "--wait", "--", "true")
    assert (run.returncode, (run.stdout + run.stderr).count("private was not found")) == (1, 1), run.stderr
    assert index.worker_requests["private"] <= 2  # The second try has an empty cache.
    index.hidden_from_workers.clear()
    assert taskd("run", *options, "--", "true").returncode == 0


def test_wheelhouse_and_local_wheels_need_no_index(root: Path, index: Index, client: Client) -> None:
    vendored_name, vendored_content = wheel("vendored", "1.0")
    write_files(root, {".gitignore": "wheelhouse\n*.whl", "requirements.txt": f"offline\n./a/{vendored_name}"})
    write_files(root, {f"a/{vendored_name}": vendored_content})
    write_files(root / "wheelhouse", dict([wheel("offline", "1.0")]))
    result = client.submit_command(["python", "-c", "import offline, vendored"]).outcome()
    assert (result.state, result.reason, index.worker_requests["offline"]) == ("succeeded", "", 0)


def test_gitignored_find_links_directory_fails_with_error_that_suggests_removing_it(root: Path, taskd: Taskd) -> None:
    write_files(root, {".gitignore": "wheels", "requirements.txt": "offline", "uv.toml": "find-links = ['wheels']"})
    for directory in ("wheels", "wheelhouse"):
        write_files(root / directory, dict([wheel("offline", "1.0")]))
    command = ("run", "--project", "--", "python", "-c", "import offline")
    run = taskd(*command)
    assert (run.returncode, "Remove it from `find-links`" in run.stderr) == (125, True), run.stderr
    write_files(root, {"uv.toml": "find-links = []"})
    assert taskd(*command).returncode == 0


def test_dataset_is_shared_read_only_between_array_tasks_and_never_fetched_as_result(root: Path, lab: Cluster) -> None:
    write_files(root, {"data/table": "rows"})
    line = "stat -Lc '%i %A' data/table > seen-$TASKD_INDEX"
    with Client(lab.head.socket, data=["data"], fetch=["*"], constraints=["node=worker2"]) as client:
        sweep = client.array(["sh", "-c", line], numbers="1-3")
        assert sweep.outcome().is_success
        paths = sweep.fetch("out")
    assert sorted(paths) == ["out/seen-1", "out/seen-2", "out/seen-3"]
    (seen,) = {Path(path).read_text() for path in paths}
    assert "w" not in seen


def test_executor_imports_project_modules_and_packages(root: Path, index: Index, lab: Cluster) -> None:
    index.add("pooled", "1.0")
    model = """
from pathlib import Path
def train(number):
    import pooled, subprocess, sys
    subprocess.run([sys.executable, "-m", "shop"], cwd="/", check=True)
    return pooled.VERSION, Path(__file__).with_name("settings").read_text(), Path("data/table").read_text()
"""
    main = """
import model, taskd
with taskd.Executor(project=True, data=["data"]) as pool:
    print(*pool.map(model.train, [1]))
"""
    write_files(root, {"pyproject.toml": pyproject("shop", "pooled", extra=UV_BUILD), "data/table": "rows"})
    write_files(root / "src/shop", {"__init__.py": "", "__main__.py": ""})
    write_files(root / "scripts", {"model.py": model, "settings": "fast", "main.py": main})
    variables = {**os.environ, "TASKD_SOCKET": str(lab.head.socket)}
    run = subprocess.run(
        [sys.executable, "scripts/main.py"], env=variables, capture_output=True, text=True, check=False
    )
    assert (run.stdout, run.stderr) == ("('1.0', 'fast', 'rows')\n", "")


def test_pythonpath_warning_disappears_once_variable_is_passed_with_env_option(
    root: Path, taskd: Taskd, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", "lib")
    write_files(root, {"requirements.txt": "", "lib/own.py": ""})
    command = ("--", "python", "-B", "-c", "import own")
    assert "add --env PYTHONPATH=lib" in taskd("run", "--project", *command).stderr
    run = taskd("run", "--project", "--env", "PYTHONPATH=lib", *command)
    assert (run.returncode, "PYTHONPATH" in run.stderr) == (0, False), run.stderr


def test_missing_module_error_suggests_project_option(taskd: Taskd) -> None:
    run = taskd("run", "--", "python3", "-c", "import not_installed")
    assert run.stderr.endswith("To send your project with its packages, add --project\n")


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["python", "scratch.py"], "scratch.py is not sent, because it is ignored: add --send scratch.py"),
        (["uv", "run", "main.py"], "already runs in the project's environment: -- python main.py"),
        ([".venv/bin/python", "main.py"], "already runs in the project's environment: -- python main.py"),
    ],
)
def test_project_command_using_gitignored_script_uv_run_or_local_venv_is_rejected(
    root: Path, taskd: Taskd, command: list[str], message: str
) -> None:
    write_files(root, {"requirements.txt": "", ".gitignore": "scratch.py", "scratch.py": "", "main.py": ""})
    write_files(root / ".venv", {"pyvenv.cfg": "", "bin/python": ""})
    run = taskd("run", "--project", "--", *command)
    assert (run.returncode, message in run.stderr) == (2, True), run.stderr


def test_explain_reports_missing_python_version(lab: Cluster, root: Path) -> None:
    with Client(lab.head.socket) as client:
        task = client.submit_command(["true"], constraints=["python.3.1|python.3.2"])
        assert task.explain().text.endswith("does not have Python 3.1 or 3.2")
        task.cancel()


def test_run_warns_about_gitignored_input_files_and_unfetched_output_files(root: Path, taskd: Taskd) -> None:
    write_files(root, {".gitignore": "inputs/\ncheckpoints/", "inputs/table": "", "checkpoints/last": "900"})
    assert (
        "inputs/table is not sent, because it is ignored"
        in taskd("run", "--project", "--shell", "cat in'puts/table'").stderr
    )
    assert re.search(r"taskd fetch \S+ model.pt", taskd("run", "--project", "--", "touch", "model.pt").stderr)


def test_failing_git_command_suggests_sending_git_directory(root: Path, taskd: Taskd) -> None:
    subprocess.run(["git", "init", "--quiet"], check=True)
    assert "add --send .git" in taskd("run", "--project", "--", "git", "--git-dir=.git", "status").stderr
    assert taskd("run", "--project", "--send", ".git", "--", "git", "status").returncode == 0


def test_fetch_keeps_file_edited_locally_during_task(root: Path, taskd: Taskd) -> None:
    write_files(root, {"notes": "old"})
    with_same_size_and_time = f"echo task > notes; echo mine > {root}/notes; touch -r notes {root}/notes"
    run = taskd("run", "--project", "--fetch", "notes", "--shell", with_same_size_and_time)
    assert (run.returncode, Path("notes").read_text()) == (125, "mine\n"), run.stderr


def test_readme_sweep_sends_notification_and_produces_results_table(
    root: Path, index: Index, taskd: Taskd, monkeypatch: pytest.MonkeyPatch
) -> None:
    index.add("model", "1.0")
    train = """
import json, sys, model
lr, seed = float(sys.argv[2]), int(sys.argv[4])
print(json.dumps({"loss": lr * seed}))
"""
    write_files(root, {"requirements.txt": "model", "train.py": train})
    options = "--project --each lr=0.1,0.01,0.001 --each seed=1-4 --notify"
    line = f"submit {options} -- python train.py --lr {{lr}} --seed {{seed}}"
    with running_inbox() as inbox:
        monkeypatch.setenv("XDG_CONFIG_HOME", str(root.parent))
        save_private(root.parent / "taskd/client.toml", f'notify = "{inbox.mail}"', force=True)
        submitted = taskd(*line.split())
        assert submitted.returncode == 0, submitted.stderr
        assert inbox.next()[0].endswith(": 12 succeeded")
    rows = csv.DictReader(taskd("results", "last", "--sort", "loss", "--csv").stdout.splitlines())
    expected = sorted((lr * seed, lr, seed) for lr in (0.1, 0.01, 0.001) for seed in range(1, 5))
    assert [(float(row["loss"]), float(row["lr"]), int(row["seed"])) for row in rows] == expected
