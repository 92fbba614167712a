"""Sends the tasks that placement chooses to their workers, and recalls tasks that have not started."""

from math import inf

from msgspec.structs import replace

from taskd.core.tasks.spec import ASSIGNED, encode
from taskd.core.tasks.task import Task
from taskd.protocol.messages import Assignment, Recall, Run
from taskd.scheduler.context import LeaderContext
from taskd.scheduler.leader.lifecycle import TaskLifecycle
from taskd.scheduler.leader.placement import place
from taskd.scheduler.leader.placement_rules import PlacementRules
from taskd.scheduler.leader.prefetch import misplaced_tasks, prefetched_tasks, time_until_recall_s
from taskd.scheduler.leader.reservation import Reservation
from taskd.scheduler.leader.worker_registry import KnownWorker, WorkerRegistry

RECALL_GAP_S = 0.1  # The minimum interval between scans for overdue tasks.
# Spec bytes per Run message. Far below the frame limit, so that a worker gets its first task quickly.
RUN_BYTES_MAX = 1 << 20


class Dispatch:
    """Turns placement decisions into Run and Recall messages."""

    def __init__(
        self, context: LeaderContext, lifecycle: TaskLifecycle, registry: WorkerRegistry, rules: PlacementRules
    ) -> None:
        self._context = context
        self._lifecycle = lifecycle
        self._registry = registry
        self._rules = rules

    def run_placement(self, now_utc: float) -> None:
        """Run one round of placement, and recall the unstarted tasks that should no longer wait at their workers."""
        rules = self._rules
        rules.review(now_utc)
        for worker, tasks in rules.pop_tasks_to_recall():
            self.recall(worker, tasks)
        self._place(now_utc)
        rules.review(now_utc)
        for reservation in rules.reservations.by_worker.values():
            self._recall_from_reserved(reservation)
        if not self._lifecycle.queue.stuck:
            # No task is ready, so recall prefetched tasks that another worker could start.
            for worker, tasks in misplaced_tasks(self._registry, self._rules):
                self.recall(worker, tasks)

    def recall_overdue(self, now_utc: float) -> float | None:
        """Recall the prefetched tasks that have waited on a worker for too long.

        Their class is not prefetched until it has run again, so they wait at the leader, in the right order. Returns
        the seconds until the next task is overdue, or None if no task is waiting on a worker.
        """
        next_s = inf
        for worker in self._registry:
            if not worker.is_connected:
                continue
            overdue = []
            for task in prefetched_tasks(worker):
                assert task.scheduling_class is not None
                if (remaining_s := time_until_recall_s(task, now_utc)) > 0:
                    next_s = min(next_s, remaining_s)
                else:
                    task.scheduling_class.mean_s = None
                    overdue.append(task)
            self.recall(worker, overdue)
        return None if next_s == inf else max(next_s, RECALL_GAP_S)

    def _recall_from_reserved(self, reservation: Reservation) -> None:
        """Take back unstarted tasks from a reserved worker if they would delay the task it is reserved for.

        Nothing is recalled if that task is short, and so may itself queue at the worker (a load limit above 1).
        """
        worker = reservation.worker
        if reservation.load_limit > 1 or worker.slots_taken <= worker.offer.slots:
            return
        beyond_slots = worker.tasks_in_slots[worker.offer.slots :]
        waiting = [task for task in beyond_slots if task.state is ASSIGNED and not task.is_recalled]
        self.recall(worker, [task for task in waiting if self._rules.reservations.blocks(task, worker)])

    def _place(self, now_utc: float) -> None:
        """Create an attempt for each task that placement chooses, and send the attempts to their workers in batches."""
        runs: dict[int, list[Assignment]] = {}
        sizes: dict[int, int] = {}
        create_attempt = self._lifecycle.create_attempt
        settings = self._context.settings
        placed = place(self._lifecycle.queue, self._registry, self._rules, settings.prefetch_s, settings.prefetch_max)
        for task, worker in placed:
            node_id = worker.node_id
            key = create_attempt(task, node_id, now_utc)
            batch = runs.get(node_id)
            if batch is None:
                batch = []
                runs[node_id] = batch
                sizes[node_id] = 0
            task.run_number = worker.runs_sent + 1
            batch.append(Assignment(key, _encode_attempt_spec(task)))
            sizes[node_id] += len(task.spec_bytes)
            if sizes[node_id] > RUN_BYTES_MAX:
                self._send_run(worker, runs.pop(node_id))
        for node_id, batch in runs.items():
            self._send_run(self._registry.get_or_add(node_id), batch)
        rates = self._registry.policy.rates
        if queues := rates.pop_placed():
            self._context.after_commit(lambda now: rates.on_sent(queues, now))

    def _send_run(self, worker: KnownWorker, batch: list[Assignment]) -> None:
        worker.runs_sent += 1
        self._context.outbox.send(worker.node_id, Run(self._context.term, tuple(batch)))

    def recall(self, worker: KnownWorker, tasks: list[Task]) -> None:
        """Recall these tasks from the worker, to place them again. It ignores those that have already started."""
        if not tasks or not worker.is_connected:
            return
        for task in tasks:
            task.is_recalled = True
        keys = tuple(task.key for task in tasks if task.key is not None)
        self._context.outbox.send(worker.node_id, Recall(self._context.term, keys))


def _encode_attempt_spec(task: Task) -> bytes:
    """Return the encoded spec to send to the worker: the stored bytes, unless earlier attempts changed it.

    A restarted Slurm job gets SLURM_RESTART_COUNT. `runs_alone`, which isolates a call that may have crashed a shared
    process, is also missing from the stored bytes.
    """
    spec = task.spec
    # The worker cannot count restarts, because attempt numbers also count attempts that never started.
    if spec.job_number and (restarts := task.record.restarts):
        return encode(replace(spec, env={**spec.env, "SLURM_RESTART_COUNT": str(restarts)}))
    return encode(spec) if spec.runs_alone else task.spec_bytes
