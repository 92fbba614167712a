"""The supervisor's event loop: epoll, timers, signals and streams. Kept minimal so that it can be forked."""

import contextlib
import os
import select
import signal
import time
import traceback
from collections.abc import Callable, Sequence
from heapq import heappop, heappush
from typing import Protocol

import msgspec

from taskd.util.ipc.frames import FrameStream
from taskd.util.system.time_scale import scaled


class Timer:
    """A cancelable handle for a scheduled callback."""

    __slots__ = ("callback",)

    def __init__(self, callback: Callable[[], None]) -> None:
        self.callback: Callable[[], None] | None = callback

    def cancel(self) -> None:
        self.callback = None


class _QueuedTimer(msgspec.Struct, order=True):
    due: float
    sequence: int  # Tie-breaker that keeps timers with the same deadline in order.
    timer: Timer


class Loop:
    """A single-threaded event loop for file descriptors and timers."""

    def __init__(self) -> None:
        self._epoll = select.epoll()
        self._watched: dict[int, Callable[[int], None]] = {}
        self._timers: list[_QueuedTimer] = []
        self._timer_count = 0
        self._ready_callbacks: list[Callable[[], None]] = []
        self._is_running = False
        self._has_wakeup = False

    def watch(self, descriptor: int, on_ready: Callable[[int], None], events: int = select.EPOLLIN) -> None:
        """Call `on_ready` whenever the descriptor is ready. A second call replaces the callback and the events."""
        if descriptor in self._watched:
            self._epoll.modify(descriptor, events)
        else:
            self._epoll.register(descriptor, events)
        self._watched[descriptor] = on_ready

    def unwatch(self, descriptor: int) -> None:
        """Stop watching a descriptor. Call this before closing it, because a forked process may hold a copy."""
        del self._watched[descriptor]
        self._epoll.unregister(descriptor)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> Timer:
        timer = Timer(callback)
        self._timer_count += 1
        heappush(self._timers, _QueuedTimer(time.monotonic() + delay_s, self._timer_count, timer))
        return timer

    def every(self, interval_s: float, run_once: Callable[[], None]) -> None:
        """Call `run_once` every `interval_s` from now on, also after it has raised."""

        def on_timer() -> None:
            self.every(interval_s, run_once)
            run_once()

        self.call_later(scaled(interval_s), on_timer)

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Run `callback` at the end of the current loop iteration."""
        self._ready_callbacks.append(callback)

    def on_signal(self, signal_number: int, callback: Callable[[], None]) -> None:
        """Run `callback` from the loop when the signal arrives. Signals may be coalesced."""
        if not self._has_wakeup:
            self._has_wakeup = True
            read_fd, write_fd = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
            signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)
            self.watch(read_fd, lambda _: _drain_wakeup_pipe(read_fd))
        signal.signal(signal_number, lambda *_: self.call_soon(callback))

    def run(self) -> None:
        self._is_running = True
        while self._is_running:
            self._run_once()

    def stop(self) -> None:
        """Make `run` return after the current iteration."""
        self._is_running = False

    def _run_once(self) -> None:
        """Wait for an event, then run the descriptor callbacks, the expired timers and the `call_soon` callbacks."""
        while self._timers and self._timers[0].timer.callback is None:  # cancelled timer
            heappop(self._timers)
        if self._ready_callbacks:
            timeout_s = 0.0
        elif self._timers:
            timeout_s = max(0.0, self._timers[0].due - time.monotonic())
        else:
            timeout_s = -1.0  # no timeout

        for descriptor, events in self._epoll.poll(timeout_s):
            on_ready = self._watched.get(descriptor)
            if on_ready is not None:
                _run_callback(on_ready, events)

        if self._timers:
            now = time.monotonic()
            while self._timers and self._timers[0].due <= now:
                timer = heappop(self._timers).timer
                if timer.callback is not None:
                    _run_callback(timer.callback)

        callbacks = self._ready_callbacks
        self._ready_callbacks = []
        for callback in callbacks:
            _run_callback(callback)


def _drain_wakeup_pipe(descriptor: int) -> None:
    os.read(descriptor, 4096)


def _run_callback(callback: Callable[..., None], *arguments: int) -> None:
    try:
        callback(*arguments)
    except Exception:  # An error while handling one task must not kill all the others.
        traceback.print_exc()


class Watcher(Protocol):
    """The event loop interface that FrameChannel needs. See Loop."""

    def watch(self, descriptor: int, on_ready: Callable[[int], None], events: int = select.EPOLLIN) -> None: ...

    def unwatch(self, descriptor: int) -> None: ...

    def call_soon(self, callback: Callable[[], None]) -> object: ...


class FrameChannel:
    """A FrameStream attached to an event loop. Outgoing frames are batched until the end of each loop iteration."""

    def __init__(
        self,
        loop: Watcher,
        stream: FrameStream,
        on_frames: Callable[[list[bytes]], None],
        on_closed: Callable[[str], None],
    ) -> None:
        """If the peer disconnects or violates the protocol, the channel closes and calls `on_closed` with the
        reason.
        """
        self.stream = stream
        self._loop = loop
        self._on_frames = on_frames
        self._on_closed = on_closed
        self._is_flush_scheduled = False
        self.is_full = False  # The socket's send buffer is full.
        loop.watch(stream.fileno(), self._on_ready)

    @property
    def is_open(self) -> bool:
        """False after `close`, and after the peer has closed the connection."""
        return self.stream.fileno() >= 0

    def send(self, body: bytes, descriptors: Sequence[int] = ()) -> None:
        """Send a frame at the end of the current loop iteration. Takes ownership of the descriptors."""
        self.stream.send(body, descriptors)
        self._flush_soon()

    def read_remaining(self) -> None:
        """Read what a process sent before it exited. Never waits for EOF, as its children may hold the socket open."""
        with contextlib.suppress(EOFError):
            while self.stream.fileno() >= 0 and (frames := self.stream.receive()) is not None:
                self._on_frames(frames)

    def close(self) -> None:
        """Flush as much as possible without blocking, then close the channel without calling `on_closed`."""
        if self.stream.fileno() >= 0:
            with contextlib.suppress(OSError):
                self.stream.flush()
            self._loop.unwatch(self.stream.fileno())
            self.stream.close()

    def _on_ready(self, events: int) -> None:
        """Handle epoll events: send buffered data, deliver received frames, and close on EOF or a corrupt frame."""
        if events & select.EPOLLOUT:
            self._flush()
        if events & ~select.EPOLLOUT and self.stream.fileno() >= 0:
            try:
                if frames := self.stream.receive():
                    self._on_frames(frames)
            except (EOFError, msgspec.DecodeError) as error:
                self.close()
                self._on_closed(str(error) or "the connection was closed")

    def _flush_soon(self) -> None:
        if not self._is_flush_scheduled and not self.is_full:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        """Send the queued frames, and watch the socket for writability while any remain."""
        self._is_flush_scheduled = False
        if self.stream.fileno() < 0:
            return
        try:
            self.stream.flush()
        except ConnectionError:
            pass  # `receive` will still return the peer's last frames and then report EOF.
        except OSError as error:  # A frame was lost, so the two ends are out of sync.
            self.close()
            self._on_closed(f"cannot send a message: {error.strerror}")
            return
        if self.is_full != self.stream.has_unsent_data:
            self.is_full = self.stream.has_unsent_data
            events = select.EPOLLIN | (select.EPOLLOUT if self.is_full else 0)
            self._loop.watch(self.stream.fileno(), self._on_ready, events)
