"""Tests, on real daemons, that each array task gets its own files and that a task gets its dependencies' files."""

import asyncio
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from taskd.cli.main import run as taskd
from taskd.client import ApiError, AsyncClient, Client
from taskd.client.files.parts import LARGE_BYTES
from tests.support.cluster import Cluster
from tests.support.https_cluster import access_file_of, https_cluster

NAMES = ["a b", "[1] (c)", "it's", 'say "ä"', "{video}"]
LIST_FILES = "find . -type f | LC_ALL=C sort"


@pytest.fixture
def work_dir(shared: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The user's working directory."""
    monkeypatch.setenv("TASKD_SOCKET", str(shared.daemons[1].socket))
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    return tmp_path / "work"


def write(contents: dict[str, str]) -> None:
    for name, content in contents.items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).write_text(content)


def outputs(count: int) -> list[str]:
    """Return the output of each task of the last array."""
    with Client() as client:
        return [client.find(f"last.{number}").output().decode() for number in range(1, count + 1)]


def test_array_task_gets_shared_input_files_and_only_its_per_task_files(work_dir: Path) -> None:
    names = sorted(NAMES)
    write({"common": "", **{f"in/{name}.avi": name for name in names}, **{f"{name}.srt": "" for name in names}})
    Path(f"in/{names[2]}.avi").write_text(names[2].ljust(LARGE_BYTES, "\n"))
    send = ["--send", ".", "--send", "{video}", "--send", "{video.stem}.srt"]
    line = f'head -n 1 "$video" | tr -d "\\n"; echo; {LIST_FILES}'
    assert taskd(["submit", "--each", "video=in/*.avi", *send, "--wait", "--shell", line]) == 0
    assert [text.splitlines() for text in outputs(len(names))] == [
        [name, *sorted(["./common", f"./in/{name}.avi", f"./{name}.srt"])] for name in names
    ]


def test_toml_paths_are_relative_to_project_subdirectory(work_dir: Path) -> None:
    Path(".git").mkdir()
    write({"top": "", "sub/in/1/x": "", "sub/in/2/y": ""})
    table = f'[task.a]\neach = "n=1,2"\nproject = true\nsend = ["in/{{n}}"]\nshell = "cd ..; {LIST_FILES}"'
    write({"sub/tasks.toml": table})
    assert taskd(["submit", "--wait", "--from-toml", "sub/tasks.toml"]) == 0
    assert outputs(2) == [f"./sub/in/{path}\n./sub/tasks.toml\n./top\n" for path in ("1/x", "2/y")]


def test_clients_send_per_task_files_for_parameters_lines_and_indexes(work_dir: Path) -> None:
    write({"1.txt": "one", "2.txt": "two"})
    with Client(send=["{file}"]) as client:
        client.array(["sh", "-c", "cat *"], each=[{"file": Path("2.txt")}, {"file": "./1.txt"}]).wait()
        assert outputs(2) == ["two", "one"]
        client.with_options(send=["{}.txt"]).array(["sh", "-c", "cat *"], numbers="1-2").wait()
        assert outputs(2) == ["one", "two"]

    async def scenario() -> None:
        async with AsyncClient(send=["{}"]) as client:
            await (await client.array(["cat", "{}"], each=["3.txt"])).wait()

    write({"3.txt": "three"})
    asyncio.run(scenario())
    assert outputs(1) == ["three"]


