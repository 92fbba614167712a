"""Default directories and daemon socket discovery."""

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
def user_runtime_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Simulate a non-root user with no system daemon, and return the user's runtime directory."""
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(
        paths, "SYSTEM", paths.BaseDirectories("/etc/taskd", "/var/lib/taskd", str(tmp_path / "system"))
    )
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "run"))
    monkeypatch.delenv("TASKD_SOCKET", raising=False)
    return tmp_path / "run" / "taskd"


def test_root_uses_system_directories() -> None:
    assert paths.base_directories({"HOME": "/root", "XDG_CONFIG_HOME": "/x"}, is_root=True) == paths.SYSTEM
    assert paths.SYSTEM == ("/etc/taskd", "/var/lib/taskd", "/run/taskd")


def test_user_uses_xdg_directories() -> None:
    environ = {"XDG_CONFIG_HOME": "/c", "XDG_STATE_HOME": "/s", "XDG_RUNTIME_DIR": "/r", "HOME": "/h"}
    assert paths.base_directories(environ, is_root=False) == ("/c/taskd", f"/s/taskd/{paths.host_name()}", "/r/taskd")


def test_directories_fall_back_to_home_without_xdg() -> None:
    # Relative XDG paths are invalid and ignored.
    directories = paths.base_directories({"HOME": "/h/", "XDG_STATE_HOME": "state"}, is_root=False)
    state = f"/h/.local/state/taskd/{os.uname().nodename.partition('.')[0]}"  # Machines may share the home directory.
    assert directories == ("/h/.config/taskd", state, f"{state}/run")


def test_service_uses_systemd_unit_directories() -> None:
    environ = {
        "HOME": "/h", "XDG_RUNTIME_DIR": "/r", "STATE_DIRECTORY": "/var/lib/taskd:/var/lib/more",
        "RUNTIME_DIRECTORY": "/run/taskd", "CONFIGURATION_DIRECTORY": "/etc/taskd",
    }  # fmt: skip
    assert paths.base_directories(environ, is_root=False) == paths.SYSTEM
    del environ["RUNTIME_DIRECTORY"], environ["CONFIGURATION_DIRECTORY"]
    assert paths.base_directories(environ, is_root=False) == ("/h/.config/taskd", "/var/lib/taskd", "/r/taskd")


def test_user_daemon_socket_is_found_without_xdg_runtime_dir(
    user_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("XDG_RUNTIME_DIR")
    assert "/run/user/1000/taskd/taskd.sock" in paths.socket_candidates()


def test_user_daemon_takes_precedence_over_system_daemon(user_runtime_dir: Path, tmp_path: Path) -> None:
    with listening(tmp_path / "system" / "taskd-worker.sock"):
        assert paths.find_socket() == str(tmp_path / "system" / "taskd-worker.sock")
        with listening(user_runtime_dir / "taskd-scheduler.sock"):
            assert paths.find_socket() == str(user_runtime_dir / "taskd-scheduler.sock")
            with listening(user_runtime_dir / "taskd.sock"):
                assert paths.find_socket() == str(user_runtime_dir / "taskd.sock")


def test_missing_explicit_socket_does_not_fall_back_to_default_socket(
    user_runtime_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with listening(user_runtime_dir / "taskd.sock"), listening(tmp_path / "a"), listening(tmp_path / "b"):
        monkeypatch.setenv("TASKD_SOCKET", str(tmp_path / "a"))
        assert paths.find_socket() == str(tmp_path / "a")
        assert paths.find_socket(str(tmp_path / "b")) == str(tmp_path / "b")
        with pytest.raises(NoDaemon, match="there is no such file"):
            paths.find_socket(str(tmp_path / "none"))


def test_stale_socket_file_raises_no_daemon(user_runtime_dir: Path) -> None:
    with listening(user_runtime_dir / "taskd.sock"):
        pass
    assert (user_runtime_dir / "taskd.sock").exists()
    with pytest.raises(NoDaemon, match="taskd start --role") as caught:
        paths.find_socket()
    assert str(user_runtime_dir) in caught.value.message
    assert "with --socket or TASKD_SOCKET: D/taskd.sock" in caught.value.message
    with pytest.raises(NoDaemon, match=r"nothing is listening on it.*with --socket or TASKD_SOCKET"):
        paths.find_socket(str(user_runtime_dir / "taskd.sock"))


def test_daemon_with_full_listen_backlog_counts_as_alive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paths, "CONNECT_TIMEOUT_S", 0.01)
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(tmp_path / "s"))
        server.listen(0)
        with socket.socket(socket.AF_UNIX) as waiting:
            waiting.connect(str(tmp_path / "s"))
            assert paths.is_listening(str(tmp_path / "s"))


def test_client_fails_fast_on_socket_permission_error(user_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def deny(path: str) -> bool:
        raise PermissionError(path)

    monkeypatch.setattr(paths, "is_listening", deny)
    retried_errors: list[TaskdError] = []
    with Transport(retry_timeout_s=5, on_retry=retried_errors.append) as transport:
        transport.expect_daemon()
        with pytest.raises(NoDaemon, match="private daemon"):
            transport.request(HttpRequest("GET", "/v1/cluster"))
    assert len(retried_errors) == 1


def test_socket_permission_error_explains_how_to_get_access(
    user_runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def deny(path: str) -> bool:
        raise PermissionError(path)

    monkeypatch.setattr(paths, "is_listening", deny)
    with pytest.raises(NoDaemon, match="another user's private daemon"):
        paths.find_socket()
    with pytest.raises(NoDaemon, match=r"gpasswd -a|newgrp"):
        paths.find_socket(f"{paths.SYSTEM.runtime}/taskd.sock")


def test_overlong_socket_path_gets_clear_error() -> None:
    longest = "/" + "x" * (paths.SOCKET_PATH_BYTES_MAX - 1)
    assert paths.checked_socket_path(longest) == longest
    with pytest.raises(ConfigError, match="at most 107"):
        paths.checked_socket_path(longest + "x")
    with pytest.raises(ConfigError, match="108 bytes"):
        paths.find_socket("/" + "é" * 53 + "x")


def test_connect_waits_while_backlog_is_full(tmp_path: Path) -> None:
    path = str(tmp_path / "s")
    with ExitStack() as stack:
        server, first, second, third = (stack.enter_context(socket.socket(socket.AF_UNIX)) for _ in range(4))
        server.bind(path)
        server.listen(0)
        first.connect(path)
        with pytest.raises(TimeoutError):
            connect_unix(second, path, 0.01)
        accepting = threading.Timer(0.05, lambda: stack.enter_context(server.accept()[0]))
        accepting.start()
        connect_unix(third, path, 20.0)
        accepting.join()
        assert (third.getpeername(), third.gettimeout()) == (path, 20.0)
