"""Graceful shutdown: waits for open calls, the other tasks' grace period, and their result uploads."""

import asyncio
import contextlib
import math
import os
import shutil
import subprocess
import time
from pathlib import Path

import msgspec

from taskd.client.arrays import short_id
from taskd.client.http1 import ResponseReader, encode_request
from taskd.core import events as ev
from taskd.core.tasks.spec import RESUME_GRACE_S
from taskd.daemon.logs import log
from taskd.daemon.sd_notify import SystemdReporter
from taskd.daemon.shell import Shell
from taskd.daemon.worker.runners import WorkerRunners
from taskd.errors import TaskdError
from taskd.protocol.messages import AttemptKey, AttemptProgress
from taskd.schema.cluster import Ready
from taskd.util.formats.limits import STOP_CALL_WAIT_S
from taskd.util.system import paths
from taskd.util.system.path_executor import PathExecutor

# Extra time after the grace period, the last call and the last delivery. After that, the process exits regardless.
STOP_MARGIN_S = 10.0
CHECK_S = 1.0
LOG_INTERVAL_S = 10.0
SYSTEMCTL_S_MAX = 5.0
TASKS_LISTED_MAX = 3
WORKER_POLL_S = 0.25
WORKER_SIGNAL_DELAY_S_MAX = 1.5  # between the signals that one `systemctl` command sends to the two daemons
WORKER_RESPONSE_S_MAX = 5.0


async def wait_for_local_worker(
    shell: Shell, socket: str, reporter: SystemdReporter, interrupted: asyncio.Event
) -> None:
    """Delay the stop of a scheduler while a separate worker daemon on its machine is stopping.

    `systemctl restart 'taskd@*'` may signal the scheduler first, but starts it again only after the worker has exited.
    The worker's calls, and all clients, would have no scheduler until then.
    """
    worker_socket = str(Path(socket).with_name(paths.ROLE_SOCKET_NAMES["worker"]))
    signal_expected_until = time.monotonic() + WORKER_SIGNAL_DELAY_S_MAX
    was_stopping = False
    while not (interrupted.is_set() or shell.exited.done()):
        may_be_signalled_later = time.monotonic() < signal_expected_until
        try:
            is_stopping = await _is_stopping(worker_socket)
        except TimeoutError:  # The worker is busy or hung.
            is_stopping = was_stopping
        except OSError, TaskdError, msgspec.DecodeError:  # It has exited, or there is none.
            return
        if not (is_stopping or may_be_signalled_later):
            return
        if is_stopping and not was_stopping:
            log("info", "waiting for the worker on this machine to stop", advice="a second signal ends the wait")
        was_stopping = is_stopping
        reporter.stopping(2 * STOP_MARGIN_S, "waiting for the worker on this machine")
        await asyncio.sleep(WORKER_POLL_S)


async def _is_stopping(socket: str) -> bool:
    async with asyncio.timeout(WORKER_RESPONSE_S_MAX):
        reader, writer = await asyncio.open_unix_connection(socket)
        with contextlib.closing(writer):
            writer.write(encode_request("GET", "/readyz"))
            response = ResponseReader()
            body = b""
            while not response.is_complete:
                body += b"".join(response.feed(await reader.read(4096)))
    return msgspec.json.decode(body, type=Ready).is_stopping


async def wait_until_stopped(
    shell: Shell, runners: WorkerRunners | None, reporter: SystemdReporter, grace_s: float, longest_grace_s: float
) -> bool:
    """Wait for a stopping node to exit, and report the progress. Return False on timeout.

    `grace_s` is the worker's grace period, and `longest_grace_s` is the longest of its tasks, which `resume` can
    extend. The deadline is extended while the worker waits for calls, and while tasks are delivering files and the
    supervisor, which limits each delivery, is responsive. If the whole machine is shutting down, tasks other than calls
    are cut short at `force_stop_at`, so that no user can delay a shutdown indefinitely.
    """
    worker = shell.node.worker
    started_at = time.monotonic()
    force_stop_at = started_at + max(grace_s, min(longest_grace_s, RESUME_GRACE_S))
    grace_ends_at = started_at + longest_grace_s
    calls_end_at = started_at + max(grace_s, STOP_CALL_WAIT_S)
    deadline = grace_ends_at + STOP_MARGIN_S
    next_log_at = 0.0
    is_worker_stopping = worker is not None
    systemctl = PathExecutor("a directory in PATH", "systemd cannot be queried")
    while not shell.exited.done():
        now = time.monotonic()
        call_count = worker.open_call_count if worker is not None and now < calls_end_at else 0
        call_wait_s = math.ceil(calls_end_at - now)
        deliveries = worker.awaited_deliveries() if worker is not None else {}
        is_delivering = bool(deliveries) and runners is not None and runners.supervisor.problem() is None
        if call_count or is_delivering:
            deadline = max(deadline, now + STOP_MARGIN_S)
        if is_worker_stopping and worker is not None and worker.has_stopped:
            is_worker_stopping = False
            deadline = max(deadline, now + STOP_MARGIN_S)  # A scheduler in this process starts its handover only now.
        if now >= deadline:
            return False
        progress = f"waiting up to {call_wait_s} s for open calls: {call_count}" if call_count else ""
        reporter.stopping(deadline - now + STOP_MARGIN_S, progress)
        if (call_count or is_delivering) and now >= next_log_at:
            next_log_at = now + LOG_INTERVAL_S
            _log_progress(call_count, call_wait_s, deliveries if is_delivering else {})
        is_waiting_for_tasks = deliveries or now < grace_ends_at
        if now >= force_stop_at and is_waiting_for_tasks and await _is_shutdown_confirmed(systemctl):
            shell.post_event(ev.StopForced("the machine was shut down", spares_calls=True))
        await asyncio.wait([shell.exited], timeout=CHECK_S)
    return True


def _log_progress(call_count: int, call_wait_s: int, deliveries: dict[AttemptKey, AttemptProgress]) -> None:
    if call_count:
        advice = "a second signal interrupts them"
        log("info", "waiting for running calls", calls=call_count, seconds=call_wait_s, advice=advice)
    if deliveries:
        log("info", "waiting for the files of tasks", tasks=len(deliveries), progress=_describe_deliveries(deliveries))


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
