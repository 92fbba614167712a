"""The starters of one user as the supervisor sees them: how many there are, what waits, and which one hangs."""

from __future__ import annotations

import os
import select
import signal
import socket
import time
from collections import deque
from typing import Protocol

import msgspec

from taskd.ipc.frames import FrameStream
from taskd.ipc.loop import FrameChannel, Loop
from taskd.supervisor.forks import Surroundings, fork_starter
from taskd.supervisor.orphans import Strays, state_and_parent
from taskd.supervisor.starter import (
    BegunProcess,
    QueuedWork,
    StarterPage,
    StarterReport,
    decode_report,
)
from taskd.supervisor.users import TaskIdentity

AT_ONCE = 2  # More would only take processor time from the commands that they start.
LIFE_S = 5.0  # Any task can slow a process of its user down, or stop it. So none of them serves for long.
LOOK_S = 0.05
HANGS_S = 0.1  # In one start. A program on a disk that does not answer would hold up the ends of others.
HANGS_S_MAX = 10.0  # Even if it seems to make progress.

_encode = msgspec.msgpack.Encoder().encode


class CrewOwner(Protocol):
    """Gets to know what starters do."""

    def on_report(self, starter: StarterSeen, report: StarterReport) -> None:
        """Processes began and ended."""

    def on_starter_gone(self, starter: StarterSeen) -> None:
        """Its processes are our children now."""

    def on_unanswered(self, name: str) -> None:
        """The starter that was to start this attempt, or to read its files, has died."""


class StarterSeen:
    """One starter."""

    def __init__(self, crew: Crew, pid: int, channel: FrameChannel, page: StarterPage) -> None:
        self.crew = crew
        self.pid = pid
        self.page = page
        self.running: dict[str, BegunProcess] = {}
        self.is_leaving = False
        self.channel = channel
        self.pidfd = os.pidfd_open(pid)

    def leave(self) -> None:
        """Let it finish what it is doing, and go. Its processes become ours."""
        if not self.is_leaving:
            self.is_leaving = True
            self.channel.end_sending()


