"""A pytest plugin that prints the CPU time of each test file, largest first.

It counts the test process, its children, and the descendants that they have waited for. Unlike wall time, CPU time is
the same on an idle and a busy machine.
"""

import contextlib
import os
import resource
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

SHOWN_S = 1.0  # Files that use less are combined into one line.
OUTPUT = "cpu_s"
COLLECTION = "collection"


def used_s() -> float:
    """Return the CPU seconds used so far by this process and its children."""
    usages = [resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN)]
    return sum(one.ru_utime + one.ru_stime for one in usages) + sum(_used_by_running_s())


def _used_by_running_s() -> Iterator[float]:
    """Yield the CPU seconds of each running child, such as the fork server for test daemons."""
    for children in Path("/proc/self/task").glob("*/children"):
        with contextlib.suppress(OSError):  # A thread or a child just exited.
            for pid in children.read_text().split():
                # Field 3 follows the name, which may contain anything. Fields 14 to 17 are times in clock ticks.
                fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
                yield sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")


class CpuTable:
    """The plugin. With pytest-xdist, each worker counts and the controller prints the totals."""

    def __init__(self) -> None:
        self._used_s: Counter[str] = Counter()

    @pytest.hookimpl(trylast=True)
    def pytest_collection_finish(self) -> None:
        self._used_s[COLLECTION] += used_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        before_s = used_s()
        try:
            return (yield)
        finally:
            self._used_s[item.nodeid.partition("::")[0]] += used_s() - before_s

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if (output := getattr(session.config, "workeroutput", None)) is not None:
            output[OUTPUT] = dict(self._used_s)

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        self._used_s.update(getattr(node, "workeroutput", {}).get(OUTPUT, {}))

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        rows = [(used, name) for name, used in self._used_s.most_common() if used >= SHOWN_S]
        rest = self._used_s.total() - sum(used for used, _ in rows)
        terminalreporter.write_sep("=", f"{self._used_s.total():.0f} CPU seconds")
        for used, name in [*rows, (rest, "all others")]:
            terminalreporter.write_line(f"{used:7.1f} {name}")
