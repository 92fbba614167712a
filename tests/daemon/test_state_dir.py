"""The state directory: one daemon per role, a stable identity across restarts, and exclusive use of the socket."""

import os
import shutil
import socket
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest

from taskd.config.settings import NodeSection, socket_path
from taskd.daemon.state_dir import SocketReservation, StateDirectory, load_or_create_identity, reserve_socket
from taskd.errors import AlreadyRunning, ConfigError
from taskd.util.system import paths

NOW_UTC = 1_767_225_600.0  # 2026-01-01
BOTH_ROLES = ("scheduler", "worker")


@pytest.fixture
def run_directory(tmp_path: Path, monkeypatch) -> Path:
    """Stands in for /run/taskd."""
    run = tmp_path / "run"
    monkeypatch.setattr(paths, "base_directories", lambda: paths.BaseDirectories("", str(tmp_path / "usual"), str(run)))
    return run


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as server:
        yield server


def new_identity(path: Path, *roles, requested_id: int = 0, now_utc: float = NOW_UTC):
    state = StateDirectory(path, roles or ("scheduler",))
    try:
        return load_or_create_identity(state, requested_id, now_utc)
    finally:
        state.close()


# -- One daemon per role -----------------------------------------------------------------------------------------------


def test_each_role_has_owner_only_directory(tmp_path):
    state = StateDirectory(tmp_path / "a" / "state", BOTH_ROLES)
    assert state.main == state.role_directory("scheduler")
    for directory in (state.path, state.role_directory("scheduler"), state.role_directory("worker")):
        assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    state.close()


def test_state_dir_is_configured_or_default(tmp_path, run_directory):
    for settings, expected in (
        (NodeSection(state_dir=str(tmp_path / "mine")), tmp_path / "mine"),
        (NodeSection(), tmp_path / "usual"),
    ):
        state = StateDirectory.from_settings(settings, ("worker",))
        assert state.role_directory("worker") == expected / "worker"
        state.close()


def test_second_daemon_of_same_role_fails_and_reports_lock_holder(tmp_path):
    first = StateDirectory(tmp_path, ("worker",))
    with pytest.raises(AlreadyRunning) as caught:
        StateDirectory(tmp_path, BOTH_ROLES)
    assert f"another daemon (process {os.getpid()}) uses {tmp_path / 'worker'}" in caught.value.message
    assert "--state-dir" in caught.value.message
    # The failed attempt released the locks that it had taken, and a different role does not conflict.
    second = StateDirectory(tmp_path, ("scheduler",))
    first.close()
    third = StateDirectory(tmp_path, ("worker",))
    second.close()
    third.close()


def test_state_dir_lock_is_released_on_exit_and_not_inherited_by_child_processes(tmp_path):
    code = (
        "import subprocess, sys, time; from pathlib import Path; from taskd.daemon.state_dir import StateDirectory\n"
        "state = StateDirectory(Path(sys.argv[1]), ('worker',))\n"
        "task = subprocess.Popen(['sleep', '60'], close_fds=False, stdout=subprocess.DEVNULL)\n"
        "print(task.pid, flush=True); time.sleep(60)"
    )
    daemon = subprocess.Popen([sys.executable, "-c", code, str(tmp_path)], stdout=subprocess.PIPE)
    assert daemon.stdout is not None
    task = int(daemon.stdout.readline())
    try:
        with pytest.raises(AlreadyRunning, match=f"process {daemon.pid}"):
            StateDirectory(tmp_path, ("worker",))
        daemon.kill()
        daemon.wait()
        os.kill(task, 0)  # The task outlives the daemon but does not hold the lock.
        StateDirectory(tmp_path, ("worker",)).close()
    finally:
        daemon.kill()
        daemon.communicate()
        os.kill(task, 9)


def test_group_writable_directory_is_rejected(tmp_path):
    (tmp_path / "worker").mkdir()
    (tmp_path / "worker").chmod(0o770)
    with pytest.raises(ConfigError, match=f"chmod 700 {tmp_path / 'worker'}"):
        StateDirectory(tmp_path, ("worker",))


def test_non_directory_path_is_reported(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=f"{tmp_path}/file/state.* cannot be used: Not a directory"):
        StateDirectory(tmp_path / "file" / "state", ("worker",))
    (tmp_path / "worker").symlink_to(tmp_path / "nowhere")
    with pytest.raises(ConfigError, match="worker cannot be used"):
        StateDirectory(tmp_path, ("worker",))


def test_lock_file_does_not_follow_symlink(tmp_path):
    precious = tmp_path / "precious"
    precious.write_text("stays")
    (tmp_path / "worker").mkdir(0o700)
    (tmp_path / "worker" / "lock").symlink_to(precious)
    with pytest.raises(ConfigError, match="lock cannot be used"):
        StateDirectory(tmp_path, ("worker",))
    assert precious.read_text() == "stays"


