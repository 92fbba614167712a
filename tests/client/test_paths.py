"""Default directories and daemon socket discovery."""

from __future__ import annotations

import os
import socket
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from taskd.client.request import HttpRequest
from taskd.client.transport import Transport, connect_unix
from taskd.errors import ConfigError, NoDaemon, TaskdError
from taskd.util.system import paths


@contextmanager
def listening(path: Path) -> Iterator[None]:
    path.parent.mkdir(parents=True, exist_ok=True)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        server.listen()
        yield


@pytest.fixture
def user(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulate a non-root user with no system daemon, and return the user's runtime directory."""
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(
        paths, "SYSTEM", paths.BaseDirectories("/etc/taskd", "/var/lib/taskd", str(tmp_path / "system"))
    )
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "run"))
    monkeypatch.delenv("TASKD_SOCKET", raising=False)
    return tmp_path / "run" / "taskd"


def test_root_has_the_system_places() -> None:
    assert paths.base_directories({"HOME": "/root", "XDG_CONFIG_HOME": "/x"}, is_root=True) == paths.SYSTEM
    assert paths.SYSTEM == ("/etc/taskd", "/var/lib/taskd", "/run/taskd")


def test_a_user_has_the_xdg_places() -> None:
    environ = {"XDG_CONFIG_HOME": "/c", "XDG_STATE_HOME": "/s", "XDG_RUNTIME_DIR": "/r", "HOME": "/h"}
    assert paths.base_directories(environ, is_root=False) == ("/c/taskd", f"/s/taskd/{paths.host_name()}", "/r/taskd")


def test_a_user_without_xdg_folders_has_those_below_home() -> None:
    # Relative XDG paths are invalid and ignored.
    places = paths.base_directories({"HOME": "/h/", "XDG_STATE_HOME": "state"}, is_root=False)
    state = f"/h/.local/state/taskd/{os.uname().nodename.partition('.')[0]}"  # Machines may share the home directory.
    assert places == ("/h/.config/taskd", state, f"{state}/run")


def test_a_service_has_the_directories_of_its_unit() -> None:
    environ = {
        "HOME": "/h", "XDG_RUNTIME_DIR": "/r", "STATE_DIRECTORY": "/var/lib/taskd:/var/lib/more",
        "RUNTIME_DIRECTORY": "/run/taskd", "CONFIGURATION_DIRECTORY": "/etc/taskd",
    }  # fmt: skip
    assert paths.base_directories(environ, is_root=False) == paths.SYSTEM
    del environ["RUNTIME_DIRECTORY"], environ["CONFIGURATION_DIRECTORY"]
    assert paths.base_directories(environ, is_root=False) == ("/h/.config/taskd", "/var/lib/taskd", "/r/taskd")


def test_a_daemon_of_the_login_session_is_found_from_cron(user: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    assert "/run/user/1000/taskd/taskd.sock" in paths.socket_candidates()


def test_the_users_daemon_comes_before_the_systems(user: Path, tmp_path: Path) -> None:
    with listening(tmp_path / "system" / "taskd-worker.sock"):
        assert paths.find_socket() == str(tmp_path / "system" / "taskd-worker.sock")
        with listening(user / "taskd-scheduler.sock"):
            assert paths.find_socket() == str(user / "taskd-scheduler.sock")
            with listening(user / "taskd.sock"):
                assert paths.find_socket() == str(user / "taskd.sock")


def test_an_explicit_socket_has_no_fallback(user: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with listening(user / "taskd.sock"), listening(tmp_path / "a"), listening(tmp_path / "b"):
        monkeypatch.setenv("TASKD_SOCKET", str(tmp_path / "a"))
        assert paths.find_socket() == str(tmp_path / "a")
        assert paths.find_socket(str(tmp_path / "b")) == str(tmp_path / "b")
        with pytest.raises(NoDaemon, match="there is no such file"):
            paths.find_socket(str(tmp_path / "none"))


def test_a_file_left_by_a_dead_daemon_is_no_daemon(user: Path) -> None:
    with listening(user / "taskd.sock"):
        pass
    assert (user / "taskd.sock").exists()
    with pytest.raises(NoDaemon, match="taskd start --role") as caught:
        paths.find_socket()
    assert str(user) in caught.value.message
    assert "with --socket or TASKD_SOCKET: D/taskd.sock" in caught.value.message
    with pytest.raises(NoDaemon, match=r"nothing is listening on it.*with --socket or TASKD_SOCKET"):
        paths.find_socket(str(user / "taskd.sock"))


def test_a_daemon_too_busy_to_accept_is_alive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "CONNECT_TIMEOUT_S", 0.01)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(tmp_path / "s"))
        server.listen(0)
        with socket.socket(socket.AF_UNIX) as waiting:
            waiting.connect(str(tmp_path / "s"))
            assert paths.is_listening(str(tmp_path / "s"))


def test_a_client_does_not_wait_for_a_forbidden_socket(user: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: str) -> bool:
        raise PermissionError(path)

    monkeypatch.setattr(paths, "is_listening", refuse)
    repeated: list[TaskdError] = []
    with Transport(retry_timeout_s=5, on_retry=repeated.append) as transport:
        transport.expect_daemon()
        with pytest.raises(NoDaemon, match="private daemon"):
            transport.request(HttpRequest("GET", "/v1/cluster"))
    assert len(repeated) == 1


def test_a_forbidden_socket_says_how_to_get_access(user: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: str) -> bool:
        raise PermissionError(path)

    monkeypatch.setattr(paths, "is_listening", refuse)
    with pytest.raises(NoDaemon, match="another user's private daemon"):
        paths.find_socket()
    with pytest.raises(NoDaemon, match=r"gpasswd -a|newgrp"):
        paths.find_socket(f"{paths.SYSTEM.runtime}/taskd.sock")


def test_a_path_too_long_for_a_socket_is_a_clear_error() -> None:
    longest = "/" + "x" * (paths.SOCKET_PATH_BYTES_MAX - 1)
    assert paths.checked_socket_path(longest) == longest
    with pytest.raises(ConfigError, match="at most 107"):
        paths.checked_socket_path(longest + "x")
    with pytest.raises(ConfigError, match="108 bytes"):
        paths.find_socket("/" + "é" * 53 + "x")


def test_a_client_waits_for_a_place_in_a_full_queue_of_connections(tmp_path: Path) -> None:
    path = str(tmp_path / "s")
    with ExitStack() as stack:
        crowded, first, second, third = (stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(4))
        crowded.bind(path)
        crowded.listen(0)
        first.connect(path)
        with pytest.raises(TimeoutError):
            connect_unix(second, path, 0.01)
        accepting = threading.Timer(0.05, lambda: stack.enter_context(crowded.accept()[0]))
        accepting.start()
        connect_unix(third, path, 20.0)
        accepting.join()
        assert (third.getpeername(), third.gettimeout()) == (path, 20.0)
