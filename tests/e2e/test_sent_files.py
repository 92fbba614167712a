"""Sending files with tasks and fetching results, on real daemons."""

import asyncio
import contextlib
import hashlib
import os
import re
import signal
import subprocess
import sys
import tarfile
from contextlib import closing
from pathlib import Path

import pytest

from taskd.cli.main import INTERRUPTED
from taskd.cli.main import run as taskd
from taskd.client import AsyncClient, Client
from taskd.client.files.task_files import TaskFiles
from taskd.errors import InvalidRequest, TaskdError
from tests.support.cluster import Cluster, Daemon, UnixConnection, cluster
from tests.support.handler_harness import world_executable_python
from tests.support.notes import without_wait_notes
from tests.support.runner_harness import USER, needs_root, traversable_directory

SCRIPT = """
mkdir -p out
cat data/factor > out/$1.txt
echo "$TASKD_TASK_ID" > out/id
test "$1" != 2
"""


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The user's working directory."""
    monkeypatch.chdir(tmp_path)
    Path("data").mkdir()
    Path("data/factor").write_text("5\n")
    Path("sim.sh").write_text(SCRIPT)
    return tmp_path


def test_array_fetch_gets_newest_results_after_retry(shared: Cluster, here: Path) -> None:
    worker = shared.daemons[1]
    with Client(worker.socket, send=["sim.sh", here / "data"], fetch=["out/{}.txt", "out/id"]) as client:
        sweep = client.array(["sh", "sim.sh", "{}"], numbers="1-3")
        sweep.fetch("all")
        assert Path(f"all/task-{sweep.id[-8:]}/3/out/3.txt").read_text() == "5\n"
        again = sweep.retry()
        again.wait()
        newest = list(again.results())[1].id
        paths = sweep.fetch("runs/{#}", force=True)
        assert sorted(paths) == [f"runs/{n}/out/{name}" for n in (1, 2, 3) for name in (f"{n}.txt", "id")]
        assert Path("runs/2/out/id").read_text() == f"{newest}\n"

        moved: list[int] = []
        client.files = TaskFiles(client.transport, lambda done, size: moved.append(done))
        client.submit_command(["true"]).result()
        assert not moved, "files that the leader already has must not be resent"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_signal_during_fetch_leaves_no_partial_file(shared: Cluster, here: Path, number: int) -> None:
    signalled_while_writing = f"""
import signal
from taskd.cli.main import main
from taskd.files import writing

signal.signal({number}, signal.SIG_DFL)
writing.write_content = lambda descriptor, content, on_progress: signal.raise_signal({number})
main()
"""
    environment = {**os.environ, "TASKD_SOCKET": str(shared.daemons[1].socket)}
    name = f"signal-{number}"
    submit = ["submit", "--name", name, "--wait", "--fetch", "model", "--shell", "echo 1 >model"]
    for arguments in (submit, ["fetch", name]):
        command = [sys.executable, "-c", signalled_while_writing, *arguments, "--to", "out"]
        assert subprocess.run(command, env=environment, check=False).returncode == 128 + number
        assert os.listdir("out") == []


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_interrupted_fetch_lists_replaced_files(shared: Cluster, here: Path, number: int) -> None:
    signalled_after_writing = f"""
import signal
from taskd.cli.main import main
from taskd.client.files import fetched_files

signal.signal({number}, signal.SIG_DFL)
fetched_files.make_durable = lambda paths: signal.raise_signal({number})
main()
"""
    Path("model").write_text("mine")
    arguments = ["submit", "--wait", "--fetch", "model", "--shell", "echo 1 >model"]
    done = subprocess.run(
        [sys.executable, "-c", signalled_after_writing, *arguments],
        env={**os.environ, "TASKD_SOCKET": str(shared.daemons[1].socket)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert "replaced 1 file: model; backup in" in done.stderr


def test_fetch_writes_only_files_matching_fetch_patterns(shared: Cluster, here: Path) -> None:
    async def run() -> list[str]:
        async with AsyncClient(shared.head.socket) as client:
            command = "touch a.txt b.txt; echo 6 > data/factor"
            task = await client.submit_command(command, send=["data"], fetch=["a*", "data/*"])
            return await task.fetch(here / "back")

    assert sorted(asyncio.run(run())) == [f"{here}/back/{name}" for name in ("a.txt", "data/factor")]
    assert Path("data/factor").read_text() == "5\n"


def test_array_item_in_fetch_pattern_is_matched_literally(shared: Cluster, here: Path) -> None:
    Path("notes.out").write_text("mine")
    with Client(shared.head.socket, send=["data"], fetch=["{}.out"]) as client:
        sweep = client.array(["touch", "{}.out", "notes.out"], items=["data/factor", "*", "v[1]"])
        assert sorted(sweep.fetch()) == ["./*.out", "./data/factor.out", "./v[1].out"]
    assert Path("notes.out").read_text() == "mine"


def test_results_of_task_submitted_from_other_machine_are_fetched_into_new_directory(
    shared: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))
    with monkeypatch.context() as other, Client(shared.head.socket) as client:
        other.setenv("XDG_CACHE_HOME", str(here / "other"))
        line = "mkdir .ssh link; echo evil | tee .ssh/authorized_keys sim.sh link/file result.csv"
        task = client.submit_command(line, fetch=[".ssh", "sim.sh", "link", "result.csv"])
        task.result()
    Path("link").symlink_to("data")
    Path(f"task-{task.id[-8:]}").symlink_to(".")
    before = set(os.listdir())

    assert taskd(["fetch", task.id]) == 0
    out, err = capfd.readouterr()
    new = f"task-{task.id[-8:]}-2"
    assert set(os.listdir()) - before == {new}
    assert sorted(out.split()) == [
        f"{new}/{name}" for name in (".ssh/authorized_keys", "link/file", "result.csv", "sim.sh")
    ]
    assert "this machine has no record that you asked for these files" in err
    assert Path("sim.sh").read_text() == SCRIPT
    assert not Path("data/file").exists()

    assert taskd(["fetch", task.id, "*.sh"]) == 0
    assert Path("sim.sh").read_text() == "evil\n"
    assert not Path(".ssh").exists()
    assert taskd(["fetch", task.id, "--force"]) == 0
    assert Path(".ssh/authorized_keys").read_text() == Path("data/file").read_text() == "evil\n"


@pytest.mark.parametrize("way", ["run", "submit", "array", "pipeline", "fetch", "client", "async"])
def test_unsuccessful_task_does_not_overwrite_local_files(
    shared: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str], way: str
) -> None:
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))
    line = "mkdir data; echo broken | tee data/factor log; exit 3"
    Path("a.toml").write_text(f"[task.a]\nshell = '{line}'\nfetch = ['data/', 'log']")
    options = ["--fetch", "data/", "--fetch", "log", "--shell", line]
    commands = {
        "run": [["run", "-n", *options]],
        "submit": [["submit", "--wait", *options]],
        "array": [["submit", "--wait", "--array", "1", *options]],
        "pipeline": [["submit", "--wait", "--from-toml", "a.toml"]],
        "fetch": [["submit", *options], ["wait", "last"], ["fetch", "last", "data/", "log"]],
    }

    async def fetch() -> list[str]:
        async with AsyncClient() as client:
            return await (await client.submit_command(line, fetch=["data/", "log"])).fetch()

    if way == "client":
        with Client() as client:
            reported = str(client.submit_command(line, fetch=["data/", "log"]).fetch())
    elif way == "async":
        reported = str(asyncio.run(fetch()))
    else:
        for command in commands[way]:
            taskd(command)
        reported = capfd.readouterr().err

    assert (Path("data/factor").read_text(), Path("log").exists()) == ("5\n", False)
    assert [path.read_text() for path in Path().glob("task-*/**/log")] == ["broken\n"]
    (other,) = Path().glob("task-*/**/data/factor")
    assert (other.read_text(), str(other) in reported) == ("broken\n", True)


