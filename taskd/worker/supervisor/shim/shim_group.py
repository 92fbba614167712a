"""Moves a shim out of its cgroup and back, so that the OOM killer can kill a large task whole (decision 0119).

After an OOM kill, the kernel waits only for the processes that it killed itself. If the shim had to kill the rest,
forked helpers would still hold their parent's pages while exiting, and the kernel would go on to kill other tasks.
`memory.oom.group` prevents that, but would also kill the shim while it is in the cgroup.
"""

import contextlib
import os

from taskd.worker.supervisor.cgroups import CgroupTree


class ShimGroup:
    """The cgroup that a shim's processes inherit.

    Create it while the shim is in that cgroup and before it drops privileges. Raises OSError.
    """

    def __init__(self, cgroups: CgroupTree) -> None:
        """Open the cgroup files while the shim still has the privileges, and turn `memory.oom.group` off."""
        shim_cgroup = cgroups.group_for_shim(os.getpid())
        self._inside_fd = shim_cgroup.open_for_joining()
        self._outside_fd = cgroups.shared_shim_group().open_for_joining()
        self._oom_group_fd = shim_cgroup.open_oom_group()
        os.write(self._oom_group_fd, b"0")  # An earlier shim with this PID may have died outside the cgroup.
        self._is_outside = False

    @property
    def fd_for_children(self) -> int | None:
        """The descriptor that a new process must use to join the cgroup, or None if it inherits the cgroup."""
        return self._inside_fd if self._is_outside else None

    def leave(self) -> None:
        """Move the shim out of the task's cgroup, and make the OOM killer kill that cgroup as a whole."""
        if self._is_outside:
            return
        # Before Linux 5.16, an unprivileged shim may be unable to move. It then kills the rest itself.
        with contextlib.suppress(OSError):
            os.write(self._outside_fd, b"0")
            self._is_outside = True
            os.write(self._oom_group_fd, b"1")

    def reenter(self) -> None:
        """Undo `leave`, so that the next attempt's processes inherit the cgroup. Raises OSError."""
        if self._is_outside:
            os.write(self._oom_group_fd, b"0")
            os.write(self._inside_fd, b"0")
            self._is_outside = False
