"""Projects and data on real daemons whose workers have none of the packages installed."""

from __future__ import annotations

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
from tests.support.package_index import Index, Taskd, fill, pyproject, wheel


def test_a_project_runs_as_in_its_own_environment(root: Path, index: Index, taskd: Taskd, monkeypatch) -> None:
    index.add("first", "1.0")
    main = """
import first, importlib.metadata, os
def main():
    print(first.VERSION, importlib.metadata.version("own"), open("../data/table").read(), os.path.exists("../.env"))
    open("result", "w").write("done")
"""
    table = pyproject("own", "first", more=f"scripts.train = 'own:main'\n{UV_BUILD}")
    fill(root, {"pyproject.toml": table, "src/own/__init__.py": main})
    fill(root, {".gitignore": ".env\ndata", ".env": "", "data/table": "rows", "runs/result": "old", "runs/kept": "1"})
    monkeypatch.chdir("runs")
    kept = os.stat("kept")
    ran = taskd("run", "--project", "--data", "../data", "--fetch", "*", "--", "train")
    assert (ran.returncode, ran.stdout) == (0, "1.0 1.2 rows False\n"), ran.stderr
    assert "of data; 2 packages from pyproject.toml; left out 1 ignored: .env\n" in ran.stderr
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
def test_only_a_file_with_the_pinned_hash_is_installed(
    root: Path, index: Index, taskd: Taskd, line: str, directory: str
) -> None:
    file, content = wheel("pinned", "1.0")
    index.wheels[file] = content
    fill(root, {f"{directory}/{file}": content, "requirements.txt": "--require-hashes\n-r pins.txt"})
    line = line.format(index=index.url, file=file)

    def run_with(options: str) -> subprocess.CompletedProcess[str]:
        fill(root, {"pins.txt": f"{line} {options}"})
        return taskd("run", "--project", "--", "python", "-c", "import pinned")

    ran = run_with(f"\\\n  --hash sha256:{sha256(content).hexdigest()}")
    assert ran.returncode == 0, ran.stderr
    assert "Hash mismatch" in run_with(f"--hash=sha256:{'0' * 64}").stderr
    assert "no hash for pinned" in run_with("").stderr


@pytest.mark.parametrize(
    "options", [("--fetch", "out"), ("--fetch", "*/*/key"), ("--fetch", "out", "--resume", "--send", "secret")]
)
def test_returned_files_are_as_private_as_by_hand(root: Path, taskd: Taskd, options: tuple[str, ...]) -> None:
    script = "umask 022; mkdir out; mkdir -m 700 out/own; echo new | tee out/own/key secret shared; chmod +x shared"
    places = (root, root.with_name("by-hand"))
    for place in places:
        fill(place, {"secret": "old", "shared": "old"})
        (place / "secret").chmod(0o600)
        (place / "shared").chmod(0o664)
    subprocess.run(["sh", "-c", script], cwd=places[1], check=True)
    ran = taskd("run", "--send", "shared", "--fetch", "s*", *options, "--shell", script)
    assert (ran.returncode, Path("out/own/key").read_text()) == (0, "new\n"), ran.stderr
    ours, by_hand = ([(place / name).stat().st_mode for name in ("out/own", "secret", "shared")] for place in places)
    assert ours == by_hand


@pytest.mark.parametrize("manifest", ["pyproject.toml", "requirements.txt"])
def test_variables_in_the_paths_of_packages_are_expanded(root: Path, taskd: Taskd, manifest: str) -> None:
    file, content = wheel("packed", "1.0")
    lines = ["lib @ file:///${PROJECT_ROOT}/lib", "packed @ file://${PROJECT_ROOT}/" + file]
    fill(root, {file: content, "lib/pyproject.toml": pyproject("lib", more=UV_BUILD), "lib/src/lib/__init__.py": "A=1"})
    fill(root, {manifest: pyproject("own", *lines) if manifest == "pyproject.toml" else "\n".join(lines)})
    ran = taskd("run", "--project", "--", "python", "-c", "import lib, packed; print(lib.A, packed.VERSION)")
    assert ran.stdout == "1 1.0\n", ran.stderr
    assert "PROJECT_ROOT" not in ran.stderr