def test_fetch_overwrites_local_files_if_task_succeeded_is_resumable_or_force_is_passed(
    shared: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))
    options = ["--fetch", "*", "--shell"]
    assert taskd(["run", "-n", *options, "echo succeeded > sim.sh; touch new"]) == 0
    assert Path("sim.sh").read_text() == "succeeded\n"
    (backup,) = Path(".taskd-backup").glob("*/")
    assert without_wait_notes(capfd.readouterr().err) == f"taskd: replaced 1 file: sim.sh; backup in {backup}\n"

    assert (
        taskd(
            [
                "submit",
                "--wait",
                "--array",
                "1",
                "--resume",
                "--send",
                "sim.sh",
                *options,
                "echo resumes > sim.sh; false",
            ]
        )
        == 1
    )
    assert Path("sim.sh").read_text() == "resumes\n"

    assert taskd(["run", "-n", *options, "echo forced > sim.sh; false"]) == 1
    assert taskd(capfd.readouterr().err.rpartition(": taskd ")[2].split()) == 0, "the suggested command must work"
    assert Path("sim.sh").read_text() == "forced\n"


def test_fetch_patterns_are_remembered_from_submission(
    shared: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))
    patterns = ["--fetch", "sim.sh", "--fetch", ".state", "--fetch", "model.pt"]
    assert taskd(["submit", *patterns, "--shell", "echo new | tee sim.sh .state"]) == 0
    task = capfd.readouterr().out.strip()
    assert taskd(["wait", task]) == 0
    capfd.readouterr()
    assert taskd(["fetch", task]) == 0
    assert Path("sim.sh").read_text() == Path(".state").read_text() == "new\n"
    assert "no file matches --fetch model.pt" in capfd.readouterr().err


