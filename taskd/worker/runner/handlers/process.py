"""A handler process: reads calls, runs them sequentially, and sends the results in batches.

The main thread reads the stream and runs the calls, because signals and many libraries require the main thread. A
second thread, the watcher, serves the control socket while a call is running, sends results that a slow call would
delay, and limits the output size. The watcher sleeps while the process is idle.

Results are sent when no calls remain, FLUSH_INTERVAL_S after the previous batch, before any call whose type is not
known to be short, and otherwise by the watcher. Until then they are safe in the shared page (shared_memory.py).
"""

import contextlib
import faulthandler
import logging
import os
import select
import signal
import threading
import time
from collections import deque
from types import FrameType
from typing import NoReturn

from taskd.client.handler.declaration import LoadFailure, pop_progress_reports, progress_reports
from taskd.protocol.messages import AttemptProgress
from taskd.util.ipc.frames import READ_BYTES, encode_frame, pop_frames
from taskd.util.system import linux
from taskd.worker.runner.handlers.call_reader import CallReader
from taskd.worker.runner.handlers.calls import CallRunner
from taskd.worker.runner.handlers.forks import ForkGuard
from taskd.worker.runner.handlers.loading import describe_handlers, load_application
from taskd.worker.runner.handlers.messages import (
    PACKET_BYTES_MAX,
    Call,
    CallsReturned,
    Control,
    Done,
    Logged,
    ProgressReported,
    Ready,
    RecallCalls,
    RecycleRequested,
    Setup,
    decode_setup,
    decode_to_process,
    encode,
)
from taskd.worker.runner.handlers.outcomes import Terminated
from taskd.worker.runner.handlers.pool_connection import PoolConnection
from taskd.worker.runner.handlers.shared_memory import SharedPage
from taskd.worker.runner.handlers.task_log import TaskLog
from taskd.worker.runner.output.memory_capture import MemoryCapture

FLUSH_INTERVAL_S = 0.002  # Waking the daemon costs as much as ten short calls, so results are batched.
SHORT_CALL_S = 0.0005  # Pending results are sent before any call whose type usually takes longer than this.
DEFAULT_ESTIMATE_S = 0.01  # The assumed duration of a call whose type has not run yet.
TICK_S = 0.003  # The watcher's interval. A call that runs for a whole tick counts as slow.
IDLE_TICKS_BEFORE_SLEEP = 30  # The watcher sleeps after this many idle ticks.
OUTPUT_CHECK_TICKS = 30  # Ticks between checks of a call's output size.
PROGRESS_TICKS = 330  # Ticks between progress reports: about one second.
WAKE_TICKS = 30  # Ticks between attempts to wake a main thread that has not handled SIGTERM yet.
TERMINATE_TRIES = 5  # The watcher waits this many ticks for a call that is about to start.
MEMORY_CHECK_S = 0.1  # Interval between memory checks.
SHUTDOWN_TIMEOUT_S = 2  # Time for atexit hooks and non-daemon threads when the process exits on its own.
_STATM = "/proc/self/statm"


