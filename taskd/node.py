"""Combines one daemon's roles into a single state machine without I/O.

The shell calls handle(event, now), then take_effects(now) once per tick, and next_deadline(now).

The ON_EVENT and ON_MESSAGE tables map each event and message to a role's handler. They are at the end of scheduler.py,
election/leadership.py and worker/state/worker.py. A node that is both scheduler and worker sends the same messages to
itself, bypassing the network.
"""

from collections.abc import Callable, Mapping
from random import Random
from typing import Any

from taskd.core import events as ev
from taskd.core.deadlines import earliest
from taskd.core.effects import Effect, Exit, Send
from taskd.core.settings import SchedulerSettings
from taskd.core.tasks.schedule import NextAfter
from taskd.protocol import messages as msg
from taskd.scheduler import scheduler
from taskd.scheduler.context import SchedulerContext
from taskd.scheduler.disk.outbox import Continue
from taskd.scheduler.election import leadership
from taskd.scheduler.scheduler import Scheduler
from taskd.worker.state import worker
from taskd.worker.state.worker import Worker

ROUNDS_MAX = 1000  # Rounds of self-addressed messages per tick. More than this means an infinite loop.

HandlerTable = Mapping[Any, Callable[..., None]]  # the handler for each type of event or message


class Node:
    """The daemon without I/O. `now` is monotonic seconds, including the time that the machine was suspended."""

    def __init__(
        self,
        info: msg.NodeInfo,
        random: Random,
        scheduler_settings: SchedulerSettings | None = None,
        offer: msg.Offer | None = None,
        *,
        is_founder: bool = False,
        next_after: NextAfter = lambda pattern, zone, after_utc: None,
        files_port: int = 0,
    ) -> None:
        """Create the scheduler role if `scheduler_settings` is given, and the worker role if `offer` is given.

        Args:
            is_founder: This process has just created the cluster key, so no other node can have the cluster's tasks.
            next_after: Computes the next time of a cron pattern in a time zone.
            files_port: The TCP port of this scheduler's file server; 0 if it has none.
        """
        self.info = info
        self.scheduler: Scheduler | None = None
        self.worker: Worker | None = None
        self._components: list[tuple[Any, HandlerTable, HandlerTable]] = []  # (component, ON_EVENT, ON_MESSAGE)
        if scheduler_settings is not None:
            context = SchedulerContext(info, scheduler_settings, random, self.utc, self.awake, next_after)
            self.scheduler = Scheduler(context, is_founder=is_founder, files_port=files_port)
            self._components = [
                (self.scheduler.leadership, leadership.ON_EVENT, leadership.ON_MESSAGE),
                (self.scheduler, scheduler.ON_EVENT, scheduler.ON_MESSAGE),
            ]
        if offer is not None:
            self.worker = Worker(info, offer, self.utc, self.awake)
            self._components.append((self.worker, worker.ON_EVENT, worker.ON_MESSAGE))
        self._is_stopping = False
        self._deferred_stop: ev.StopRequested | None = None  # for the scheduler, once the worker has stopped
        self._utc_offset_s = 0.0
        self._suspended_s = 0.0

    def utc(self, now: float) -> float:
        """Convert the monotonic `now` to UTC seconds."""
        return now + self._utc_offset_s

    def awake(self, now: float) -> float:
        """Return the monotonic `now` minus the time spent suspended. Work is measured on this clock."""
        return now - self._suspended_s

    @property
    def is_leader_or_candidate(self) -> bool:
        """Whether to report this node as the leader to a node with a different protocol version."""
        return self.scheduler is not None and self.scheduler.leadership.is_leader_or_candidate

    @property
    def may_lead(self) -> bool:
        """Whether to report this node as a leader candidate (even while starting up) to a node with another version."""
        return self.scheduler is not None and not self.scheduler.leadership.is_stopping

    def handle(self, event: ev.Event, now: float) -> None:
        """Process an event. The resulting effects are returned by take_effects."""
        if isinstance(event, ev.Received):
            for message in event.messages:
                self._dispatch(event.node_id, message, now)
            return
        if type(event) is ev.SuspendMeasured:
            self._suspended_s = event.total_s
        elif isinstance(event, ev.ClockRead):
            self._utc_offset_s = event.utc_offset_s
        elif isinstance(event, ev.StopRequested):
            self._is_stopping = True
            if self.worker is not None and self.scheduler is not None:
                # The worker's last tasks need a leader: they submit tasks, read results and upload files.
                self.worker.on_stop_requested(event, now)
                self._deferred_stop = event
                return
        for component, on_event, _ in self._components:
            if (handler := on_event.get(type(event))) is not None:
                handler(component, event, now)

    def _dispatch(self, sender: int, message: msg.Message, now: float) -> None:
        for component, _, on_message in self._components:
            if (handler := on_message.get(type(message))) is not None:
                handler(component, sender, message, now)

    def take_effects(self, now: float) -> list[Effect]:
        """Finish the tick and return the effects that the I/O layer must execute, in order.

        Self-addressed messages and `Continue` callbacks are handled here until none remain. Call this after each tick
        that had events.
        """
        for_shell: list[Effect] = []
        for _ in range(ROUNDS_MAX):
            effects = self.worker.end_tick(now) if self.worker is not None else []
            if self.scheduler is not None:
                effects += self.scheduler.end_tick(now)
            is_settled = True
            for effect in effects:
                if type(effect) is Send and effect.node_id == self.info.node_id:
                    self._dispatch(effect.node_id, effect.message, now)
                    is_settled = False
                elif type(effect) is Continue:
                    effect.callback(now)
                    is_settled = False
                else:
                    for_shell.append(effect)
            if is_settled and self._deferred_stop is not None and self.worker is not None and self.worker.has_stopped:
                assert self.scheduler is not None
                self.scheduler.leadership.on_stop_requested(self._deferred_stop, now)
                self._deferred_stop = None
                is_settled = False
            # Another round would find nothing, and cost as much as the first round. The simulator checks this.
            if is_settled:
                break
        else:
            raise AssertionError("a node keeps sending messages to itself")
        if self._is_stopping and self._has_stopped():
            self._is_stopping = False
            for_shell.append(Exit(0, "stopped"))
        return for_shell

    def _has_stopped(self) -> bool:
        is_worker_done = self.worker is None or self.worker.has_stopped
        return is_worker_done and (self.scheduler is None or self.scheduler.has_stopped)

    def next_deadline(self, now: float) -> float | None:
        """Return the monotonic time at which to send Ticked, or None."""
        return earliest(
            self.scheduler.next_deadline(now, self._utc_offset_s) if self.scheduler is not None else None,
            self.worker.next_deadline() if self.worker is not None else None,
        )