def test_fetch_combined_with_cwd_is_rejected_at_submission(shared: Cluster) -> None:
    with Client(shared.head.socket) as client, pytest.raises(TaskdError, match="omit `cwd` or `fetch`"):
        client.submit_command("touch out.txt", cwd="/tmp", fetch=["out.txt"])


def test_stdin_of_taskd_run_reaches_task_intact(
    shared: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    for text in (os.urandom(3 << 20), os.urandom(1 << 20), b"5\n"):
        Path("input").write_bytes(text)
        with Path("input").open() as file:
            monkeypatch.setattr("sys.stdin", file)
            assert taskd(["run", "--socket", str(shared.daemons[1].socket), "--", "sha256sum"]) == 0
        assert capfd.readouterr().out == f"{hashlib.sha256(text).hexdigest()}  -\n"


def test_ctrl_c_aborts_upload(shared: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    Path("data/new").write_text(os.urandom(8).hex())
    signals = [signal.SIGINT]

    def show_bytes(done: int, size: int) -> None:
        if signals:
            signal.raise_signal(signals.pop())

    monkeypatch.setattr("taskd.cli.sending.show_transfer_progress", show_bytes)
    command = ["run", "--socket", str(shared.head.socket), "--name", "interrupted", "--send", "data", "--", "true"]
    assert taskd(command) == INTERRUPTED
    with Client(shared.head.socket) as client:
        assert not list(client.tasks(name="interrupted"))


@needs_root
def test_task_running_as_another_user_receives_and_returns_files(here: Path) -> None:
    with world_executable_python(), traversable_directory() as directory, pytest.MonkeyPatch.context() as patch:
        patch.setattr(Daemon, "is_forked", False)
        with cluster(directory, env={"TASKD_WORKER_TASK_USER": USER}) as lab, Client(lab.head.socket) as client:
            command = "id -un > who; cat data/factor >> who; stat -c %U data/factor >> who; wc -c >> who"
            task = client.submit_command(command, send=["data"], fetch=["who"], timeout=30, input=bytes(2_000_000))
            assert task.fetch("back") == ["back/who"]
    assert Path("back/who").read_text() == f"{USER}\n5\n{USER}\n2000000\n"


def test_files_modified_during_upload_are_resent(shared: Cluster, here: Path) -> None:
    changes: list[str] = []
    Path("data/a").write_bytes(bytes(600_000))

    def change(done: int, size: int | None) -> None:
        if size and changes:  # The first file is being sent, and the second one is not open yet.
            Path("data/factor").write_text(changes.pop(0))

    with Client(shared.head.socket) as client:
        client.files = TaskFiles(client.transport, change)
        for content in ("longer\n" * 50_000, "shorter\n", "as long\n" * 100):
            Path("data/factor").write_text("earlier\n" * 100)
            changes.append(content)
            task = client.submit_command(["cat", "data/factor"], send=["data"])
            task.result()
            assert (changes, task.output().decode()) == ([], content)
        Path("data/new").touch()
        client.files = TaskFiles(client.transport, lambda done, size: Path("data/new").write_text(os.urandom(8).hex()))
        with pytest.raises(InvalidRequest, match="data changed while it was being sent: try again"):
            client.submit_command(["true"], send=["data"])


@pytest.mark.parametrize("size", [10, 100_000], ids=["stored inline", "in the file store"])
def test_small_and_large_results_are_fetched_via_client_and_api(shared: Cluster, here: Path, size: int) -> None:
    Path("data/factor").write_bytes(content := os.urandom(size))
    worker = shared.daemons[1]
    with Client(worker.socket) as client, closing(UnixConnection(worker.socket, 60)) as connection:
        task = client.submit_command(["cp", "data/factor", "copy"], send=["data"], fetch=["copy"])
        assert task.fetch("back") == ["back/copy"]
        connection.request("GET", f"/v1/tasks/{task.id}/files")
        with tarfile.open(fileobj=connection.getresponse(), mode="r|") as archive:
            assert [archive.extractfile(member).read() for member in archive] == [content]
    assert Path("back/copy").read_bytes() == content


def test_to_option_writes_results_to_another_directory(
    shared: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))
    os.makedirs("2024/may")
    os.mkdir("out")
    for name in ("-rf.png", "2024/may/b.png"):
        Path(name).write_text(name)
    each = ["submit", "--each", "photo=**/*.png", "--send", "{photo}", "--wait"]
    sibling_path = "{photo.dir}/{photo.stem}.jpg"
    assert taskd([*each, "--fetch", sibling_path, "--to", "small", "--", "cp", "{photo}", sibling_path]) == 0
    assert taskd([*each, "--fetch", "out/", "--", "cp", "{photo}", "out/{photo.stem}.jpg"]) == 0
    assert taskd([*each, "--fetch", "*.jpg", "--to", "by/{photo.dir}", "--", "cp", "{photo}", "{photo.stem}.jpg"]) == 0
    assert taskd(["run", "-n", "--fetch", "out/", "--to", "one", "--", "touch", "out/c.jpg"]) == 0
    assert sorted(map(str, Path().rglob("*.jpg"))) == [
        *("by/-rf.jpg", "by/2024/may/b.jpg", "one/out/c.jpg", "out/-rf.jpg", "out/b.jpg"),
        *("small/-rf.jpg", "small/2024/may/b.jpg"),
    ]
    capfd.readouterr()
    assert taskd(["run", "-n", "--fetch", "out/", "--", "true"]) == 0
    assert "no file matches --fetch out/" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("submit --fetch a --to b", "--to needs --wait"),
        ("run -n --to b", "--to requires --fetch"),
        ("run -n --fetch a --to sim.sh/b", "is not a directory that you can write to"),
        ("submit --wait --each lr=1,2 -e A={lr} --fetch a --to {rate}", "unknown placeholder {rate}"),
        ("submit --wait --dry-run --each m=a,/b -e A={m} --fetch a --to {m}", "'/b' cannot be used in --to"),
        ("run -n --fetch ../a", "is not inside the task's directory"),
        ("run -n --fetch {a,../b}", "is not inside the task's directory"),
        ("run -n --fetch {a,/b}", "is not inside the task's directory"),
    ],
)
def test_invalid_result_destination_is_rejected_before_submission(
    shared: Cluster,
    here: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
    line: str,
    text: str,
) -> None:
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))
    assert taskd([*line.split(), "--", "true"]) == 2
    assert text in " ".join(capfd.readouterr().err.split())


