"""Root moves a worker's identity between the directories of two users, either of whom may be hostile."""

from __future__ import annotations

import os
import pwd
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskd.errors import TaskdError
from taskd.install.steps import InstallSteps
from taskd.install.takeover import move_worker_identity
from taskd.util.system.private_files import save_private
from tests.support.stage import USER, needs_root, open_directory

pytestmark = needs_root
SERVICE_USER = "daemon"


@pytest.fixture
def top() -> Iterator[Path]:
    """Contains the state directories of a user, the service, and a root-owned worker."""
    with open_directory() as directory:
        for name, user in (("user", USER), ("user/worker", USER), ("service", SERVICE_USER), ("private", "root")):
            (directory / name).mkdir(mode=0o700)
            os.chown(directory / name, pwd.getpwnam(user).pw_uid, -1)
        save_private(directory / "user/worker/node.json", "of the user", force=True)
        save_private(directory / "private/node.json", "of root", force=True)
        yield directory


def move(top: Path) -> None:
    users = (pwd.getpwnam(USER), pwd.getpwnam(SERVICE_USER))
    move_worker_identity(InstallSteps(Path("/"), False, lambda line: None), top / "user", top / "service", users)


def test_the_service_gets_the_id_and_the_user_keeps_none(top: Path) -> None:
    move(top)
    moved = top / "service/worker/node.json"
    assert (moved.read_text(), moved.owner()) == ("of the user\n", SERVICE_USER)
    assert not (top / "user/worker/node.json").exists()


def test_a_link_of_the_user_takes_nothing_from_root(top: Path) -> None:
    (top / "user/worker").rename(top / "user/unused")
    (top / "user/worker").symlink_to(top / "private")
    with pytest.raises(TaskdError):
        move(top)
    assert (top / "private/node.json").read_text() == "of root\n"


def test_a_link_of_the_service_lets_root_write_nothing(top: Path) -> None:
    (top / "private/node.json").unlink()
    (top / "service/worker").symlink_to(top / "private")
    with pytest.raises(TaskdError):
        move(top)
    assert (list((top / "private").iterdir()), os.geteuid()) == ([], 0)