def test_the_build_is_explained_and_is_not_a_part_of_the_time_limit(root: Path, index: Index, client: Client) -> None:
    index.add("slow", "1.0")
    fill(root, {"requirements.txt": "slow"})
    index.is_open_to_workers.clear()
    task = client.submit_command(["sleep", "1000"], timeout=0.2, constraints=["node=worker1"])
    eventually(lambda: re.fullmatch(r"worker1 installs 1 package: [.0-9]+ s of CPU time", task.explain().text))
    later = client.submit_command(["sleep", "1000"], project=False, timeout=0.3)
    assert (later.outcome().state, task.explain().reason) == ("timed_out", "Setup")
    index.is_open_to_workers.set()
    assert task.outcome().state == "timed_out"


def test_a_sweep_shows_its_build_and_the_way_to_its_files(root: Path, index: Index, lab: Cluster, taskd: Taskd) -> None:
    index.add("large", "1.0")
    fill(root, {"requirements.txt": "large"})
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
def test_an_interrupted_build_leaves_nothing_broken(
    root: Path, index: Index, lab: Cluster, client: Client, victim: str
) -> None:
    index.add(name := f"killed{victim}", "1.0")
    fill(root, {"requirements.txt": name})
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
        return process_tree.name_of(pid) == "uv" and os.readlink(f"/proc/{pid}/cwd").startswith(str(lab.directory))
    except OSError:  # The process exited or belongs to another user.
        return False


def test_a_failed_build_is_made_once_and_shown_once(root: Path, index: Index, taskd: Taskd) -> None:
    index.add("private", "1.0")
    index.hidden_from_workers.add("private")
    fill(root, {"requirements.txt": "private"})
    options = ("--project", "--constraint", "node=worker1")
    ran = taskd("submit", *options, "--array", "1-6", "--max-concurrent", "2", "--wait", "--", "true")
    assert (ran.returncode, (ran.stdout + ran.stderr).count("private was not found")) == (1, 1), ran.stderr
    assert index.worker_requests["private"] <= 2  # The second try has an empty cache.
    index.hidden_from_workers.clear()
    assert taskd("run", *options, "--", "true").returncode == 0


def test_a_wheelhouse_and_own_wheels_need_no_index(root: Path, index: Index, client: Client) -> None:
    own_name, own_content = wheel("vendored", "1.0")
    fill(root, {".gitignore": "wheelhouse\n*.whl", "requirements.txt": f"offline\n./a/{own_name}"})
    fill(root, {f"a/{own_name}": own_content})
    fill(root / "wheelhouse", dict([wheel("offline", "1.0")]))
    result = client.submit_command(["python", "-c", "import offline, vendored"]).outcome()
    assert (result.state, result.reason, index.worker_requests["offline"]) == ("succeeded", "", 0)


def test_a_find_links_directory_that_is_not_sent_fails_with_advice(root: Path, taskd: Taskd) -> None:
    fill(root, {".gitignore": "wheels", "requirements.txt": "offline", "uv.toml": "find-links = ['wheels']"})
    for directory in ("wheels", "wheelhouse"):
        fill(root / directory, dict([wheel("offline", "1.0")]))
    command = ("run", "--project", "--", "python", "-c", "import offline")
    ran = taskd(*command)
    assert (ran.returncode, "Remove it from `find-links`" in ran.stderr) == (125, True), ran.stderr
    fill(root, {"uv.toml": "find-links = []"})
    assert taskd(*command).returncode == 0


def test_data_is_shared_without_write_bits_and_is_never_fetched(root: Path, lab: Cluster) -> None:
    fill(root, {"data/table": "rows"})
    line = "stat -Lc '%i %A' data/table > seen-$TASKD_INDEX"
    with Client(lab.head.socket, data=["data"], fetch=["*"], constraints=["node=worker2"]) as client:
        sweep = client.array(["sh", "-c", line], numbers="1-3")
        assert sweep.outcome().is_success
        paths = sweep.fetch("out")
    assert sorted(paths) == ["out/seen-1", "out/seen-2", "out/seen-3"]
    (seen,) = {Path(path).read_text() for path in paths}
    assert "w" not in seen