def test_results_can_be_fetched_from_anywhere_in_project(
    shared: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))
    os.mkdir(".git")
    monkeypatch.chdir("data")
    run = ["run", "-n", "--project", "--shell", "mkdir -p ../results; echo 100 > ../results/a.csv; echo 2 > own.csv"]
    assert taskd([*run, "--fetch", "own.csv"]) == 0
    assert re.search(r"still on .*: taskd fetch \S+ \.\./results/a.csv", capfd.readouterr().err)
    assert taskd([*run, "--fetch", "../../results"]) == 2
    capfd.readouterr()
    assert taskd([*run, "--fetch", "../results/", "--fetch", "own.csv"]) == 0
    assert "not returned" not in capfd.readouterr().err
    assert (here / "results/a.csv").read_text() == "100\n"

    (here / "results/a.csv").unlink()
    assert taskd(["fetch", "last", "--to", "copy"]) == 0
    assert sorted(map(str, Path("copy").rglob("*.csv"))) == ["copy/own.csv", "copy/results/a.csv"]
    with contextlib.chdir("copy"):
        assert taskd(["fetch", "last"]) == 0
    assert not Path("results").exists(), "the pattern was not given in that directory"
    monkeypatch.setenv("XDG_CACHE_HOME", str(here / "other-machine"))
    assert taskd(["fetch", "last", "--force"]) == 0
    assert Path("results/a.csv").exists()
    assert not (here / "results/a.csv").exists(), "only a pattern given by the user may write to a parent directory"


