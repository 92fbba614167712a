"""Authentication at the Unix socket, and the permissions of the socket file."""

import asyncio
import errno
import os
import pwd
import socket
import stat
import struct
from collections.abc import Callable
from pathlib import Path

import pytest

from taskd.api.server import unix_socket
from taskd.api.server.app import serve
from taskd.api.server.unix_auth import UnixAuthenticator
from taskd.api.server.unix_socket import open_socket
from taskd.api.service import Caller
from taskd.errors import ConfigError, Forbidden
from taskd.util.system import linux, paths, user_directory
from taskd.util.system.user_directory import UserDirectory
from tests.support.fake_service import FakeService

UNKNOWN_UID = 54321  # A UID without an account.
MEMBERS, ADMINS = 5000, 5001

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can switch users")


class FakePeer:
    """A socket that reports fake peer credentials."""

    def __init__(self, uid: int, gid: int = UNKNOWN_UID, groups: tuple[int, ...] | OSError = ()) -> None:
        self.uid = uid
        self.gid = gid
        self.groups = groups

    def getsockopt(self, level: int, option: int, length: int, /) -> bytes:
        if option == socket.SO_PEERCRED:
            return struct.pack("iII", 1, self.uid, self.gid)
        if isinstance(self.groups, OSError):
            raise self.groups
        return struct.pack(f"{len(self.groups)}I", *self.groups)


@pytest.fixture
def groups(monkeypatch: pytest.MonkeyPatch) -> dict[str, int]:
    group_ids = {"taskd": MEMBERS, "taskd-admin": ADMINS}
    monkeypatch.setattr(user_directory, "group_id", group_ids.get)
    return group_ids


def authenticator(mode: int = 0o660) -> UnixAuthenticator:
    return UnixAuthenticator(UserDirectory(), "taskd", mode)


# -- Admission ---------------------------------------------------------------------------------------------------------


async def test_root_and_daemon_user_are_admins(groups: dict[str, int]) -> None:
    assert await authenticator().admit(FakePeer(0)) == Caller("root", True)
    daemon_user = pwd.getpwuid(os.geteuid()).pw_name
    assert await authenticator().admit(FakePeer(os.geteuid())) == Caller(daemon_user, True)


