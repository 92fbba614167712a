"""Hands tasks out to workers, and asks back what has not begun: from what placement says to the messages that leave."""

from __future__ import annotations

from math import inf

from taskd.core.context import LeaderContext
from taskd.core.leader.exclusion import entries_at
from taskd.core.leader.lifecycle import TaskLifecycle
from taskd.core.leader.placement import RECALL_WAITED_S, misplaced, place
from taskd.core.leader.placement_rules import PlacementRules
from taskd.core.leader.reservation import Reservation
from taskd.core.leader.worker_registry import KnownWorker, WorkerRegistry
from taskd.core.tasks.spec import ASSIGNED
from taskd.core.tasks.task import Task
from taskd.protocol.messages import Assignment, Recall, Run

STUCK_EVERY_S = RECALL_WAITED_S  # Between two looks for what waits at a worker for long.
SHORT_OF_RESOURCES_S = 2 * RECALL_WAITED_S  # Longer than a task takes behind which others may wait.
RUN_BYTES_MAX = 1 << 20  # Of specs in one Run message: far below a frame, so that no worker waits long for the first.


class Dispatch:
    def __init__(
        self, context: LeaderContext, lifecycle: TaskLifecycle, registry: WorkerRegistry, rules: PlacementRules
    ) -> None:
        self._context = context
        self._lifecycle = lifecycle
        self._registry = registry
        self._rules = rules

    def hand_out(self, now_s: float) -> None:
        rules = self._rules
        rules.review(now_s)
        while rules.exclusions.to_recall:
            worker, array = rules.exclusions.to_recall.pop()
            self.recall(worker, [task for task in entries_at(worker, array) if task.state is ASSIGNED])
        self._place(now_s)
        rules.review(now_s)
        for reservation in rules.reservations.by_worker.values():
            self._recall_from_reserved(reservation)
        if not self._lifecycle.queue.stuck:
            # With nothing ready, work that waits at one worker while another could begin it is taken back.
            for worker, tasks in misplaced(self._registry, self._rules, now_s):
                self.recall(worker, tasks)

    def recall_stuck(self, now_s: float) -> None:
        """Take back what has waited at a worker for long while another one could begin it, whatever else is queued:
        nothing of that can have been for the other one. And also while others wait for a free slot, which may go
        first."""
        for worker, tasks in misplaced(self._registry, self._rules, now_s, inf):
            self.recall(worker, tasks)
        for worker in self._registry if self._lifecycle.queue.limit_behind <= 1 else ():
            sent_s = now_s - RECALL_WAITED_S
            waiting = [it for it in worker.not_begun if it.record.attempts[-1].dispatched_s <= sent_s]
            self.recall(worker, [task for task in waiting if not task.is_recalled])
        for worker in self._registry:
            if worker.is_overcommitted:
                self._recall_short_of_resources(worker, now_s)

    def _recall_short_of_resources(self, worker: KnownWorker, now_s: float) -> None:
        """Take back what waits at a worker for resources. Smaller tasks pass it there, perhaps for ever. Its shape is
        not sent in advance until it has run again, so the task waits here, where it can reserve a worker."""
        has_free_slots = len(worker.assigned) <= worker.offer.slots
        tasks = []
        for task in worker.not_begun:
            assert task.scheduling_class is not None
            is_overdue = now_s - task.record.attempts[-1].dispatched_s >= SHORT_OF_RESOURCES_S
            if is_overdue and not task.is_recalled and (task.scheduling_class.needs or has_free_slots):
                task.scheduling_class.mean_s = None
                tasks.append(task)
        self.recall(worker, tasks)

    def _recall_from_reserved(self, reservation: Reservation) -> None:
        """Take back what waits for a slot at the reserved worker, unless the reservation is for a short task."""
        worker = reservation.worker
        if reservation.limit > 1 or len(worker.assigned) <= worker.offer.slots:
            return
        last = list(worker.assigned.values())[worker.offer.slots :]
        waiting = [task for task in last if task.state is ASSIGNED and not task.is_recalled]
        self.recall(worker, [task for task in waiting if self._rules.reservations.blocks(task, worker)])

    def _place(self, now_s: float) -> None:
        runs: dict[int, list[Assignment]] = {}
        sizes: dict[int, int] = {}
        begin = self._lifecycle.begin
        settings = self._context.settings
        placed = place(self._lifecycle.queue, self._registry, self._rules, settings.prefetch_s, settings.prefetch_max)
        for task, worker in placed:
            node_id = worker.node_id
            key = begin(task, node_id, now_s)
            batch = runs.get(node_id)
            if batch is None:
                batch = runs[node_id] = []
                sizes[node_id] = 0
            task.run_number = worker.runs_sent + 1
            batch.append(Assignment(key, task.spec_bytes))
            sizes[node_id] += len(task.spec_bytes)
            if sizes[node_id] > RUN_BYTES_MAX:
                self._send_run(worker, runs.pop(node_id))
        for node_id, batch in runs.items():
            self._send_run(self._registry.known(node_id), batch)

    def _send_run(self, worker: KnownWorker, batch: list[Assignment]) -> None:
        worker.runs_sent += 1
        self._context.outbox.send(worker.node_id, Run(self._context.term, tuple(batch)))

    def recall(self, worker: KnownWorker, tasks: list[Task]) -> None:
        """Ask for attempts back, unless they have begun."""
        if not tasks or not worker.is_connected:
            return
        for task in tasks:
            task.is_recalled = True
        keys = tuple(task.key for task in tasks if task.key is not None)
        self._context.outbox.send(worker.node_id, Recall(self._context.term, keys))