def test_an_executor_imports_the_projects_modules_and_packages(root: Path, index: Index, lab: Cluster) -> None:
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
    fill(root, {"pyproject.toml": pyproject("shop", "pooled", more=UV_BUILD), "data/table": "rows"})
    fill(root / "src/shop", {"__init__.py": "", "__main__.py": ""})
    fill(root / "scripts", {"model.py": model, "settings": "fast", "main.py": main})
    variables = {**os.environ, "TASKD_SOCKET": str(lab.head.socket)}
    ran = subprocess.run(
        [sys.executable, "scripts/main.py"], env=variables, capture_output=True, text=True, check=False
    )
    assert (ran.stdout, ran.stderr) == ("('1.0', 'fast', 'rows')\n", "")


def test_a_note_ends_when_its_advice_is_followed(root: Path, taskd: Taskd, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", "lib")
    fill(root, {"requirements.txt": "", "lib/own.py": ""})
    command = ("--", "python", "-B", "-c", "import own")
    assert "add --env PYTHONPATH=lib" in taskd("run", "--project", *command).stderr
    ran = taskd("run", "--project", "--env", "PYTHONPATH=lib", *command)
    assert (ran.returncode, "PYTHONPATH" in ran.stderr) == (0, False), ran.stderr


def test_a_missing_module_ends_with_the_hint_to_add_project(taskd: Taskd) -> None:
    ran = taskd("run", "--", "python3", "-c", "import not_installed")
    assert ran.stderr.endswith("To send your project with its packages, add --project\n")


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["python", "scratch.py"], "scratch.py is not sent, because it is ignored: add --send scratch.py"),
        (["uv", "run", "main.py"], "already runs in the project's environment: -- python main.py"),
        ([".venv/bin/python", "main.py"], "already runs in the project's environment: -- python main.py"),
    ],
)
def test_commands_that_cannot_work_are_refused(root: Path, taskd: Taskd, command: list[str], message: str) -> None:
    fill(root, {"requirements.txt": "", ".gitignore": "scratch.py", "scratch.py": "", "main.py": ""})
    fill(root / ".venv", {"pyvenv.cfg": "", "bin/python": ""})
    ran = taskd("run", "--project", "--", *command)
    assert (ran.returncode, message in ran.stderr) == (2, True), ran.stderr


def test_explain_names_the_python_that_a_worker_lacks(lab: Cluster, root: Path) -> None:
    with Client(lab.head.socket) as client:
        task = client.submit_command(["true"], constraints=["python.3.1|python.3.2"])
        assert task.explain().text.endswith("does not have Python 3.1 or 3.2")
        task.cancel()


def test_files_that_are_missing_or_lost_are_named(root: Path, taskd: Taskd) -> None:
    fill(root, {".gitignore": "inputs/\ncheckpoints/", "inputs/table": "", "checkpoints/last": "900"})
    assert (
        "inputs/table is not sent, because it is ignored"
        in taskd("run", "--project", "--shell", "cat in'puts/table'").stderr
    )
    assert re.search(r"taskd fetch \S+ model.pt", taskd("run", "--project", "--", "touch", "model.pt").stderr)


def test_a_command_that_needs_the_repository_is_told_how_to_send_it(root: Path, taskd: Taskd) -> None:
    subprocess.run(["git", "init", "--quiet"], check=True)
    assert "add --send .git" in taskd("run", "--project", "--", "git", "--git-dir=.git", "status").stderr
    assert taskd("run", "--project", "--send", ".git", "--", "git", "status").returncode == 0


def test_a_file_that_is_edited_while_the_task_runs_is_kept(root: Path, taskd: Taskd) -> None:
    fill(root, {"notes": "old"})
    with_same_size_and_time = f"echo task > notes; echo mine > {root}/notes; touch -r notes {root}/notes"
    ran = taskd("run", "--project", "--fetch", "notes", "--shell", with_same_size_and_time)
    assert (ran.returncode, Path("notes").read_text()) == (125, "mine\n"), ran.stderr


def test_the_sweep_of_the_readme_ends_with_a_message_and_a_table(
    root: Path, index: Index, taskd: Taskd, monkeypatch: pytest.MonkeyPatch
) -> None:
    index.add("model", "1.0")
    train = """
import json, sys, model
lr, seed = float(sys.argv[2]), int(sys.argv[4])
print(json.dumps({"loss": lr * seed}))
"""
    fill(root, {"requirements.txt": "model", "train.py": train})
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