def test_retry_resends_edited_input_files_and_reports_deleted_ones(
    work_dir: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    write({"a.txt": "good", "b.txt": "bad", "c.txt": "bad too"})
    each = ["--each", "file=*.txt", "--send", "{file}", "--wait"]
    assert taskd(["submit", *each, "--shell", 'cat "$file"; grep -q good "$file"']) != 0
    write({"b.txt": "good now"})
    os.unlink("c.txt")
    capfd.readouterr()
    assert taskd(["retry", "last"]) == 0
    stderr = capfd.readouterr().err
    assert "files have changed" in stderr
    assert "that were sent before: c.txt" in stderr
    assert taskd(["wait", "last"]) != 0
    with Client() as client:
        assert [client.find(f"last.{number}").output() for number in (2, 3)] == [b"good now", b"bad too"]


def test_after_files_passes_results_of_latest_retry_and_fetch_returns_only_changed_inputs(work_dir: Path) -> None:
    # More results than a shim can receive descriptors for. Every tenth is too large for a report, and task 7 fails
    # once.
    write({"make.sh": "echo old > out; case $1 in *0) head -c 9000 /dev/urandom > large;; 7) exit 1;; esac"})
    sweep = ["--array", "1-70", "--name", "chain", "--send", "make.sh", "--fetch", "out", "--fetch", "large"]
    assert taskd(["submit", *sweep, "--", "sh", "make.sh", "{}"]) == 0
    assert taskd(["wait", "last"]) != 0
    write({"make.sh": "echo new > out"})
    assert taskd(["retry", "last"]) == 0
    assert taskd(["submit", "--name", "set/up", "--fetch", "deep/", "--shell", "mkdir deep; echo 5 > deep/x"]) == 0
    line = (
        "cat inputs/*/out | sort | uniq -c | xargs > sum; cat inputs/*/large | wc -c >> sum; "
        "cat inputs/7/out inputs/set_up/deep/x >> sum; echo more >> inputs/3/out"
    )
    after = ["--after", "chain", "--after", "last", "--after-files", "--fetch", "sum", "--fetch", "inputs/"]
    assert taskd(["submit", *after, "--wait", "--shell", line]) == 0
    assert Path("sum").read_text() == "1 new 69 old\n63000\nnew\n5\n"
    assert [str(path) for path in Path("inputs").rglob("*") if path.is_file()] == ["inputs/3/out"]


def test_sweep_tasks_returning_same_file_name_do_not_fail_pipeline(
    work_dir: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    sweep = '[task.a]\neach = "n=1,2"\nfetch = ["part"]\nshell = "echo $n > part"\n'
    join = '[task.b]\nafter = "a"\nafter_files = true\nfetch = ["all"]\nshell = "cat inputs/*/part | cat > all"'
    write({"tasks.toml": sweep + join})
    assert taskd(["submit", "--wait", "--from-toml", "tasks.toml"]) == 0
    assert Path("all").read_text() == "1\n2\n"
    assert "several tasks returned the same name" in capfd.readouterr().err


def test_submit_warns_about_array_that_no_worker_can_run(work_dir: Path, capfd: pytest.CaptureFixture[str]) -> None:
    assert taskd(["submit", "--gpus", "99", "--array", "100-102", "--", "true"]) == 0
    assert "number 100: no connected worker could ever run it" in capfd.readouterr().err
    assert taskd(["explain", "last"]) == 0
    explanation = capfd.readouterr().out
    assert "is running" not in explanation
    assert ".N shows why task N is waiting" in explanation
    assert "No machine could ever run it" in explanation
    assert taskd(["cancel", "last"]) == 0


def test_taskd_results_warns_if_last_output_line_is_invalid_json(
    work_dir: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    assert taskd(["submit", "--each", "n=1,2", "--wait", "--quiet", "--shell", 'echo "{loss: $n}"']) == 0
    capfd.readouterr()
    assert taskd(["results", "last"]) == 0
    assert "JSON" in capfd.readouterr().err


def test_array_task_combines_project_send_data_stdin_and_dependency_files(
    work_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    Path(".git").mkdir()
    write({"sub/1.txt": "own ", "sub/table": "data ", "sub/stdin": "input"})
    monkeypatch.chdir("sub")
    assert taskd(["submit", "--name", "before", "--fetch", "out", "--shell", "printf 'earlier ' > out"]) == 0
    files = ["--project", "--send", "{}.txt", "--data", "table", "--input", "stdin", "--resume", "--fetch", "inputs/"]
    command = ["cat", "{}.txt", "inputs/before/out", "table", "-"]
    assert taskd(["submit", "--array", "1-1", "--after", "last", "--after-files", *files, "--wait", *command]) == 0
    assert outputs(1) == ["own earlier data input"]
    assert not Path("inputs").exists()


def test_task_fails_if_dependency_files_would_overwrite_its_input_files(
    work_dir: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    write({"inputs/first/out": "sent"})
    first = '[task.first]\nshell = "echo 1 > out"\nfetch = ["out"]\n'
    second = '[task.second]\nargv = ["true"]\nafter = "first"\nafter_files = true\nsend = ["inputs"]\n'
    write({"tasks.toml": first + second})
    assert taskd(["submit", "--wait", "--from-toml", "tasks.toml"]) != 0
    assert "inputs/first was sent" in capfd.readouterr().err


def test_files_exceeding_store_limit_are_rejected_before_upload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for number in range(1, 9):
        Path(f"{number}.bin").write_bytes(os.urandom(LARGE_BYTES))
    with (
        https_cluster(tmp_path, "10MiB") as lab,
        Client(access=access_file_of(lab.daemons[1]), send=["{}.bin"]) as client,
    ):
        store = lab.head.home / "scheduler/files"
        with pytest.raises(ApiError, match="files_max"):
            client.array(["true"], numbers="1-8")
        assert not list(store.glob("*"))
        client.array(["test", "-s", "{}.bin"], numbers="1-4").result()
        stored = set(store.glob("*"))
        with pytest.raises(ApiError, match="files_max"):  # These files would fit into an empty store.
            client.array(["true"], numbers="5-8")
        assert set(store.glob("*")) == stored


@pytest.mark.skipif(not shutil.which("ffmpeg"), reason="ffmpeg is not installed")
@pytest.mark.parametrize("way", ["socket", "https"])
def test_ffmpeg_sweep_converts_videos_with_special_characters_in_names(
    work_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way: str
) -> None:
    for seconds, name in enumerate(NAMES, 1):
        source = ["-f", "lavfi", "-i", f"testsrc=duration={seconds}:size=64x48:rate=5"]
        subprocess.run(["ffmpeg", "-v", "error", *source, f"{name}.avi"], check=True, stdin=subprocess.DEVNULL)
    options = ["--each", "video=*.avi", "--send", "{video}", "--fetch", "*.mp4", "--wait"]
    submit = ["submit", *options, "--", "ffmpeg", "-i", "{video}", "{video.stem}.mp4"]
    if way == "https":
        with https_cluster(tmp_path, "200MiB") as lab:
            monkeypatch.delenv("TASKD_SOCKET")
            monkeypatch.setenv("TASKD_ACCESS", str(access_file_of(lab.daemons[1])))
            assert taskd(submit) == 0
    else:
        assert taskd(submit) == 0
    probe = ["ffprobe", "-v", "error", "-show_entries", "format=duration", "-of", "csv=p=0"]
    assert [float(subprocess.check_output([*probe, f"{name}.mp4"])) for name in NAMES] == [1, 2, 3, 4, 5]
