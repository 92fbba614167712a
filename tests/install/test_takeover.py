"""Root moves a worker's identity between the directories of two users, either of whom may be hostile."""

import os
import pwd
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.errors import TaskdError
from taskd.install.steps import InstallSteps
from taskd.install.takeover import move_worker_identity
from taskd.util.system.private_files import save_private
from tests.support.runner_harness import USER, needs_root, traversable_directory

pytestmark = needs_root
SERVICE_USER = "daemon"


@pytest.fixture
def base_directory() -> Iterator[Path]:
    """Contains the state directories of a user, the service, and a root-owned worker."""
    with traversable_directory() as directory:
        for name, user in (("user", USER), ("user/worker", USER), ("service", SERVICE_USER), ("private", "root")):
            (directory / name).mkdir(mode=0o700)
            os.chown(directory / name, pwd.getpwnam(user).pw_uid, -1)
        save_private(directory / "user/worker/node.json", "of the user", force=True)
        save_private(directory / "private/node.json", "of root", force=True)
        yield directory


def move_identity(base_directory: Path) -> None:
    users = (pwd.getpwnam(USER), pwd.getpwnam(SERVICE_USER))
    move_worker_identity(
        InstallSteps(Path("/"), False, lambda line: None), base_directory / "user", base_directory / "service", users
    )


def test_worker_identity_file_moves_from_user_to_system_service(base_directory: Path) -> None:
    move_identity(base_directory)
    moved = base_directory / "service/worker/node.json"
    assert (moved.read_text(), moved.owner()) == ("of the user\n", SERVICE_USER)
    assert not (base_directory / "user/worker/node.json").exists()


def test_symlink_in_user_state_directory_cannot_make_installer_move_root_files(base_directory: Path) -> None:
    (base_directory / "user/worker").rename(base_directory / "user/unused")
    (base_directory / "user/worker").symlink_to(base_directory / "private")
    with pytest.raises(TaskdError):
        move_identity(base_directory)
    assert (base_directory / "private/node.json").read_text() == "of root\n"


def test_symlink_in_service_state_directory_cannot_redirect_installer_writes(base_directory: Path) -> None:
    (base_directory / "private/node.json").unlink()
    (base_directory / "service/worker").symlink_to(base_directory / "private")
    with pytest.raises(TaskdError):
        move_identity(base_directory)
    assert (list((base_directory / "private").iterdir()), os.geteuid()) == ([], 0)
