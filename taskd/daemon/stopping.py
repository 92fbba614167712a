"""Graceful shutdown: waits for the tasks' grace period, and then for their result uploads."""

import asyncio
import os
import shutil
import subprocess
import time

from taskd.client.arrays import short_id
from taskd.core import events as ev
from taskd.core.tasks.spec import RESUME_GRACE_S
from taskd.daemon.logs import log
from taskd.daemon.sd_notify import SystemdReporter
from taskd.daemon.shell import Shell
from taskd.daemon.worker.runners import WorkerRunners
from taskd.protocol.messages import AttemptKey, AttemptProgress
from taskd.util.system.path_executor import PathExecutor

# Extra time after the grace period and the last delivery. After that, the process exits regardless.
STOP_MARGIN_S = 10.0
CHECK_S = 1.0
LOG_INTERVAL_S = 10.0
SYSTEMCTL_S_MAX = 5.0
TASKS_LISTED_MAX = 3


async def wait_until_stopped(
    shell: Shell, runners: WorkerRunners | None, reporter: SystemdReporter, grace_s: float, longest_grace_s: float
) -> bool:
    """Wait for a stopping node to exit. Return False on timeout.

    `grace_s` is the worker's grace period, and `longest_grace_s` is the longest of its tasks, which `resume` can
    extend. The deadline is extended while tasks are delivering files and the supervisor, which limits each delivery, is
    responsive. If the whole machine is shutting down, tasks are cut short at `force_stop_at`, so that no user can delay
    a shutdown.
    """
    reporter.stopping(longest_grace_s + 2 * STOP_MARGIN_S)
    force_stop_at = time.monotonic() + max(grace_s, min(longest_grace_s, RESUME_GRACE_S))
    grace_ends_at = time.monotonic() + longest_grace_s
    deadline = grace_ends_at + STOP_MARGIN_S
    next_log_at = 0.0
    systemctl = PathExecutor("a directory in PATH", "systemd cannot be queried")
    while not shell.exited.done():
        now = time.monotonic()
        if now >= deadline:
            return False
        deliveries = shell.node.worker.awaited_deliveries() if shell.node.worker is not None else {}
        if deliveries and runners is not None and runners.supervisor.problem() is None:
            deadline = max(deadline, now + STOP_MARGIN_S)
            reporter.stopping(deadline - now + STOP_MARGIN_S)
            if now >= next_log_at:
                next_log_at = now + LOG_INTERVAL_S
                log(
                    "info",
                    "waiting for the files of tasks",
                    tasks=len(deliveries),
                    progress=_describe_deliveries(deliveries),
                )
        is_waiting_for_tasks = deliveries or now < grace_ends_at
        if now >= force_stop_at and is_waiting_for_tasks and await _is_shutdown_confirmed(systemctl):
            shell.post_event(ev.StopForced("the machine was shut down"))
        await asyncio.wait([shell.exited], timeout=CHECK_S)
    return True


async def _is_shutdown_confirmed(systemctl: PathExecutor) -> bool:
    """Whether systemd confirms that the whole machine is shutting down, so tasks cannot be waited for.

    False if the query fails or times out.
    """
    try:
        return await asyncio.wait_for(systemctl.run(is_machine_shutting_down), SYSTEMCTL_S_MAX)
    except OSError:  # This includes the timeout.
        return False


def is_machine_shutting_down() -> bool:
    """Query systemd, which sends the same signal for a shutdown as for `systemctl stop`. False on failure."""
    # Popen would search PATH after its fork, and can block all threads if a disk hangs there.
    if (program := shutil.which("systemctl")) is None:
        return False
    try:
        result = subprocess.run(
            [program, "is-system-running"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            env={"PATH": os.environ.get("PATH", os.defpath)},  # systemctl would write to NOTIFY_SOCKET.
            timeout=SYSTEMCTL_S_MAX,
            check=False,
        )
    except OSError, subprocess.TimeoutExpired:
        return False
    return result.stdout.strip() == b"stopping"


def _describe_deliveries(deliveries: dict[AttemptKey, AttemptProgress]) -> str:
    """Format the progress of the first few deliveries for the log."""
    listed = list(deliveries.items())[:TASKS_LISTED_MAX]
    return "; ".join(f"task {short_id(key.task_text)}: {progress.line}" for key, progress in listed)
