"""Sends the tasks that placement chooses to their workers, and recalls tasks that have not started."""

from __future__ import annotations

from math import inf

from msgspec.structs import replace

from taskd.core.context import LeaderContext
from taskd.core.leader.exclusion import entries_at
from taskd.core.leader.lifecycle import TaskLifecycle
from taskd.core.leader.placement import RECALL_WAITED_S, misplaced, place
from taskd.core.leader.placement_rules import PlacementRules
from taskd.core.leader.reservation import Reservation
from taskd.core.leader.worker_registry import KnownWorker, WorkerRegistry
from taskd.core.tasks.spec import ASSIGNED, encode
from taskd.core.tasks.task import Task
from taskd.protocol.messages import Assignment, Recall, Run

STUCK_EVERY_S = RECALL_WAITED_S  # The time between two searches for tasks that have waited at a worker for long.
# A task that has waited this long at a worker for resources is recalled. Tasks are only prefetched behind tasks that
# take less time than this.
SHORT_OF_RESOURCES_S = 2 * RECALL_WAITED_S
# Bytes of specs in one Run message. This is far below a frame, so that a worker gets its first task soon.
RUN_BYTES_MAX = 1 << 20


class Dispatch:
    """Turns the choices of placement into Run and Recall messages."""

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
        for to_recall in (rules.exclusions.to_recall, rules.returns.to_recall):
            while to_recall:
                worker, array = to_recall.pop()
                self.recall(worker, [task for task in entries_at(worker, array) if task.state is ASSIGNED])
        self._place(now_s)
        rules.review(now_s)
        for reservation in rules.reservations.by_worker.values():
            self._recall_from_reserved(reservation)
        if not self._lifecycle.queue.stuck:
            # No task is ready, so recall prefetched tasks that another worker could start.
            for worker, tasks in misplaced(self._registry, self._rules, now_s):
                self.recall(worker, tasks)

    def recall_stuck(self, now_s: float) -> None:
        """Recall tasks that have waited at a worker for long, if another worker could start them: no queued task can be
        meant for that free worker. Also recall them while queued tasks wait for a free slot, because those may go
        first."""
        for worker, tasks in misplaced(self._registry, self._rules, now_s, inf):
            self.recall(worker, tasks)
        if self._lifecycle.queue.limit_behind <= 1:
            sent_s = now_s - RECALL_WAITED_S
            for worker in self._registry:
                waiting = [task for task in worker.not_begun if task.record.attempts[-1].dispatched_s <= sent_s]
                self.recall(worker, [task for task in waiting if not task.is_recalled])
        for worker in self._registry:
            if worker.is_overcommitted:
                self._recall_short_of_resources(worker, now_s)

    def _recall_short_of_resources(self, worker: KnownWorker, now_s: float) -> None:
        """Recall tasks that wait at a worker for resources, because smaller tasks could pass them there for ever. Their
        class is not prefetched until it has run again, so they wait at the leader, where they can reserve a worker, and
        where others can give way for them."""
        has_free_slots = worker.slots_taken <= worker.offer.slots
        long_runners = {task.spec.owner for task in worker.at_work if task.spec.resumes}
        tasks = []
        for task in worker.not_begun:
            assert task.scheduling_class is not None
            is_overdue = now_s - task.record.attempts[-1].dispatched_s >= SHORT_OF_RESOURCES_S
            if (
                is_overdue
                and not task.is_recalled
                and (task.scheduling_class.needs or has_free_slots or long_runners - {task.spec.owner})
            ):
                task.scheduling_class.mean_s = None
                tasks.append(task)
        self.recall(worker, tasks)

    def _recall_from_reserved(self, reservation: Reservation) -> None:
        """Recall tasks that wait for a slot at the reserved worker, unless the reservation is for a short task."""
        worker = reservation.worker
        if reservation.limit > 1 or worker.slots_taken <= worker.offer.slots:
            return
        last = worker.in_slots[worker.offer.slots :]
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
                batch = []
                runs[node_id] = batch
                sizes[node_id] = 0
            task.run_number = worker.runs_sent + 1
            batch.append(Assignment(key, _spec_of_attempt(task)))
            sizes[node_id] += len(task.spec_bytes)
            if sizes[node_id] > RUN_BYTES_MAX:
                self._send_run(worker, runs.pop(node_id))
        for node_id, batch in runs.items():
            self._send_run(self._registry.known(node_id), batch)
        rates = self._registry.policy.rates
        if queues := rates.take_placed():
            self._context.after_commit(lambda now: rates.on_sent(queues, now))

    def _send_run(self, worker: KnownWorker, batch: list[Assignment]) -> None:
        worker.runs_sent += 1
        self._context.outbox.send(worker.node_id, Run(self._context.term, tuple(batch)))

    def recall(self, worker: KnownWorker, tasks: list[Task]) -> None:
        """Ask the worker to give these attempts back, unless they have started."""
        if not tasks or not worker.is_connected:
            return
        for task in tasks:
            task.is_recalled = True
        keys = tuple(task.key for task in tasks if task.key is not None)
        self._context.outbox.send(worker.node_id, Recall(self._context.term, keys))


def _spec_of_attempt(task: Task) -> bytes:
    """The encoded spec for the newest attempt: the stored spec, with what earlier attempts have changed."""
    spec = task.spec
    # The worker cannot count restarts, because the number of an attempt also counts attempts that never started.
    if spec.job_number and (restarts := task.record.restarts):
        return encode(replace(spec, env={**spec.env, "SLURM_RESTART_COUNT": str(restarts)}))
    return encode(spec) if spec.runs_alone else task.spec_bytes
