"""Reports the largest home directory of the pool users when their disk is low on space.

Only root can measure or empty these homes. What to delete is left to an administrator, because a home may hold a model
that took a day to download.
"""

from __future__ import annotations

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

SHORT_BYTES = 256 << 20  # By default, a scheduler on the same disk rejects tasks below this.
NOTABLE_BYTES = 16 << 20  # A smaller home is not worth emptying.
MEASURE_S_MAX = 20.0  # for all homes together
AGAIN_S = 30.0

_decode = msgspec.msgpack.Decoder(list[Problem]).decode


class LargestHome:
    """Measures the homes in a helper process, because they may contain millions of files."""

    def __init__(self, children: ChildProcesses, leases: Leases) -> None:
        self._children = children
        self._leases = leases
        self._last_problems: list[Problem] = []
        self._measure_at = 0.0  # monotonic

    def problems(self) -> list[Problem]:
        """Return the largest-home problem from the last measurement, or [] if the disk has enough space.

        Also starts the next measurement when it is due.
        """
        with contextlib.suppress(OSError):  # No user is leased, or the helper cannot be forked.
            if shutil.disk_usage(self._leases.directory).free >= SHORT_BYTES:
                self._last_problems = []
            elif time.monotonic() >= self._measure_at:
                self._start_helper()
        return self._last_problems

    def _start_helper(self) -> None:
        """Start measuring the homes in the background. Raises OSError."""

        def on_answer(answer: bytes) -> None:
            self._last_problems = _decode(answer) if answer else []
            self._measure_at = time.monotonic() + AGAIN_S

        self._children.ask_helper(lambda: msgspec.msgpack.encode(_measure(self._leases)), 2 * MEASURE_S_MAX, on_answer)
        self._measure_at = math.inf  # Prevent another measurement until this one finishes.


def _measure(leases: Leases) -> list[Problem]:
    """Measure all homes, and return a problem for the largest if it exceeds the free space and REPORTED_BYTES_MIN.

    Each home gets an equal share of the remaining time, so that a huge one cannot hide the others. Raises OSError.
    """
    lent = leases.all()
    deadline = time.monotonic() + MEASURE_S_MAX
    sizes = {}
    is_complete = True
    for index, user in enumerate(lent):
        until = time.monotonic() + (deadline - time.monotonic()) / (len(lent) - index)
        sizes[user] = 0
        for size_bytes in file_sizes(leases.home_of(user)):
            sizes[user] += size_bytes
            if time.monotonic() > until:
                is_complete = False
                break
    largest = max(sizes, key=sizes.__getitem__, default=None)
    if largest is None or sizes[largest] < max(NOTABLE_BYTES, shutil.disk_usage(leases.directory).free):
        return []
    owner = lent[largest].owner
    size = format_size(sizes[largest]) if is_complete else f"at least {format_size(sizes[largest])}"
    text = f"the task disk is nearly full, and the largest home found there belongs to {owner}: {size}"
    advice = f"to empty it, on that machine: sudo find {shlex.quote(leases.home_of(largest))} -xdev -mindepth 1 -delete"
    return [Problem("large_home", text, advice, owner=owner).bounded()]
