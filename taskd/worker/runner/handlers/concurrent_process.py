"""A handler process for async handlers with a `concurrency`. Each call is a task on one event loop.

The pool sends only as many calls as may run concurrently, so each call starts immediately. A process has only one
stdout and stderr, so calls have no separate output: the pool forwards all of it to the worker's log (worker_log.py).
"""

import asyncio
import contextlib
import logging
import os
import resource
import time
from collections.abc import Callable
from typing import Any, NoReturn

from taskd.client.handler.declaration import Handler, pop_progress_reports, set_current, set_secrets
from taskd.core.tasks.spec import SHARED_PROCESS_FAILED, Outcome, Report, error_info
from taskd.core.tasks.spec import encode as encode_report
from taskd.protocol.messages import AttemptProgress
from taskd.util.formats.limits import CONCURRENCY_MAX
from taskd.util.ipc.frames import encode_frame
from taskd.worker.runner.handlers.call_reader import CallReader
from taskd.worker.runner.handlers.calls import new_asyncio_runner
from taskd.worker.runner.handlers.forks import ForkGuard
from taskd.worker.runner.handlers.hooks import await_handler, entered_hooks
from taskd.worker.runner.handlers.loading import describe_handlers, load_application
from taskd.worker.runner.handlers.messages import (
    PACKET_BYTES_MAX,
    Call,
    Control,
    Done,
    ProgressReported,
    Ready,
    RecycleRequested,
    Setup,
    Terminate,
    decode_to_process,
    encode,
)
from taskd.worker.runner.handlers.outcomes import (
    Terminated,
    UnusableResult,
    describe_failure,
    is_exit_request,
    result_json,
)
from taskd.worker.runner.handlers.pool_connection import PoolConnection
from taskd.worker.runner.handlers.shared_memory import SharedPage
from taskd.worker.runner.handlers.streams import StandardStreams
from taskd.worker.runner.handlers.task_log import TaskLog

REPORT_INTERVAL_S = 0.25  # How often running calls report progress.
BLOCKED_THRESHOLD_S = 1.0  # An event loop that has not run for this long counts as blocked.


class RunningCall:
    """The state of one call, from arrival to completion."""

    def __init__(self, call: Call) -> None:
        self.call = call
        self.task: asyncio.Task[None] | None = None  # None until the call has started
        self.is_terminated = False
        self.was_blocked = False  # The event loop was blocked, by any call, while this one was running.


def serve_concurrently(pool: PoolConnection, page: SharedPage, setup: Setup) -> None:
    """Serve until the pool closes the stream and all calls have finished."""
    # Each call may hold its inputs open, which must not count against the application's descriptor budget.
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft_limit + CONCURRENCY_MAX, hard_limit), hard_limit))
    fork_guard = ForkGuard(pool)
    handlers, problems = load_application(setup, page.set_loading_step)
    page.set_loading_step("")
    streams = StandardStreams()
    streams.flush()
    pool.send_results(
        encode_frame(encode(Ready(describe_handlers(handlers), tuple(problems), os.getpid(), bool(problems))))
    )
    with new_asyncio_runner() as runner:
        loop = runner.get_loop()
        process = ConcurrentProcess(pool, page, handlers, setup, fork_guard, streams)
        serve_task = loop.create_task(process.serve())
        while not serve_task.done():
            try:
                with fork_guard:
                    loop.run_until_complete(serve_task)
            except (SystemExit, KeyboardInterrupt) as error:
                # If a call's asyncio task raises one of these, the loop stops. Only that call should fail.
                process.is_exiting |= is_exit_request(error)
            except (RuntimeError, asyncio.CancelledError) as error:  # A call stopped the loop or cancelled us.
                _crash(error)


