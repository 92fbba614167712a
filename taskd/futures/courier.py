"""Submits calls and reads their results, in a thread. What comes in the meantime goes into one request."""

from __future__ import annotations

import logging
import socket
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import chain, islice
from typing import TypeVar

from taskd.client import Client, endpoints
from taskd.client.answers import Result, decode_explanation
from taskd.client.call import ENDLESS, FULL_DELAY_S
from taskd.client.errors import ApiError, TaskdError
from taskd.client.streams import ResultStream, readable
from taskd.client.submission import Chunk, groups_of
from taskd.futures.parts import Part

Value = TypeVar("Value")

SILENCE_S = 3.0  # Then ask once whether any machine can run the tasks.
STREAMS_MAX = 40  # Open answers. When there are more, one request asks for all that is missing.


class Courier:
    """Carries parts to the daemon, and their results back. Its thread lives only while results are missing: the
    interpreter waits for them when it exits, and for nothing else."""

    def __init__(self, client: Client, pack: Callable[[Part], bytes], settle: Callable[[Part, Result], None]) -> None:
        """`pack` returns a task as JSON, or nothing if the part has ended. `settle` ends a part with a result."""
        self._client = client
        self._pack = pack
        self._settle = settle
        self._streams: list[ResultStream] = []
        self._full_until_s = 0.0
        self._asks = True
        self._open: dict[str, Part] = {}  # by the id of the task, until that has ended
        self._lock = threading.Lock()  # of all below
        self._new: list[Part] = []
        self._cancelled: list[Part | None] = []
        self._is_closing = self._is_interrupted = False
        self._closed = threading.Event()
        self._thread: threading.Thread | None = None
        self._bell: socket.socket | None = None  # if the thread sleeps

    def send(self, part: Part) -> None:
        """Submit a part."""
        with self._lock:
            self._new.append(part)
            self._wake()

    def cancel(self, part: Part | None) -> None:
        """End the task of a cancelled part. None: cancel all tasks that have not begun."""
        with self._lock:
            self._cancelled.append(part)
            self._wake()

    def close(self, wait: bool, *, is_interrupted: bool = False) -> None:
        """Close the client when all tasks have ended. With `wait`, this returns afterwards. Ctrl-C cancels them all."""
        with self._lock:
            self._is_closing, self._is_interrupted = True, is_interrupted
            if self._thread is None:
                return self._client.close()
            self._wake()
        try:
            self._closed.wait(None if wait else 0)  # Not `join`: after Ctrl-C that takes the thread for ended.
        except KeyboardInterrupt:
            self.close(wait=False, is_interrupted=True)
            raise

    def _wake(self) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="taskd-courier")
            self._thread.start()
        elif self._bell is not None:
            self._bell.send(b"!")
            self._bell = None

    # -- In the thread -------------------------------------------------------------------------------------------------

    def _run(self) -> None:
        ear, bell = socket.socketpair()
        with ear, bell:
            while True:
                try:
                    while self._work():
                        self._read(ear, bell)
                    return
                except Exception as error:  # The daemon does not answer, or not as it should.
                    self._hang_up(self._streams)
                    self.fail(error)

    def _work(self) -> bool:
        """Do what was asked for in the meantime. Returns whether results are missing."""
        for part in [*self._open.values(), *self._new] if self._is_interrupted else ():
            part.cancel()
        with self._lock:
            new, self._new = self._new, []
            cancelled, self._cancelled = self._cancelled, []
            if not (self._open or new or any(cancelled)):
                self._hang_up(self._streams)  # The rest are cancelled tasks.
                self._thread = self._bell = None
                if self._is_closing:
                    self._client.close()
                    self._closed.set()
                return False
        tasks = {}
        for part in new:
            if part.cancelled():
                self._settle(part, Result(state="cancelled"))
            elif task := self._pack(part):
                tasks[part.task_id] = task
                self._open[part.task_id] = part
        ids = iter(tasks)
        self._add(Chunk([*islice(ids, count)], body) for count, body in endpoints.lists_of(tasks.values()))
        is_open = [stream for stream in self._streams if stream.is_open]
        if len(is_open) > STREAMS_MAX:
            self._hang_up(is_open)
            self._add(groups_of(chain.from_iterable(stream.missing for stream in is_open)))
        for stream in [*self._streams]:
            if time.monotonic() >= self._full_until_s:
                self._try(stream, stream.open)
        ended = [part for part in cancelled if part is not None and self._open.pop(part.task_id, None) is not None]
        for part in ended:
            self._settle(part, Result(part.task_id, "cancelled"))
        with suppress(TaskdError):
            self._client.cancel(part.task_id for part in ended)
            for group in groups_of(self._open if None in cancelled else ()):
                self._client.transport.request(endpoints.cancel({"ids": group.ids, "states": ["queued"]}))
        return True

    def _read(self, ear: socket.socket, bell: socket.socket) -> None:
        """Read what has arrived. Sleeps until there is something to read or to do."""
        with self._lock:
            may_sleep = bool(self._open) and not (self._new or self._cancelled or self._is_interrupted)
            self._bell = bell if may_sleep else None
        is_full = not all(stream.is_open for stream in self._streams)
        timeout_s = (FULL_DELAY_S if is_full else SILENCE_S if self._asks else None) if may_sleep else 0.0
        asleep_s = time.monotonic()
        ready = readable(self._streams, timeout_s, ear)
        if timeout_s == SILENCE_S and not ready and time.monotonic() - asleep_s >= SILENCE_S:
            self._warn()
        for stream in ready:
            for result in self._try(stream, stream.read) or ():
                if (part := self._open.pop(result.id, None)) is not None:
                    self._settle(part, result)
        self._streams = [stream for stream in self._streams if not stream.is_done]

    def _warn(self) -> None:
        """Say so if no machine can run the tasks. Without a word, the program would wait for ever."""
        self._asks = False
        task_id = next(iter(self._open))
        with suppress(TaskdError):
            why = decode_explanation(self._client.transport.request(endpoints.explain(task_id)))
            if why.reason in ("NoHandler", "NoMatchingNode"):
                logging.getLogger("taskd").warning("taskd: task %s waits: %s", task_id[-8:], why.text)

    def _try(self, stream: ResultStream, call: Callable[[], Value]) -> Value | None:
        """Open or read a stream. If the daemon rejects its tasks, they fail."""
        try:
            return call()
        except ApiError as error:
            if error.code == "overloaded":
                self._full_until_s = time.monotonic() + FULL_DELAY_S
            else:
                self._hang_up([stream])
                self.fail(error, stream.missing)
        return None

    def _add(self, chunks: Iterable[Chunk]) -> None:
        self._streams += [ResultStream(self._client.transport, chunk, ENDLESS) for chunk in chunks]

    def _hang_up(self, streams: list[ResultStream]) -> None:
        for stream in [*streams]:
            stream.close()
            self._streams.remove(stream)

    def fail(self, error: Exception, ids: Iterable[str] | None = None) -> list[str]:
        """Give these tasks up, by default all. Returns their ids."""
        wanted = [*self._open] if ids is None else ids
        lost = [part for task_id in wanted if (part := self._open.pop(task_id, None)) is not None]
        for part in lost:
            part.fail(error)
        return [part.task_id for part in lost]