# -- Identity ----------------------------------------------------------------------------------------------------------


def test_writing_node_identity_file_does_not_follow_symlink(tmp_path):
    """Root may restore into another user's directory, where that user could have created a symlink."""
    other = tmp_path / "other"
    other.write_text("precious")
    (tmp_path / "state" / "scheduler").mkdir(0o700, parents=True)
    (tmp_path / "state" / "scheduler" / "node.json.new").symlink_to(other)
    new_identity(tmp_path / "state")
    assert other.read_text() == "precious"
    assert not (tmp_path / "state/scheduler/node.json").is_symlink()


@pytest.mark.skipif(os.geteuid() != 0, reason="requires root to create another user's symlink")
def test_directory_symlink_owned_by_another_user_is_rejected(tmp_path):
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "state").mkdir()
    link = tmp_path / "state/scheduler"
    link.symlink_to(tmp_path / "elsewhere")
    StateDirectory(tmp_path / "state", ("scheduler",)).close()
    os.chown(link, 65534, 65534, follow_symlinks=False)
    with pytest.raises(ConfigError, match="a symlink owned by another user"):
        StateDirectory(tmp_path / "state", ("scheduler",))


def test_node_identity_is_created_once_and_persisted(tmp_path):
    identity = new_identity(tmp_path, "worker")
    assert identity.node_id == 365 * 86400 * 1_000_000
    assert identity.first_start == "2026-01-01T00:00:00Z"
    assert len(bytes.fromhex(identity.store_id)) == 16
    assert new_identity(tmp_path, "worker", now_utc=NOW_UTC + 1000) == identity
    assert new_identity(tmp_path, "worker", requested_id=identity.node_id) == identity
    assert stat.S_IMODE((tmp_path / "worker" / "node.json").stat().st_mode) == 0o600
    assert sorted(os.listdir(tmp_path / "worker")) == ["lock", "node.json"]


def test_earlier_node_gets_lower_id(tmp_path):
    ids = [new_identity(tmp_path / str(number), now_utc=NOW_UTC + number * 1e-5).node_id for number in range(3)]
    assert ids == sorted(set(ids))


def test_daemon_with_both_roles_has_one_identity_file_without_database_id(tmp_path):
    assert new_identity(tmp_path, *BOTH_ROLES).store_id == ""
    assert (tmp_path / "scheduler" / "node.json").exists()
    assert not (tmp_path / "worker" / "node.json").exists()


def test_configured_node_id_is_persisted_and_different_one_later_rejected(tmp_path):
    assert new_identity(tmp_path, requested_id=5).node_id == 5
    with pytest.raises(ConfigError, match=r"node ID 6 was requested, but .* belongs to node 5") as caught:
        new_identity(tmp_path, requested_id=6)
    assert caught.value.field == "node.id"
    assert new_identity(tmp_path).node_id == 5


def test_node_id_is_not_generated_while_system_clock_is_at_1970(tmp_path):
    with pytest.raises(ConfigError, match="the system clock reads 1970-01-01T00:00:05Z: set it"):
        new_identity(tmp_path, now_utc=5.0)
    assert new_identity(tmp_path, now_utc=5.0, requested_id=3).node_id == 3


@pytest.mark.parametrize(
    "content",
    [
        b"",
        b"{",
        b'{"node_id": 5}',
        b'{"node_id": 0, "first_start": "2026-01-01T00:00:00Z"}',
        b'{"node_id": "5", "first_start": "2026-01-01T00:00:00Z"}',
        b'{"node_id": 5, "first_start": "yesterday-ish"}',
        b'{"node_id": 5, "first_start": "2026-01-01T00:00:00Z", "store_id": "xyz", "format": 1}',
        b'{"node_id": 5, "first_start": "2026-01-01T00:00:00Z", "role": "king"}',
    ],
)
def test_corrupt_node_identity_file_is_reported_and_never_overwritten(tmp_path, content):
    path = tmp_path / "scheduler" / "node.json"
    path.parent.mkdir(mode=0o700)
    path.write_bytes(content)
    with pytest.raises(ConfigError, match=r"node\.json is corrupt \(.*start once with --node-id"):
        new_identity(tmp_path)
    assert path.read_bytes() == content


def test_failed_write_leaves_no_partial_identity(tmp_path, monkeypatch):
    def fail(file: int) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as broken:
        broken.setattr(os, "fsync", fail)
        with pytest.raises(ConfigError, match=r"node\.json cannot be written: No space left on device"):
            new_identity(tmp_path)
    assert not (tmp_path / "scheduler" / "node.json").exists()
    assert new_identity(tmp_path, requested_id=4).node_id == 4


