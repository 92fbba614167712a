"""The user that a task runs as, and how a new process switches to that user.

The supervisor itself never switches users, because any task of that user could then kill it, so it forks first. The new
process loses its capabilities in the switch, and `no_new_privs` prevents it from gaining any.
"""

import errno
import grp
import os
import pwd
import resource
import signal

from msgspec import Struct

from taskd.errors import ConfigError
from taskd.util.system import linux
from taskd.util.system.user_pool import Lease, Leases

SUBMITTER_UID_MIN = 1000  # Lower UIDs belong to services.
_UMASK = 0o022
_RESTORED_BY_POPEN = (signal.SIGPIPE, signal.SIGXFSZ)
_NO_LOGIN = ("nologin", "false")


class TaskIdentity(Struct, frozen=True):
    """A user of this machine, with its groups."""

    name: str
    uid: int
    gid: int
    groups: tuple[int, ...]
    home: str
    shell: str
    lease: tuple[Leases, Lease] | None = None  # set for a pool user

    @classmethod
    def from_name(cls, name: str) -> TaskIdentity:
        """Look up the user specified by the systemd unit or the settings. Raises ConfigError if root or unknown."""
        try:
            return _look_up(name)
        except ValueError as error:
            raise ConfigError(f"tasks cannot run as {name!r}: {error}") from None

    @classmethod
    def current(cls) -> TaskIdentity:
        """Return the user of this process."""
        try:
            return _identity(pwd.getpwuid(os.getuid()), tuple(os.getgroups()))
        except KeyError:  # The UID has no passwd entry, as in a container started with a numeric user.
            home = os.environ.get("HOME", "/")
            return cls(str(os.getuid()), os.getuid(), os.getgid(), tuple(os.getgroups()), home, "/bin/sh")

    def environment(self) -> dict[str, str]:
        """Return the environment variables that describe the user."""
        return {"HOME": self.home, "USER": self.name, "LOGNAME": self.name, "SHELL": self.shell}

    def become(self, processes_max: int) -> None:
        """Switch to this user permanently, and drop all capabilities. Raises OSError.

        `processes_max` limits all processes and threads of the user together. Nothing changes if the process already
        runs as this user, so such tasks may use sudo.
        """
        if os.getresuid() == (self.uid, self.uid, self.uid):
            return
        assert self.uid != 0, self.name
        hard = resource.getrlimit(resource.RLIMIT_NPROC)[1]
        limit = processes_max if hard == resource.RLIM_INFINITY else min(processes_max, hard)
        resource.setrlimit(resource.RLIMIT_NPROC, (limit, limit))
        os.setgroups(self.groups)
        os.setresgid(self.gid, self.gid, self.gid)
        os.setresuid(self.uid, self.uid, self.uid)
        linux.prctl(linux.PR_SET_NO_NEW_PRIVS, 1)
        # After the switch, the kernel retains the inheritable capabilities and, if requested, all others too.
        linux.drop_capabilities()
        # `free_user` revokes the lease and then kills the user's processes. It would miss one that is still root.
        if self.lease is not None and self.lease[0].get(self.name) != self.lease[1]:
            raise PermissionError(errno.EPERM, f"the pool user {self.name} has just been freed")


def reset_inherited_state() -> None:
    """Reset what all tasks inherit from this process: default signal handling, the default umask, and no core dumps.

    Call this once at startup. Raises OSError or ValueError.
    """
    for signal_number in signal.valid_signals():
        if signal.getsignal(signal_number) is signal.SIG_IGN and signal_number not in _RESTORED_BY_POPEN:
            signal.signal(signal_number, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    os.umask(_UMASK)
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))


def check_submitter(name: str, group: str) -> TaskIdentity:
    """Return a task's submitter if tasks may run as that user here; otherwise raise ValueError with the reason.

    May block on a directory server: see UserLookup.
    """
    identity = _look_up(name)
    if identity.uid < SUBMITTER_UID_MIN:
        raise ValueError(f"the user ID {identity.uid} is below {SUBMITTER_UID_MIN}, in the range for system accounts")
    if (other := pwd.getpwuid(identity.uid).pw_name) != name:
        raise ValueError(f"the user ID {identity.uid} also belongs to {other!r}")
    try:
        group_id = grp.getgrnam(group).gr_gid
    except KeyError:
        raise ValueError(f"group {group!r} not found on this machine") from None
    if group_id not in identity.groups:
        raise ValueError(f"this user is not in the group {group!r} on this machine")
    return identity


def _look_up(name: str) -> TaskIdentity:
    """Return the user with exactly this name. Raises ValueError if there is none, or it is root or in root's group."""
    try:
        account = pwd.getpwnam(name)
    except KeyError, ValueError:  # ValueError: the name contains a NUL.
        account = None
    if account is None or account.pw_name != name:  # Some directory services match "ALICE" to "alice".
        raise ValueError("user not found on this machine")
    groups = tuple(os.getgrouplist(name, account.pw_gid))
    if account.pw_uid == 0:
        raise ValueError("the user is root, which is not allowed")
    if 0 in groups:
        raise ValueError("the user is in root's group, which is not allowed")
    return _identity(account, groups)


def _identity(account: pwd.struct_passwd, groups: tuple[int, ...]) -> TaskIdentity:
    """Convert a passwd record. An account without a login shell gets /bin/sh."""
    shell = account.pw_shell or "/bin/sh"
    shell = "/bin/sh" if os.path.basename(shell) in _NO_LOGIN else shell
    return TaskIdentity(account.pw_name, account.pw_uid, account.pw_gid, groups, account.pw_dir or "/", shell)
