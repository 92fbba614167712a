"""Files with secrets, and locks that other users cannot hold."""

import fcntl
import os
import stat
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.api.server.tokens import TokenFile
from taskd.api.server.unix_socket import open_socket
from taskd.errors import ConfigError
from taskd.util.system.private_files import read_private, save_private

pytestmark = pytest.mark.timeout(10)  # A regression here blocks forever.


@pytest.fixture
def locked(tmp_path: Path) -> Iterator[Path]:
    """A directory that another user has locked, which any user who can list it may do."""
    descriptor = os.open(tmp_path, os.O_RDONLY)
    fcntl.flock(descriptor, fcntl.LOCK_EX)
    yield tmp_path
    os.close(descriptor)


def test_another_users_flock_on_run_directory_does_not_block_daemon_startup(locked: Path) -> None:
    listening, _ = open_socket(locked / "taskd.sock", 0o600, None)
    listening.close()


def test_another_users_flock_on_token_directory_does_not_block_token_creation(locked: Path) -> None:
    tokens = TokenFile(locked / "tokens.json")
    tokens.create("laptop", "ann", "user", 0.0, 0.0)
    assert [token.name for token in tokens.load()] == ["laptop"]
    assert stat.S_IMODE((locked / "tokens.json.lock").stat().st_mode) == 0o600


def test_key_file_that_is_a_fifo_is_rejected_without_blocking(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "cluster.key", 0o600)
    with pytest.raises(ConfigError, match="is not a regular file"):
        read_private(tmp_path / "cluster.key")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can chown files")
def test_secret_owned_by_another_user_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "cluster.key"
    save_private(path, "secret", force=False)
    os.chown(path, 54321, 54321)
    with pytest.raises(ConfigError, match="belongs to another user"):
        read_private(path)
    os.chown(tmp_path, 54321, 54321)  # As for a service user's directory.
    assert read_private(path) == "secret\n"


@pytest.mark.parametrize(
    ("directory_mode", "mode", "is_read"), [(0o700, 0o444, True), (0o700, 0o644, False), (0o755, 0o444, False)]
)
def test_world_readable_key_file_is_accepted_only_if_read_only_in_private_directory(
    directory_mode: int, mode: int, is_read: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("taskd.util.system.private_files._is_in_container", lambda: False)
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        path = Path(directory, "cluster.key")
        path.write_text("secret")
        path.chmod(mode)
        path.parent.chmod(directory_mode)
        if is_read:
            assert read_private(path, may_be_mounted=True) == "secret"
        with pytest.raises(ConfigError, match="can be read by other users"):
            read_private(path, may_be_mounted=not is_read)
