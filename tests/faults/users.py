"""Faults in the user directory (passwd and group lookups)."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass

from tests.faults.fault import OnMachine
from tests.faults.lab import Lab, repeating, run, run_or_skip

UNKNOWN_UID = "54321"  # a UID that no daemon has looked up
CONNECT_INTERVAL_S = 1.0


@dataclass
class HangingUserDirectory(OnMachine):
    """User and group lookups block forever, as with a hung LDAP server, while a new user keeps connecting.

    Named pipes replace /etc/passwd and /etc/group, only in the mount namespace of the machine's daemon.
    """

    def prepare(self, lab: Lab) -> None:
        lab.settings[self.machine]["TASKD_API_SOCKET_MODE"] = "0666"
        lab.with_private_mounts.add(self.machine)

    @contextmanager
    def active(self, lab: Lab) -> Iterator[None]:
        pid = lab.pid(self.machine)
        assert os.readlink(f"/proc/{pid}/ns/mnt") != os.readlink("/proc/self/ns/mnt")
        nsenter = ("nsenter", "--mount", "--target", str(pid))
        home = lab.daemon(self.machine).home
        home.chmod(0o755)
        pipe = lab.directory / "silent"
        os.mkfifo(pipe)

        def connect_as_unknown_user() -> None:
            become = ("setpriv", "--reuid", UNKNOWN_UID, "--regid", UNKNOWN_UID, "--clear-groups")
            for name in ("taskd.sock", "files.sock"):
                curl = ("curl", "--max-time", "1", "--unix-socket", home / name, "http://taskd/v1/files/")
                subprocess.run([*become, *curl], capture_output=True, check=False)

        run_or_skip("curl", "--version")
        for path in ("/etc/group", "/etc/passwd"):
            run_or_skip(*nsenter, "mount", "--no-mtab", "--bind", pipe, path)
        with repeating(connect_as_unknown_user, CONNECT_INTERVAL_S):
            yield
        run(*nsenter, "umount", "--no-mtab", "--lazy", "/etc/passwd", "/etc/group")
        with suppress(OSError):  # No lookup is blocked.
            os.close(os.open(pipe, os.O_WRONLY | os.O_NONBLOCK))
