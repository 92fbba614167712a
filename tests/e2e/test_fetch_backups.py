"""Tests that fetching produces the same tree as a local run, and backs up the files that it replaces."""

import shlex
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from taskd.cli.main import run
from tests.support.cluster import Cluster
from tests.support.notes import without_wait_notes

Taskd = Callable[[str], tuple[int, str]]
SHARDS = "rm -rf table; mkdir -p table/$1; seq 12 | split -d -l $1 - table/part-; echo $1 >table/$1/size"


@pytest.fixture
def taskd(shared: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]) -> Taskd:
    """Return a function that runs a command and returns its exit code and stderr."""
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    Path("shards.sh").write_text(SHARDS)
    return lambda line: (run(shlex.split(line)), without_wait_notes(capfd.readouterr().err))


def tree(root: Path) -> dict[str, str | None]:
    paths = (path for path in root.rglob("*") if ".taskd-backup" not in path.parts)
    return {str(path.relative_to(root)): path.read_text() if path.is_file() else None for path in paths}


def backed_up(name: str) -> list[str]:
    return sorted(path.read_text() for path in Path(".taskd-backup").glob(f"*/{name}"))


def random_script(random: Random) -> str:
    def path() -> str:
        return "/".join(["out", *random.choices("ab", k=random.randint(1, 3))])

    steps = [
        lambda: f"rm -rf {path()}",
        lambda: f"mv {path()} {path()}",
        lambda: f"gzip -n -c {(name := path())} | od >{name}z && rm {name}",
        lambda: f"mkdir -p $(dirname {(name := path())}) && echo {random.random()} >{name}",
        lambda: f"mkdir -p $(dirname {(name := path())}) && echo {random.random()} >>{name}",
    ]
    return "; ".join([*(f"({random.choice(steps)()}) 2>/dev/null" for _ in range(12)), "true"])


@pytest.mark.parametrize("seed", range(3))
def test_repeated_run_with_fetch_produces_same_directory_tree_as_local_runs(
    taskd: Taskd, tmp_path: Path, seed: int
) -> None:
    Path("out").mkdir()
    Path("out/keep").touch()
    local_run = Path(shutil.copytree(".", tmp_path / "by-hand"))
    random = Random(seed)
    for _ in range(8):
        script = random_script(random)
        subprocess.run(["bash", "-c", script], cwd=local_run, check=True)
        code, messages = taskd(f"run -n --send . --fetch out/ --shell {shlex.quote(script)}")
        assert (code, tree(Path())) == (0, tree(local_run)), f"{script}\n{messages}"


@pytest.mark.parametrize("pattern", ["", "table/"])
def test_fetch_removes_files_deleted_by_task_unless_edited(taskd: Taskd, pattern: str) -> None:
    subprocess.run(["sh", "shards.sh", "3"], check=True)
    taskd("submit --send . --fetch table/ --shell 'sh shards.sh 6; touch left'")
    taskd("wait last")
    Path("table/part-03").write_text("edited")
    code, messages = taskd(f"fetch last {pattern}")
    assert (code, backed_up("table/part-02"), Path("table/3").exists()) == (0, ["7\n8\n9\n"], False)
    assert "removed 2 files that the task deleted: table/3/size, table/part-02; backup in" in messages
    assert "table/ also has files that the task did not return, which may be stale: table/part-03\n" in messages


@pytest.mark.parametrize("options", ["--shell 'rm shards.sh; false'", "--array 1 --shell 'rm shards.sh'"])
def test_failed_task_or_sweep_removes_no_local_files(taskd: Taskd, options: str) -> None:
    taskd(f"submit --wait --resume --send . --fetch . {options}")
    assert Path("shards.sh").exists()


def test_fetch_to_other_directory_lists_unchanged_input_files_it_omits(taskd: Taskd) -> None:
    Path("table").mkdir()
    for name in ("old", ".gitkeep"):
        Path("table", name).touch()
    command = "run -n --send . --fetch table --shell 'touch table/new'"
    assert "did not change these input files: elsewhere/table/old\n" in taskd(f"{command} --to elsewhere")[1]
    assert "not fetched" not in taskd(command)[1]