class HandlerProcess:
    """The main loop and watcher thread of a sequential handler process."""

    def __init__(self, pool: PoolConnection, page: SharedPage) -> None:
        self._started_at = time.monotonic()
        self._pool = pool
        self._page = page
        self._calls: deque[Call] = deque()  # not yet started
        # The main thread adds calls and the watcher removes calls under this lock. `popleft` needs no lock.
        self._calls_lock = threading.Lock()
        self._last_read_number = 0
        self._recalled_up_to = 0  # Calls up to this number, including unread ones, were returned to the pool.
        self._dropped_numbers: set[int] = set()  # Calls that were terminated before they were read.
        self._results_lock = threading.Lock()
        self._flushed_utc = 0.0
        self._estimated_call_s: dict[str, float] = {}  # How long calls take, by type.
        self._is_busy = False
        self._is_watcher_asleep = False
        self._wake_watcher_fd = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
        self._fork_guard = ForkGuard(pool)
        self._is_exiting = False  # If set, the last result is not sent; the pool reads it from the shared page.
        self._term_target = 0  # The number of the call that SIGTERM is meant for.
        self._term_grace_s = 0.0  # That call's grace period.

    def run(self, setup: Setup) -> None:
        """Run the pool's calls in order until it closes the stream.

        Raises SystemExit if this process has to be replaced.
        """
        self._prepare(setup)
        threading.Thread(target=self._watch, name="taskd-watcher", daemon=True).start()
        signal.signal(signal.SIGTERM, self._on_term)
        signal.signal(signal.SIGURG, lambda *_: None)  # See `_wake_main_thread`.
        # `read` returns None at the end of the stream, and an empty list while a frame is incomplete.
        for calls in filter(None, iter(CallReader(self._pool.stream).read, None)):
            self._enqueue(calls)
            self._is_busy = True
            if self._is_watcher_asleep:
                self._is_watcher_asleep = False
                os.eventfd_write(self._wake_watcher_fd, 1)
            self._run_calls()
            self._is_busy = False
            self._flush(time.time())
        self._call_runner.close()

    def _prepare(self, setup: Setup) -> None:
        """Load the application, compute when this process should be replaced, and send Ready to the pool."""
        loaded, problems = load_application(setup, self._page.set_loading_step)
        has_failed_steps = bool(problems)
        self._output_capture = MemoryCapture()
        log = TaskLog(self._send_record)
        logging.getLogger().addHandler(log)
        self._call_runner = CallRunner(loaded, problems, self._output_capture, log, self._fork_guard)
        self._output_capture.take()  # Discard output printed during import, which belongs to no call.
        startup_s = time.monotonic() - self._started_at
        self._calls_run = 0
        self._calls_max = setup.calls_max
        self._recyclable_at = self._started_at + startup_s / setup.start_share_max
        self._statm_fd = os.open(_STATM, os.O_RDONLY | os.O_CLOEXEC)
        self._page_bytes = os.sysconf("SC_PAGE_SIZE")
        self._recycling_checked_utc = 0.0
        self._wants_recycling = False
        self._is_recycling_urgent = False
        self._loaded_bytes = self._private_bytes()
        self._memory_bytes_max = setup.memory_bytes_max
        if setup.memory_bytes_max and (memory_bytes := self._memory_bytes()) >= setup.memory_bytes_max:
            self._memory_bytes_max = 2 * memory_bytes
            text = (
                f"handler processes use {memory_bytes} bytes after loading their modules, and the "
                f"limit is {setup.memory_bytes_max}"
            )
            problems.append(
                LoadFailure(text, "handler processes will be replaced when their initial memory use doubles")
            )
        self._page.set_loading_step("")
        ready = Ready(describe_handlers(loaded), tuple(problems), os.getpid(), has_failed_steps)
        self._pool.send_results(encode_frame(encode(ready)))

    # -- Calls ---------------------------------------------------------------------------------------------------------

    def _enqueue(self, calls: list[Call]) -> None:
        """Queue newly read calls, except those that the pool recalled or terminated while they were in transit."""
        with self._calls_lock:
            self._last_read_number = calls[-1].number
            if self._dropped_numbers or calls[0].number <= self._recalled_up_to:
                calls = [
                    call
                    for call in calls
                    if call.number > self._recalled_up_to and call.number not in self._dropped_numbers
                ]
                self._dropped_numbers = {number for number in self._dropped_numbers if number > self._last_read_number}
            self._calls.extend(calls)

    def _run_calls(self) -> None:
        """Run all queued calls. Results are sent in batches: before a slow call, and every FLUSH_INTERVAL_S."""
        next_call = self._calls.popleft
        page = self._page
        capture = self._output_capture
        run_call = self._call_runner.run
        estimates_s = self._estimated_call_s
        ended_utc = time.time()
        while True:
            try:
                call = next_call()
            except IndexError:
                return
            if call.memory_bytes and self._has_outgrown_limit(call.memory_bytes):
                self._exit_for_replacement()  # The pool moves the call to another process.
            expected_s = estimates_s.get(call.type, DEFAULT_ESTIMATE_S)
            if expected_s > SHORT_CALL_S and page.has_results:
                self._flush(ended_utc)

            started_utc = time.time()
            page.set_current_call(call.number, started_utc, capture.stdout_start, capture.stderr_start)
            with self._fork_guard:  # Hooks can fork too.
                outcome, report = run_call(call)
            ended_utc = time.time()
            duration_s = ended_utc - started_utc
            # The estimate rises immediately and decays slowly, so that results rarely wait behind a long call.
            estimates_s[call.type] = duration_s if duration_s > expected_s else expected_s * 0.8 + duration_s * 0.2

            done = encode(Done(call.number, outcome, started_utc, ended_utc, report))
            if self._call_runner.must_exit:
                self._exit_for_replacement(done)
            self._store_result(done)
            self._calls_run += 1
            if progress_reports:
                progress_reports.clear()
            if ended_utc - self._flushed_utc > FLUSH_INTERVAL_S or ended_utc < self._flushed_utc:
                self._flush(ended_utc)

    def _exit_for_replacement(self, last_result: bytes = b"") -> NoReturn:
        """Ask the pool to replace this process, and exit, because it is unfit to run further handler calls.

        Either it has outgrown the next call's memory limit, or the last call was interrupted, raised SystemExit, left
        something running or closed a stream. `last_result` is that last call's result. It goes into shared memory,
        which the pool reads only after this process and its descendants have died, so the call is not reported as
        finished while any of them still runs.
        """
        with self._results_lock:
            if self._page.has_results:
                self._send_results()
            self._is_exiting = True
            if last_result:
                self._page.add_result(last_result)
        self._send_notice(RecycleRequested(is_urgent=True))
        self._call_runner.processes.terminate()
        raise SystemExit(0)

    def _has_outgrown_limit(self, limit_bytes: int) -> bool:
        """Whether earlier calls have pushed this process over the next call's memory limit.

        False if a fresh process would exceed the limit too, because a replacement would not help then.
        """
        return self._calls_run > 0 and self._loaded_bytes <= limit_bytes < self._private_bytes()

    def _store_result(self, item: bytes) -> None:
        """Buffer an encoded Done in the shared page, where it survives a crash. A full page is sent first."""
        with self._results_lock:
            if not self._page.add_result(item):
                self._send_results()
                self._page.add_result(item)  # An empty page fits the longest report.

    def _flush(self, now_utc: float) -> None:
        """Send the pending results, and periodically check whether this process should be replaced.

        The main thread calls this between calls.
        """
        with self._results_lock:
            self._flushed_utc = now_utc
            if self._page.has_results:
                self._send_results()
        if self._calls_run >= self._calls_max or not 0 <= now_utc - self._recycling_checked_utc < MEMORY_CHECK_S:
            self._check_recycling(now_utc)

    def _send_results(self) -> None:
        """Send the call results buffered in shared memory to the pool, and clear them. Exit if the pool is gone."""
        try:
            self._pool.send_results(self._page.frame())
        except OSError:
            os._exit(0)  # The pool is gone.
        self._page.clear_results()

    def _check_recycling(self, now_utc: float) -> None:
        """Ask the pool to replace this process: urgently above the memory limit, or after enough calls and time."""
        self._recycling_checked_utc = now_utc
        if not self._is_recycling_urgent and self._memory_bytes_max and self._memory_bytes() > self._memory_bytes_max:
            self._wants_recycling = True
            self._is_recycling_urgent = True
            self._send_notice(RecycleRequested(is_urgent=True))
        elif (
            not self._wants_recycling and self._calls_run >= self._calls_max and time.monotonic() >= self._recyclable_at
        ):
            self._wants_recycling = True
            self._send_notice(RecycleRequested(is_urgent=False))

    def _memory_bytes(self) -> int:
        return int(os.pread(self._statm_fd, 200, 0).split()[1]) * self._page_bytes

    def _private_bytes(self) -> int:
        """Return this process's memory excluding file-backed pages, which do not count against limits."""
        _, resident, shared, *_ = os.pread(self._statm_fd, 200, 0).split()
        return (int(resident) - int(shared)) * self._page_bytes

    def _send_notice(self, message: Control) -> None:
        try:
            self._pool.send_notice(message)
        except OSError:
            os._exit(0)  # The pool is gone.

    def _send_record(self, record: Logged) -> None:
        with contextlib.suppress(OSError):  # A forked child has no pipe, and exit hooks may log after the pool is gone.
            self._pool.send_notice(record)

    # -- Signals -------------------------------------------------------------------------------------------------------

    def _on_term(self, signal_number: int, frame: FrameType | None) -> None:
        """Handle SIGTERM by raising Terminated in the running call, or by exiting if there is none.

        The watcher thread's signal targets one call; an external signal stops any call.
        """
        target = self._term_target
        self._term_target = 0
        running = self._call_runner.current_call
        if target and target != running:
            return  # That call already finished.
        if not running:
            raise SystemExit(0)
        self._call_runner.terminated_call = running
        if target:
            self._call_runner.processes.terminate_and_wait(self._term_grace_s)
        raise Terminated

    # -- The watcher ---------------------------------------------------------------------------------------------------

    def _watch(self) -> None:
        """Run the watcher thread: handle control messages and monitor slow calls until the pool is gone."""
        poll = select.poll()
        poll.register(self._pool.control, select.POLLIN)
        poll.register(self._wake_watcher_fd, select.POLLIN)
        call_number = 0
        slow_ticks = 0
        idle_ticks = 0
        while True:
            for descriptor, _ in poll.poll(None if self._is_watcher_asleep else TICK_S * 1000):
                if descriptor == self._wake_watcher_fd:
                    os.eventfd_read(self._wake_watcher_fd)
                elif not self._handle_control():
                    return

            if not self._is_busy:
                idle_ticks += 1
                if idle_ticks > IDLE_TICKS_BEFORE_SLEEP:
                    self._is_watcher_asleep = True
                    if self._is_busy:  # The main thread just became busy and may not wake us.
                        self._is_watcher_asleep = False
                continue
            idle_ticks = 0

            previous_number = call_number
            call_number = self._page.last_started
            if call_number == previous_number:  # The same call has run for a whole tick.
                slow_ticks += 1
                self._watch_slow_call(slow_ticks)

    def _watch_slow_call(self, tick: int) -> None:
        """While a slow call occupies the main thread: send earlier results, trim its output, and report progress."""
        if self._page.has_results:
            with self._results_lock:
                if self._page.has_results and not self._is_exiting:
                    self._send_results()
        if tick % OUTPUT_CHECK_TICKS == 0:
            self._output_capture.drop_excess()
        if tick % PROGRESS_TICKS == 0:
            for fence, report in pop_progress_reports():
                self._send_notice(ProgressReported(fence, AttemptProgress(*report).bounded()))
        if self._term_target and tick % WAKE_TICKS == 0:
            self._wake_main_thread()

    def _wake_main_thread(self) -> None:
        """Interrupt the main thread's system call, so that Python runs the pending SIGTERM handler.

        A signal that arrives just before a blocking system call does not interrupt it. That race is likely, because the
        watcher runs when the main thread releases the GIL. A second SIGTERM would be mistaken for an external one.
        """
        if signal.getsignal(signal.SIGTERM) == self._on_term:  # The application's own handler may be saving.
            signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGURG)

    def _handle_control(self) -> bool:
        """Handle one message from the pool. Returns False if the pool is gone."""
        packet = self._pool.control.recv(PACKET_BYTES_MAX)
        if not packet:
            return False
        message = decode_to_process.decode(packet)
        if isinstance(message, RecallCalls):
            self._send_notice(self._return_unstarted(message.last))
        else:
            self._terminate(message.number, message.grace_s)
        return True

    def _return_unstarted(self, last: int) -> CallsReturned:
        """Handle a recall: drop all unstarted calls up to call number `last`, so that the pool can run them elsewhere.

        This includes calls that are still in transit. Returns the notice that tells the pool which range was dropped.
        """
        with self._calls_lock:
            self._recalled_up_to = last
            first = self._last_read_number + 1
            try:
                while True:  # From the right, because the main thread keeps taking calls from the left.
                    first = self._calls.pop().number
            except IndexError:
                return CallsReturned(first, last)

    def _terminate(self, number: int, grace_s: float) -> None:
        """Drop an unstarted call, or interrupt a running one: by cancellation if it is async, otherwise with
        SIGTERM.
        """
        if self._drop_if_unstarted(number):
            self._send_notice(CallsReturned(number, number))
        else:
            self._interrupt_running_call(number, grace_s)

    def _drop_if_unstarted(self, number: int) -> bool:
        """Prevent an unread or queued call from starting. Returns False if it is too late."""
        with self._calls_lock:
            is_unread = number > self._last_read_number
            waiting = [call for call in tuple(self._calls) if call.number == number]
            if is_unread:
                self._dropped_numbers.add(number)
            for call in waiting:
                try:
                    self._calls.remove(call)
                except ValueError:  # The main thread has already taken the call.
                    waiting = []
        return is_unread or bool(waiting)

    def _interrupt_running_call(self, number: int, grace_s: float) -> None:
        """Cancel or signal a call as soon as its handler is running. No-op if the call has finished."""
        for _ in range(TERMINATE_TRIES):
            if self._call_runner.current_call == number:
                if not self._call_runner.cancel(number, grace_s):
                    self._term_grace_s = grace_s
                    self._term_target = number
                    signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)
                return
            if self._page.last_started > number:
                return  # The call has finished.
            time.sleep(TICK_S)  # The call is about to start, or was the last to finish.


