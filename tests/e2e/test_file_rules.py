"""Tests where input files arrive, the warnings about missing files, and the protection of local files."""

import os
import shlex
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from taskd.cli.main import run
from tests.support.cluster import Cluster
from tests.support.notes import without_wait_notes
from tests.support.runner_harness import needs_root

Taskd = Callable[[str], tuple[int, str]]
FILES = {
    "a.sh": 'cat "${1#*=}"',
    "in.csv": "7",
    "pkg/sub/m.txt": "m",
    ".taskdignore": "outputs/\n*.log",
    "outputs/last": "900",
    "train.log": "old",
}


@pytest.fixture
def taskd(shared: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Taskd:
    """Return a function that runs a command in a directory containing FILES and returns its exit code and stderr."""
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))
    for name, text in FILES.items():
        path = tmp_path / "work" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    monkeypatch.chdir(tmp_path / "work")
    return lambda line: (run(shlex.split(line)), without_wait_notes(capfd.readouterr().err))


@pytest.mark.skipif(not shutil.which("rsync"), reason="rsync is not installed")
@pytest.mark.parametrize("option", ["--send", "--data"])
@pytest.mark.parametrize("path", ["pkg/sub/m.txt", "./pkg/sub/", "pkg//sub", "pkg/./sub/m.txt"])
def test_input_files_have_same_layout_as_with_rsync_relative(
    taskd: Taskd, tmp_path: Path, option: str, path: str
) -> None:
    subprocess.run(["rsync", "-aR", path, f"{tmp_path}/copy/"], check=True)
    compare = f"diff -r . {tmp_path}/copy"
    (tmp_path / "steps.toml").write_text(f"[task.a]\nshell = '{compare}'")
    assert taskd(f"run -n {option} {path} -- {compare}")[0] == 0
    assert taskd(f"submit --wait {option} {path} --from-toml ../steps.toml")[0] == 0


@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("run -n --send a.sh -- sh a.sh in.csv", 1, "add --send in.csv"),
        ("run -n --send a.sh -- sh a.sh --file=in.csv", 1, "add --send in.csv"),
        ("submit --wait --send a.sh --shell 'sh a.sh in.csv'", 1, "add --send in.csv"),
        ("submit --send a.sh -- sh a.sh in.csv", 0, "add --send in.csv"),
        ("run -n --send pkg -- sh a.sh in.csv", 2, "add --send a.sh --send in.csv"),
        ("run -n --fetch . -- sh a.sh", 2, "add --send a.sh"),
        ("run -n --data HERE/in.csv -- cat HERE/in.csv", 0, "arrives as in.csv"),
        ("run -n --send /bin/true -- /bin/true", 0, "arrives as true"),
        ("run -n --send ../work/in.csv -- cat ../work/pkg/../in.csv", 1, "arrives as in.csv"),
    ],
)
def test_argument_naming_local_file_that_task_cannot_see_gets_one_warning(
    taskd: Taskd, line: str, code: int, text: str
) -> None:
    exit_code, stderr = taskd(line.replace("HERE", os.getcwd()))
    assert (exit_code, stderr.count(text)) == (code, 1), stderr


@pytest.mark.parametrize("command", ["run -n", "submit"])
def test_arguments_naming_output_files_get_no_missing_input_warning(taskd: Taskd, command: str) -> None:
    _, stderr = taskd(f"{command} --send . --fetch outputs/ --fetch . --shell 'touch outputs/new; true outputs'")
    stderr += taskd(f"{command} --send . -- true --out=outputs train.log")[1]
    assert [line.split()[1] for line in stderr.splitlines()] == ["sending", "sending"]
    assert "not sent" not in taskd(f"{command} --fetch in.csv -- false in.csv")[1]


@pytest.mark.parametrize("size", [10, 100_000], ids=["stored inline", "in the file store"])
def test_results_of_array_tasks_with_same_file_name_do_not_overwrite_local_file(taskd: Taskd, size: int) -> None:
    sweep = f"submit --wait --array 1-3 --fetch in.csv --shell 'head -c {size} /dev/urandom >in.csv'"
    for line, count in ((sweep, 3), ("retry last.2 --wait", 4), ("fetch last", 7)):
        code, stderr = taskd(line)
        assert (code, "/2/in.csv" in stderr, Path("in.csv").read_text()) == (0, True, "7"), stderr
        assert len(list(Path().glob("task-*/?/in.csv"))) == count


def test_fetch_of_unfinished_sweep_puts_only_result_file_in_per_task_directory(taskd: Taskd) -> None:
    taskd("submit --each s=0,600,601 --max-concurrent 1 --fetch model --shell 'sleep $s; touch model'")
    taskd("wait last.1")
    _, stderr = taskd("fetch last")
    taskd("cancel last")
    assert ("/1/model" in stderr, os.path.exists("model")) == (True, False), stderr


def test_submit_warns_if_all_sweep_tasks_would_resume_from_same_input_checkpoint(taskd: Taskd) -> None:
    _, stderr = taskd("submit --dry-run --array 1-2 --send . --fetch pkg --resume -- true {}")
    assert "all tasks of this sweep resume from one checkpoint, which is sent: pkg/sub/m.txt" in stderr


def test_local_checkpoint_excluded_by_taskdignore_is_backed_up_before_fetch_replaces_it(taskd: Taskd) -> None:
    line = "printf x | tee -a outputs/last outputs/own; false"
    for command in (f"run -n --send . --resume --fetch outputs/ --shell '{line}'", "retry last --wait"):
        assert "backup in .taskd-backup/" in taskd(command)[1]
    assert sorted(path.read_text() for path in Path(".taskd-backup").glob("*/outputs/last")) == ["900", "x"]
    assert (Path("outputs/last").read_text(), Path("outputs/own").read_text()) == ("xx", "xx")


@needs_root
@pytest.mark.parametrize("is_link", [False, True])
@pytest.mark.parametrize("options", ["", "--same-files --wait"])
def test_retry_fails_if_submit_directory_now_belongs_to_another_user(taskd: Taskd, options: str, is_link: bool) -> None:
    assert taskd("run -n --send in.csv --fetch out -- cp in.csv out")[0] == 0
    os.remove("out")
    os.chdir("..")
    if is_link:
        os.rename("work", "home")
        os.symlink("home", "work")
    os.lchown("work", 4242, 4242)
    code, stderr = taskd(f"retry last {options}")
    assert (code != 0, "/work has changed since" in stderr, os.path.exists("work/out")) == (True, True, False), stderr
