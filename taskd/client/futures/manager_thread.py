"""Submits batches and reads their results, in a thread. Batches that arrive together go into one request.

A stream is one HTTP request whose response delivers the results of some tasks. Opening the stream of new tasks is
what submits them.
"""

import logging
import os
import socket
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import chain, islice

from taskd.client import Client, endpoints
from taskd.client.arrays import short_id
from taskd.client.endpoints import Chunk
from taskd.client.errors import ApiError, TaskdError
from taskd.client.futures.batches import CallBatch
from taskd.client.futures.call_output import print_output
from taskd.client.futures.outcomes import InitializerRaised, Outcomes, make_task_error
from taskd.client.futures.task_codec import TaskCodec
from taskd.client.ids import new_id
from taskd.client.request import NO_DEADLINE, OVERLOADED_DELAY_S, Deadline
from taskd.client.responses import Result, decode_explanation, decode_wait_line
from taskd.client.result_stream import ResultStream
from taskd.client.streams import readable
from taskd.client.submission import chunk_ids

SILENCE_S = 3.0  # After this long without a result, check whether any machine can run the tasks.
STREAMS_MAX = 40  # Above this many open responses, they are merged into requests for all outstanding results.
SUBMISSIONS_MAX = 10  # Maximum submissions of one batch, if the cluster keeps losing its task or its files.
# Delay before resubmitting a batch, multiplied by the number of earlier resubmissions. After a failover, uploads
# briefly go to the former leader.
RESUBMIT_PAUSE_S = 0.5
# Timeout of the request that stops the processes. If it fails, idle processes exit on their own after a minute.
SHUTDOWN_TIMEOUT_S = 3.0