def _serve(pool: PoolConnection, page: SharedPage) -> None:
    """Read the Setup from the pool, and run as a concurrent or sequential process accordingly."""
    # The pool sends nothing else before Ready, so exactly one frame is read here.
    received = bytearray()
    while not (frames := list(pop_frames(received))):
        if not (data := pool.stream.recv(READ_BYTES)):
            return
        received += data
    setup = decode_setup(frames[0])
    if setup.is_concurrent:
        from taskd.worker.runner.handlers.concurrent_process import serve_concurrently  # noqa: PLC0415  # It imports asyncio.

        serve_concurrently(pool, page, setup)
    else:
        HandlerProcess(pool, page).run(setup)


def main(arguments: list[str]) -> None:
    """Run a handler process. The arguments are the PoolConnection's descriptors, then the shared page's."""
    *connection_fds, page_fd = map(int, arguments)
    linux.prctl(linux.PR_SET_NAME, b"taskd-handlers")
    for descriptor in connection_fds:
        os.set_inheritable(descriptor, False)
    faulthandler.enable(all_threads=False)  # A crash in C code leaves a traceback in the call's output.
    page = SharedPage(page_fd)
    os.close(page_fd)
    pool = PoolConnection(*connection_fds)
    try:
        _serve(pool, page)
    except BaseException:
        # Python would wait forever for threads and atexit hooks. SIGALRM also kills C code that holds the GIL.
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(SHUTDOWN_TIMEOUT_S)
        raise