def test_fetch_keeps_both_files_with_same_name_from_current_and_parent_directory(
    shared: Cluster, here: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TASKD_SOCKET", str(shared.head.socket))
    os.mkdir(".git")
    monkeypatch.chdir("data")
    line = "echo up > ../a; echo own > a; mkdir -p $(printf 'deep/%.0s' $(seq 1100)); true"
    assert (
        taskd(
            ["run", "-n", "--name", "x", "--project", "--fetch", "../a", "--fetch", "a", "--to", "o", "--shell", line]
        )
        == 125
    )
    assert Path("o/a").read_text() == "own\n"
    (diverted,) = Path("o").glob("task-*/a")
    assert (diverted.read_text(), str(diverted) in capfd.readouterr().err) == ("up\n", True)
    assert (
        taskd(["run", "-n", "--after", "last", "--after-files", "--shell", "cd inputs/x; cat a .taskd-parent/a"]) == 0
    )
    assert capfd.readouterr().out == "own\nup\n"
    # The directory is kept, and pytest cannot remove a tree of this depth.
    assert taskd(["exec", "x", "--", "rm", "-r", "deep"]) == 0


@pytest.mark.parametrize(
    ("fetch", "line", "code", "expected"),
    [
        ("ck/", "mkdir ck/2; echo new > ck/2/m; ln -sfn 2 ck/latest", 0, {"ck/1/m": "old", "ck/latest/m": "new"}),
        ("ck/", "rm ck/latest; mkdir ck/latest; echo new > ck/latest/m", 0, {"ck/1/m": "old", "ck/latest/m": "new"}),
        ("ck/", "mkdir ck/2; echo new > ck/2/n; ln -sfn 2 ck/latest; false", 1, {"ck/1/n": None, "ck/2/n": None}),
        ("ck/*/m", "mkdir ck/2; echo new > ck/2/m; ln -sfn 2 ck/latest", 125, {"ck/1/m": "old", "ck/2/m": "new"}),
        ("ck/latest/", "echo new > ck/latest/m", 0, {"ck/1/m": "new"}),
        ("ck/", "rm ck/1/m; mkdir ck/1/m; echo new | tee ck/1/m/x ck/z", 0, {"ck/1/m/x": "new", "ck/z": "new"}),
        ("**/x", "rm ck/1/m; mkdir ck/1/m; echo new | tee ck/1/m/x x", 125, {"ck/1/m": "old", "x": "new"}),
    ],
)
def test_fetch_handles_symlink_or_file_in_place_of_directory(
    shared: Cluster, here: Path, fetch: str, line: str, code: int, expected: dict[str, str | None]
) -> None:
    os.makedirs("ck/1")
    Path("ck/1/m").write_text("old\n")
    os.symlink("1", "ck/latest")
    options = ["--socket", str(shared.head.socket), "--send", "ck", "--fetch", fetch]
    assert taskd(["run", "-n", *options, "--shell", line]) == code
    assert {name: Path(name).read_text().strip() if os.path.exists(name) else None for name in expected} == expected
