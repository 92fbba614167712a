"""Task users: never root, and the submitter only if both the root-owned unit and the user database allow it."""

import grp
import os
import pwd
import signal
from collections.abc import Iterator

import pytest

from taskd.errors import ConfigError
from taskd.util.ipc.loop import Loop
from taskd.util.system import linux
from taskd.worker.supervisor import user_lookup
from taskd.worker.supervisor.children import ChildProcesses
from taskd.worker.supervisor.user_lookup import UserLookup
from taskd.worker.supervisor.users import TaskIdentity, check_submitter

NOBODY = pwd.getpwnam("nobody")  # The only user with a high UID that exists on every machine.
GROUP = grp.getgrgid(NOBODY.pw_gid).gr_name


@pytest.fixture
def loop() -> Iterator[Loop]:
    """A Loop, which handles SIGCHLD and makes this process a subreaper. Teardown undoes both."""
    yield Loop()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.set_wakeup_fd(-1)
    linux.prctl(linux.PR_SET_CHILD_SUBREAPER, 0)


@pytest.fixture
def members(loop: Loop) -> UserLookup:
    return UserLookup(ChildProcesses(loop), GROUP)


def look_up(loop: Loop, members: UserLookup, name: str, times: int = 1) -> list[TaskIdentity | str]:
    results: list[TaskIdentity | str] = []

    def on_found(result: TaskIdentity | str) -> None:
        results.append(result)
        if len(results) == times:
            loop.stop()

    for _ in range(times):
        members.find(name, on_found)
    if len(results) < times:
        loop.run()
    return results


@pytest.mark.parametrize(
    ("name", "group", "reason"),
    [
        ("root", "root", "the user is root"),
        ("daemon", "daemon", "below 1000"),
        ("nobody", "daemon", "not in the group 'daemon'"),
        ("nobody", "no-such-group", "group 'no-such-group' not found"),
        ("no-such-user", GROUP, "user not found"),
        ("nobody\0", GROUP, "user not found"),
        ("", GROUP, "user not found"),
    ],
)
def test_invalid_submitter_is_rejected_with_reason(name: str, group: str, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        check_submitter(name, group)


def test_submitter_whose_uid_also_belongs_to_another_user_name_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    other = pwd.struct_passwd(("alice", *NOBODY[1:]))
    monkeypatch.setattr(pwd, "getpwuid", lambda _: other)
    with pytest.raises(ValueError, match="also belongs to 'alice'"):
        check_submitter("nobody", GROUP)


@pytest.mark.parametrize("name", ["root", "no-such-user"])
def test_task_user_cannot_be_root_or_unknown(name: str) -> None:
    with pytest.raises(ConfigError, match=f"tasks cannot run as '{name}'"):
        TaskIdentity.from_name(name)


def test_repeated_lookups_of_same_user_fork_only_one_helper_process(
    loop: Loop, members: UserLookup, monkeypatch: pytest.MonkeyPatch
) -> None:
    forks, fork = [], os.fork
    monkeypatch.setattr(os, "fork", lambda: forks.append(1) or fork())
    assert look_up(loop, members, "nobody", 3) == [TaskIdentity.from_name("nobody")] * 3
    assert look_up(loop, members, "nobody") == [TaskIdentity.from_name("nobody")]
    assert len(forks) == 1
    assert look_up(loop, members, "daemon") == ["the user ID 1 is below 1000, in the range for system accounts"]


def test_hung_user_lookup_times_out_and_is_reaped(
    loop: Loop, members: UserLookup, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(user_lookup, "check_submitter", lambda *_: signal.pause())
    monkeypatch.setattr(user_lookup, "LOOKUP_S_MAX", 0)
    children, fork = [], os.fork
    monkeypatch.setattr(os, "fork", lambda: children.append(fork()) or children[0])
    assert look_up(loop, members, "nobody", 2) == ["this machine did not find the user within 0 s"] * 2
    with pytest.raises(ChildProcessError):
        os.waitpid(children[0], os.WNOHANG)
