"""Writes handler log records and the output of shared processes to the worker's log, with rate limiting."""

import asyncio
import contextlib
import logging
import os
import time

from taskd.core.tasks.spec import OUTPUT_TAIL_BYTES
from taskd.transport.token_bucket import TokenBucket
from taskd.util.system.linux import punch_hole_before
from taskd.worker.runner.base import log_runner_event
from taskd.worker.runner.handlers.messages import TEXT_CHARS_MAX, Logged

RECORDS_PER_S = 200
RECORDS_BURST = 2000
# A shared process's output is polled at this interval, which doubles while there is none.
POLL_INTERVAL_S_MIN = 0.1
POLL_INTERVAL_S_MAX = 2.0


class HandlerLog:
    """The rate-limited log for all of a worker's handler processes. Drop counts are added to the next record."""

    def __init__(self) -> None:
        self._bucket = TokenBucket(RECORDS_PER_S, RECORDS_BURST, time.monotonic())
        self._dropped = 0
        self._dropped_bytes = 0  # output that was never read

    def write(self, record: Logged) -> None:
        """Log a handler's record or a failed call's error, unless the rate limit drops it."""
        fields = self._admit()
        if fields is None:
            return
        if record.task_id:
            fields |= {"handler": record.handler, "task": record.task_id}
        # The text goes in a field, because the log has fixed event names and escapes field values.
        if record.logger:
            level = min(max(record.level // 10 * 10, logging.DEBUG), logging.ERROR)  # a standard level
            log_runner_event(level, "handler log", **fields, logger=record.logger, text=record.text)
        else:
            log_runner_event(logging.WARNING, "a call has failed", **fields, error=record.text)

    def write_output(self, stream: str, data: bytes, skipped_bytes: int) -> None:
        """Log one record per line that a shared process printed."""
        self._dropped_bytes += skipped_bytes
        for line in data.splitlines():
            if (fields := self._admit()) is not None:
                text = line.decode(errors="replace")[:TEXT_CHARS_MAX]
                log_runner_event(logging.INFO, "handler output", **fields, stream=stream, text=text)

    def _admit(self) -> dict[str, object] | None:
        """Count one record against the rate limit, and return None if it must be dropped.

        Otherwise return extra log fields with the amounts dropped since the last record, and reset those counts.
        """
        if not self._bucket.try_acquire(time.monotonic()):
            self._dropped += 1
            return None
        counts = {"records_dropped": self._dropped, "bytes_dropped": self._dropped_bytes}
        self._dropped = 0
        self._dropped_bytes = 0
        return {name: count for name, count in counts.items() if count}


class LoggedOutput:
    """Forwards a shared process's output to the log. The worker reads it, so a crash or blocked loop loses nothing.

    `stdout` and `stderr` are the descriptors of the in-memory files that the process writes to.
    """

    def __init__(self, log: HandlerLog, stdout: int, stderr: int) -> None:
        self._log = log
        self._descriptors = {"stdout": stdout, "stderr": stderr}
        self._offsets = dict.fromkeys(self._descriptors, 0)
        self._loop = asyncio.get_running_loop()
        self._interval_s = POLL_INTERVAL_S_MIN
        self._timer = self._loop.call_later(self._interval_s, self._poll)

    def expect_output(self) -> None:
        """Poll a handler process's output at the fastest rate again, because it is receiving new calls."""
        if self._interval_s > POLL_INTERVAL_S_MIN:
            self._timer.cancel()
            self._interval_s = POLL_INTERVAL_S_MIN
            self._timer = self._loop.call_later(self._interval_s, self._poll)

    def close(self) -> None:
        """Stop polling and log the remaining output, after the process has exited."""
        self._timer.cancel()
        self._read()

    def _poll(self) -> None:
        self._interval_s = POLL_INTERVAL_S_MIN if self._read() else min(2 * self._interval_s, POLL_INTERVAL_S_MAX)
        self._timer = self._loop.call_later(self._interval_s, self._poll)

    def _read(self) -> bool:
        """Log the new output, up to its last OUTPUT_TAIL_BYTES. Return whether there was any."""
        previous_offsets = dict(self._offsets)
        for stream, descriptor in self._descriptors.items():
            with contextlib.suppress(OSError):  # The process controls the file's size.
                size = os.fstat(descriptor).st_size
                if size == previous_offsets[stream]:
                    continue
                # `> /dev/stdout` truncates the file.
                offset = previous_offsets[stream] if previous_offsets[stream] < size else 0
                start = max(offset, size - OUTPUT_TAIL_BYTES)
                self._offsets[stream] = size
                self._log.write_output(stream, os.pread(descriptor, size - start, start), start - offset)
                if size > 2 * OUTPUT_TAIL_BYTES:  # Keep the tail, to explain a process that fails to load.
                    punch_hole_before(descriptor, size - OUTPUT_TAIL_BYTES)
        return self._offsets != previous_offsets
