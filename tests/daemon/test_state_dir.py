"""The state directory: one daemon per role, a stable identity across restarts, and exclusive use of the socket."""

from __future__ import annotations

import os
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
BOTH = ("scheduler", "worker")


@pytest.fixture
def run_directory(tmp_path: Path, monkeypatch) -> Path:
    """Stands in for /run/taskd."""
    run = tmp_path / "run"
    monkeypatch.setattr(paths, "base_directories", lambda: paths.BaseDirectories("", str(tmp_path / "usual"), str(run)))
    return run


@pytest.fixture
def listener() -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX) as made:
        yield made


def new_identity(path: Path, *roles, wanted_id: int = 0, now_utc: float = NOW_UTC):
    state = StateDirectory(path, roles or ("scheduler",))
    try:
        return load_or_create_identity(state, wanted_id, now_utc)
    finally:
        state.close()


# -- One daemon per role -----------------------------------------------------------------------------------------------


def test_each_role_has_a_private_directory(tmp_path):
    state = StateDirectory(tmp_path / "a" / "state", BOTH)
    assert state.main == state.role_directory("scheduler")
    for directory in (state.path, state.role_directory("scheduler"), state.role_directory("worker")):
        assert stat.S_IMODE(directory.stat().st_mode) == 0o700
    state.close()


def test_the_settings_name_the_directory_or_the_usual_one_is_used(tmp_path, run_directory):
    for settings, expected in (
        (NodeSection(state_dir=str(tmp_path / "mine")), tmp_path / "mine"),
        (NodeSection(), tmp_path / "usual"),
    ):
        state = StateDirectory.from_settings(settings, ("worker",))
        assert state.role_directory("worker") == expected / "worker"
        state.close()


def test_a_second_daemon_of_a_role_is_refused_and_the_holder_is_named(tmp_path):
    first = StateDirectory(tmp_path, ("worker",))
    with pytest.raises(AlreadyRunning) as caught:
        StateDirectory(tmp_path, BOTH)
    assert f"another daemon (process {os.getpid()}) uses {tmp_path / 'worker'}" in caught.value.message
    assert "--state-dir" in caught.value.message
    # The failed attempt released the locks that it had taken, and a different role does not conflict.
    second = StateDirectory(tmp_path, ("scheduler",))
    first.close()
    third = StateDirectory(tmp_path, ("worker",))
    second.close()
    third.close()


def test_the_lock_ends_with_the_process_and_is_not_inherited(tmp_path):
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


def test_a_directory_that_others_can_write_is_refused(tmp_path):
    (tmp_path / "worker").mkdir()
    (tmp_path / "worker").chmod(0o770)
    with pytest.raises(ConfigError, match=f"chmod 700 {tmp_path / 'worker'}"):
        StateDirectory(tmp_path, ("worker",))


def test_a_path_that_is_no_directory_is_named(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=f"{tmp_path}/file/state.* cannot be used: Not a directory"):
        StateDirectory(tmp_path / "file" / "state", ("worker",))
    (tmp_path / "worker").symlink_to(tmp_path / "nowhere")
    with pytest.raises(ConfigError, match="worker cannot be used"):
        StateDirectory(tmp_path, ("worker",))


def test_a_lock_is_not_written_through_a_link(tmp_path):
    precious = tmp_path / "precious"
    precious.write_text("stays")
    (tmp_path / "worker").mkdir(0o700)
    (tmp_path / "worker" / "lock").symlink_to(precious)
    with pytest.raises(ConfigError, match="lock cannot be used"):
        StateDirectory(tmp_path, ("worker",))
    assert precious.read_text() == "stays"


# -- Identity ----------------------------------------------------------------------------------------------------------


def test_the_identity_is_not_written_through_a_link(tmp_path):
    """Root may restore into another user's directory, where that user could have planted a symlink."""
    other = tmp_path / "other"
    other.write_text("precious")
    (tmp_path / "state" / "scheduler").mkdir(0o700, parents=True)
    (tmp_path / "state" / "scheduler" / "node.json.new").symlink_to(other)
    new_identity(tmp_path / "state")
    assert other.read_text() == "precious"
    assert not (tmp_path / "state/scheduler/node.json").is_symlink()


@pytest.mark.skipif(os.geteuid() != 0, reason="requires root to create another user's symlink")
def test_a_directory_that_another_user_has_linked_is_refused(tmp_path):
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "state").mkdir()
    link = tmp_path / "state/scheduler"
    link.symlink_to(tmp_path / "elsewhere")
    StateDirectory(tmp_path / "state", ("scheduler",)).close()
    os.chown(link, 65534, 65534, follow_symlinks=False)
    with pytest.raises(ConfigError, match="a link that another user created"):
        StateDirectory(tmp_path / "state", ("scheduler",))


def test_the_identity_is_made_once_and_kept(tmp_path):
    made = new_identity(tmp_path, "worker")
    assert made.node_id == 365 * 86400 * 1_000_000
    assert made.first_start == "2026-01-01T00:00:00Z"
    assert len(bytes.fromhex(made.store_id)) == 16
    assert new_identity(tmp_path, "worker", now_utc=NOW_UTC + 1000) == made
    assert new_identity(tmp_path, "worker", wanted_id=made.node_id) == made
    assert stat.S_IMODE((tmp_path / "worker" / "node.json").stat().st_mode) == 0o600
    assert sorted(os.listdir(tmp_path / "worker")) == ["lock", "node.json"]


def test_the_node_that_started_first_has_the_lower_id(tmp_path):
    ids = [new_identity(tmp_path / str(number), now_utc=NOW_UTC + number * 1e-5).node_id for number in range(3)]
    assert ids == sorted(set(ids))