# -- The socket --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("roles", "name"),
    [(("scheduler",), "taskd-scheduler.sock"), (("worker",), "taskd-worker.sock"), (BOTH_ROLES, "taskd.sock")],
)
def test_socket_name_is_derived_from_roles(run_directory, roles, name):
    first = reserve_socket(NodeSection(), roles)
    assert first.path == f"{run_directory}/{name}"
    with pytest.raises(AlreadyRunning, match=f"{name}: stop it first"):
        reserve_socket(NodeSection(), roles)
    first.close()
    reserve_socket(NodeSection(), roles).close()


def test_socket_uses_default_name_if_role_name_makes_path_too_long():
    directory = "/" + "d" * 95
    assert socket_path(NodeSection(state_dir=directory), ("worker",)) == f"{directory}/taskd.sock"


def test_socket_is_placed_in_configured_state_dir(tmp_path, run_directory):
    reservation = reserve_socket(NodeSection(state_dir=str(tmp_path / "mine")), BOTH_ROLES)
    assert reservation.path == f"{tmp_path}/mine/taskd.sock"
    assert stat.S_IMODE((tmp_path / "mine").stat().st_mode) == 0o700
    reservation.close()


def test_stale_socket_is_removed(tmp_path, listener):
    path = tmp_path / "taskd.sock"
    listener.bind(str(path))  # Never listened on, as if its process were gone.
    reservation = reserve_socket(NodeSection(socket=str(path)), ("worker",))
    assert reservation.path == str(path)
    assert not path.exists()
    reservation.close()


def test_socket_of_starting_daemon_is_not_taken_over(run_directory, listener):
    first = reserve_socket(NodeSection(), ("scheduler",))
    listener.bind(first.path)
    with pytest.raises(AlreadyRunning):
        reserve_socket(NodeSection(), ("scheduler",))
    assert Path(first.path).exists()
    first.close()
    assert not Path(first.path).exists()


def test_only_one_of_two_concurrent_daemons_gets_socket(tmp_path, listener):
    """Otherwise both would find a stale socket, and the second would remove the socket that the first just created."""
    settings = NodeSection(socket=str(tmp_path / "taskd.sock"))
    listener.bind(settings.socket)
    barrier = threading.Barrier(2)

    def start(_: int) -> SocketReservation | None:
        barrier.wait()
        with suppress(AlreadyRunning):
            return reserve_socket(settings, ("worker",))

    with ThreadPoolExecutor(2) as pool:
        (reservation,) = [reservation for reservation in pool.map(start, range(2)) if reservation is not None]
    reservation.close()


def test_socket_that_another_process_listens_on_is_not_removed(tmp_path, listener):
    path = tmp_path / "taskd.sock"
    listener.bind(str(path))
    listener.listen()
    with pytest.raises(AlreadyRunning, match="another daemon is listening on"):
        reserve_socket(NodeSection(socket=str(path)), ("worker",))
    assert path.exists()


def test_regular_file_at_socket_path_is_not_removed(tmp_path):
    path = tmp_path / "notes.txt"
    path.write_text("important")
    with pytest.raises(ConfigError, match="exists, but is not a socket"):
        reserve_socket(NodeSection(socket=str(path)), ("worker",))
    assert path.read_text() == "important"


def test_invalid_socket_path_is_rejected_with_reason(tmp_path):
    with pytest.raises(ConfigError, match=f"{tmp_path}/none/a.sock.lock cannot be used: No such file"):
        reserve_socket(NodeSection(socket=f"{tmp_path}/none/a.sock"), ("worker",))
    with pytest.raises(ConfigError, match="at most 107"):
        reserve_socket(NodeSection(socket="/" + "x" * 107), ("worker",))


def test_releasing_socket_path_that_was_never_bound_succeeds(tmp_path):
    reservation = reserve_socket(NodeSection(socket=str(tmp_path / "a.sock")), ("worker",))
    assert isinstance(reservation, SocketReservation)
    reservation.close()


@pytest.mark.skipif(not shutil.which("systemd-tmpfiles"), reason="requires systemd-tmpfiles")
@pytest.mark.parametrize("is_user_service", [True, False], ids=["user service", "--state-dir"])
def test_systemd_tmpfiles_deletes_nothing_while_any_daemon_uses_the_state(
    tmp_path: Path, is_user_service: bool
) -> None:
    var_tmp = tmp_path / "var-tmp"
    path = var_tmp / f"taskd-{os.geteuid()}/state" if is_user_service else var_tmp / "state"
    scheduler, worker = StateDirectory(path, ["scheduler"]), StateDirectory(path, ["worker"])
    kept = [path / "worker/services.json", *([path.parent / "programs/taskd"] if is_user_service else [])]
    for file in (*kept, var_tmp / "unrelated"):
        file.parent.mkdir(exist_ok=True)
        file.touch()
    (tmp_path / "age.conf").write_text(f"e {var_tmp} - - - 0\n")
    scheduler.close()
    subprocess.run(["systemd-tmpfiles", "--clean", tmp_path / "age.conf"], check=True)
    worker.close()
    assert all(file.exists() for file in kept)
    assert not (var_tmp / "unrelated").exists()
