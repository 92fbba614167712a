"""When access to the service socket is denied, the error suggests the command that fixes it."""

import grp
import pwd

import pytest

from taskd.util.system import socket_group


@pytest.mark.parametrize(
    ("user", "command"),
    [("bert", "`sudo gpasswd -a bert taskd`"), ("anna", "newgrp taskd"), ("taskd-task", "systemctl restart")],
)
def test_socket_permission_error_suggests_fix_based_on_users_group_membership(
    monkeypatch: pytest.MonkeyPatch, user: str, command: str
) -> None:
    monkeypatch.setattr(pwd, "getpwuid", lambda uid: pwd.struct_passwd((user, "x", uid, uid, "", "/", "/bin/sh")))
    monkeypatch.setattr(grp, "getgrnam", lambda name: grp.struct_group((name, "x", 9, ["anna", "taskd-forward"])))
    assert command in socket_group.socket_access_advice(1000)
    assert socket_group.members() == ["anna"]