def test_a_scheduler_has_its_store_id_in_its_database(tmp_path):
    assert new_identity(tmp_path, *BOTH).store_id == ""
    assert (tmp_path / "scheduler" / "node.json").exists()
    assert not (tmp_path / "worker" / "node.json").exists()


def test_an_id_asked_for_is_taken_once_and_another_refused(tmp_path):
    assert new_identity(tmp_path, wanted_id=5).node_id == 5
    with pytest.raises(ConfigError, match=r"node ID 6 was requested, but .* belongs to node 5") as caught:
        new_identity(tmp_path, wanted_id=6)
    assert caught.value.field == "node.id"
    assert new_identity(tmp_path).node_id == 5


def test_a_clock_that_was_never_set_makes_no_id(tmp_path):
    with pytest.raises(ConfigError, match="the clock says 1970-01-01T00:00:05Z: set it"):
        new_identity(tmp_path, now_utc=5.0)
    assert new_identity(tmp_path, now_utc=5.0, wanted_id=3).node_id == 3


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
def test_a_damaged_identity_is_never_replaced(tmp_path, content):
    path = tmp_path / "scheduler" / "node.json"
    path.parent.mkdir(mode=0o700)
    path.write_bytes(content)
    with pytest.raises(ConfigError, match=r"node\.json is damaged \(.*start once with --node-id"):
        new_identity(tmp_path)
    assert path.read_bytes() == content


def test_a_crash_while_writing_leaves_no_half_identity(tmp_path, monkeypatch):
    def fail(file: int) -> None:
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as broken:
        broken.setattr(os, "fsync", fail)
        with pytest.raises(ConfigError, match=r"node\.json cannot be written: No space left on device"):
            new_identity(tmp_path)
    assert not (tmp_path / "scheduler" / "node.json").exists()
    assert new_identity(tmp_path, wanted_id=4).node_id == 4


# -- The socket --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("roles", "name"),
    [(("scheduler",), "taskd-scheduler.sock"), (("worker",), "taskd-worker.sock"), (BOTH, "taskd.sock")],
)
def test_the_socket_of_a_daemon_follows_from_its_roles(run_directory, roles, name):
    first = reserve_socket(NodeSection(), roles)
    assert first.path == f"{run_directory}/{name}"
    with pytest.raises(AlreadyRunning, match=f"{name}: stop it first"):
        reserve_socket(NodeSection(), roles)
    first.close()
    reserve_socket(NodeSection(), roles).close()


def test_a_directory_that_is_too_long_for_the_name_of_the_role_gets_the_usual_name():
    directory = "/" + "d" * 95
    assert socket_path(NodeSection(state_dir=directory), ("worker",)) == f"{directory}/taskd.sock"


def test_a_state_directory_that_is_set_holds_the_socket(tmp_path, run_directory):
    place = reserve_socket(NodeSection(state_dir=str(tmp_path / "mine")), BOTH)
    assert place.path == f"{tmp_path}/mine/taskd.sock"
    assert stat.S_IMODE((tmp_path / "mine").stat().st_mode) == 0o700
    place.close()


def test_the_socket_of_a_dead_daemon_is_removed(tmp_path, listener):
    path = tmp_path / "taskd.sock"
    listener.bind(str(path))  # Never listened on, as if its process were gone.
    place = reserve_socket(NodeSection(socket=str(path)), ("worker",))
    assert place.path == str(path)
    assert not path.exists()
    place.close()


def test_a_daemon_that_does_not_listen_yet_keeps_its_place(run_directory, listener):
    first = reserve_socket(NodeSection(), ("scheduler",))
    listener.bind(first.path)
    with pytest.raises(AlreadyRunning):
        reserve_socket(NodeSection(), ("scheduler",))
    assert Path(first.path).exists()
    first.close()
    assert not Path(first.path).exists()


def test_only_one_of_two_simultaneous_daemons_gets_the_socket(tmp_path, listener):
    """Otherwise both would find a stale socket, and the second would remove the socket that the first just created."""
    settings = NodeSection(socket=str(tmp_path / "taskd.sock"))
    listener.bind(settings.socket)
    begin = threading.Barrier(2)

    def start(_: int) -> SocketReservation | None:
        begin.wait()
        with suppress(AlreadyRunning):
            return reserve_socket(settings, ("worker",))

    with ThreadPoolExecutor(2) as pool:
        (place,) = [place for place in pool.map(start, range(2)) if place is not None]
    place.close()


def test_a_foreign_listener_keeps_its_socket(tmp_path, listener):
    path = tmp_path / "taskd.sock"
    listener.bind(str(path))
    listener.listen()
    with pytest.raises(AlreadyRunning, match="another daemon is listening on"):
        reserve_socket(NodeSection(socket=str(path)), ("worker",))
    assert path.exists()


def test_a_file_in_the_way_is_not_removed(tmp_path):
    path = tmp_path / "notes.txt"
    path.write_text("important")
    with pytest.raises(ConfigError, match="in the way of the socket"):
        reserve_socket(NodeSection(socket=str(path)), ("worker",))
    assert path.read_text() == "important"


def test_an_impossible_socket_path_is_refused_with_a_reason(tmp_path):
    with pytest.raises(ConfigError, match=f"{tmp_path}/none/a.sock.lock cannot be used: No such file"):
        reserve_socket(NodeSection(socket=f"{tmp_path}/none/a.sock"), ("worker",))
    with pytest.raises(ConfigError, match="at most 107"):
        reserve_socket(NodeSection(socket="/" + "x" * 107), ("worker",))


def test_closing_a_place_without_a_socket_is_no_error(tmp_path):
    place = reserve_socket(NodeSection(socket=str(tmp_path / "a.sock")), ("worker",))
    assert isinstance(place, SocketReservation)
    place.close()
