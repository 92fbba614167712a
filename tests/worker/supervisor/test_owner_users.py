"""Each (owner, origin) pair leases one pool user. tests/install/test_booted.py covers real users."""

import os
import pwd
import shutil
from importlib import resources
from pathlib import Path
from unittest.mock import Mock

import pytest

from taskd.api.server import unix_auth
from taskd.api.service import Caller
from taskd.errors import Forbidden
from taskd.util.system import user_pool
from taskd.util.system.user_pool import NAMES, Lease, Leases
from taskd.worker.supervisor.owner_users import OwnerUsers
from taskd.worker.supervisor.users import TaskIdentity


@pytest.fixture
def leases(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Leases:
    def account(name: str) -> pwd.struct_passwd:
        number = 900 + NAMES.index(name)
        return pwd.struct_passwd((name, "x", number, number, "", "/", "/bin/false"))

    monkeypatch.setattr(pwd, "getpwnam", account)
    monkeypatch.setattr(os, "chown", Mock())
    monkeypatch.setattr(os, "fsync", Mock())
    return Leases(str(tmp_path / "users"))


def name_for(users: OwnerUsers, owner: str, origin: str = "scheduler") -> str:
    found = users.get_or_lease_user(Lease(owner, origin))
    return found.name if isinstance(found, TaskIdentity) else found


def test_sysusers_conf_creates_pooled_unix_users_without_home_directories() -> None:
    lines = (resources.files("taskd") / "systemd/sysusers.conf").read_text().splitlines()
    homes = {line.split()[1]: line.split()[-2] for line in lines if line.startswith("u taskd-task-")}
    assert homes == dict.fromkeys(NAMES, "/")


def test_task_owner_keeps_same_pooled_unix_user_until_it_is_freed(leases: Leases) -> None:
    users = OwnerUsers(leases, ())
    leased = [name_for(users, "ana"), name_for(users, "ana", "worker"), name_for(users, "ben")]
    assert leased == list(NAMES[:3])
    assert name_for(OwnerUsers(leases, ()), "ben") == NAMES[2], "the lease must survive a supervisor restart"
    leases.revoke(NAMES[0])
    assert name_for(users, "chen") == NAMES[3], "the first user's home still exists"
    shutil.rmtree(leases.user_directory(NAMES[0]))
    assert [name_for(users, "dora"), name_for(users, "ana")] == [NAMES[0], NAMES[4]]


def test_owner_names_spoofed_with_worker_key_cannot_exhaust_unix_user_pool(leases: Leases) -> None:
    users = OwnerUsers(leases, ())
    spoofed = [name_for(users, f"invented{number}", "worker") for number in range(49)]
    others = [name_for(users, f"user{number}") for number in range(17)]
    assert spoofed[:-1] + others[:-1] == list(NAMES)
    assert all("taskd node free-user" in rejection for rejection in (spoofed[-1], others[-1]))


def test_pooled_unix_user_authenticates_as_task_owner_it_is_leased_to(
    leases: Leases, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(user_pool, "Leases", lambda: leases)
    name = name_for(OwnerUsers(leases, ()), "root", "worker")
    assert unix_auth._caller_for_pool_user(name) == Caller("root", is_admin=False, origin="worker", is_task=True)
    with pytest.raises(Forbidden):
        unix_auth._caller_for_pool_user(NAMES[1])
