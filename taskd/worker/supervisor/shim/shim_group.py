"""Moves a shim out of its control group and back, so that the kernel can kill a large task whole (decision 0119).

After a kill for lack of memory, the kernel waits only for the processes that it has killed itself. If the shim had to
kill the rest, forked helpers would still hold their parent's pages while they exit, and the kernel would go on to kill
other tasks. `memory.oom.group` prevents that, but would also kill the shim as long as it is in the group.
"""

from __future__ import annotations

import contextlib
import os

from taskd.worker.supervisor.cgroups import Cgroups


class ShimGroup:
    """The control group that a shim's processes inherit. Make it while the shim still has its rights, and is in that
    group. Raises OSError."""

    def __init__(self, cgroups: Cgroups) -> None:
        own_group = cgroups.of_shim(os.getpid())
        self._inside_fd = own_group.open_for_joining()
        self._outside_fd = cgroups.outside_shims().open_for_joining()
        self._oom_group_fd = own_group.open_oom_group()
        os.write(self._oom_group_fd, b"0")  # An earlier shim with this pid may have died outside.
        self._is_outside = False

    @property
    def fd_for_children(self) -> int | None:
        """The descriptor with which a new process has to join the group. None: it inherits the group."""
        return self._inside_fd if self._is_outside else None

    def leave(self) -> None:
        """Leave the group to the task's processes, which the kernel then kills together."""
        if self._is_outside:
            return
        # Before Linux 5.16, a shim that has given up its rights may be unable to move. It then kills the rest itself.
        with contextlib.suppress(OSError):
            os.write(self._outside_fd, b"0")
            self._is_outside = True
            os.write(self._oom_group_fd, b"1")

    def reenter(self) -> None:
        """Undo `leave`, so that the next attempt inherits the group. Raises OSError."""
        if self._is_outside:
            os.write(self._oom_group_fd, b"0")
            os.write(self._inside_fd, b"0")
            self._is_outside = False
