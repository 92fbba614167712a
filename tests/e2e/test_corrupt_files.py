"""Tests corrupt archives and unpacked data on real daemons. No task may start on bad data or wait forever."""

import hashlib
import os
import shutil
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import taskd
from taskd.cli.main import run as command_line
from taskd.client import ApiError, Client, TaskFailed
from taskd.daemon.worker.unpacked_data import KEPT_BYTES_MAX
from taskd.worker.supervisor.shim.checked_copy import ALWAYS_VERIFIED_NAMES_MAX, RECORD
from tests.support.cluster import Daemon, eventually
from tests.support.replicas import Replicas, replicas

SIZE = 3 << 20  # Large enough for a multi-part download.


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Replicas]:
    with replicas(tmp_path_factory.mktemp("damage"), 2, 1, env={"TASKD_WORKER_TASK_USER": "self"}) as started:
        yield started


@pytest.fixture
def client(lab: Replicas, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """A client of the leader, in a directory with the new files set/a and set/b."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TASKD_SOCKET", str(lab.schedulers[0].socket))
    Path("set").mkdir()
    Path("set/a").write_bytes(os.urandom(SIZE))
    Path("set/b").write_bytes(b"small")
    with Client() as opened:
        yield opened


def archives_with(daemon: Daemon, content: bytes) -> list[Path]:
    """Return a node's stored archives that contain the start of `content`."""
    found = []
    for path in daemon.home.glob(f"*/files/{'?' * 64}"):
        with suppress(FileNotFoundError):  # The worker may have just deleted an earlier test's unpacked archive.
            if content[:64] in path.read_bytes():
                found.append(path)
    return found


def flip(path: Path) -> None:
    """Flip one bit as a failing disk would, preserving size and mtime."""
    status = path.stat()
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


def cut(path: Path) -> None:
    os.truncate(path, 2000)


def corrupt(daemon: Daemon, content: bytes, how: Callable[[Path], None] = flip) -> Path:
    (path,) = eventually(lambda: archives_with(daemon, content))
    how(path)
    return path


def is_intact(path: Path) -> bool:
    return path.exists() and hashlib.sha256(path.read_bytes()).hexdigest() == path.name


def output_of(client: Client, shell: str, **options: Any) -> str:
    task = client.submit_command(shell, **options)
    task.result(timeout=60)
    return task.output().decode().split()[0]


def checksum(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


@pytest.mark.parametrize("how", [flip, cut])
@pytest.mark.parametrize("option", ["send", "data", "input"])
def test_corrupt_archive_on_worker_is_refetched(
    lab: Replicas, client: Client, option: str, how: Callable[[Path], None]
) -> None:
    if option == "data":
        os.truncate("set/a", KEPT_BYTES_MAX // 2)  # The worker deletes a larger archive a second after unpacking it.
    content = Path("set/a").read_bytes()
    shell = "sha256sum" if option == "input" else "sha256sum set/a"
    options = {option: content if option == "input" else ["set"]}
    assert output_of(client, shell, **options) == checksum(content)
    path = corrupt(lab.workers[0], content, how)
    for record in lab.workers[0].home.glob(f"worker/cache/*/{RECORD}"):
        record.unlink()
    assert output_of(client, shell, **options) == checksum(content)
    assert is_intact(path)


def test_corrupt_per_task_files_are_refetched(lab: Replicas, client: Client) -> None:
    for name in "xy":
        Path(name).write_bytes(os.urandom(100_000))
    argv = ["submit", "--each", "file=[xy]", "--send", "{file}", "--fetch", "{file}.out", "--wait"]
    for _ in range(2):
        assert command_line([*argv, "--", "cp", "{file}", "{file}.out"]) == 0
        assert [Path(f"{name}.out").read_bytes() for name in "xy"] == [Path(name).read_bytes() for name in "xy"]
        (joined,) = (path for path in archives_with(lab.workers[0], Path("y").read_bytes()))
        content = bytearray(joined.read_bytes())
        content[-50_000] ^= 1
        joined.write_bytes(content)


def test_corrupt_dependency_files_are_refetched(lab: Replicas, client: Client) -> None:
    content = os.urandom(SIZE)
    Path("source").write_bytes(content)
    first = client.submit_command(f"cp {os.getcwd()}/source out", fetch=["out"], name="first")
    for _ in range(2):
        assert output_of(client, "sha256sum inputs/first/out", after=[first.id], after_files=True) == checksum(content)
        corrupt(lab.workers[0], content)


def test_corrupt_function_argument_is_refetched(lab: Replicas, client: Client) -> None:
    content = os.urandom(900_000)
    for _ in range(2):
        with taskd.Executor() as executor:
            assert executor.submit(zlib.crc32, content).result(timeout=60) == zlib.crc32(content)
        corrupt(lab.workers[0], content)


def test_corrupt_archive_on_leader_is_repaired_from_standby(lab: Replicas, client: Client) -> None:
    content = Path("set/a").read_bytes()
    output_of(client, "echo 1", send=["set"])
    corrupt(lab.workers[0], content, Path.unlink)
    path = corrupt(lab.schedulers[0], content)
    assert output_of(client, "sha256sum set/a", send=["set"]) == checksum(content)
    eventually(lambda: is_intact(path))


def test_task_fails_if_all_replicas_of_input_files_are_corrupt_and_resubmit_works(
    lab: Replicas, client: Client
) -> None:
    content = Path("set/a").read_bytes()
    output_of(client, "echo 1", send=["set"])
    paths = [corrupt(daemon, content) for daemon in lab.daemons]
    with pytest.raises(TaskFailed, match="submit the task again"):
        client.submit_command("true", send=["set"]).result(timeout=60)
    assert output_of(client, "sha256sum set/a", send=["set"]) == checksum(content)
    assert all(map(is_intact, paths))


def test_client_fetches_results_from_intact_replica(lab: Replicas, client: Client) -> None:
    content = Path("set/a").read_bytes()
    task = client.submit_command(f"cp {os.getcwd()}/set/a out", fetch=["out"])
    task.result(timeout=60)
    corrupt(lab.schedulers[0], content)
    task.fetch()
    assert Path("out").read_bytes() == content

    for scheduler in lab.schedulers:
        corrupt(scheduler, content)
    with pytest.raises(ApiError, match="submit the task again"):
        task.fetch()


def change(path: Path) -> None:
    path.chmod(0o644)
    path.write_bytes(b"SMALL")
    path.chmod(0o444)


def change_mode(path: Path) -> None:
    path.chmod(0o555)


def remove_copy(path: Path) -> None:
    shutil.rmtree(path.parents[1])


def remove_cache(path: Path) -> None:
    shutil.rmtree(path.parents[3])


@pytest.mark.parametrize("how", [Path.unlink, change, change_mode, remove_copy, remove_cache])
def test_modified_data_set_in_worker_cache_is_unpacked_again(client: Client, how: Callable[[Path], None]) -> None:
    path = Path(output_of(client, "chmod u+w set/ set/..; realpath set/b", data=["set"]))
    assert output_of(client, "realpath set/b", data=["set"]) == str(path)
    how(path)
    assert output_of(client, "cat set/b", data=["set"]) == "small"
    assert not path.parent.exists()


def test_cached_data_set_with_many_files_is_verified_at_most_once_a_minute(client: Client) -> None:
    for number in range(ALWAYS_VERIFIED_NAMES_MAX):
        Path(f"set/{number}").touch()
    path = Path(output_of(client, "chmod u+w set/; realpath set/b", data=["set"]))
    path.unlink()
    os.utime(path.parents[2] / RECORD)
    assert output_of(client, "cat set/b || echo missing", data=["set"]) == "missing"
    os.utime(path.parents[2] / RECORD, (0, 0))
    assert output_of(client, "cat set/b", data=["set"]) == "small"


def test_running_task_keeps_corrupt_cached_data_set_while_new_task_gets_fresh_copy(
    client: Client, tmp_path: Path
) -> None:
    shell = f"""chmod u+w set/; realpath set/a > {tmp_path}/new; mv {tmp_path}/new {tmp_path}/path
        until [ -e {tmp_path}/go ]; do sleep 0.05; done; ls set/"""
    running = client.submit_command(shell, data=["set"])
    eventually(Path("path").exists)
    old = Path(Path("path").read_text().strip())
    old.unlink()
    assert output_of(client, "ls set/", data=["set"]) == "a"
    Path("go").touch()
    running.result(timeout=60)
    assert running.output() == b"b\n"

    os.utime(old.parents[2] / RECORD, (0, 0))
    output_of(client, "ls set/", data=["set"])
    assert not old.parent.exists()
