"""A pytest plugin that runs each xdist worker in its own session.

Linux's autogroup scheduling shares the CPU equally between sessions, and every task has its own. If all workers and
their daemons shared one session, the tasks of one test would starve all other tests.
"""

import contextlib
import os
import signal
from typing import Any

import pytest


class WorkerSessions:
    def __init__(self) -> None:
        self._sessions: dict[str, int] = {}  # of unfinished workers, by gateway ID

    @pytest.hookimpl(optionalhook=True)
    def pytest_xdist_newgateway(self, gateway: Any) -> None:
        channel = gateway.remote_exec("import os; os.setsid(); channel.send(os.getpid())")
        self._sessions[gateway.id] = channel.receive()
        channel.waitclose()

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node: Any) -> None:
        self._sessions.pop(node.gateway.id, None)

    def pytest_keyboard_interrupt(self) -> None:
        """Forward Ctrl-C, which the terminal sends only within its own session."""
        for session in self._sessions.values():
            with contextlib.suppress(ProcessLookupError):
                os.killpg(session, signal.SIGINT)

    def pytest_unconfigure(self) -> None:
        """Stop the daemons of interrupted workers, which xdist kills after ten seconds of teardown."""
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(OSError):
                if os.getsid(pid) in self._sessions.values():
                    os.kill(pid, signal.SIGTERM)