async def test_root_is_recognized_without_passwd_entry(groups: dict[str, int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pwd, "getpwuid", {}.__getitem__)
    assert await authenticator().admit(FakePeer(0)) == Caller("root", True)


async def test_root_is_admin_of_unprivileged_daemon(groups: dict[str, int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: UNKNOWN_UID)
    auth = authenticator()
    assert await auth.admit(FakePeer(0)) == Caller("root", True)
    assert await auth.admit(FakePeer(UNKNOWN_UID)) == Caller(str(UNKNOWN_UID), True)
    with pytest.raises(Forbidden):
        await auth.admit(FakePeer(UNKNOWN_UID + 1))


@pytest.mark.parametrize(
    ("peer", "is_admin"),
    [
        (FakePeer(UNKNOWN_UID, groups=(1, MEMBERS)), False),
        (FakePeer(UNKNOWN_UID, gid=MEMBERS), False),
        (FakePeer(UNKNOWN_UID, groups=(ADMINS,)), True),
        (FakePeer(UNKNOWN_UID, gid=MEMBERS, groups=(ADMINS, 1)), True),
    ],
)
async def test_group_membership_determines_admin_status(groups: dict[str, int], peer: FakePeer, is_admin: bool) -> None:
    assert await authenticator().admit(peer) == Caller(str(UNKNOWN_UID), is_admin)


async def test_users_outside_taskd_and_admin_groups_are_rejected(groups: dict[str, int]) -> None:
    with pytest.raises(Forbidden, match=r"the user 54321 may not use this socket; .*sudo gpasswd -a 54321 taskd"):
        await authenticator().admit(FakePeer(UNKNOWN_UID, groups=(1, 2)))


async def test_world_writable_socket_admits_every_user(groups: dict[str, int]) -> None:
    assert await authenticator(0o666).admit(FakePeer(UNKNOWN_UID)) == Caller(str(UNKNOWN_UID), False)
    assert await authenticator(0o666).admit(FakePeer(UNKNOWN_UID, groups=(ADMINS,))) == Caller(str(UNKNOWN_UID), True)


async def test_regular_users_are_rejected_if_taskd_groups_do_not_exist(groups: dict[str, int]) -> None:
    groups.clear()
    with pytest.raises(Forbidden):
        await authenticator().admit(FakePeer(UNKNOWN_UID, groups=(MEMBERS, ADMINS)))


async def test_group_created_later_applies_after_cache_expires(
    groups: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    groups.clear()
    auth, peer = authenticator(), FakePeer(UNKNOWN_UID, groups=(MEMBERS,))
    now = 1000.0
    monkeypatch.setattr(user_directory, "monotonic", lambda: now)
    with pytest.raises(Forbidden):
        await auth.admit(peer)
    groups["taskd"] = MEMBERS
    now += user_directory.CACHE_TTL_S
    assert await auth.admit(peer) == Caller(str(UNKNOWN_UID), False)


async def test_group_lookup_falls_back_to_user_database_if_kernel_cannot_report_peer_groups(
    groups: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []

    def getgrouplist(user: str, gid: int) -> list[int]:
        calls.append((user, gid))
        return [gid, MEMBERS]

    monkeypatch.setattr(linux, "group_list", getgrouplist)
    peer = FakePeer(UNKNOWN_UID, groups=OSError(errno.ENOPROTOOPT, "no such option"))
    assert await authenticator().admit(peer) == Caller(str(UNKNOWN_UID), False)
    assert calls == [(str(UNKNOWN_UID), UNKNOWN_UID)]


async def test_peer_of_real_socket_is_identified() -> None:
    one, other = socket.socketpair()
    with one, other:
        caller = await authenticator().admit(one)
    assert caller == Caller(pwd.getpwuid(os.geteuid()).pw_name, True)


# -- Connecting as another user ----------------------------------------------------------------------------------------


def request_as_user(uid: int, gid: int, path: Path, start_fd: int, response_fd: int) -> None:
    """In a forked child: switch user, wait for `start_fd`, send a request, and write the response to `response_fd`."""
    try:
        os.setgroups([])
        os.setresgid(gid, gid, gid)
        os.setresuid(uid, uid, uid)
        os.read(start_fd, 1)
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(os.fspath(path))
            connection.sendall(b"GET /healthz HTTP/1.1\r\nHost: taskd\r\nConnection: close\r\n\r\n")
            text = connection.recv(4096)
    except OSError as error:
        text = errno.errorcode[error.errno or 0].encode()
    os.write(response_fd, text)
    os._exit(0)


@needs_root
@pytest.mark.parametrize(
    ("access", "gid", "words"),
    [
        ((0o666, "taskd"), UNKNOWN_UID, b"HTTP/1.1 200 OK"),
        ((0o660, "daemon"), UNKNOWN_UID, b"EACCES"),
        ((0o660, "no-such-group"), 0, b"EACCES"),  # Not even for the group that the file would have otherwise.
        ((0o660, "daemon"), 1, b"HTTP/1.1 200 OK"),
    ],
)
def test_socket_file_mode_and_group_determine_which_users_can_connect(
    service: FakeService, path: Path, access: tuple[int, str], gid: int, words: bytes
) -> None:
    path.parent.chmod(0o755)
    go_read, go_write = os.pipe()
    response_read, response_write = os.pipe()
    child = os.fork()
    if child == 0:
        request_as_user(UNKNOWN_UID, gid, path, go_read, response_write)

    async def serve_child() -> bytes:
        server = await serve(service, path, *access)
        try:
            os.write(go_write, b"!")
            return await asyncio.to_thread(os.read, response_read, 4096)
        finally:
            await server.close(0.0)

    try:
        assert asyncio.run(serve_child()).startswith(words)
    finally:
        os.waitpid(child, 0)
        for descriptor in (go_read, go_write, response_read, response_write):
            os.close(descriptor)


# -- The socket file ---------------------------------------------------------------------------------------------------


def test_open_socket_creates_directory_and_sets_mode(path: Path) -> None:
    deep = path.parent / "run" / "taskd.sock"
    with open_socket(deep, 0o600, None)[0]:
        assert stat.S_IMODE(deep.stat().st_mode) == 0o600


def test_socket_without_group_has_no_group_permissions(path: Path) -> None:
    listener, mode = open_socket(path, 0o666, None)
    assert stat.S_IMODE(path.stat().st_mode) == mode == 0o606
    listener.close()


@needs_root
def test_open_socket_sets_group(path: Path) -> None:
    with open_socket(path, 0o660, 1)[0]:
        assert (path.stat().st_gid, stat.S_IMODE(path.stat().st_mode)) == (1, 0o660)


def test_socket_with_full_backlog_counts_as_alive(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unix_socket, "BACKLOG", 0)
    monkeypatch.setattr(paths, "CONNECT_TIMEOUT_S", 0.001)
    listener, _ = open_socket(path, 0o600, None)
    waiting = []
    code = 0
    while code == 0:
        client = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        waiting.append(client)
        code = client.connect_ex(os.fspath(path))
    assert code == errno.EAGAIN
    assert paths.is_listening(str(path))
    for client in (*waiting, listener):
        client.close()
    assert not paths.is_listening(str(path))


def make_file(path: Path) -> Path:
    path.write_text("precious")
    return path


def make_long(path: Path) -> Path:
    return path.parent / ("x" * (paths.SOCKET_PATH_BYTES_MAX + 1))


def make_below_file(path: Path) -> Path:
    return make_file(path) / "taskd.sock"


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (make_file, "already in use"),
        (make_long, "too long"),
        (make_below_file, "cannot listen at"),
    ],
)
def test_unusable_socket_paths_raise_config_error(path: Path, make: Callable[[Path], Path], words: str) -> None:
    socket_path = make(path)
    with pytest.raises(ConfigError, match=words):
        open_socket(socket_path, 0o600, None)
    assert not path.exists() or path.read_text() == "precious"


def test_user_loses_access_when_account_is_deleted_or_removed_from_group(
    groups: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    gids = {"member": MEMBERS, "admin": ADMINS, "former": UNKNOWN_UID}
    accounts = {name: pwd.struct_passwd((name, "", UNKNOWN_UID, gid, "", "/", "")) for name, gid in gids.items()}
    monkeypatch.setattr(pwd, "getpwnam", accounts.__getitem__)
    users = (*accounts, "deleted", "root", "1234")
    assert [user for user in users if not authenticator().may_connect(user)] == ["former", "deleted"]
    assert [user for user in users if not authenticator(0o666).may_connect(user)] == ["deleted"]


async def test_only_members_of_configured_pause_group_may_pause_node(groups: dict[str, int]) -> None:
    groups["desk"] = 5002
    member, other = FakePeer(UNKNOWN_UID, groups=(MEMBERS, 5002)), FakePeer(UNKNOWN_UID, groups=(MEMBERS,))
    auth = UnixAuthenticator(UserDirectory(), "taskd", 0o660, "desk")
    assert [(await auth.admit(peer)).may_pause for peer in (member, other)] == [True, False]
    assert not (await authenticator().admit(member)).may_pause