class Crew:
    """The starters of one user, and their queue."""

    def __init__(self, loop: Loop, owner: CrewOwner, strays: Strays, user: TaskIdentity, around: Surroundings) -> None:
        self.user = user
        self.around = around
        self._loop = loop
        self._owner = owner
        self._strays = strays
        # Each packet is one piece of work, and goes to the starter that is free first.
        self._queue, self._their_queue = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._queue.setblocking(False)
        self._waiting: deque[tuple[str, bytes, int]] = deque()  # name, packet, descriptor of the slot
        self._is_full = False
        self._unanswered: set[str] = set()  # the attempts for which starters have something to do
        self._doubtful: set[str] = set()  # those of them that no starter seemed to know at the last look
        self._starters: list[StarterSeen] = []
        self._is_watched = False

    def put(self, work: QueuedWork, name: str = "", slot: int = -1) -> None:
        """Have a starter do this. The descriptor stays with the caller."""
        self._waiting.append((name, _encode(work), slot))
        if name:
            self._unanswered.add(name)
        if not self._is_full:
            self._send()

    def take_out(self, name: str) -> bool:
        """Forget a start that no starter can have seen yet. Returns whether it was one."""
        for entry in self._waiting:
            if entry[0] == name:
                self._waiting.remove(entry)
                self._unanswered.discard(name)
                return True
        return False

    def change(self, around: Surroundings) -> None:
        """Start what comes from now on with other surroundings."""
        self.around = around
        for starter in self._starters:
            starter.leave()

    def _send(self) -> None:
        while self._waiting:
            _, packet, slot = self._waiting[0]
            try:
                if slot >= 0:
                    socket.send_fds(self._queue, [packet], [slot])
                else:
                    self._queue.send(packet)
            except BlockingIOError:
                break
            self._waiting.popleft()
        if self._is_full != bool(self._waiting):
            self._is_full = bool(self._waiting)
            if self._is_full:
                self._loop.watch(self._queue.fileno(), lambda _: self._send(), select.EPOLLOUT)
            else:
                self._loop.forget(self._queue.fileno())
        self._hire()

    def _hire(self) -> None:
        staying = sum(not starter.is_leaving for starter in self._starters)
        if staying < AT_ONCE and max(len(self._unanswered), _has_packet(self._their_queue)) > staying:
            self._start()
        if not self._is_watched:
            self._is_watched = True
            self._loop.call_later(LOOK_S, self._look)

    def _start(self) -> None:
        ours, theirs = socket.socketpair()
        page = StarterPage()
        try:
            pid = fork_starter(self.user, self.around, self._their_queue, theirs, page)
        except OSError:  # Too many processes at the moment. `_look` tries again.
            ours.close()
            return
        finally:
            theirs.close()
        self._strays.own(pid)

        def on_frames(frames: list[bytes]) -> None:
            for frame in frames:
                self._on_report(starter, decode_report(frame))

        channel = FrameChannel(self._loop, FrameStream(ours), on_frames, lambda _: None)
        starter = StarterSeen(self, pid, channel, page)
        self._starters.append(starter)
        self._loop.watch(starter.pidfd, lambda _: self._on_exit(starter))
        self._loop.call_later(LIFE_S, lambda: self._replace(starter))

    def _replace(self, starter: StarterSeen) -> None:
        starter.leave()
        if self._unanswered:
            self._hire()

    def _on_report(self, starter: StarterSeen, report: StarterReport) -> None:
        for begun in report.begun:
            starter.running[begun.name] = begun
            self._unanswered.discard(begun.name)
        for begun, _ in report.exited:
            starter.running.pop(begun.name, None)
            self._unanswered.discard(begun.name)
        for name, _ in (*report.failed, *report.read):
            self._unanswered.discard(name)
        self._owner.on_report(starter, report)

    def _on_exit(self, starter: StarterSeen) -> None:
        starter.channel.read_rest()
        starter.channel.close()
        self._loop.forget(starter.pidfd)
        os.close(starter.pidfd)
        os.waitpid(starter.pid, 0)
        self._strays.disown(starter.pid)
        self._starters.remove(starter)
        starter.is_leaving = True
        doing, begun = starter.page.content()
        self._on_report(starter, StarterReport(begun=[it for it in begun if it.name not in starter.running]))
        self._owner.on_starter_gone(starter)
        self._give_up(doing)

    def _give_up(self, name: str) -> None:
        if name in self._unanswered:
            self._unanswered.discard(name)
            self._owner.on_unanswered(name)

    def _look(self) -> None:
        """Replace starters that hang, and find what was lost with one in the instant when it took it."""
        self._is_watched = False
        now_ns, is_busy = time.monotonic_ns(), False
        for starter in self._starters:
            since_ns = starter.page.busy_since_ns
            busy_s = (now_ns - since_ns) / 1e9 if since_ns else 0.0
            is_busy |= busy_s > 0
            state, _ = state_and_parent(starter.pid)
            if busy_s > HANGS_S_MAX or (busy_s > HANGS_S and state in "DS") or state == "T":
                # First stopped, so that it cannot begin or see anything more that would be lost with it.
                os.kill(starter.pid, signal.SIGSTOP)
                if starter.page.busy_since_ns != since_ns:
                    os.kill(starter.pid, signal.SIGCONT)
                    continue
                os.kill(starter.pid, signal.SIGKILL)
                starter.leave()  # It may only die when the disk answers. Another one takes its place now.
        if is_busy or not self._starters or self._waiting or _has_packet(self._their_queue):
            self._doubtful.clear()
        else:
            for name in self._doubtful & self._unanswered:
                self._give_up(name)
            self._doubtful = set(self._unanswered)
        if self._starters or self._unanswered:
            self._hire()


def _has_packet(queue: socket.socket) -> bool:
    try:
        return bool(queue.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
    except BlockingIOError:
        return False