class ConcurrentProcess:
    """Runs the concurrent calls of one handler process."""

    def __init__(
        self,
        pool: PoolConnection,
        page: SharedPage,
        handlers: dict[str, Handler],
        setup: Setup,
        fork_guard: ForkGuard,
        streams: StandardStreams,
    ) -> None:
        self.is_exiting = False  # Set after SystemExit: running calls finish, but no new call starts.
        self._pool = pool
        self._fork_guard = fork_guard
        self._page = page
        self._handlers = handlers
        self._reader = CallReader(pool.stream)
        self._running: dict[int, RunningCall] = {}
        self._serve_task: asyncio.Task[None] | None = None
        self._has_abandoned_work = False
        self._last_number = 0
        self._terminated_early: set[int] = set()  # calls that were terminated before they arrived
        self._log = TaskLog(self._send_notice, is_shared=True)
        self._is_closed = asyncio.Event()
        self._has_calls = asyncio.Event()
        self._streams = streams
        self._loop_ran_at = time.monotonic()  # when the event loop was last seen to run
        # 0 means no limit. Otherwise allow at least twice the memory that the loaded application already uses.
        self._memory_bytes_max = setup.memory_bytes_max and max(setup.memory_bytes_max, 2 * _memory_bytes())

    async def serve(self) -> None:
        """Run calls as they arrive, until the pool closes the stream and all calls have finished."""
        loop = asyncio.get_running_loop()
        self._serve_task = asyncio.current_task()
        _watch_executors(loop, self._on_executor_done)
        logging.getLogger().addHandler(self._log)
        reporter = asyncio.create_task(self._report_periodically())
        async with asyncio.TaskGroup() as calls:
            loop.add_reader(self._pool.stream.fileno(), self._read_calls, calls)
            loop.add_reader(self._pool.control.fileno(), self._read_control)
            await self._is_closed.wait()
        reporter.cancel()

    def _read_calls(self, calls: asyncio.TaskGroup) -> None:
        """Read new calls from the pool, and start an asyncio task for each in the group `calls`."""
        received = self._reader.read()
        if received is None:
            asyncio.get_running_loop().remove_reader(self._pool.stream.fileno())
            self._is_closed.set()
        self._detect_blocked_loop()
        for call in received or ():
            running = self._running[call.number] = RunningCall(call)
            running.is_terminated = call.number in self._terminated_early
            self._terminated_early.discard(call.number)
            self._last_number = call.number
            self._page.set_current_call(call.number, time.time(), stdout_from=0, stderr_from=0)
            calls.create_task(self._run_call(running)).add_done_callback(_exit_if_failed)
            self._has_calls.set()

    def _read_control(self) -> None:
        """Read one control message and cancel the call that it specifies. The message may arrive before the call."""
        packet = self._pool.control.recv(PACKET_BYTES_MAX)
        if not packet:
            os._exit(0)  # The pool is gone.
        self._detect_blocked_loop()
        message = decode_to_process.decode(packet)
        if not isinstance(message, Terminate):
            return  # Calls are never queued here, so there is nothing to recall.
        if message.number > self._last_number:
            self._terminated_early.add(message.number)
        elif (running := self._running.get(message.number)) is not None and not running.is_terminated:
            running.is_terminated = True
            if running.task is not None:
                running.task.cancel()

    async def _run_call(self, running: RunningCall) -> None:
        """Run one call and send its outcome to the pool."""
        call = running.call
        if self.is_exiting:  # The pool sent this call before it learned of the exit. It will rerun elsewhere.
            self._send_outcome(call, Outcome.PREEMPTED, Report(), started_utc=0.0)
            return
        handler = self._handlers.get(call.type)  # A reload may have just removed it.
        running.task = asyncio.current_task()
        set_current(call.current)
        set_secrets(call.secrets)
        started_utc = time.time()
        try:
            outcome, report = Outcome.OK, Report(result=result_json(await self._call(handler, running)))
        except BaseException as error:  # SystemExit and KeyboardInterrupt also fail only this call.
            self.is_exiting |= is_exit_request(error)
            if self._serve_task is not None and self._serve_task.cancelling():  # A call cancelled all asyncio tasks.
                _crash(error)
            # Reuse `error`, which is deleted after this block. Any other name would keep the call's frames alive.
            if running.is_terminated:
                error = Terminated().with_traceback(error.__traceback__)
            outcome, report = describe_failure(error, handler)
            self._detect_blocked_loop()
            if running.is_terminated and running.was_blocked:
                # Another call may have used up this call's time. Only an attempt in a dedicated process can tell.
                message = "the process that this call shared with other calls was blocked"
                outcome, report = Outcome.LOST, Report(error=error_info(SHARED_PROCESS_FAILED, message))
            self._log.report_failure(report)
        self._send_outcome(call, outcome, report, started_utc)

    def _send_outcome(self, call: Call, outcome: Outcome, report: Report, started_utc: float) -> None:
        """Report a finished call to the worker's handler pool, along with whether this process must exit."""
        del self._running[call.number]
        self._flush_streams()
        must_exit = self.is_exiting or self._has_abandoned_work
        done = Done(call.number, outcome, started_utc, time.time(), encode_report(report), must_exit)
        self._pool.send_results(encode_frame(encode([done])))

    async def _call(self, handler: Handler | None, running: RunningCall) -> Any:
        """Await the handler with the call's params, inside the hooks. Raises Terminated if the call was stopped."""
        if handler is None:
            raise UnusableResult("NoHandler", f"this process has no handler for {running.call.type!r}")
        if running.is_terminated:
            raise Terminated
        with entered_hooks(), self._fork_guard:
            arguments, keywords = handler.parameters.bind(running.call.params)
            value = await await_handler(handler.function(*arguments, **keywords))
        if running.is_terminated:  # The handler swallowed the cancellation, but its work is incomplete.
            raise Terminated
        return value

    async def _report_periodically(self) -> None:
        """While calls are running, report their progress, and request replacement if the memory limit is exceeded."""
        while await self._has_calls.wait():
            await asyncio.sleep(REPORT_INTERVAL_S)
            self._detect_blocked_loop()
            for fence, report in pop_progress_reports():
                self._send_notice(ProgressReported(fence, AttemptProgress(*report).bounded()))
            if self._memory_bytes_max and _memory_bytes() > self._memory_bytes_max:
                self._memory_bytes_max = 0  # Ask only once.
                self._send_notice(RecycleRequested(is_urgent=False))
            if not self._running:
                self._has_calls.clear()

    def _on_executor_done(self, future: asyncio.Future[Any]) -> None:
        """Mark this process for replacement if a call was cancelled while waiting for `run_in_executor`.

        The thread itself cannot be cancelled and may occupy the executor forever.
        """
        self._has_abandoned_work |= future.cancelled()

    def _detect_blocked_loop(self) -> None:
        """Mark all running calls as `was_blocked` if the event loop stalled.

        If such a call times out, it counts as lost, because another call may have used up its time. While calls are
        running, this is called at least every REPORT_INTERVAL_S, so a much longer gap means a stall.
        """
        now = time.monotonic()
        if now - self._loop_ran_at > BLOCKED_THRESHOLD_S:
            for running in self._running.values():
                running.was_blocked = True
        self._loop_ran_at = now

    def _flush_streams(self) -> None:
        """Flush stdout and stderr. If a call has closed one of them, ask the pool to replace this process."""
        was_closed = self._streams.are_closed
        self._streams.flush()
        if self._streams.are_closed and not was_closed:
            self._send_notice(RecycleRequested(is_urgent=False))

    def _send_notice(self, message: Control) -> None:
        with contextlib.suppress(OSError):  # The pool is gone, which `_read_control` notices.
            self._pool.send_notice(message)


def _watch_executors(loop: asyncio.AbstractEventLoop, on_done: Callable[[asyncio.Future[Any]], None]) -> None:
    """Patch `loop.run_in_executor`, on which `asyncio.to_thread` is built, to call `on_done` with each future.

    This detects a call that is cancelled while waiting for a thread. The thread keeps running, so the process must be
    replaced.
    """
    run_in_executor = loop.run_in_executor

    def watched(executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        future = run_in_executor(executor, func, *args)
        future.add_done_callback(on_done)
        return future

    loop.run_in_executor = watched  # type: ignore[method-assign, assignment]


def _exit_if_failed(call_task: asyncio.Task[None]) -> None:
    """Exit the process if a call failed to report its outcome."""
    if not call_task.cancelled() and (error := call_task.exception()) is not None:
        _crash(error)


def _crash(error: BaseException) -> NoReturn:
    """Exit immediately. The calls are then lost and rerun, whereas cancelling them would make them fail."""
    with contextlib.suppress(OSError):
        os.write(2, f"{error!r}\n".encode(errors="backslashreplace"))
    os._exit(1)


def _memory_bytes() -> int:
    """Return this process's resident memory."""
    with open("/proc/self/statm", "rb") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")