class ManagerThread:
    """Sends an Executor's batches to the daemon, and resolves them.

    The thread runs only while results are outstanding, so at exit the interpreter waits for those and nothing else.
    """

    def __init__(self, client: Client, codec: TaskCodec, executor_id: str, *, may_run_twice: bool) -> None:
        self.broken: InitializerRaised | None = None
        self._client = client
        self._codec = codec
        self._executor_id = executor_id
        self._may_run_twice = may_run_twice
        self._process_id = os.getpid()
        self._streams: list[ResultStream[Result]] = []
        self._paused_until = 0.0  # No stream is opened before this monotonic time.
        self._last_warning = ""  # about the current wait, so that it is not repeated
        self._has_submitted = False
        self._in_flight: dict[str, CallBatch] = {}  # batches whose task has not finished, by task ID
        self._closed = threading.Event()
        # Guards all attributes below, and each `map`. It is the only lock, and is reentrant because the garbage
        # collector can close an Executor or a `map` iterator at any time.
        self.lock = threading.RLock()
        self._unfinished_batches: set[object] = set()  # batches that are neither finished nor cancelled
        self._batches_to_submit: list[CallBatch] = []
        self._batches_to_cancel: list[CallBatch] = []
        self._must_cancel_queued = False
        self._is_closing = False
        self._is_interrupted = False
        self._thread: threading.Thread | None = None
        self._wakeup_socket: socket.socket | None = None  # set only while the thread sleeps

    @property
    def is_idle(self) -> bool:
        return not self._unfinished_batches

    @property
    def is_forked(self) -> bool:
        """Whether the current process is a forked child, which does not inherit the manager thread."""
        return self._process_id != os.getpid()

    def send(self, batch: CallBatch) -> None:
        """Submit a new batch. Raises RuntimeError if the client is already closed."""
        with self.lock:
            if self._closed.is_set():
                raise RuntimeError("cannot schedule new futures after shutdown")
            self._unfinished_batches.add(batch)
            self._enqueue(batch)
        batch.add_done_callback(self._on_batch_done)

    def _enqueue(self, batch: CallBatch) -> None:
        with self.lock:
            self._batches_to_submit.append(batch)
            self._wake()

    def _on_batch_done(self, batch: object) -> None:
        with self.lock:
            self._unfinished_batches.discard(batch)

    def cancel(self, batch: CallBatch) -> None:
        """Stop the task of a cancelled batch."""
        with self.lock:
            if self._thread is not None:  # Otherwise all tasks have finished, and the interpreter may be exiting.
                self._batches_to_cancel.append(batch)
                self._wake()

    def cancel_queued(self) -> None:
        with self.lock:
            if self._thread is not None:
                self._must_cancel_queued = True
                self._wake()

    def close(self, wait: bool, *, is_interrupted: bool = False) -> None:
        """Once all tasks have finished, stop the executor's processes and close the client.

        `is_interrupted`, or Ctrl-C during the wait, cancels the remaining tasks.
        """
        if self.is_forked:
            return
        with self.lock:
            self._is_closing = True
            self._is_interrupted |= is_interrupted
            if self._thread is None:
                self._clean_up()
                return
            self._wake()
        try:
            self._closed.wait(None if wait else 0)  # Not `join`: after Ctrl-C, `join` treats a thread as finished.
        except KeyboardInterrupt:
            self.close(wait=False, is_interrupted=True)
            raise

    def _wake(self) -> None:
        """Start the thread, or interrupt its sleep, so that it sees new work. The caller holds the lock."""
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="taskd-executor", daemon=False)
            self._thread.start()
        elif self._wakeup_socket is not None:
            self._wakeup_socket.send(b"!")
            self._wakeup_socket = None

    def _clean_up(self) -> None:
        """Ask the cluster to stop this Executor's processes and release its files. Then close the client."""
        if self._has_submitted and not self._closed.is_set():
            with suppress(TaskdError, TimeoutError):
                request = endpoints.shutdown_executor(self._executor_id)
                self._client.transport.request(request, Deadline(SHUTDOWN_TIMEOUT_S))
                self._codec.release_all_files()
        self._client.close()
        self._closed.set()

    # -- In the thread -------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        """Submit batches and read results until none is outstanding. An unexpected error fails all in-flight
        batches.
        """
        reader, writer = socket.socketpair()
        with reader, writer:
            while True:
                try:
                    while self._handle_requests():
                        self._read(reader, writer)
                    return
                except Exception as error:  # The daemon is not responding, or sent an invalid response.
                    self._close_streams(self._streams)
                    self._fail(self._in_flight, error)

    def _handle_requests(self) -> bool:
        """Process other threads' submit and cancel requests, and return whether results are still outstanding.

        After False, the manager thread must exit: it is already marked as stopped.
        """
        if self._is_interrupted:
            for batch in [*self._in_flight.values(), *self._batches_to_submit]:
                batch.cancel()
        self._codec.release_unused_files()
        with self.lock:
            new_batches = self._batches_to_submit
            self._batches_to_submit = []
            cancelled = self._batches_to_cancel
            self._batches_to_cancel = []
            should_cancel_queued = self._must_cancel_queued
            self._must_cancel_queued = False
            if not (self._in_flight or new_batches or cancelled):
                self._close_streams(self._streams)  # The remaining streams wait only for cancelled tasks.
                self._thread = None
                self._wakeup_socket = None
                if self._is_closing:
                    self._clean_up()
                return False
        self._submit(new_batches)
        if should_cancel_queued:
            self._cancel_tasks(self._unsubmitted_batches())
        self._open_streams()
        self._cancel_tasks(cancelled)
        if should_cancel_queued:
            self._cancel_queued_tasks()
        return True

    def _submit(self, batches: list[CallBatch]) -> None:
        """Turn batches into tasks, and group these into requests. `_open_streams` then sends the requests."""
        tasks = {batch.task_id: task for batch in batches if (task := self._encode(batch))}
        ids = iter(tasks)
        self._add_streams(Chunk([*islice(ids, count)], body) for count, body in endpoints.batch_bodies(tasks.values()))

    def _encode(self, batch: CallBatch) -> bytes:
        """Upload the files of a batch, register it as in flight, and return the JSON of its task.

        A batch that is empty, was cancelled before its first submission, or cannot be encoded is finished here instead,
        and the result is empty.
        """
        calls = batch.close()
        batch.submissions += 1
        if (batch.cancelled() and not batch.task_id) or not calls:
            self._finish(batch, None)
            return b""
        task_id = batch.task_id or new_id()
        try:
            if self.broken is not None:
                raise self.broken
            task, batch.task_blobs = self._codec.encode(calls, task_id)
        except Exception as error:  # Files cannot be uploaded, or an option is not JSON.
            self._finish(batch, error)
            return b""
        batch.task_id = task_id
        self._in_flight[task_id] = batch
        self._has_submitted = True
        if batch.cancelled():  # The cluster may still have the task from the first submission.
            self.cancel(batch)
        return task

    def _open_streams(self) -> None:
        """Send the pending HTTP requests that submit tasks or stream their results, unless backing off.

        If too many result streams are open, they are first merged into a few that request the missing results.
        """
        open_streams = [stream for stream in self._streams if stream.is_open]
        if len(open_streams) > STREAMS_MAX:
            self._close_streams(open_streams)
            self._add_streams(chunk_ids(chain.from_iterable(stream.pending_ids for stream in open_streams)))
        for stream in [*self._streams]:
            if time.monotonic() >= self._paused_until:
                self._try_stream(stream, stream.open)

    def _unsubmitted_batches(self) -> list[CallBatch]:
        """Return the batches that the cluster has not accepted yet, except resubmitted ones, which may be running."""
        task_ids = chain.from_iterable(stream.unsubmitted for stream in self._streams)
        batches = [self._in_flight[task_id] for task_id in task_ids if task_id in self._in_flight]
        return [batch for batch in batches if batch.submissions == 1]

    def _cancel_tasks(self, batches: list[CallBatch]) -> None:
        """Finish these batches locally if they are still in flight, and cancel their tasks, best effort."""
        cancelled = [batch for batch in batches if self._in_flight.pop(batch.task_id, None) is not None]
        for batch in cancelled:
            self._finish(batch, None)
        if cancelled_ids := {batch.task_id for batch in cancelled}:
            for stream in self._streams:  # The daemon cannot cancel a task that it has not accepted yet.
                stream.withdraw(cancelled_ids)
            self._close_streams([stream for stream in self._streams if stream.is_done])
        with suppress(TaskdError):
            self._client.cancel(batch.task_id for batch in cancelled)

    def _cancel_queued_tasks(self) -> None:
        """Ask the cluster to cancel the tasks that have not started. Their results then arrive as usual."""
        with suppress(TaskdError):
            for group in chunk_ids(self._in_flight):
                self._client.transport.request(endpoints.cancel({"ids": group.ids, "states": ["queued"]}))

    def _read(self, reader: socket.socket, writer: socket.socket) -> None:
        """Read and process the task results that have arrived. Sleeps until there is something to read or to do.

        `reader` and `writer` are the socket pair through which `_wake` interrupts the sleep.
        """
        with self.lock:
            has_work = (
                self._batches_to_submit or self._batches_to_cancel or self._must_cancel_queued or self._is_interrupted
            )
            may_sleep = bool(self._in_flight) and not has_work
            self._wakeup_socket = writer if may_sleep else None
        timeout_s = self._sleep_s() if may_sleep else 0.0
        sleep_started_at = time.monotonic()
        ready = readable(self._streams, timeout_s, reader)
        if timeout_s == SILENCE_S and not ready and time.monotonic() - sleep_started_at >= SILENCE_S:
            self._warn_if_unschedulable()
        for stream in ready:
            for result in self._try_stream(stream, stream.read) or ():
                if (batch := self._in_flight.pop(result.id, None)) is not None:
                    self._on_result(batch, result)
        self._streams = [stream for stream in self._streams if not stream.is_done]

    def _sleep_s(self) -> float:
        """Return how long to sleep: until a stream must be reopened, or `_warn_if_unschedulable` is due."""
        if not all(stream.is_open for stream in self._streams):
            return OVERLOADED_DELAY_S
        return SILENCE_S

    def _warn_if_unschedulable(self) -> None:
        """Warn if no machine can run the tasks. Otherwise the program would wait forever without a message."""
        task_id = next(iter(self._in_flight))
        try:
            explanation = decode_explanation(self._client.transport.request(endpoints.explain(task_id)))
        except TaskdError:
            return
        if explanation.reason not in ("NoHandler", "NoMatchingNode"):
            self._last_warning = ""
            return
        warning = f"taskd: task {short_id(task_id)} is waiting: {explanation.text}"
        if warning != self._last_warning:
            self._last_warning = warning
            logging.getLogger("taskd").warning(warning)

    # -- Results, and recovery after a failover ------------------------------------------------------------------------

    def _on_result(self, batch: CallBatch, result: Result) -> None:
        """Resolve a batch whose task finished, or resubmit it if the worker could not get its files."""
        # Another client cancelled the task, or `shutdown` did before it started.
        if result.state == "cancelled":
            self._finish(batch, None)
            return
        print_output(result, self._client)
        if result.result is not None:
            self._on_outcomes(batch, result)
        elif result.error is not None and result.error.type == "NoInputs":
            self._codec.on_files_lost(None)
            self._resubmit(batch, make_task_error(result), is_new_task=True)
        else:
            self._on_task_error(batch, make_task_error(result))

    def _on_outcomes(self, batch: CallBatch, result: Result) -> None:
        """Finish a batch with the outcomes in its result. If their download fails, run it again where allowed."""
        try:
            outcomes = self._codec.decode(result)
        except Exception as error:
            if isinstance(error, TaskdError) and self._may_run_twice:  # The results file is lost.
                self._resubmit(batch, error, is_new_task=True)
            else:
                self._finish(batch, error)
        else:
            self._finish(batch, outcomes)

    def _on_task_error(self, batch: CallBatch, error: Exception) -> None:
        """Fail a batch. An initializer error breaks the whole Executor, so all other batches fail too."""
        if isinstance(error, InitializerRaised):
            self.broken = error
            others = list(self._in_flight)
            self._fail(others, error)
            with suppress(TaskdError):
                self._client.cancel(others)
        self._finish(batch, error)

    def _try_stream[Value](self, stream: ResultStream[Result], operation: Callable[[], Value]) -> Value | None:
        """Run `operation`, which opens or reads `stream`, and return its result, or None on an API error.

        If the daemon is overloaded, the stream is retried after a pause. On any other API error, it is closed and its
        tasks are resubmitted or failed.
        """
        try:
            return operation()
        except ApiError as error:
            if error.code == "overloaded":
                self._paused_until = time.monotonic() + OVERLOADED_DELAY_S
            else:
                self._close_streams([stream])
                self._on_rejected(stream.pending_ids, error)
        return None

    def _on_rejected(self, ids: list[str], error: ApiError) -> None:
        """Resubmit a rejected request's tasks if the cluster lost them or their files. Otherwise fail them."""
        if error.code == "files_missing":
            self._codec.on_files_lost(error.details["archives"])
        # "not_found" means that a former leader had the only copy of a task.
        elif not (error.code == "not_found" and self._may_run_twice):
            self._fail(ids, error)  # This leaves nothing for the loop below.
        for task_id in ids:
            if (batch := self._in_flight.pop(task_id, None)) is not None:
                self._resubmit(batch, error, is_new_task=False)

    def _resubmit(self, batch: CallBatch, error: Exception, *, is_new_task: bool) -> None:
        """Queue a batch of calls for another submission, or fail it with `error` after SUBMISSIONS_MAX tries.

        Unless `is_new_task` is set, it keeps its task ID, so it does not run twice if the cluster still has the task.
        """
        if batch.submissions >= SUBMISSIONS_MAX:
            self._finish(batch, error)
            return
        if is_new_task:
            batch.task_id = ""
        self._paused_until = time.monotonic() + RESUBMIT_PAUSE_S * (batch.submissions - 1)
        self._enqueue(batch)

    def _finish(self, batch: CallBatch, outcome: Outcomes | BaseException | None) -> None:
        """Remove a batch from the unfinished ones, and then resolve its futures.

        The batch's done callback would remove it too late: a future wakes its reader before it runs its callbacks, and
        that reader must already see `is_idle`.
        """
        self._on_batch_done(batch)
        batch.finish(outcome)

    def _fail(self, ids: Iterable[str], error: Exception) -> None:
        for task_id in list(ids):
            if (batch := self._in_flight.pop(task_id, None)) is not None:
                self._finish(batch, error)

    def _add_streams(self, chunks: Iterable[Chunk]) -> None:
        self._streams += [
            ResultStream(self._client.transport, chunk, NO_DEADLINE, decode_wait_line) for chunk in chunks
        ]

    def _close_streams(self, streams: list[ResultStream[Result]]) -> None:
        for stream in [*streams]:
            stream.close()
            self._streams.remove(stream)
