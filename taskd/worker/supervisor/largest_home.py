"""Reports the largest home directory of the pool users when their disk is low on space.

Only root can measure or empty these homes. What to delete is left to an administrator, because a home may hold a model
that took a day to download.
"""

import contextlib
import math
import shlex
import shutil
import time

import msgspec

from taskd.util.formats.problem import Problem
from taskd.util.formats.sizes import format_size
from taskd.util.system.user_pool import Leases
from taskd.worker.supervisor.children import ChildProcesses
from taskd.worker.supervisor.disk_guard import file_sizes

LOW_SPACE_BYTES = 256 << 20  # By default, a scheduler on the same disk rejects tasks below this.
REPORTED_BYTES_MIN = 16 << 20  # A smaller home is not worth emptying.
MEASURE_S_MAX = 20.0  # for all homes together
MEASURE_INTERVAL_S = 30.0

_decode = msgspec.msgpack.Decoder(list[Problem]).decode


class LargestHomeCheck:
    """Measures the homes in a helper process, because they may contain millions of files."""

    def __init__(self, children: ChildProcesses, leases: Leases) -> None:
        self._children = children
        self._leases = leases
        self._last_problems: list[Problem] = []
        self._next_measure_at = 0.0  # monotonic

    def problems(self) -> list[Problem]:
        """Return a problem naming the largest home directory of the task users, or [] if the disk has enough space.

        The result is from the last background measurement. This also starts the next one when it is due.
        """
        with contextlib.suppress(OSError):  # No user is leased, or the helper cannot be forked.
            if shutil.disk_usage(self._leases.directory).free >= LOW_SPACE_BYTES:
                self._last_problems = []
            elif time.monotonic() >= self._next_measure_at:
                self._start_helper()
        return self._last_problems

    def _start_helper(self) -> None:
        """Start measuring the pool users' home directories in a helper process. Raises OSError."""

        def on_result(result: bytes) -> None:
            self._last_problems = _decode(result) if result else []
            self._next_measure_at = time.monotonic() + MEASURE_INTERVAL_S

        self._children.query_helper(
            lambda: msgspec.msgpack.encode(_measure_homes(self._leases)), 2 * MEASURE_S_MAX, on_result
        )
        self._next_measure_at = math.inf  # Prevent another measurement until this one finishes.


def _measure_homes(leases: Leases) -> list[Problem]:
    """Measure the pool users' home directories, and return a problem if the largest is filling the disk.

    It is reported if it exceeds both the free space and REPORTED_BYTES_MIN. Each home gets an equal share of the
    remaining time, so that a huge one cannot hide the others. Raises OSError.
    """
    leased = leases.all()
    deadline = time.monotonic() + MEASURE_S_MAX
    sizes = {}
    is_complete = True
    for index, user in enumerate(leased):
        home_deadline = time.monotonic() + (deadline - time.monotonic()) / (len(leased) - index)
        sizes[user] = 0
        for size_bytes in file_sizes(leases.home_directory(user)):
            sizes[user] += size_bytes
            if time.monotonic() > home_deadline:
                is_complete = False
                break
    largest = max(sizes, key=sizes.__getitem__, default=None)
    if largest is None or sizes[largest] < max(REPORTED_BYTES_MIN, shutil.disk_usage(leases.directory).free):
        return []
    owner = leased[largest].owner
    size = format_size(sizes[largest]) if is_complete else f"at least {format_size(sizes[largest])}"
    text = f"the task disk is nearly full, and the largest home found there belongs to {owner}: {size}"
    advice = (
        f"to empty it, on that machine: sudo find {shlex.quote(leases.home_directory(largest))} -xdev -mindepth 1 "
        "-delete"
    )
    return [Problem("large_home", text, advice, owner=owner).truncated()]