def test_fetch_does_not_delete_local_files_through_symlink(taskd: Taskd, tmp_path: Path) -> None:
    (tmp_path / "scratch").mkdir()
    (tmp_path / "scratch/old").touch()
    Path("out").symlink_to(tmp_path / "scratch")
    assert taskd("run -n --send out --fetch out --shell 'rm -r out; mkdir out; touch out/new'")[0] == 0
    assert (tmp_path / "scratch/old").exists()


def test_fetch_warns_about_local_files_left_over_from_earlier_run(taskd: Taskd) -> None:
    taskd("run -n --send shards.sh --fetch table/ -- sh shards.sh 2")
    _, messages = taskd("run -n --send shards.sh --fetch table/ -- sh shards.sh 6")
    assert "may be stale: table/2/size, table/part-02, table/part-03, …" in messages


def test_locally_edited_file_blocks_fetch_but_retry_backs_it_up_and_replaces_it(taskd: Taskd) -> None:
    taskd("submit --fetch scores --shell 'echo $TASKD_TASK_ID >scores'")
    taskd("wait last")
    Path("scores").write_text("edited")
    assert (taskd("fetch last")[0], Path("scores").read_text()) == (1, "edited")
    assert (taskd("retry last --wait")[0], backed_up("scores")) == (0, ["edited"])


def test_each_rerun_backs_up_replaced_result_file_and_prints_one_line_about_it(taskd: Taskd) -> None:
    subprocess.run(["git", "init", "-q"], check=True)
    Path(".gitignore").write_text("out/\n")
    Path("out").mkdir()
    Path("out/.gitkeep").touch()
    for number in range(20):
        code, messages = taskd(f"run -n --send . --data out --fetch model --shell 'ls -A out; echo {number} >model'")
        sending, *others = messages.splitlines()
        assert code == 0
        assert sending.startswith(f"taskd: sending {3 if number else 2} files")  # Backups are not among them.
        assert [line.partition(";")[0] for line in others] == (["taskd: replaced 1 file: model"] if number else [])
    assert len(backed_up("model")) == 19
    assert "backup" not in subprocess.check_output(["git", "status", "--short"], text=True)


def test_data_option_excludes_taskd_backup_directory(taskd: Taskd) -> None:
    for number in range(2):
        taskd(f"run -n --fetch model --to results --shell 'echo {number} >model'")
    assert Path("results/.taskd-backup").is_dir()
    assert taskd("run -n --data results --shell 'test ! -e results/.taskd-backup'")[0] == 0


def test_after_files_includes_unchanged_input_files_matching_fetch_pattern_of_dependency(taskd: Taskd) -> None:
    Path("counts").mkdir()
    for name in ("same", "deleted"):
        Path("counts", name).write_text(f"{name}\n")
    Path("counts/link").symlink_to("same")
    taskd("submit --name count --send . --fetch counts/ --shell 'rm counts/deleted; echo new >counts/new'")
    _, messages = taskd("run -n --after last --after-files --fetch all --shell 'cat inputs/count/*/* >all'")
    assert Path("all").read_text() == "new\nsame\n"
    assert "is missing 1 of the matching files" in messages
    assert "inputs/count/counts/link" in messages


def test_after_files_warns_that_unchanged_input_files_of_sweep_are_missing(taskd: Taskd) -> None:
    taskd("submit --array 1-2 --send . --fetch '*.sh' -- true")
    _, messages = taskd("run -n --after last --after-files -- true")
    assert "inputs/1/shards.sh, inputs/2/shards.sh" in messages


def test_failed_log_download_does_not_overwrite_saved_log(taskd: Taskd) -> None:
    taskd("submit --wait --array 1 -- echo saved")
    assert taskd("logs last --to logs")[0] == 0
    assert taskd("logs last --to logs --attempt 2")[0] != 0
    assert Path("logs/1.stdout").read_text() == "saved\n"
